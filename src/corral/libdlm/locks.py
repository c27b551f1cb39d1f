"""corral's requests as calls of Linux's DLM. docs/internals/design/dlm-oracle.md lists the differences that this file
removes."""

from collections.abc import Sequence
from functools import partial
from typing import Final, final

from corral.api.dlm import (
    CONVERT,
    ECANCEL,
    EUNLOCK,
    EX,
    EXPEDITE,
    FORCEUNLOCK,
    HEADQUE,
    IV,
    IVVALBLK,
    NL,
    NODLCKBLK,
    NODLCKWT,
    NOORDER,
    NOQUEUE,
    NOQUEUEBAST,
    PERSISTENT,
    PW,
    QUECVT,
    VALBLK,
    VALNOTVALID,
    Completion,
    Request,
)
from corral.api.lockbackend import Blocking, Completed
from corral.base.limits import NAME_MAX
from corral.base.world import Timer, World
from corral.dlm.modes import EBUSY, EINVAL, ENOENT, ETIMEDOUT, READ, VALUE_TRANSFER, WRITE
from corral.libdlm.device import VALUE_SIZE, Device, Nodes, Result, Wanted
from corral.locks.space import next_handle

# The other flags are corral's own, or can make Linux report another mode than it has granted.
ORDER_FLAGS: Final = NOQUEUE | NOQUEUEBAST | QUECVT | EXPEDITE | HEADQUE | NOORDER
VALUE_FLAGS: Final = VALBLK | IVVALBLK
FLAGS: Final = ORDER_FLAGS | VALUE_FLAGS | NODLCKWT | NODLCKBLK | PERSISTENT
UNLOCK_FLAGS: Final = VALUE_FLAGS | FORCEUNLOCK

Call = tuple[Request, Completed | None]


@final
class _Lock:
    """The state of one lock. `call` is with the kernel, and `then` is an unlock that waits for its end. `flags` are
    those of the last request. `is_late` is set after the timeout of the call, and `is_lowering` if the call is the
    first step of that unlock. While a new lock is made persistent, `wanted` has the modes of its blocking callbacks."""

    def __init__(self, blocking: Blocking | None) -> None:
        self.blocking = blocking
        self.mode = IV
        self.flags = 0
        self.value = bytes(VALUE_SIZE)
        self.is_valid = True
        self.call: Call | None = None
        self.then: Call | None = None
        self.timer: Timer | None = None
        self.is_late = False
        self.is_lowering = False
        self.wanted: list[int] | None = None


