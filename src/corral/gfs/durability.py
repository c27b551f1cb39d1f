"""Reports what a crash of the mount's process would lose. It implements the protocol in fuse/restart/stakes.py."""

from collections.abc import Callable
from contextlib import suppress
from errno import ENOENT
from typing import Final, final

from corral.api.gfs import O_TRUNC, ROOT
from corral.gfs.cache.inode import S_IFLNK, S_IFMT, Inode
from corral.gfs.disk import format as fmt
from corral.gfs.filelocks.recordlocks import RecordLocks
from corral.gfs.locking.glock import SH
from corral.gfs.ops.handles import Handles
from corral.gfs.ops.names import Names

STEPS_MAX: Final = 32  # An absolute target is searched with so many of its last names, from so many directories.


@final
class Durability:
    def __init__(self, names: Names, handles: Handles, records: RecordLocks) -> None:
        self._names: Final = names
        self._volume: Final = names.volume
        self._handles: Final = handles
        self._records: Final = records

    def watch(
        self,
        changed: Callable[[int, int, int], None],
        diverted: Callable[[int, int, int], None],
        committed: Callable[[int], None],
    ) -> None:
        def report_move(inode: Inode) -> None:
            diverted(self._volume.kernel.ino_of(inode.number), inode.formal, inode.transaction)

        def report(inode: Inode) -> None:
            if not inode.flags & fmt.SYSTEM:
                changed(self._volume.kernel.ino_of(inode.number), inode.formal, inode.transaction)
            if inode.mode & S_IFMT == S_IFLNK:
                report_move(inode)

        self._volume.report_move = report_move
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

    def mapped(self) -> list[int]:
        """Returns the files of which the kernel may have pages that a mapping has changed. It has none of a file whose
        glock is given up, or whose pages a grant has dropped since their last use."""
        inodes = (each.inode for each in self._handles.by_number.values() if each.mappable or each.may_become_mappable)
        numbers = {
            each.number for each in inodes if each.loaded and (each.mappable or each.pages_used > each.pages_dropped)
        }
        return [self._volume.kernel.ino_of(number) for number in sorted(numbers)]

    def path(self, node: int) -> tuple[list[tuple[int, int]], bool]:
        inodes = self._volume.inodes.ancestry(node)
        has_other_names = bool(inodes) and inodes[0].is_regular and inodes[0].nlink > 1
        return [(self._volume.kernel.ino_of(inode.number), inode.formal) for inode in inodes], has_other_names

    async def targets(self, parent: int, link: int) -> list[tuple[int, int]]:
        """A target that is absolute or leaves the root can come back by the mount point, or by a bind mount of any
        directory above the link. So each end of such a target is tried from each of these directories."""
        target = await self._names.readlink(link)
        names = [name for name in target.split(b"/") if name not in (b"", b".")]
        above = [node for node, _ in self.path(parent)[0]]
        ways = [(parent, names)]
        if target.startswith(b"/") or names.count(b"..") >= len(above):
            starts = {ROOT, *above[-STEPS_MAX:]}
            ends = [names[first:] for first in range(max(0, len(names) - STEPS_MAX), len(names))]
            ways = [(start, end) for start in sorted(starts) for end in ends] + ways * (not target.startswith(b"/"))
        found: list[tuple[int, int]] = []
        for start, way in ways:
            with suppress(OSError):  # The kernel finds no file there either.
                inode = await self._walk(start, way)
                found.append((self._volume.kernel.ino_of(inode.number), inode.formal))
        return [each for each in found if each[0] != link]

    async def _walk(self, start: int, names: list[bytes]) -> Inode:
        """Returns the file at the end of a path, or the first symbolic link in it. Raises OSError."""
        volume = self._volume
        inode, _ = await self._names.hold_directory(start, SH)
        volume.drop(inode, SH)
        for name in names:
            if name == b"..":
                if not inode.is_directory or inode.number == volume.root:
                    raise OSError(ENOENT, "the path leaves the filesystem")
                inode = await volume.hold_named(inode.parent, inode.parent_formal, SH)
            else:
                inode = await self._names.hold_child(volume.kernel.ino_of(inode.number), name)
            volume.drop(inode, SH)
            if inode.mode & S_IFMT == S_IFLNK:
                break
        return inode

    def _is_safe(self, inode: Inode) -> bool:
        return inode.metadata_transaction <= self._volume.journal.durable and (
            inode.data is None or inode.data.is_clean
        )
