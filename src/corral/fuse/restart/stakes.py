"""Records in the ledger what a crash of the mount would lose, and for whom (docs/internals/design/restart.md).

An open file is its own stake, and the guardian finds its processes by itself. This module records the rest: which open
files have a lock, which files have changes that are not durable, and which processes have made such changes.

  FUSE-16  Before the reply to a request that is not in HARMLESS, the ledger has its process, and the ancestors of that
           process in its session, unless all changes are durable.
"""

from collections.abc import Callable
from typing import Any, Final, Protocol, final

from corral.api.gfs import INO_MASK
from corral.fuse import protocol as p
from corral.fuse.ioctl import alignment, fileflags
from corral.fuse.restart.ledger import CLOSED, DEAD, DETOUR, FLOCKED, RECORD_LOCKED, Ledger
from corral.real.proc.tree import ANCESTORS_MAX, process_of, read_process, ticks_now

_READING: Final = frozenset(
    {p.LOOKUP, p.GETATTR, p.READLINK, p.STATFS, p.GETXATTR, p.LISTXATTR, p.READ, p.LSEEK, p.GETLK}
) | {p.OPENDIR, p.READDIR, p.READDIRPLUS, p.RELEASEDIR}
_SYNCING: Final = frozenset({p.FSYNC, p.FSYNCDIR, p.SYNCFS})
# The stake of these requests is their open file. It passes to the process that closes the file.
_OF_OPEN_FILES: Final = frozenset({p.OPEN, p.WRITE, p.SETLK, p.SETLKW, p.FLUSH, p.RELEASE})
HARMLESS: Final = _READING | _SYNCING | _OF_OPEN_FILES
_READING_IOCTLS: Final = fileflags.COMMANDS - fileflags.SETTING | {alignment.COMMAND}


class Durability(Protocol):
    """The filesystem implements this protocol. It reports what a crash of the mount would lose."""

    def watch(
        self,
        changed: Callable[[int, int, int], None],
        diverted: Callable[[int, int, int], None],
        committed: Callable[[int], None],
    ) -> None:
        """From now on, calls `changed(node id, generation, transaction)` at the first change of a file in a
        transaction, and `committed(transaction)` when that is durable. Changes of times alone do not count. It also
        calls `diverted` for a directory that is renamed, and for a symbolic link that changes."""

    def pending(self) -> int:
        """Returns the number of the newest transaction with a change, or 0 if that is durable."""

    def unsynced(self, handle: int) -> int:
        """Returns the number of the transaction with the last change of an open file, or 0 if a crash of the mount
        would not lose that change."""

    def settle(self, node: int) -> bool:
        """Returns whether a crash would lose no change of a file. Its next change is then reported as a first one."""

    def locking(self, node: int) -> set[int]:
        """Returns the open files through which this node holds record locks on a file."""

    def path(self, node: int) -> tuple[list[tuple[int, int]], bool]:
        """Returns the node id and generation of a file, and of each directory above the name by which the kernel has
        found it last. Also returns whether the file has other names."""

    async def targets(self, parent: int, link: int) -> list[tuple[int, int]]:
        """Returns the node id and generation of each file to which a symbolic link in `parent` may lead. If there is
        another link on the way, it returns that one."""


