"""Reports what a crash of the mount's process would lose. It implements the protocol in fuse/stakes.py."""

from collections.abc import Callable
from typing import Final, final

from corral.api.gfs import O_TRUNC
from corral.gfs.disk.inode import Inode
from corral.gfs.locking.posix.recordlocks import RecordLocks
from corral.gfs.ops.handles import Handles
from corral.gfs.volume import Volume


@final
class Durability:
    def __init__(self, volume: Volume, handles: Handles, records: RecordLocks) -> None:
        self._volume: Final = volume
        self._handles: Final = handles
        self._records: Final = records

    def watch(self, changed: Callable[[int, int, int], None], committed: Callable[[int], None]) -> None:
        def report(inode: Inode) -> None:
            changed(self._volume.kernel.ino_of(inode.number), inode.formal, inode.transaction)

        self._volume.report_change = report
        self._volume.journal.report_commit = committed

    def pending(self) -> int:
        newest = self._volume.journal.newest
        return newest if newest > self._volume.journal.durable else 0

    def unsynced(self, handle: int) -> int:
        found = self._handles.by_number.get(handle)
        if found is None or not (found.writable or found.flags & O_TRUNC):
            return 0
        return 0 if self._is_safe(found.inode) else found.inode.transaction

    def settle(self, node: int) -> bool:
        inode = self._volume.inodes.by_number.get(self._volume.kernel.number_of(node))
        if inode is None or not self._is_safe(inode):
            return False
        inode.reported_in = 0
        return True

    def locking(self, node: int) -> set[int]:
        return self._records.locking_handles(self._volume.kernel.number_of(node))

    def _is_safe(self, inode: Inode) -> bool:
        return inode.metadata_transaction <= self._volume.journal.durable and (
            inode.data is None or inode.data.is_clean
        )
