"""Mirrors the record locks of this mount in the lock manager: one lock with a range for each span of each owner.

The lock manager never joins or splits a lock. But a request with the flag RECORD passes the locks of its own owner. So
a change first requests the spans that are new, and releases the replaced locks only when these have been granted. Such
a request is granted at once, because the replaced locks have kept all other owners away. Changes are completed in their
order, because a later one may release a lock that an earlier one still requests.

A process often locks the same bytes again directly after their unlock. So their lock *lingers* for a moment, and the
next request of that owner takes it without a message. That also saves hand-overs of the data under a busy lock. A lock
is reused only for the length of one turn, so other nodes get it soon. If a lock has lingered in vain, the next ones do
not linger.

  GFS-80  While a mount has marked a file, the lock manager has granted it each byte that its processes have locked.
"""

from collections import deque
from collections.abc import Callable, Iterable
from errno import ENOTCONN
from functools import partial
from typing import Final, final

from corral.api.dlm import (
    EX,
    FORCEUNLOCK,
    NODLCKWT,
    NOORDER,
    NOQUEUE,
    PR,
    QUERY_BLOCKING,
    RECORD,
    Completion,
    Lockspace,
    Request,
)
from corral.api.gfs import LockRange
from corral.base.errors import LockLost
from corral.base.time import MILLISECOND, Instant
from corral.base.world import Timer, World
from corral.gfs.locking.glock import RANGES, lock_name
from corral.gfs.locking.glocks import Glocks
from corral.gfs.locking.ranges import F_RDLCK, F_WRLCK, Span

# As in Linux, a lock is granted if it is compatible with those that are held, even if others wait.
FLAGS: Final = RECORD | NOORDER | NODLCKWT

LINGER: Final = MILLISECOND
TURN: Final = 20 * MILLISECOND
LINGERING_MAX: Final = 64  # So many locks of one file linger at a time.
HASTY_MAX: Final = 255  # At most so many unlocks do not linger after one that has lingered in vain.

Completed = Callable[[int, Completion], None]


@final
class RangeManager:
    """The lock manager, as all mirrors of a mount use it. `count` is the number of their locks."""

    def __init__(self, world: World, lockspace: Lockspace, locks: Glocks) -> None:
        self.count = 0
        self.linger_ns = LINGER
        self.turn_ns = TURN
        self.world: Final = world
        self._lockspace: Final = lockspace
        self._locks: Final = locks

    def submit(self, requests: list[Request], completed: Completed) -> list[int]:
        """A mount that has withdrawn or lost its lockspace sends nothing, and the requests never complete."""
        try:
            if not self._locks.stopped:
                return self._lockspace.submit(requests, completed, _ignore)
        except LockLost:
            pass  # The mount learns of the loss in the next turn of the loop.
        return [0] * len(requests)

    def refused(self, file: int, status: int) -> None:
        """Withdraws the mount, because the lock manager does not protect a lock that a process has."""
        if status != -ENOTCONN:
            self._locks.withdraw(f"the lock manager refused a record lock of inode {file} ({status})")

    def find(self, file: int, lock: LockRange, found: Callable[[int, LockRange | None], None]) -> None:
        """Asks for a lock of another mount that conflicts with `lock`, and calls `found(status, lock)`."""

        def completed(_handle: int, completion: Completion) -> None:
            report = completion.report
            if report is None or not report.locks:
                found(completion.status, None)
                return
            first = report.locks[0]
            start, end = first.range or (lock.start, lock.end)
            found(0, LockRange(start, end, F_RDLCK if first.granted == PR else F_WRLCK))

        bits = QUERY_BLOCKING | _mode(lock.type)
        self.submit(
            [Request("query", lock_name(RANGES, file), 0, bits, 0, None, 1, 0, (lock.start, lock.end))], completed
        )


@final
class Change:
    """One change in the lock manager. `missing` counts the answers for which it waits. It first waits for its grants,
    and then for the end of the locks in `replaced`."""

    __slots__ = ("missing", "replaced", "then")

    def __init__(self, replaced: list[int], then: Callable[[], None] | None) -> None:
        self.missing = 0
        self.replaced = replaced
        self.then = then


@final
class Lingering:
    """A lock that no process has any more. `then()` is called when it has ended, or has been taken again."""

    __slots__ = ("handle", "then", "timer", "turn_ends")

    def __init__(self, handle: int, turn_ends: Instant, timer: Timer, then: Callable[[], None]) -> None:
        self.handle = handle
        self.turn_ends = turn_ends
        self.timer = timer
        self.then = then