@final
class Stakes:
    """Maintains the stakes in a ledger. Until `watch`, it only marks the open files that have taken a lock."""

    def __init__(self, ledger: Ledger) -> None:
        self._durability: Durability | None = None
        self._ledger: Final = ledger
        self._pids: Final[dict[int, int]] = {}  # These are by thread. The ledger has the ancestors of each.
        self._noted = 0, 0  # The ledger has this process with this transaction.
        self._closers: Final[dict[int, int]] = {}  # This is the process that has closed each mappable file last.
        self._locking: Final[dict[int, set[int]]] = {}  # These are the handles marked RECORD_LOCKED, by node id.

    def watch(self, durability: Durability) -> None:
        self._durability = durability
        durability.watch(self._file_changed, self._path_changed, self._committed)

    def inherit(self) -> None:
        """Begins with the ledger of an earlier process, whose changes are durable or are known to be lost."""
        ledger = self._ledger
        for table in (ledger.writers, ledger.lineage, ledger.changed):
            table.clear()
        self._pids.clear()
        self._noted = 0, 0
        for handle, node, flags in ledger.handles.rows():
            if flags & RECORD_LOCKED and not flags & DEAD:
                self._locking.setdefault(node, set()).add(handle)
        for node in list(self._locking):
            self.check_locks(node)

    # --- changes -----------------------------------------------------------------------------------------------------

    def note_request(self, opcode: int, thread: int, body: tuple[Any, ...]) -> None:
        """Records the stake of a request that is not harmless, when its handler has succeeded."""
        if self._durability is None or (opcode == p.IOCTL and body[2] & 0xFFFF in _READING_IOCTLS):
            return
        transaction = self._durability.pending()
        if transaction:
            self._note(self._pid_of(thread), transaction)

    def note_close(self, node: int, handle: int, thread: int, *, is_mappable: bool) -> None:
        """Passes the stake of an open file to a process that closes one of its descriptors."""
        if self._durability is None:
            return
        transaction = self._durability.unsynced(handle)
        if is_mappable:
            self._closers[handle] = self._pid_of(thread)
        if transaction:
            self._note_closed(node, self._pid_of(thread), transaction)

    def note_release(self, node: int, handle: int) -> None:
        """Passes on the changes that a mapping has made after the last close. RELEASE names no process."""
        closer = self._closers.pop(handle, 0)
        transaction = 0 if self._durability is None else self._durability.unsynced(handle)
        if transaction:
            self._note_closed(node, closer, transaction)
        locking = self._locking.get(node)
        if locking is not None:
            locking.discard(handle)
            if not locking:
                del self._locking[node]

    def note_sync(self, node: int) -> None:
        """Forgets a file whose data has become durable without a commit."""
        changed = self._ledger.changed
        if node & INO_MASK in changed.at and self._durability is not None and self._durability.settle(node):
            changed.remove(node & INO_MASK)

    def _note_closed(self, node: int, pid: int, transaction: int) -> None:
        self._note(pid, transaction)
        self._ledger.changed.add_bits(node & INO_MASK, CLOSED)

    def _note(self, pid: int, transaction: int) -> None:
        if not pid or self._noted == (pid, transaction):
            return
        writers, self._noted = self._ledger.writers, (pid, transaction)
        known = writers.get(pid)
        if known is None or known[0] < transaction:
            writers.put(pid, transaction, ticks_now() if known is None else known[1])

    def _file_changed(self, node: int, generation: int, transaction: int) -> None:
        changed = self._ledger.changed
        row = changed.get(node & INO_MASK)
        changed.put(node & INO_MASK, generation, transaction if row is None else transaction | row[1] & CLOSED)

    def _path_changed(self, node: int, generation: int, transaction: int) -> None:
        self._ledger.changed.put(DETOUR | node & INO_MASK, generation, transaction)

    def _committed(self, durable: int) -> None:
        writers, changed, self._noted = self._ledger.writers, self._ledger.changed, (0, 0)
        for pid, transaction, _ in writers.rows():
            if transaction <= durable:
                writers.remove(pid)
        for number, _, transaction in changed.rows():
            if transaction & ~CLOSED <= durable:
                changed.remove(number)

    # --- processes ---------------------------------------------------------------------------------------------------

    def _pid_of(self, thread: int) -> int:
        """Returns the process of a thread. Its ancestors are recorded now, because /proc forgets them when it ends."""
        pid = self._pids.get(thread)
        if pid is not None:
            return pid
        process = process_of(thread)
        pid = self._pids[thread] = thread if process is None else process.pid
        for _ in range(ANCESTORS_MAX):
            if process is None or process.is_of_kernel:
                break
            parent = read_process(process.parent)
            if parent is not None and parent.session != process.session:
                parent = None
            self._ledger.lineage.put(process.pid, process.start, 0 if parent is None else parent.pid)
            self._pids[process.pid] = process.pid
            process = None if parent is None or parent.pid in self._pids else parent
        return pid

    def forget_processes(self) -> None:
        """Forgets the processes that have no stake and no descendant with one. The session calls this regularly,
        because the kernel can give the number of a thread to another process."""
        lineage = self._ledger.lineage
        self._pids.clear()
        if not lineage.at:
            return
        needed: set[int] = set()
        for first in list(self._ledger.writers.at) + list(self._closers.values()):
            pid = first
            while pid not in needed:
                needed.add(pid)
                row = lineage.get(pid)
                pid = 0 if row is None else row[1]
        for pid in list(lineage.at):
            if pid not in needed:
                lineage.remove(pid)

    # --- locks -------------------------------------------------------------------------------------------------------

    def note_flock(self, handle: int, *, is_held: bool) -> None:
        self._ledger.mark(handle, FLOCKED, is_held)

    def note_record_lock(self, node: int, handle: int) -> None:
        self._locking.setdefault(node, set()).add(handle)
        self._ledger.mark(handle, RECORD_LOCKED)

    def check_locks(self, node: int) -> None:
        """Corrects the marks of a file's handles after a request that may have ended record locks. A process can end
        its locks through another handle than the one that has taken them."""
        if self._durability is None:
            return
        marked, locking = self._locking.pop(node, set()), self._durability.locking(node)
        for handle in marked ^ locking:
            self._ledger.mark(handle, RECORD_LOCKED, handle in locking)
        if locking:
            self._locking[node] = locking

    def has_locks(self, node: int) -> bool:
        return node in self._locking

    def is_locking(self, node: int, handle: int) -> bool:
        return handle in self._locking.get(node, ())

    def is_unsynced(self, handle: int) -> bool:
        return self._durability is not None and self._durability.unsynced(handle) > 0
