"""Unwritten extents: blocks that belong to a file and read as zeros, whatever the device has there.

They let a file take blocks without writing them. Except for `enable`, the caller holds the file's glock in EX, and the
file has extents. Each step that changes the tree leaves the file consistent, so a commit may follow any of them.

Invariant GFS-41: a block becomes written only when its content is on the device, or dirty in the cache (GFS-6).
"""

from typing import Final, final

from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.extentnode import Extent
from corral.gfs.disk.format import BLOCK
from corral.gfs.disk.meta import BlockSource
from corral.gfs.locking.features import UNWRITTEN
from corral.gfs.ops.freeing import Freeing
from corral.gfs.space.allocation import Allocation, HeldGroups
from corral.gfs.space.noblocks import NoBlocks
from corral.gfs.space.shortage import NO_ROOM
from corral.gfs.space.superblocks import FeatureSwitch, Superblocks

UNIT: Final = 256  # blocks: holes are filled in aligned units of 1 MiB
WINDOW: Final = 16 * UNIT  # Other files avoid so many blocks behind a file that is filled in sequence.


@final
class Thin:
    """Makes and converts the unwritten extents of files."""

    def __init__(self, allocation: Allocation, freeing: Freeing, superblocks: Superblocks) -> None:
        self.volume: Final = allocation.volume
        self.allocation: Final = allocation
        self.no_blocks: Final = NoBlocks(allocation.volume)
        self._freeing: Final = freeing
        self._switch: Final = FeatureSwitch(superblocks, fmt.UNWRITTEN_EXTENTS, UNWRITTEN)

    @property
    def enabled(self) -> bool:
        return bool(self.volume.superblock.incompatible & fmt.UNWRITTEN_EXTENTS)

    async def enable(self) -> bool:
        """Switches unwritten extents on if all mounts support them, and returns `enabled`. The caller has passed the
        gate for changes and holds no glock."""
        return self.enabled or await self._switch.turn_on()

    # --- taking blocks -----------------------------------------------------------------------------------------------

    async def fill(self, inode: Inode, first: int, end: int) -> list[Extent]:
        """Gives each of the blocks [first, end) a place, and returns the places, written or not. A hole is filled to
        the borders of its units, but not behind the end of a file of one unit or less. Raises ENOSPC."""
        if inode.flags & fmt.TRUNCATING:
            await self._end_truncation(inode)
        extents = inode.extents
        assert extents is not None
        low, high = first - first % UNIT, end + -end % UNIT
        if inode.size <= UNIT * BLOCK:
            high = min(high, max(end, (inode.size + BLOCK - 1) // BLOCK))
        if not extents.is_loaded(max(0, low - 1), high):
            await self.volume.load_extents(extents, max(0, low - 1), high)
        places = extents.places(first, end - first)
        if all(place[1] for place in places):
            return places
        for logical, physical, count in extents.places(low, high - low):
            if not physical and logical < end and logical + count > first:
                await self._fill_hole(inode, extents, logical, logical + count, first, end)
        return extents.places(first, end - first)

    async def _end_truncation(self, inode: Inode) -> None:
        """Completes a truncation that a crash has interrupted, which would otherwise free the new blocks too."""
        await self._freeing.free_blocks(inode, (inode.size + BLOCK - 1) // BLOCK)
        if inode.flags & fmt.STUFFED:  # The file is empty.
            inode.extents = ExtentTree(inode.number, inode.glock, inode.stamp)
            inode.flags &= ~fmt.STUFFED
            self.volume.touch(inode)

    async def _fill_hole(self, inode: Inode, extents: ExtentTree, at: int, upto: int, first: int, end: int) -> None:
        """Fills the hole [at, upto) with one run for each unit, if possible behind the block before it. Without such a
        run, it fills only the blocks [first, end) of that unit."""
        while at < upto:
            border = min(upto, at - at % UNIT + UNIT)
            before = extents.places(at - 1, 1)[0][1] if at else 0
            near = before or inode.goal_data or inode.number
            space = await self.allocation.space_for_run(border - at, extents.insert_cost, near, inode)
            if space is not None:
                try:
                    goal = before + 1 if before else 0
                    run = space.allocate_unit(border - at, goal, WINDOW if before and goal == inode.goal_data else 0)
                    at = self._insert(inode, extents, space, at, run)
                finally:
                    space.done()
            at = max(at, first)
            while at < min(border, end):
                at = await self.reserve(inode, at, min(border, end))
            at = border

    async def reserve(self, inode: Inode, first: int, end: int) -> int:
        """Fills the start of the loaded hole [first, end) with one unwritten run, and returns the end of the run.
        Raises ENOSPC."""
        extents = inode.extents
        assert extents is not None
        space = await self.allocation.space(1 + extents.insert_cost, inode.goal_data or inode.number, inode)
        try:
            run = space.allocate(min(end - first, space.rgrp.available - extents.insert_cost), inode.goal_data)
            return self._insert(inode, extents, space, first, run)
        finally:
            space.done()

    def _insert(self, inode: Inode, extents: ExtentTree, space: HeldGroups, first: int, run: tuple[int, int]) -> int:
        assert self.enabled, "GFS-42"
        number, count = run
        extents.insert(space, first, number, count, False)
        inode.goal_data = number + count
        self.volume.touch(inode)
        return first + count

    # --- converting --------------------------------------------------------------------------------------------------

    async def mark_written(self, inode: Inode, first: int, end: int) -> None:
        """Makes the unwritten blocks of [first, end) written. The caller has written them to the device. Raises ENOSPC
        if the tree needs a node and the filesystem is full; a write through the cache succeeds even then."""
        extents = inode.extents
        assert extents is not None
        while first < end:
            if not extents.is_loaded(first, first + 1):
                await self.volume.load_extents(extents, first, first + 1)
            logical, physical, count, written = extents.find(first)
            upto = min(end, logical + count)
            if physical and not written:
                await self.convert(inode, first, upto, True)
                if first == logical and extents.begins_leaf(first):
                    await self._join(inode, extents, first)
                if upto == logical + count and extents.begins_leaf(upto):
                    await self._join(inode, extents, upto)
            first = upto

    def mark_written_nowait(self, inode: Inode, first: int, end: int) -> bool:
        """Does what `mark_written` does, for the blocks of one loaded extent. Returns False and changes nothing if that
        may need a node or a neighbouring leaf."""
        extents = inode.extents
        assert extents is not None
        logical, physical, count, written = extents.find(first)
        if not physical or end > logical + count:
            return False
        if written:
            return True
        has_head, has_tail = first > logical, end < logical + count
        if (not has_head and extents.begins_leaf(first)) or (not has_tail and extents.begins_leaf(end)):
            return False
        if extents.cost(first, int(has_head) + int(has_tail)):
            return False
        self._convert(inode, extents, self.no_blocks, first, end, True)
        return True

    async def _join(self, inode: Inode, extents: ExtentTree, block: int) -> None:
        """Merges the extents on both sides of the border between two leaves, if one continues the other."""
        await self.volume.load_extents(extents, block - 1, block + 1)
        if not extents.can_join(block):
            return
        emptied = extents.emptied(block)
        space = await self.allocation.space_of(emptied, inode) if emptied else None
        try:
            extents.join(space or self.no_blocks, block)
            self.volume.touch(inode)
        finally:
            if space is not None:
                space.done()

    async def convert(self, inode: Inode, first: int, end: int, written: bool) -> None:
        """Makes the blocks [first, end) of one loaded extent written or unwritten. It does not wait after the change,
        so the caller can change the cache in the same step. Raises ENOSPC, and then changes nothing."""
        volume, extents = self.volume, inode.extents
        assert extents is not None
        await volume.journal.wait_for_room()
        logical, _, count, _ = extents.find(first)
        space = await self.space_for_nodes(
            inode, extents.cost(first, int(first > logical) + int(end < logical + count))
        )
        try:
            self._convert(inode, extents, space or self.no_blocks, first, end, written)
        finally:
            if space is not None:
                space.done()

    def _convert(
        self, inode: Inode, extents: ExtentTree, blocks: BlockSource, first: int, end: int, written: bool
    ) -> None:
        volume = self.volume
        extents.convert(blocks, first, end, written)
        volume.touch(inode)
        if written:  # The commit must flush the content first, whoever has written it (GFS-41).
            volume.journal.running.flush_first = volume.device.flushes + 1

    async def space_for_nodes(self, inode: Inode, count: int) -> HeldGroups | None:
        """Holds a group with room for `count` nodes, unless that is 0. Raises ENOSPC."""
        return await self.allocation.space(count, inode.goal_data or inode.number, inode) if count else None

    async def take_for_write(self, inode: Inode, first: int, end: int) -> None:
        """Makes the blocks [first, end) of one loaded, unwritten extent written. The caller puts their content into the
        cache without waiting (GFS-41).

        A write into reserved blocks must not fail for lack of space. So if there is no block for a node, the whole
        extent is filled with zeros and stays in one piece."""
        try:
            await self.convert(inode, first, end, True)
            return
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
        volume, extents = self.volume, inode.extents
        assert extents is not None
        logical, physical, count, _ = extents.find(first)
        await volume.data.write_clean(volume.data_of(inode))  # An earlier content of these blocks may be on its way.
        zeros = bytes(UNIT * BLOCK)
        for at in range(0, count, UNIT):
            await volume.device.write(physical + at, [zeros[: min(UNIT, count - at) * BLOCK]])
        await self.convert(inode, logical, logical + count, True)