@final
class KernelLocks:
    """The locks of one process. `nodes` are the kernel's nodes at the time of the newest callback. Tokens are 0."""

    def __init__(self, world: World, device: Device) -> None:
        self.device: Final = device
        self.nodes: Nodes = frozenset()
        self._world: Final = world
        self._locks: Final[dict[int, _Lock]] = {}
        self._handle = 0
        device.received = self._received

    def __len__(self) -> int:
        return len(self._locks)

    def submit(
        self, requests: Sequence[Request], completed: Completed | None, blocking: Blocking | None = None
    ) -> list[int]:
        handles = []
        for request in requests:
            handle = request.lock
            if request.op == "lock":
                handle = self._handle = next_handle(self._handle, self._locks)
            status = self._refusal(request)
            if status:
                self._answer(completed, handle, status)
            elif request.op == "lock":
                self._locks[handle] = _Lock(blocking)
                self._request(handle, request, completed)
            elif request.op == "convert":
                self._request(handle, request, completed)
            elif request.op == "unlock":
                self._unlock(handle, request, completed)
            else:
                self.device.cancel(handle)
                self._answer(completed, handle, 0)
            handles.append(handle)
        return handles

    def forget(self, handle: int) -> None:
        if handle in self._locks:
            self._locks[handle].blocking = None

    def _refusal(self, request: Request) -> int:
        is_legal = (
            request.op in ("lock", "convert", "unlock", "cancel")
            and not request.flags & ~(UNLOCK_FLAGS if request.op == "unlock" else FLAGS)
            and NL <= request.mode <= EX
            and request.range is None
            and len(request.value or b"") <= VALUE_SIZE
        )
        if not is_legal:
            return EINVAL
        if request.op == "lock":
            return 0 if 0 < len(request.resource) <= NAME_MAX else EINVAL
        lock = self._locks.get(request.lock)
        if lock is None:
            return ENOENT
        if lock.call is None:
            return EBUSY if request.op == "cancel" else 0
        is_ending = lock.then is not None or lock.call[0].op == "unlock"
        return 0 if not is_ending and (request.op == "cancel" or request.flags & FORCEUNLOCK) else EBUSY

    def _answer(self, completed: Completed | None, handle: int, status: int) -> None:
        if completed is not None:
            mode = self._locks[handle].mode if handle in self._locks else IV
            self._world.at_turn_end(partial(completed, handle, Completion(status, 0, mode, b"", False, 0)))

    def _request(self, handle: int, request: Request, completed: Completed | None) -> None:
        lock = self._locks[handle]
        lock.call, lock.is_late = (request, completed), False
        lock.flags = request.flags | (CONVERT if request.op == "convert" else 0)
        if _persists_later(request):
            lock.flags &= ~PERSISTENT
        writes = VALUE_TRANSFER[lock.mode + 1][request.mode] == WRITE
        value = _value_of(request, lock) if writes else b""
        self.device.lock(handle, request.resource, request.mode, lock.flags, value)
        if request.timeout_ns:
            lock.timer = self._world.call_at(self._world.now() + request.timeout_ns, partial(self._expire, handle))

    def _expire(self, handle: int) -> None:
        self._locks[handle].is_late = True
        self.device.cancel(handle)

    def _unlock(self, handle: int, request: Request, completed: Completed | None) -> None:
        """Begins to end a lock. libdlm passes undefined bytes as the value of an unlock, and Linux writes them also if
        only the last request of the lock had VALBLK. So such a lock is lowered to NL first."""
        lock = self._locks[handle]
        if lock.call is not None:
            lock.then = request, completed
            self.device.cancel(handle)
        elif lock.mode >= PW and (request.flags | lock.flags) & VALUE_FLAGS:
            lock.then, lock.is_lowering = (request, completed), True
            lower = Request("convert", mode=NL, flags=request.flags & VALUE_FLAGS, lock=handle, value=request.value)
            self._request(handle, lower, None)
        else:
            lock.call = request, completed
            self.device.unlock(handle)

    def _received(self, nodes: Nodes, events: list[Result | Wanted]) -> None:
        self.nodes = nodes
        for event in events:
            lock = self._locks.get(event.handle)
            if lock is not None and isinstance(event, Result):
                self._complete(lock, event)
            elif lock is not None and isinstance(event, Wanted):
                _block(lock, event.handle, event.mode)

    def _complete(self, lock: _Lock, result: Result) -> None:
        assert lock.call is not None, "each call has one result"
        (request, completed), then, handle = lock.call, lock.then, result.handle
        wanted, lock.wanted = lock.wanted, None
        if lock.timer is not None:
            lock.timer.cancel()
            lock.timer = None
        if wanted is not None and result.status:
            self.device.failed(f"Linux's DLM has not made a lock persistent ({result.status}); see the kernel's log")
            return
        if not result.status and wanted is None:
            _apply(lock, request, result)
            if then is None and _persists_later(request):
                self._persist(lock, handle)
                return
        lock.call = lock.then = None
        if result.status == EUNLOCK or lock.mode == IV:
            lock.mode = IV
            del self._locks[handle]
        status = ETIMEDOUT if result.status == ECANCEL and lock.is_late else result.status
        completion = Completion(status, 0 if lock.is_valid else VALNOTVALID, lock.mode, lock.value, lock.is_valid, 0)
        has_failed, lock.is_lowering = lock.is_lowering and bool(status), False
        if then is not None and handle in self._locks and not has_failed:
            self._unlock(handle, *then)
        elif then is not None:
            self._answer(then[1], handle, status if has_failed else EUNLOCK)
        if completed is not None:
            completed(handle, completion)
        for mode in wanted or ():
            _block(lock, handle, mode)

    def _persist(self, lock: _Lock, handle: int) -> None:
        """Makes a lock persistent that has just been granted. A conversion to the same mode never waits."""
        lock.wanted = []
        lock.flags = CONVERT | PERSISTENT | (lock.flags & VALBLK if lock.is_valid else 0)
        self.device.lock(handle, b"", lock.mode, lock.flags, lock.value)


def _persists_later(request: Request) -> bool:
    """Returns whether a persistent lock is new, and may wait or be refused. Linux frees an orphan twice if it has never
    been granted, and the kernel then crashes (GFS-108). So such a lock gets the flag only after its grant."""
    return request.op == "lock" and request.flags & (PERSISTENT | EXPEDITE) == PERSISTENT


def _block(lock: _Lock, handle: int, mode: int) -> None:
    if lock.wanted is not None:
        lock.wanted.append(mode)
    elif lock.blocking is not None:
        lock.blocking(handle, mode)


def _value_of(request: Request, lock: _Lock) -> bytes:
    has_value = request.value is not None and request.flags & VALBLK
    return (request.value or b"").ljust(VALUE_SIZE, b"\0") if has_value else lock.value


def _apply(lock: _Lock, request: Request, result: Result) -> None:
    """Records a grant."""
    transfer = VALUE_TRANSFER[lock.mode + 1][request.mode]
    if transfer == READ and request.flags & VALBLK:
        lock.value, lock.is_valid = result.value or bytes(VALUE_SIZE), not result.flags & VALNOTVALID
    elif transfer == WRITE and request.flags & IVVALBLK:
        lock.is_valid = False
    elif transfer == WRITE and request.flags & VALBLK:
        lock.value, lock.is_valid = _value_of(request, lock), True
    lock.mode = request.mode