@final
class Mirror:
    """The locks of one file in the lock manager."""

    def __init__(self, manager: RangeManager, file: int) -> None:
        self.manager: Final = manager
        self._file: Final = file
        self._name: Final = lock_name(RANGES, file)
        self._handles: Final[dict[tuple[int, Span], int]] = {}  # by owner and span
        self._acquiring: Final[deque[Change]] = deque()
        self._releasing: Final[deque[Change]] = deque()
        self._lingering: Final[dict[tuple[int, Span], Lingering]] = {}
        self._turns: Final[dict[int, Instant]] = {}  # Each lock that was taken again has the end of its turn.
        self._hasty = 0  # So many further unlocks do not linger.
        self._hasty_next = 0

    def request(self, owner: int, span: Span, completed: Completed, *, queue: bool) -> int:
        """Requests a lock that its owner does not have yet. The caller passes the handle to `change` or `give_back`,
        unless the request has failed."""
        return self.manager.submit([self._request(owner, span, FLAGS if queue else FLAGS | NOQUEUE)], completed)[0]

    def give_back(self, handle: int, then: Callable[[], None]) -> None:
        """Ends a request, granted or not. This does not wait for earlier changes, because the lock may block one."""
        self.manager.submit([Request("unlock", flags=FORCEUNLOCK, lock=handle)], lambda _handle, _result: then())

    def change(
        self,
        removed: Iterable[tuple[int, Span]],
        added: Iterable[tuple[int, Span]],
        then: Callable[[], None] | None,
        granted: tuple[int, Span] | None = None,
        handle: int = 0,
    ) -> None:
        """Replaces spans, which are given with their owners. The lock `handle` has been granted for the span `granted`.
        `then()` is called when this change and all earlier ones are complete."""
        handles, manager = self._handles, self.manager
        before = len(handles)
        replaced = [handles.pop(each) for each in removed]
        wanted = []
        for each in added:
            if each == granted:
                handles[each], handle = handle, 0
            else:
                wanted.append(each)
        if handle:
            replaced.append(handle)
        change = Change(replaced, then)
        if wanted:
            change.missing = len(wanted)
            requests = [self._request(owner, span, FLAGS) for owner, span in wanted]
            handles.update(zip(wanted, manager.submit(requests, partial(self._granted, change)), strict=True))
        manager.count += len(handles) - before
        self._acquiring.append(change)
        self._advance()

    def release(self, owner: int, span: Span, then: Callable[[], None]) -> None:
        """Ends a whole span as `change` does, but lets its lock linger if that has been useful."""
        manager, key = self.manager, (owner, span)
        now = manager.world.now()
        turn_ends = self._turns.get(self._handles[key], now + manager.turn_ns)
        if self._hasty or now >= turn_ends or len(self._lingering) >= LINGERING_MAX or key in self._lingering:
            self._hasty = max(self._hasty - 1, 0)
            self.change([key], (), then)
            return
        timer = manager.world.call_at(now + manager.linger_ns, partial(self._end_lingering, key))
        self._lingering[key] = Lingering(self._handles.pop(key), turn_ends, timer, then)
        manager.count -= 1

    def take_lingering(self, owner: int, span: Span) -> tuple[int, Callable[[], None]] | None:
        """Returns the handle of a lingering lock of exactly this span, and its `then`, which the caller must call.
        Otherwise it ends the lingering locks that would delay a request for the span."""
        found = self._lingering.pop((owner, span), None)
        if found is not None:
            found.timer.cancel()
            self._turns[found.handle] = found.turn_ends
            self._hasty_next = 0
            return found.handle, found.then
        for key in list(self._lingering):
            if key[1].start <= span.end and span.start <= key[1].end and key in self._lingering:
                self._end_lingering(key)
        return None

    def _end_lingering(self, key: tuple[int, Span]) -> None:
        lingering = self._lingering.pop(key)
        lingering.timer.cancel()
        self._hasty, self._hasty_next = self._hasty_next, min(2 * self._hasty_next + 1, HASTY_MAX)
        self._acquiring.append(Change([lingering.handle], lingering.then))
        self._advance()

    def clear(self, then: Callable[[], None]) -> None:
        self.change(list(self._handles), (), then)

    def _request(self, owner: int, span: Span, flags: int) -> Request:
        return Request("lock", self._name, _mode(span.type), flags, 0, None, owner or 1, 0, (span.start, span.end))

    def _granted(self, change: Change, _handle: int, completion: Completion) -> None:
        if completion.status:
            self.manager.refused(self._file, completion.status)
        else:
            self._answered(change, 0, completion)

    def _answered(self, change: Change, _handle: int, _completion: Completion) -> None:
        change.missing -= 1
        if not change.missing:
            self._advance()

    def _advance(self) -> None:
        while self._acquiring and not self._acquiring[0].missing:
            change = self._acquiring.popleft()
            self._releasing.append(change)
            if change.replaced:
                change.missing = len(change.replaced)
                for handle in change.replaced if self._turns else ():
                    self._turns.pop(handle, 0)
                unlocks = [Request("unlock", lock=handle) for handle in change.replaced]
                self.manager.submit(unlocks, partial(self._answered, change))
        while self._releasing and not self._releasing[0].missing:
            then = self._releasing.popleft().then
            if then is not None:
                then()


def _mode(kind: int) -> int:
    return PR if kind == F_RDLCK else EX


def _ignore(_handle: int, _mode: int) -> None:
    """Ignores a blocking callback. A lock with a callback keeps its handle when the numbers begin again."""
