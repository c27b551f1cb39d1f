"""The resource groups that grows have added (docs/internals/format/disk.md, section 3).

Their places follow from two numbers of the superblock: the size at mkfs, and the size now. So a grow changes no index
and needs no free block, any number of grows takes no space, and one write of the superblock commits a grow.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final, Protocol, final, runtime_checkable

from corral.base.world import Disk
from corral.gfs.disk.format import BLOCK, CLUSTER, RGRP_BITMAPS_MAX, RGRP_BLOCKS_MAX

SHARE: Final = 64  # A group has 1/SHARE of the blocks before it, so little space stays unused after the last group.
BLOCKS_MIN: Final = 4 * CLUSTER
GROUPS_LEAST: Final = 512  # Groups get more bitmaps only while so many groups remain for the nodes to share.

Entry = tuple[int, int, int]  # An entry has a group's header block, first data block and number of data blocks.


def bitmaps_for(blocks: int) -> int:
    """Returns the number of bitmaps of a large group in a filesystem of this size."""
    return min(RGRP_BITMAPS_MAX, max(1, blocks // (GROUPS_LEAST * RGRP_BLOCKS_MAX)))


@final
class GrownArea:
    """The whole groups from block `start` on that end before block `end`. `blocks` counts their data blocks.
    `next_end` is the least `end` with one more group. With `large`, groups may have several bitmaps."""

    def __init__(self, start: int, end: int, *, large: bool = False) -> None:
        self._large: Final = large
        bitmaps = RGRP_BITMAPS_MAX if large else 1
        self._stride: Final = bitmaps * (1 + RGRP_BLOCKS_MAX)
        # These are the headers of the groups below the full size. There are at most a few thousand.
        self._small: Final[list[int]] = []
        at, data0, blocks = self._entry_at(start)
        total = 0
        while blocks < bitmaps * RGRP_BLOCKS_MAX and data0 + blocks <= end:
            self._small.append(at)
            total += blocks
            at, data0, blocks = self._entry_at(data0 + blocks)
        self._full_at: Final = at
        self._full: Final = max(0, end - at) // self._stride
        self._end: Final = at + self._full * self._stride
        self.blocks: Final = total + self._full * bitmaps * RGRP_BLOCKS_MAX
        _, data0, blocks = self._entry_at(self._end)
        self.next_end: Final = data0 + blocks

    def _entry_at(self, address: int) -> Entry:
        bitmaps = bitmaps_for(address) if self._large else 1
        each = min(RGRP_BLOCKS_MAX, max(BLOCKS_MIN, address // SHARE & ~(CLUSTER - 1)))
        return address, address + bitmaps, bitmaps * each

    def __len__(self) -> int:
        return len(self._small) + self._full

    def __iter__(self) -> Iterator[Entry]:
        return map(self.entry, range(len(self)))

    def entry(self, index: int) -> Entry:
        full = index - len(self._small)
        return self._entry_at(self._small[index] if full < 0 else self._full_at + full * self._stride)

    def index_of(self, number: int) -> int:
        """Returns the index of the group that has this block, or -1."""
        if number >= self._end:
            return -1
        if number >= self._full_at:
            return len(self._small) + (number - self._full_at) // self._stride
        return bisect_right(self._small, number) - 1


@runtime_checkable
class Measured(Protocol):
    """A disk that must ask for its size."""

    async def measure(self) -> None:
        """Brings `size` up to date."""


async def measure(disk: Disk) -> int:
    """Returns the current number of blocks of the disk."""
    if isinstance(disk, Measured):
        await disk.measure()
    return disk.size // BLOCK
