"""Records in the ledger which processes would lose changes in a crash of the mount (FUSE-15).

The guardian bars these processes after a crash. It finds the processes with open files by itself, so this module
records only changes of closed files, of names and of attributes.
"""

from typing import Final, Protocol, final

from corral.fuse.ledger import Ledger
from corral.real.procstates import pid_of


class Durability(Protocol):
    """The filesystem implements this protocol. It tells which changes a crash of the mount would lose."""

    def unsynced(self, handle: int) -> int:
        """Returns the number of the journal transaction with the last change of an open file, or 0 if a crash of the
        mount would not lose that change."""

    def newest(self) -> int:
        """Returns the number of the newest journal transaction that contains a change."""

    def durable(self) -> int:
        """Returns the number of the newest journal transaction that is safely on the disk."""


@final
class Writers:
    """Maintains the table `writers` of a ledger. The table stays empty until `durability` is set."""

    def __init__(self, ledger: Ledger) -> None:
        self.durability: Durability | None = None
        self._table: Final = ledger.writers
        self._pids: Final[dict[int, int]] = {}  # These are by thread, because a thread can end before its process.

    def note_close(self, thread: int, handle: int) -> None:
        if self.durability is not None:
            self._note(thread, self.durability.unsynced(handle))

    def note_change(self, thread: int) -> None:
        if self.durability is not None and (transaction := self.durability.newest()) > self.durability.durable():
            self._note(thread, transaction)

    def _note(self, thread: int, transaction: int) -> None:
        if not thread or not transaction:
            return
        pid = self._pids.get(thread)
        if pid is None:
            pid = self._pids[thread] = pid_of(thread) or thread
        known = self._table.get(pid)
        if known is None or known[0] < transaction:
            self._table.put(pid, transaction, 0)

    def forget_durable(self) -> None:
        if self._table.at and self.durability is not None:
            durable = self.durability.durable()
            for pid, transaction, _ in self._table.rows():
                if transaction <= durable:
                    self._table.remove(pid)

    def forget_threads(self) -> None:
        """Empties the cache of each thread's process. The session calls this regularly, because the kernel can give
        the number of a thread to another process."""
        self._pids.clear()
