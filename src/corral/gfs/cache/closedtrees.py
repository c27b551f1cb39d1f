"""Limits the memory for the extents of closed files. Each snapshot of a guest is such a file, with a tree of its own.

GFS-176  Except for the file that was closed last, the idle closed files of a mount keep at most NODES_MAX extent nodes.
"""

from typing import Final, final

from corral.gfs.cache.grants import Grants
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.inodetable import InodeTable
from corral.gfs.locking.glock import FAMILY
from corral.gfs.locking.glocks import Glocks

NODES_MAX: Final = 4096  # These need up to 20 MB.


@final
class ClosedTrees:
    """Gives up the glocks of the files that were closed longest ago. Their extents leave the memory with them."""

    def __init__(self, inodes: InodeTable, grants: Grants, locks: Glocks) -> None:
        self._inodes: Final = inodes
        self._grants: Final = grants
        self._locks: Final = locks
        self._sizes: Final[dict[int, int]] = {}  # The nodes of each file at its last close, and the oldest comes first.
        self._total = 0

    def closed(self, inode: Inode, nodes: int) -> None:
        """Notes the last close of a file that has a name, and a tree with so many nodes in memory."""
        self._total -= self._sizes.pop(inode.number, 0)
        size = max(1, nodes)
        families: set[int] = set()
        for _ in range(len(self._sizes)):
            if self._total + size <= NODES_MAX or self._locks.table.gate_closed:  # GFS-176
                break
            families.add(self._shed(next(iter(self._sizes))))
        self._sizes[inode.number] = size
        self._total += size
        if families := families - {0, inode.family_formal}:  # The counts of a family are as large as one of its trees.
            images = (self._inodes.by_number.get(number) for number in self._grants.by_file)  # Guests use these.
            for family in sorted(families - {each.family_formal for each in images if each is not None}):
                self._locks.give_up_idle(FAMILY, family)

    def _shed(self, number: int) -> int:
        """Gives up the glock of a closed file, and returns the formal number of its family. It returns 0 for a file
        that is in use, is not in memory, or has no clones."""
        size, inode, family = self._sizes.pop(number), self._inodes.by_number.get(number), 0
        if inode is not None and inode.loaded and not inode.opens:
            if not inode.glock.is_idle:
                self._sizes[number] = size
                return 0
            family = inode.family_formal
            self._locks.give_up(inode.glock)
        self._total -= size
        return family
