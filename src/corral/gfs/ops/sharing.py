"""Takes shared blocks out of a file: before they are written or zeroed, and when they are punched or cut off.

The caller holds the file's glock in EX. It has withdrawn the grant (GFS-38), unless the blocks keep their places or it
has their range alone. Each step changes an extent together with its counts, so a commit may follow any of them. A step
that raises ENOSPC has changed no content. While another node has the family, a step parks the blocks if it can.

Invariants:
  GFS-67  No write goes to a block of a shared extent.
  GFS-70  A file writes to a block that was shared only after the release of all other references is durable.
"""

from contextlib import suppress
from errno import ENOSPC
from typing import Final, final

from corral.base.time import SECOND
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.extentnode import END, PARKED, Extent
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import BLOCK, PARKS, TRUNCATING
from corral.gfs.locking.glock import EX, SH
from corral.gfs.ops.parking import Parking, extents_of, place_of
from corral.gfs.space.allocation import Allocation, HeldGroups
from corral.gfs.space.families import Families, done
from corral.gfs.space.quota.admission import NO_INTENTS
from corral.gfs.space.quota.tickets import Ticket
from corral.gfs.space.superblocks import Superblocks
from corral.gfs.volume import Volume

UNIT: Final = 256  # A write through the cache copies aligned units of 1 MiB.
SEARCH_SPANS: Final = 32  # The search for last references gives the file free after so many spans of runs.
SEARCH_REST: Final = 10  # After a search, the next one waits a second and so many times as long as it has taken.
COUNTED_RUNS: Final = 512
STEPS: Final = 4  # A step with a family counts as so many steps of a walk (GFS-53).


