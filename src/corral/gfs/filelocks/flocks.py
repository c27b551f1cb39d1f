"""flock(2) between mounts: one lock of the lock manager for each open file description that has one.

Requests of processes that share a description are served one after the other, so that none of them waits for a lock
that the description already has.

The kernel identifies the owner of a lock by the address of its open file. The next file that is opened often has the
same address, and may request its lock before the close of the first one is reported here. So the handle of the open
file is kept with each lock. The new file takes over the lock of the old one, and the late report does not end it.
"""

from contextlib import suppress
from errno import EAGAIN, EINTR
from typing import Any, Final, final

from corral.api.dlm import EX, NOORDER, NOQUEUE, PR, Completion, Lockspace, Request
from corral.api.gfs import LockRange
from corral.base.errors import ClusterError
from corral.base.world import World
from corral.gfs.cache.graces import Graces
from corral.gfs.cache.restartstate import HeldLock, KeptRange
from corral.gfs.locking.glock import FLOCK, lock_name
from corral.gfs.locking.ranges import F_RDLCK, F_UNLCK, F_WRLCK, OFFSET_MAX

_DLM_EAGAIN: Final = -11


class _Lock:
    """The lock of a description, as process `pid` has requested it through the open file `opened`. `handle` is 0 until
    the lock manager has the request. `blocks`: another request has waited for it."""

    __slots__ = ("blocks", "handle", "mode", "opened", "pid")

    def __init__(self, mode: int, opened: int, pid: int) -> None:
        self.mode = mode
        self.opened = opened
        self.pid = pid
        self.handle = 0
        self.blocks = False

    def blocking(self, _handle: int, _mode: int) -> None:
        self.blocks = True


class _Request:
    """A lock that is being requested. `turns`: futures of the requests that wait for its end."""

    __slots__ = ("lock", "turns", "wait")

    def __init__(self, lock: _Lock, wait: bool) -> None:
        self.lock = lock
        self.wait = wait
        self.turns: list[Any] = []


