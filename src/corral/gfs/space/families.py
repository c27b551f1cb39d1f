"""The families of a mount: their glocks, their content in memory, and the files that join and leave them.

A family is held only in EX, by a caller that holds one of its files in EX. Its glock comes after those of inodes, and
before those of resource groups. Its blocks count for no file. Only `hold_without_file` needs no file.
"""

from collections import OrderedDict
from typing import Final, final

from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import Extent
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.meta import BlockSource
from corral.gfs.locking.glock import EX, FAMILY, Glock
from corral.gfs.space.allocation import Allocation, HeldGroups
from corral.gfs.space.creation import Creation
from corral.gfs.space.noblocks import NoBlocks
from corral.gfs.volume import Volume

FAMILIES_MAX: Final = 1024  # Above this number, a family stays in memory only while the journal needs it.
SHED_STEP: Final = 2  # So many families are examined for each hold above FAMILIES_MAX.


@final
class Families:
    """Holds and changes the families of one mount. Each method raises EIO if it needs a damaged block of one."""

    def __init__(self, allocation: Allocation) -> None:
        self.volume: Final[Volume] = allocation.volume
        self.allocation: Final = allocation
        self.no_blocks: Final = NoBlocks(allocation.volume)
        self._recent: Final[OrderedDict[int, None]] = OrderedDict()  # formal numbers, the oldest first
        self._without_file: Final[set[int]] = set()  # These families are held without a file.

    # --- holding -----------------------------------------------------------------------------------------------------

    async def hold(self, inode: Inode) -> Family:
        """Returns the family of a file, held and loaded. The caller drops it."""
        volume = self.volume
        if not inode.family_formal or not fmt.SUPERBLOCK_AT < inode.family < volume.superblock.blocks:
            raise self.damage(BlockDamaged(inode.number, "has shared blocks, but names no family"))
        glock = await self._hold_glock(inode.family_formal)
        family: Family | None = glock.cached
        return family if family is not None and family.number == inode.family else await self._load(glock, inode)

    async def hold_without_file(self, inode: Inode) -> Family | None:
        """Returns the family of a file, held and loaded, for a caller that holds no glock. Until `drop_without_file`,
        the caller may wait for the glock of an inode only with a limit. Returns None if the file has left this mount or
        its family meanwhile, because the family may then have ended."""
        glock = await self._hold_glock(inode.family_formal)
        is_sound = fmt.SUPERBLOCK_AT < inode.family < self.volume.superblock.blocks
        if inode.loaded and inode.family_formal == glock.number and is_sound:
            self._without_file.add(glock.number)
            try:
                return await self._load(glock, inode)
            except BaseException:
                self._without_file.discard(glock.number)
                raise
        self.volume.locks.drop(glock, EX)
        return None

    def drop_without_file(self, family: Family) -> None:
        self._without_file.discard(family.formal)
        self.drop(family)

    async def _load(self, glock: Glock, inode: Inode) -> Family:
        """Returns the family of a glock that was just taken. Drops the glock if that fails."""
        volume, number = self.volume, inode.family
        try:
            family: Family | None = glock.cached
            if family is None:
                await volume.learn_size()
                family = Family(number, glock, glock.number)
                family.take(await volume.read_block(number), volume.superblock.blocks)
                glock.cached = family
            if family.number != number:
                raise BlockDamaged(inode.number, f"names another block than the other files of family {family.formal}")
        except BlockDamaged as error:
            volume.locks.drop(glock, EX)
            raise self.damage(error) from None
        except BaseException:
            volume.locks.drop(glock, EX)
            raise
        return family

    async def fetch(self, inode: Inode) -> None:
        """Brings the glock of a file's family to this mount, for a caller that holds no glock yet."""
        locks = self.volume.locks
        granted = locks.fetch(self._glock(inode.family_formal), EX) if inode.family else None
        if granted is not None:
            locks.pump()
            await granted

    def is_here(self, inode: Inode) -> bool:
        """Returns whether a hold of the file's family would wait for no other node. A family that is held without a
        file is still on its way here, because its counts are being read."""
        if inode.family_formal in self._without_file:
            return False
        table = self.volume.locks.table
        glock = table.glocks.get((FAMILY, inode.family_formal))
        return table.local or (glock is not None and table.is_cached(glock, EX))

    def was_here(self, inode: Inode) -> bool:
        """Returns whether this mount has held the file's family lately."""
        glock = self.volume.locks.table.glocks.get((FAMILY, inode.family_formal))
        return glock is not None and glock.hold_until > 0

    def cached(self, inode: Inode) -> Family | None:
        """Returns the family of a file if it is in memory. It is not held."""
        glock = self.volume.locks.table.glocks.get((FAMILY, inode.family_formal))
        family: Family | None = None if glock is None else glock.cached
        return family

    def known_references(self, inode: Inode, number: int) -> int:
        """Returns the count of a block if it is in memory, and otherwise 0. It needs no hold, and is only a hint."""
        family = self.cached(inode)
        if family is None or not family.counts.is_loaded(number, number + 1):
            return 0
        return family.counts.find(number)[1]

    def drop(self, family: Family) -> None:
        self.volume.locks.drop(family.glock, EX)

    async def _hold_glock(self, formal: int) -> Glock:
        glock = self._glock(formal)
        await self.volume.locks.hold(glock, EX)
        return glock

    def _glock(self, formal: int) -> Glock:
        self._shed()
        self._recent[formal] = None
        self._recent.move_to_end(formal)
        return self.volume.locks.table.get(FAMILY, formal)

    def _shed(self) -> None:
        """Forgets the families that were used longest ago, with their glocks."""
        locks = self.volume.locks
        for _ in range(min(SHED_STEP, len(self._recent) - FAMILIES_MAX)):
            formal, _ = self._recent.popitem(last=False)
            glock = locks.table.glocks.get((FAMILY, formal))
            if glock is None:
                continue
            if not glock.is_idle or glock.dirty or glock.logged:
                self._recent[formal] = None
            else:
                glock.cached = None
                locks.discard(glock)

    def damage(self, error: BlockDamaged) -> OSError:
        found = self.volume.damage(error, "counts of shared blocks")
        return OSError(found.errno, f"{found.strerror}; unmount everywhere and run `corral gfs fsck --repair`")

    # --- files -------------------------------------------------------------------------------------------------------

    async def found(self, inode: Inode, creation: Creation) -> Family:
        """Makes a family of one file, and returns it held. Raises ENOSPC."""
        formal = await creation.new_formal()
        glock = await self._hold_glock(formal)
        try:
            space = await self.allocation.space(1, inode.number, None)
        except BaseException:
            self.volume.locks.drop(glock, EX)
            raise
        try:
            family = Family(space.allocate_block(), glock, formal)
            glock.cached = family
            self.join(family, inode)
        finally:
            space.done()
        return family

    def join(self, family: Family, inode: Inode) -> None:
        assert self.volume.superblock.incompatible & fmt.CLONES, "GFS-42"
        inode.family, inode.family_formal = family.number, family.formal
        family.files += 1
        self.touch(family, inode)

    async def leave(self, inode: Inode) -> None:
        """Takes a file without shared extents out of its family, which ends with its last file."""
        family = await self.hold(inode)
        try:
            if family.files == 1 and family.counts.root.count:
                raise self.damage(BlockDamaged(family.number, "counts blocks that no file has"))
            space = await self.space_of([family.number] if family.files == 1 else [], None)
            try:
                inode.family = inode.family_formal = 0
                family.files -= 1
                self.touch(family, inode)
                if space is not None:
                    space.free_block(family)
                    family.glock.cached = None
            finally:
                done(space)
        finally:
            self.drop(family)

    def touch(self, family: Family, inode: Inode) -> None:
        """Adds a family and the file that this step has changed with it to the running transaction (GFS-68)."""
        self.volume.journal.add(family)
        self.volume.touch(inode)

    # --- runs --------------------------------------------------------------------------------------------------------

    async def find(self, family: Family, number: int) -> Extent:
        """Loads the run of a block, and returns its first block, its references and its length. Between two runs, it
        returns the rest of the gap with 0 references."""
        counts = family.counts
        if not counts.is_loaded(number, number + 1):
            try:
                await counts.load(number, number + 1, self.volume.read_block)
            except BlockDamaged as error:
                raise self.damage(error) from None
        start, references, length, _ = counts.find(number)
        return start, references, length

    async def load(self, family: Family, numbers: list[int]) -> None:
        """Loads the runs of these blocks, several at a time. An error is left to `find`."""
        if len(numbers) > 1:
            await family.counts.load_each(numbers, self.volume.read_blocks)

    async def load_around(self, family: Family, extents: list[Extent]) -> None:
        """Loads the runs at both ends of these extents, because their release divides the runs there."""
        await self.load(family, [at for _, first, count in extents for at in (first, first + count)])

    async def load_ahead(self, family: Family, number: int) -> None:
        """Loads the run of a block, for a caller that goes on to most runs of the family."""
        await self.find(family, number)
        await family.counts.load_beside(number, self.volume.read_blocks)

    async def run_of(self, family: Family, number: int) -> Extent:
        """Loads the run of a block of a shared extent, and returns its first block, its references and its length."""
        run = await self.find(family, number)
        if not run[1]:
            raise self.damage(BlockDamaged(family.number, f"does not count the shared block {number}"))
        return run

    async def divide(self, family: Family, number: int, writer: Inode | None = None) -> None:
        """Lets no run reach across the start of block `number`. Raises ENOSPC. `Allocation.space` explains `writer`."""
        start, references, _ = await self.find(family, number)
        if not references or start == number:
            return
        space = await self.space_for(family.counts.cost(number, 1), family.number, None, writer)
        try:
            family.counts.carve(self.for_counts(space), start, number)
            self.volume.journal.add(family)
        finally:
            done(space)

    # --- blocks for one step -----------------------------------------------------------------------------------------

    async def space_for(
        self, nodes: int, goal: int, inode: Inode | None, writer: Inode | None = None
    ) -> HeldGroups | None:
        """Waits for room in the transaction, and holds a group for so many nodes, if any. Raises ENOSPC."""
        await self.volume.journal.wait_for_room()
        return await self.allocation.space(nodes, goal, inode, writer=writer) if nodes else None

    async def space_of(self, numbers: list[int], inode: Inode | None) -> HeldGroups | None:
        """Waits for room in the transaction, and holds the groups of these blocks, if any. A file that gives up shared
        blocks frees none, but its quotas change."""
        await self.volume.journal.wait_for_room()
        return await self.allocation.space_of(numbers, inode) if numbers or inode is not None else None

    def for_extents(self, space: HeldGroups | None) -> BlockSource:
        if space is None:
            return self.no_blocks
        return space

    def for_counts(self, space: HeldGroups | None) -> BlockSource:
        """Returns the source of a family's nodes, which count for no file."""
        if space is None:
            return self.no_blocks
        return space.for_inode(None)


def done(space: HeldGroups | None) -> None:
    if space is not None:
        space.done()
