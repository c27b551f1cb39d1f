"""Decides which requests fail after a failure of the mount (docs/design/restart.md).

FUSE-15  After a failure, no request succeeds that uses a file that was open for writing or had a lock, or that comes
         from a process that may have lost data or a lock, or from a process that such a one has started since.
"""

import os
import signal
import time
from contextlib import suppress
from typing import Any, Final, NamedTuple, final

from corral.fuse import protocol as p
from corral.fuse.ledger import DEAD, Ledger
from corral.real.procstat import fields_of
from corral.real.procstates import pid_of

REMEMBERED_S: Final = 1.0  # A thread is examined again after this time, because its number can be used again.
ANCESTORS_MAX: Final = 64
PF_WQ_WORKER: Final = 0x20
TICKS: Final = os.sysconf("SC_CLK_TCK")

# The body of these requests begins with a handle.
_BY_HANDLE: Final = frozenset(
    {p.READ, p.WRITE, p.FSYNC, p.FLUSH, p.GETLK, p.SETLK, p.SETLKW, p.FALLOCATE, p.LSEEK, p.IOCTL}
) | {p.READDIR, p.READDIRPLUS, p.FSYNCDIR}


class Process(NamedTuple):
    pid: int
    parent: int
    start: int


def process_of(thread: int) -> Process | None:
    """Returns the process to which a thread belongs, or None if the thread has ended."""
    pid = pid_of(thread)
    fields = fields_of(pid) if pid else None
    return Process(pid, int(fields[1]), int(fields[19])) if fields else None


def _is_kernel_worker(pid: int) -> bool:
    fields = fields_of(pid)
    return bool(fields) and bool(int(fields[6]) & PF_WQ_WORKER)


def ticks_now() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) * TICKS // 1_000_000_000


@final
class Barred:
    """The barred processes and open files of a loaded ledger. With `kills`, each barred process is killed."""

    def __init__(self, ledger: Ledger, *, kills: bool) -> None:
        self._ledger: Final = ledger
        self._kills: Final = kills
        self._verdicts: Final[dict[int, bool]] = {}  # These are by thread.
        self._examined = 0.0

    @property
    def is_needed(self) -> bool:
        return bool(self.pids()) or any(flags & DEAD for _, _, flags in self._ledger.handles.rows())

    def pids(self) -> list[int]:
        """Returns the barred processes, and forgets those that have ended."""
        table = self._ledger.barred
        for pid, start, _ in table.rows():
            fields = fields_of(pid)
            # A process has ended when its only thread is a zombie.
            if not fields or int(fields[19]) != start or (fields[0], fields[17]) == (b"Z", b"1"):
                table.remove(pid)
        return sorted(table.at)

    def bar(self, thread: int, since: int) -> None:
        """Bars the process of a thread, and the processes that it starts from the tick `since` on. The first process of
        the machine is left out, because it starts all others. So are the kernel's workers, which serve any process."""
        process = process_of(thread) if thread else None
        if process is None or process.pid in (1, os.getpid()) or _is_kernel_worker(process.pid):
            return
        known = self._ledger.barred.get(process.pid)
        if known is None or known[0] != process.start:
            self._ledger.barred.put(process.pid, process.start, since)
            self._verdicts.clear()
            if self._kills:
                with suppress(OSError):
                    os.kill(process.pid, signal.SIGKILL)

    def refuses(self, opcode: int, thread: int, body: tuple[Any, ...]) -> bool:
        if opcode in (p.RELEASE, p.RELEASEDIR):
            return False
        handle = body[0] if opcode in _BY_HANDLE else body[2] if opcode == p.SETATTR and body[0] & p.FATTR_FH else 0
        if any(map(self._is_dead, (body[0], body[3]) if opcode in p.COPIES else (handle,))):
            # The search may have missed this process. Any thread can write pages back, so that does not count.
            if opcode != p.WRITE or not body[3] & p.WRITE_CACHE:
                self.bar(thread, ticks_now())
            return True
        return opcode != p.FLUSH and bool(thread) and self._is_barred(thread)

    def _is_dead(self, handle: int) -> bool:
        opened = self._ledger.handles.get(handle)
        return opened is not None and bool(opened[1] & DEAD)

    def _is_barred(self, thread: int) -> bool:
        if (now := time.monotonic()) > self._examined + REMEMBERED_S:
            self._examined = now
            self._verdicts.clear()
        if thread not in self._verdicts:
            since = self._inherited(thread) if self._ledger.barred.at else None
            if since is not None:
                self.bar(thread, since)
            self._verdicts[thread] = since is not None
        return self._verdicts[thread]

    def _inherited(self, thread: int) -> int | None:
        """Returns the time of the failure if the process of a thread is barred, or descends from a barred one."""
        process, child = process_of(thread), None
        for _ in range(ANCESTORS_MAX):
            if process is None:
                break
            known = self._ledger.barred.get(process.pid)
            if known is not None and known[0] == process.start:
                return known[1] if child is None or child.start >= known[1] else None
            process, child = process_of(process.parent), process
        return None
