"""Decides which requests end when their caller receives a signal.

A waiting lock request (SETLKW) is always cancelled. Other requests are cancelled only if they change nothing and their
caller is being killed. A program does not expect EINTR from stat() when a timer expires, and it is enough that `kill
-9` works while the cluster is suspended or the filesystem is frozen. A change that waits for a thaw has not begun.

The kernel reports only the first signal for a request, and the signal that kills may come later. So the callers of
interrupted requests are looked at again until their requests end. It reports no signal for a direct read.

FUSE-43  A caller that is being killed gets EINTR for each request that changes nothing, and for a held FLUSH.
"""

import asyncio
from collections.abc import Callable, Collection
from itertools import islice
from typing import Final, final

from corral.fuse import protocol as p
from corral.real.proc import procfs

# These requests can be cancelled at any point: they change nothing, or (IOCTL) change all in one step or leave their
# work to another task.
READ_ONLY: Final = frozenset(
    {p.LOOKUP, p.GETATTR, p.READLINK, p.READ, p.STATFS, p.READDIR, p.READDIRPLUS, p.GETLK, p.LSEEK, p.FSYNC, p.FSYNCDIR}
) | {p.GETXATTR, p.LISTXATTR, p.IOCTL, p.SYNCFS}
# An OPEN truncates nothing, because the session does not request ATOMIC_O_TRUNC.
_CANCELLABLE: Final = READ_ONLY | {p.OPEN, p.OPENDIR}
# A FLUSH must end the locks of its process. After that, its reply tells the kernel nothing.
_REPLACEABLE: Final = _CANCELLABLE | {p.FLUSH}

SWEEP_S: Final = 1.0  # A direct read counts as interrupted when it has waited for this time, or up to twice as long.
LOOK_S: Final = 0.05  # from one look at the callers to the next
LOOKS: Final = 20  # callers in one look; each takes 20 us


@final
class Signalled:
    """The unanswered requests whose callers have received a signal. `killed(unique)` is called when such a caller is
    being killed, if its request changes nothing or `is_frozen(unique)` is true."""

    def __init__(self, loop: asyncio.AbstractEventLoop, killed: Callable[[int], None]) -> None:
        self.is_frozen: Callable[[int], bool] = lambda _unique: False
        self._changes: set[int] = set()  # the requests in `threads` that change something
        self.threads: dict[int, int] = {}  # request -> the thread of its caller
        self._loop = loop
        self._killed = killed
        self._timer: asyncio.TimerHandle | None = None

    def add(self, unique: int, opcode: int, thread: int, *, is_held: bool = False) -> None:
        """With `is_held`, the handler of the request has ended, and only its reply waits."""
        if opcode not in (_REPLACEABLE if is_held else _CANCELLABLE):
            self._changes.add(unique)
        if self._must_end(unique, thread):
            self._killed(unique)
            return
        self.threads[unique] = thread
        if self._timer is None:
            self._timer = self._loop.call_later(LOOK_S, self._look)

    def remove(self, unique: int) -> None:
        """The request has ended."""
        self.threads.pop(unique, None)
        self._changes.discard(unique)

    def _must_end(self, unique: int, thread: int) -> bool:
        return (unique not in self._changes or self.is_frozen(unique)) and _is_being_killed(thread)

    def _look(self) -> None:
        for unique in list(islice(self.threads, LOOKS)):
            thread = self.threads.pop(unique, None)
            if thread is None:  # `killed` has ended this one too
                continue
            if self._must_end(unique, thread):
                self._killed(unique)
            else:
                self.threads[unique] = thread  # behind those that were not looked at
        self._timer = self._loop.call_later(LOOK_S, self._look) if self.threads else None


@final
class UnreportedSignals:
    """Calls `interrupt(unique)` once for each of the direct `reads` that waits for long. The kernel sends these in the
    background, and their caller then waits without noticing any signal."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, reads: Collection[int], interrupt: Callable[[int], None]
    ) -> None:
        self.is_watching = False
        self._loop: Final = loop
        self._reads: Final = reads
        self._interrupt: Final = interrupt

    def watch(self) -> None:
        """Goes on until no read is left."""
        self.is_watching = True
        self._loop.call_later(SWEEP_S, self._sweep, set(), set())

    def _sweep(self, earlier: set[int], interrupted: set[int]) -> None:
        present = {*self._reads}
        for unique in sorted((present & earlier) - interrupted):
            self._interrupt(unique)
        self.is_watching = bool(present)
        if present:
            self._loop.call_later(SWEEP_S, self._sweep, present, present & earlier)


def _is_being_killed(thread: int) -> bool:
    """Returns whether a signal ends this thread, and False if that is unknown (another pid namespace). A thread that
    exits gives up its memory first. It then shows only the signal that was sent, and ignores a further SIGKILL."""
    status = procfs.status_of(thread)
    own, shared = (int(status.get(key, ["0"])[0], 16) for key in ("SigPnd", "ShdPnd"))
    return bool((own | shared) >> 8 & 1 or (shared and "VmSize" not in status and status["State"][0] != "Z"))