@final
class Sharing:
    """Copies, takes over and releases the shared blocks of one mount's files. The blocks in the arguments lie in one
    loaded, shared extent, unless a method describes them otherwise."""

    def __init__(self, allocation: Allocation, superblocks: Superblocks) -> None:
        self.volume: Final[Volume] = allocation.volume
        self.allocation: Final = allocation
        self.families: Final = Families(allocation)
        self.parking: Final = Parking(self.families, superblocks)
        self._searched: Final[set[int]] = set()  # These files are searched for last references, or have just been.

    # --- writing -----------------------------------------------------------------------------------------------------

    async def take_for_write(self, inode: Inode, at: int, upto: int) -> int:
        """Prepares a write of the bytes [at, upto), and returns the end of those that the caller must put into the
        cache without waiting (GFS-6). If it returns `at`, the caller looks at the extent again. In any case, the block
        of `at` is not shared any more. Raises ENOSPC."""
        volume, first = self.volume, at // BLOCK
        if await self.take_if_last(inode, first):
            return at
        logical, physical, count, _ = extents_of(inode).find(first)
        low, high = max(logical, first - first % UNIT), min(logical + count, first - first % UNIT + UNIT)
        # The blocks are read before the family is held, because no file changes them while this one has a reference.
        parts = [(low, min(high, (at + BLOCK - 1) // BLOCK))]
        parts.append((max(parts[0][1], upto // BLOCK), high))
        parts = [part for part in parts if part[0] < part[1]]
        contents = await volume.device.read_runs([(physical + begin - logical, end - begin) for begin, end in parts])
        needed = max(first + 1, (upto + BLOCK - 1) // BLOCK)
        low, high = await self._replace(inode, low, first, needed, high, True)
        if low == high:
            return at
        cache = volume.data_of(inode)
        for (begin, end), content in zip(parts, contents, strict=True):
            within = max(0, inode.size - begin * BLOCK)
            content[within:] = bytes(max(0, len(content) - within))  # Behind its end, the file reads as zeros.
            skipped, kept = max(0, low - begin), min(end, high) - begin
            if skipped < kept:
                cache.put((begin + skipped) * BLOCK, memoryview(content)[skipped * BLOCK : kept * BLOCK], dirty=True)
        return min(upto, high * BLOCK)

    async def unshare(self, inode: Inode, first: int, end: int) -> None:
        """Gives the file blocks of its own for the shared ones among any blocks [first, end). Raises ENOSPC."""
        extents = extents_of(inode)
        while first < end:
            _, upto = await self.volume.run_end(extents, first)
            if extents.is_shared(first):
                await self.take_for_write(inode, first * BLOCK, first * BLOCK)
            else:
                first = upto

    async def zero(self, inode: Inode, first: int, end: int) -> int:
        """Replaces the start of the blocks [first, end) by unwritten ones, and returns the end of these. If it returns
        `first`, that block is still written, but not shared any more. Raises ENOSPC."""
        low, high = await self._replace(inode, first, first, end, end, False)
        if low < high:
            self.volume.data_of(inode).cut(low, high)  # GFS-43
        return high

    async def _replace(self, inode: Inode, low: int, first: int, end: int, high: int, written: bool) -> tuple[int, int]:
        """Gives new places to a part of the blocks [low, high) that has block `first`, and returns that part. If space
        is short, it is a part of [first, end). It does not wait after the change. If no other extent has block `first`,
        the block keeps its place, and the result is empty."""
        if self.parking.is_due(inode) and await self.parking.has_room(inode, low, high):
            try:
                return await self._move_to_new(None, inode, (low, first, end, high), written)
            except OSError as error:
                if error.errno != ENOSPC:  # The file may have the last reference, and then needs no block.
                    raise
        families, extents = self.families, extents_of(inode)
        logical, physical, _, _ = extents.find(first)
        shift = physical - logical
        family = await families.hold(inode)
        try:
            start, references, length = await families.run_of(family, first + shift)
            if references == 1:
                await self.take_over(family, inode, first)
                return first, first
            low, high = max(low, start - shift), min(high, start + length - shift)
            return await self._move_to_new(family, inode, (low, first, end, high), written)
        finally:
            families.drop(family)

    async def _move_to_new(
        self, family: Family | None, inode: Inode, blocks: tuple[int, int, int, int], written: bool
    ) -> tuple[int, int]:
        """Allocates new blocks and moves a part of the file there. `blocks` has the `low`, `first`, `end` and `high` of
        `_replace`, and lies in one run. The former blocks lose a reference, or are parked if `family` is None."""
        low, first, end, high = blocks
        if family is None:
            spare = self.parking.cost(inode, first)
        else:
            spare = extents_of(inode).cost(first, 2) + family.counts.cost(place_of(inode, first), 2)
        ticket: Ticket | None = None
        try:
            if self.volume.has_quotas:  # The new blocks count in place of the old ones, and no limit refuses nodes.
                ticket = await self.allocation.quotas.admit(inode, 0, NO_INTENTS)
            goal = inode.goal_data or inode.number
            space = await self.allocation.space_for_run(high - low, spare, goal, None)
            if space is None:
                low, high = first, min(end, high)
                space = await self.allocation.space(1 + spare, goal, None, writer=inode)
            try:
                own = space.for_inode(inode)
                number, count = own.allocate_unit(min(high - low, space.available - spare), inode.goal_data, 0)
                low = min(first, high - count)
                inode.goal_data = number + count
                if family is None:
                    self.parking.move(inode, own, (low, number, count), written)
                else:
                    self.move(family, inode, own, (low, number, count), written)
            finally:
                space.done()
            return low, low + count
        finally:
            if ticket is not None:
                ticket.end()

    def move(self, family: Family, inode: Inode, space: HeldGroups, extent: Extent, written: bool) -> None:
        """Replaces blocks of one run with several references by this extent, whose blocks the file has just taken."""
        extents, (first, number, count) = extents_of(inode), extent
        former = place_of(inode, first)
        extents.move(space, first, first + count, number, written)
        family.counts.carve(self.families.for_counts(space), former, former + count)
        self._lower(family, inode, former, former + count)

    def _lower(self, family: Family, inode: Inode, first: int, end: int) -> None:
        """Lowers the counts of runs that the file has lost in this step, and that other extents still have."""
        family.counts.change(self.families.no_blocks, first, end, -1)
        family.released_in = self.volume.journal.running.number
        inode.blocks -= end - first
        self.families.touch(family, inode)

    # --- the last reference ------------------------------------------------------------------------------------------

    async def take_if_last(self, inode: Inode, block: int) -> bool:
        """Makes a block the file's own if this mount knows that no other extent has it, and returns whether it has done
        so. It does not fetch the family only to look, because a copy is right in any case."""
        families, number = self.families, place_of(inode, block)
        if families.known_references(inode, number) != 1:
            return False
        family = await families.hold(inode)
        try:
            is_last = (await families.run_of(family, number))[1] == 1
            if is_last:
                await self.take_over(family, inode, block)
            return is_last
        finally:
            families.drop(family)

    async def take_over(self, family: Family, inode: Inode, block: int) -> None:
        """Makes a block with one reference the file's own, with its neighbours. The other files have probably given up
        more blocks than these, so it begins a search for them."""
        await self._take_span(family, inode, block)
        if inode.number not in self._searched:
            self._searched.add(inode.number)
            self.volume.world.spawn(self._search(inode), "gfs: search for last references")

    async def _take_span(self, family: Family, inode: Inode, block: int) -> int:
        """Takes over the runs of `Counts.span_alike` in this block's extent if they have one reference. Returns their
        end in the file."""
        families, extents, journal = self.families, extents_of(inode), self.volume.journal
        logical, physical, count, _ = extents.find(block)
        shift = physical - logical
        references = (await families.run_of(family, block + shift))[1]
        if references == 1 and inode.flags & PARKS:  # A part of the run may be parked.
            await families.divide(family, physical, inode)
            await families.divide(family, physical + count, inode)
        low, high, runs = family.counts.span_alike(block + shift, physical, physical + count)
        if references > 1:
            return min(high - shift, logical + count)
        if family.released_in > journal.durable:
            await journal.commit()  # GFS-70. Another node has committed before it gave the family up.
        await self._divide(family, inode, low - shift)
        await self._divide(family, inode, high - shift)
        space = await families.space_of(family.counts.emptied(low, runs), None)
        try:
            family.counts.remove(families.for_counts(space), low, runs)
            extents.convert(families.no_blocks, low - shift, high - shift, True)
            families.touch(family, inode)
        finally:
            done(space)
        return high - shift

    async def _search(self, inode: Inode) -> None:
        """Takes over all runs with one reference, while the file is open for writing here. If this ends early, the next
        write to such a run begins it again."""
        volume, world = self.volume, self.volume.world
        begun, block = world.now(), 0
        with suppress(OSError):
            while block < END and inode.write_opens and inode.glock.state == EX and volume.changes.enter_nowait():
                with volume.changes:
                    await volume.throttle()
                    await volume.hold(inode, EX)
                    try:
                        block = await self._search_on(inode, block)
                    finally:
                        volume.drop(inode, EX)
        rest = SECOND + SEARCH_REST * (world.now() - begun)
        world.call_at(world.now() + rest, lambda: self._searched.discard(inode.number))

    async def _search_on(self, inode: Inode, block: int) -> int:
        """Searches some spans from this block on, and returns the next block. The last file leaves an empty family."""
        families, extents = self.families, inode.extents
        if extents is None or not inode.family or inode.flags & TRUNCATING:
            return END
        family = await families.hold(inode)
        try:
            for _ in range(SEARCH_SPANS):
                if block < END:
                    _, end = await self.volume.run_end(extents, block)
                    block = await self._take_span(family, inode, block) if extents.is_shared(block) else end
            is_empty = family.files == 1 and not family.counts.root.count
        finally:
            families.drop(family)
        if is_empty:
            await families.leave(inode)
        return END if is_empty else block

    async def count_exclusive(self, inode: Inode, block: int) -> tuple[int, int]:
        """Counts the blocks from `block` on that no other file has, for a few hundred extents. Returns their number,
        and the block at which the count goes on, which is END after the last one. It holds the file itself."""
        volume, families, total = self.volume, self.families, 0
        await volume.hold(inode, SH)
        try:
            if (extents := inode.extents) is None:
                return 0, END
            family = await families.hold(inode) if inode.family else None
            try:
                for _ in range(COUNTED_RUNS):
                    if block < END:
                        await volume.walk_to(extents, block)
                        logical, physical, count, _ = extents.find(block)
                        end, references = logical + count, int(physical != 0)
                        if family is not None and extents.is_shared(block):
                            start, references, length = await families.run_of(family, physical + block - logical)
                            end = min(end, logical + start + length - physical)
                        total, block = total + (end - block) * (references == 1), end
            finally:
                if family is not None:
                    families.drop(family)
        finally:
            volume.drop(inode, SH)
        return total, block

    async def find_exclusive(self, inode: Inode, block: int) -> tuple[int, list[int]]:
        """Searches one leaf of a file, from any block on. Returns the block behind that leaf, and the first block of
        each extent that has blocks of which no other extent has a reference. An extent whose runs lie in several leaves
        of the counts is returned too."""
        volume, families, extents = self.volume, self.families, extents_of(inode)
        await volume.load_ahead(extents, block)
        end, found = min(END, extents.leaf_end(block)), list[int]()
        places = [place for place in extents.places(block, end - block) if place[1]]
        await volume.yielder.step(len(places))
        family = await families.hold(inode)
        try:
            await families.load(family, [physical for _, physical, _ in places])
            for logical, physical, count in places:
                _, references, length = await families.find(family, physical)
                if references > 1 and length < count:
                    length = family.counts.span_alike(physical, physical, physical + count)[1] - physical
                if references < 2 or length < count:
                    found.append(logical)
        finally:
            families.drop(family)
        return end, found

    # --- giving up ---------------------------------------------------------------------------------------------------

    async def punch(self, inode: Inode, first: int, end: int) -> int:
        """Makes a hole of the blocks [first, end), and returns `end`. Raises ENOSPC."""
        if self.parking.is_due(inode) and await self._punch_by_parking(inode, first, end):
            return end
        family = await self.families.hold(inode)
        try:
            await self._divide(family, inode, end)
        finally:
            self.families.drop(family)
        await self.release(inode, first, end)
        return end

    async def _punch_by_parking(self, inode: Inode, first: int, end: int) -> bool:
        parking = self.parking
        if extents_of(inode).emptied(first) or not await parking.has_room(inode, first, end):
            return False
        await self.volume.journal.wait_for_room()
        try:
            space = await self.allocation.space_for_overwrite(parking.cost(inode, first), inode)
        except OSError as error:
            if error.errno != ENOSPC:
                raise
            return False
        try:
            parking.remove(inode, space, first, end)
        finally:
            space.done()
        return True

    async def prepare_cut(self, inode: Inode, block: int) -> None:
        """Prepares a truncation at any loaded block, so that it needs no space once it has begun. Raises ENOSPC."""
        extents = extents_of(inode)
        if block and inode.flags & PARKS:  # A cut to size 0 drops them, as a removal does.
            try:
                await self.release_parked(inode)
            except OSError as error:
                last = extents.last_parked if error.errno == ENOSPC else None
                if last is None or last[0] + last[2] > PARKED + block:  # Those before the cut divide none of its runs.
                    raise
        family = await self.families.hold(inode)
        try:
            if extents.is_shared(block):
                logical, physical, _, _ = extents.find(block)
                await self.families.divide(family, physical + block - logical)
        finally:
            self.families.drop(family)

    async def release_parked(self, inode: Inode) -> None:
        """Releases all parked extents of any regular file, the last one first. Raises ENOSPC."""
        if await self.parking.last(inode) is None:
            return
        family = await self.families.hold(inode)
        try:
            await self.families.load_around(family, extents_of(inode).parked())
            while (last := await self.parking.last(inode)) is not None:
                await self.release_held(family, inode, last[0], last[0] + last[2])
        finally:
            self.families.drop(family)

    async def drop_parked(self, inode: Inode) -> bool:
        """Does one step with the parked extents of a file that gives up all its blocks, and returns False if it has
        none. The step may take shared content with it, and so needs no space (GFS-69)."""
        if (last := await self.parking.last(inode)) is None:
            return False
        await self.volume.yielder.step(STEPS)
        family = await self.families.hold(inode)
        try:
            if not await self.parking.gather(family, inode, last):
                await self.release_held(family, inode, last[0], last[0] + last[2])
        finally:
            self.families.drop(family)
        return True

    async def release(self, inode: Inode, first: int, end: int) -> None:
        """Makes a hole of the blocks [first, end) at the end of their extent, and frees those that no other extent has.
        Raises ENOSPC only if `first` lies inside a run, and then changes nothing."""
        while end > first:
            end = await self.release_step(inode, first, end)

    async def release_step(self, inode: Inode, first: int, end: int, *, reads_ahead: bool = False) -> int:
        """Holds the family for one call of `release_held`, and returns its result."""
        family = await self.families.hold(inode)
        try:
            return await self.release_held(family, inode, first, end, reads_ahead=reads_ahead)
        finally:
            self.families.drop(family)

    async def release_held(
        self, family: Family, inode: Inode, first: int, end: int, *, reads_ahead: bool = False
    ) -> int:
        """Releases the last runs of the blocks [first, end), and returns the end of the rest, because one extent can
        have thousands of runs. The caller holds the family. `reads_ahead` is for a caller that will need most counts.
        Raises ENOSPC only if `first` or `end` lies inside a run."""
        families, counts = self.families, family.counts
        logical, physical, _, _ = extents_of(inode).find(first)
        shift = physical - logical
        await self.volume.yielder.step(STEPS)
        if reads_ahead and not counts.is_loaded(end - 1 + shift, end + shift):
            await families.load_ahead(family, end - 1 + shift)
        await families.divide(family, first + shift)
        await families.divide(family, end + shift)
        return await self._release_last(family, inode, first, end)

    async def _release_last(self, family: Family, inode: Inode, first: int, end: int) -> int:
        """Releases the last of the whole runs [first, end) in one step, and returns the end of the rest."""
        families, extents, counts = self.families, extents_of(inode), family.counts
        logical, physical, _, _ = extents.find(first)
        shift = physical - logical
        start, references, _ = await families.run_of(family, end - 1 + shift)
        if references > 1:
            start = counts.span_before(first + shift, end + shift)
        numbers = extents.emptied(first) if start == physical else []
        if references == 1:
            numbers += [start, *counts.emptied(start)]
        space: HeldGroups | None = await families.space_of(numbers, inode)
        try:
            if first >= PARKED:
                inode.blocks += end + shift - start  # The file has not counted the blocks that it loses below.
            elif inode.data is not None:
                inode.data.cut(start - shift, end)  # GFS-43
            extents.remove(families.for_extents(space), start - shift, end)
            if space is not None and references == 1:
                counts.remove(families.for_counts(space), start)
                space.free_run(start, end + shift - start)
                families.touch(family, inode)
            else:
                self._lower(family, inode, start, end + shift)
        finally:
            done(space)
        return start - shift

    async def _divide(self, family: Family, inode: Inode, block: int) -> None:
        """Lets no shared extent reach across the start of any block. Its run is divided first (GFS-69)."""
        families, extents = self.families, extents_of(inode)
        await self.volume.load_extents(extents, block, block + 1)
        logical, physical, _, _ = extents.find(block)
        if not extents.is_shared(block):
            return
        await families.divide(family, physical + block - logical, inode)
        if logical == block:
            return
        await self.volume.journal.wait_for_room()
        space = await self.allocation.space_for_overwrite(extents.cost(block, 1), inode)
        try:
            extents.divide(space, block)
            self.volume.touch(inode)
        finally:
            space.done()