@final
class Flocks:
    def __init__(self, world: World, lockspace: Lockspace | None, graces: Graces) -> None:
        self._world = world
        self._graces = graces
        self._lockspace = lockspace
        self._held: dict[tuple[int, int], _Lock] = {}  # by file and owner
        self._requests: dict[tuple[int, int], _Request] = {}

    def contended(self) -> list[tuple[int, int, int]]:
        """The handle, the file and the pid of each lock that blocks another one or is being requested."""
        locks = [(file, lock) for (file, _), lock in self._held.items() if lock.blocks]
        locks += [(file, request.lock) for (file, _), request in self._requests.items() if request.lock.handle]
        return [(lock.handle, file, lock.pid) for file, lock in locks]

    def held(self) -> list[HeldLock]:
        """Returns the locks of this node."""
        found = []
        for (file, owner), lock in self._held.items():
            kept = KeptRange(file, True, F_RDLCK if lock.mode == PR else F_WRLCK, 0, OFFSET_MAX)
            found.append(HeldLock(kept, owner, lock.opened, lock.pid))
        return found

    async def drop_handle(self, file: int, owner: int, opened: int) -> None:
        """The last descriptor of the open file was closed."""
        held = self._held.get((file, owner))
        if held is not None and held.opened == opened:
            await self.set(file, owner, opened, F_UNLCK, wait=True)

    async def set(self, file: int, owner: int, opened: int, kind: int, *, wait: bool, pid: int = 0) -> None:
        """Takes, changes or releases (F_UNLCK) the lock of a description. Raises EAGAIN (`wait` false) or EINTR."""
        key = (file, owner)
        lock = _Lock(PR if kind == F_RDLCK else EX, opened, pid)
        if kind != F_UNLCK:
            while (other := self._requests.get(key)) is not None:
                if other.wait and not wait:
                    raise OSError(EAGAIN, "locked")
                turn = self._world.future()
                other.turns.append(turn)
                await turn
            self._requests[key] = mine = _Request(lock, wait)
        try:
            await self._change(key, lock, kind, wait=wait)
        finally:
            if kind != F_UNLCK:
                del self._requests[key]
                for turn in mine.turns:
                    if not turn.done():
                        turn.set_result(None)

    async def _change(self, key: tuple[int, int], lock: _Lock, kind: int, *, wait: bool) -> None:
        """A change of the mode succeeds at once or loses the lock, as in Linux. Otherwise two processes that both have
        a shared lock and request an exclusive one would wait for each other."""
        held = self._held.pop(key, None)
        if held is not None:
            if kind != F_UNLCK and (held.mode == lock.mode or await self._convert(key[0], kind, held.handle)):
                held.mode, held.opened, held.pid = lock.mode, lock.opened, lock.pid
                self._held[key] = held
                return
            await self._submit(Request("unlock", lock=held.handle))
            if kind != F_UNLCK and not wait:
                raise OSError(EAGAIN, "locked")
        if kind == F_UNLCK:
            return
        while not await self._take(key[0], kind, lock, wait=wait):
            if not wait:
                raise OSError(EAGAIN, "locked")
            while self._is_kept(key[0], kind):
                await self._graces.next_change()
        self._held[key] = lock

    async def _take(self, file: int, kind: int, lock: _Lock, *, wait: bool) -> bool:
        """Returns False if the lock is not free. The lock manager also grants a lock that a restarting mount has just
        released, so the grace of that mount is examined again after the grant."""
        if self._is_kept(file, kind):
            return False
        # As in Linux, a lock is granted if it is compatible with those that are held, even if others wait.
        request = Request("lock", lock_name(FLOCK, file), lock.mode, NOORDER if wait else NOORDER | NOQUEUE)
        completion = await self._submit(request, lock)
        if completion.status == _DLM_EAGAIN:
            return False
        if completion.status:
            raise OSError(EINTR, "the lock request was cancelled")
        if self._is_kept(file, kind):
            self._give_back(lock.handle)
            lock.handle = 0
            return False
        return True

    def _is_kept(self, file: int, kind: int) -> bool:
        return self._graces.blocker(file, LockRange(0, OFFSET_MAX, kind), flock=True) is not None

    async def _convert(self, file: int, kind: int, lock: int) -> bool:
        mode = PR if kind == F_RDLCK else EX
        completion = await self._submit(Request("convert", mode=mode, flags=NOQUEUE, lock=lock))
        return completion.status == 0 and not self._is_kept(file, kind)

    async def _submit(self, request: Request, new: _Lock | None = None) -> Completion:
        """Sends one request and waits for its result. If the caller is interrupted, no lock is left. `new` is the lock
        that the request makes."""
        assert self._lockspace is not None
        future = self._world.future()
        answered: list[Completion] = []
        abandoned = False

        def completed(handle: int, completion: Completion) -> None:
            answered.append(completion)
            if abandoned:
                if request.op == "convert" or (request.op == "lock" and completion.status == 0):
                    self._give_back(handle)
            elif not future.done():  # otherwise cancelled a moment ago, which is handled below
                future.set_result(None)

        (handle,) = self._lockspace.submit([request], completed, None if new is None else new.blocking)
        if new is not None:
            new.handle = handle
        try:
            await future
        except BaseException:
            abandoned = True
            if answered:
                if request.op == "convert" or (request.op == "lock" and answered[0].status == 0):
                    self._give_back(handle)
            elif request.op == "lock":
                self._submit_nowait(Request("cancel", lock=handle))
            raise
        return answered[0]

    def _give_back(self, handle: int) -> None:
        """Releases a lock that was granted after its caller was interrupted."""
        self._submit_nowait(Request("unlock", lock=handle))

    def _submit_nowait(self, request: Request) -> None:
        assert self._lockspace is not None
        with suppress(ClusterError):  # after an unmount there is neither a lock nor a request left
            self._lockspace.submit([request], _ignore, None)


def _ignore(handle: int, completion: Completion) -> None:
    """Ignores the result of a request, because that result changes nothing."""
