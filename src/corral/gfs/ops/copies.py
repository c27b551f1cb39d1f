"""New blocks for a direct write to shared ones (docs/internals/design/clones.md).

The blocks are put aside in memory only, so a crash leaves the file as it was. The write fills them under its grant, and
then `remap` gives them to the file. If the grant ends before that, they are put back, and the write is repeated.

Invariant GFS-141: a file gets the copy of a shared block only after its content is on the device, and after every other
transfer of the former block has ended. No other step, and no other mount, takes the new block in the meantime.
"""

from typing import Any, Final, final

from corral.gfs.cache.grants import BlockRange, Grant
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import BLOCK
from corral.gfs.disk.rgrp import WINDOW, Rgrp
from corral.gfs.locking.glock import EX
from corral.gfs.ops.sharing import STEPS, Sharing, extents_of

UNIT: Final = 16  # A direct write copies aligned units of 64 KiB.


@final
class Copy:
    """The blocks [first, end) of a file, which lie at `former`, and are copied to the blocks at `place`. These four
    numbers describe the rest that the file has not got yet."""

    def __init__(self, grant: Grant, first: int, end: int, former: int, rgrp: Rgrp, place: int) -> None:
        self.grant: Final = grant
        self.first = first
        self.end = end
        self.former = former
        self.rgrp: Final = rgrp
        self.place = place
        self.remapped: Any = None  # This future completes with None or an OSError.
        self._loads: Final = rgrp.loads

    @property
    def is_wanted(self) -> bool:
        return self.first < self.end and self.grant.is_active

    def advance(self, count: int) -> None:
        self.first += count
        self.former += count
        self.place += count

    def put_back(self) -> None:
        """Returns the blocks that the file has not got. No transfer to them is under way."""
        if self.first < self.end and self.rgrp.loads == self._loads:
            self.rgrp.make_available(self.place, self.end - self.first)
        self.end = self.first


@final
class Copies:
    def __init__(self, sharing: Sharing) -> None:
        self._sharing: Final = sharing
        self._volume: Final = sharing.volume
        self._allocation: Final = sharing.allocation
        self._families: Final = sharing.families
        self._written: Final[dict[int, list[Copy]]] = {}  # These wait for the task that remaps the blocks of a file.

    # --- before the write --------------------------------------------------------------------------------------------

    def units(self, inode: Inode, first: int, end: int) -> tuple[int, int]:
        """Returns the blocks that are copied for the start of [first, end). They lie in one extent and one window."""
        logical, _, count, _ = extents_of(inode).find(first)
        border = min(logical + count, first - first % WINDOW + WINDOW)
        return max(logical, first - first % UNIT), min(border, end + -end % UNIT)

    async def put_aside(self, inode: Inode, grant: Grant, entry: BlockRange, first: int, end: int) -> Copy | None:
        """Finds new blocks for a result of `units`, or returns None. The caller holds the glock in EX, and `entry` is
        its exclusive range. The units of a window lie side by side if possible, so that their extents merge."""
        extents, allocation, count, low = extents_of(inode), self._allocation, end - first, first - first % WINDOW
        await self._volume.load_extents(extents, low, low + WINDOW)
        logical, physical, _, _ = extents.find(first)
        shifts = grant.shifts(low, low + WINDOW) or extents.own_shifts(low, low + WINDOW)
        shifts = [shift for shift in shifts if shift != physical - logical]
        found = await allocation.put_aside_at([first + shift for shift in shifts], count) if shifts else None
        if not shifts and inode.size > WINDOW * BLOCK:
            found = await allocation.put_aside_in_window(first - low, count)
        if found is None:
            found = await allocation.put_aside(count, inode.goal_data or inode.number)
        if found is None:
            return None
        rgrp, place = found
        entry.place, entry.shift = place, place - first
        return Copy(grant, first, end, physical + first - logical, rgrp, place)

    # --- after the write ---------------------------------------------------------------------------------------------

    async def remap(self, inode: Inode, copy: Copy) -> bool:
        """Gives the file the blocks of a copy that has been written. Returns False if the write must be repeated. The
        caller has passed the gate, and holds no glock. Raises ENOSPC if there is no block for a node."""
        volume = self._volume
        if inode.number not in self._written:
            self._written[inode.number] = []
            volume.changes.under_way += 1  # The task may outlast its callers.
            volume.world.spawn(self._remap_all(inode), "gfs: remap copied blocks")
        self._written[inode.number].append(copy)
        copy.remapped = volume.world.future()
        failure: OSError | None = await copy.remapped
        if failure is not None:
            raise failure
        return copy.first == copy.end

    async def _remap_all(self, inode: Inode) -> None:
        """Remaps together the copies that were written in one turn of the event loop, or during the last step."""
        copies = self._written[inode.number]
        try:
            while copies:
                batch: list[Copy] = []
                failure = None
                try:
                    await self._remap_batch(inode, copies, batch)
                except OSError as error:
                    failure = error
                if not batch:
                    _move(copies, batch)
                for copy in batch:
                    if not copy.remapped.done():
                        copy.remapped.set_result(failure if copy.is_wanted else None)
        finally:
            del self._written[inode.number]
            self._volume.changes.leave()

    async def _remap_batch(self, inode: Inode, copies: list[Copy], batch: list[Copy]) -> None:
        """Moves `copies` to `batch` when it has all locks. While another node has the family, the file stays free, so
        further writes can join the batch."""
        volume, families = self._volume, self._families
        await families.fetch(inode)
        await volume.throttle()
        await volume.hold(inode, EX)
        try:
            if not inode.family or not any(copy.is_wanted for copy in copies):
                return
            family = await families.hold(inode)
            try:
                _move(copies, batch)
                await families.load(family, [copy.former for copy in batch if copy.is_wanted])
                for copy in batch:
                    while copy.is_wanted and await self._remap_run(family, inode, copy):
                        await volume.yielder.step(STEPS)
            finally:
                families.drop(family)
        finally:
            volume.drop(inode, EX)

    async def _remap_run(self, family: Family, inode: Inode, copy: Copy) -> bool:
        """Remaps the start of a copy, as far as it lies in one run. Returns False if the file has the only reference to
        the former blocks by now, so that the write belongs there."""
        volume, extents, first, former = self._volume, extents_of(inode), copy.first, copy.former
        if not extents.is_shared(first):
            return False
        start, references, length = await self._families.run_of(family, former)
        if references == 1:
            await self._sharing.take_over(family, inode, first)
            return False
        logical, _, size, _ = extents.find(first)
        count = min(copy.end - first, start + length - former, logical + size - first)
        await volume.journal.wait_for_room()
        nodes = extents.cost(first, 2) + family.counts.cost(start, 2)
        space = await self._allocation.space_for_overwrite(nodes, inode, copy.place)
        try:
            if not copy.is_wanted:
                return False
            space.take_aside(copy.rgrp, copy.place, count)
            self._sharing.move(family, inode, space, (first, copy.place, count), True)
            volume.journal.running.flush_first = volume.device.flushes + 1  # GFS-141
            copy.advance(count)
        finally:
            space.done()
        return True


def _move(source: list[Copy], target: list[Copy]) -> None:
    target.extend(source)
    source.clear()
