"""New blocks for a direct write to shared ones (docs/internals/design/clones.md).

The blocks are put aside in memory only, so a crash leaves the file as it was. The write fills them under its grant, and
then `remap` gives them to the file. If the grant ends before that, they are put back, and the write is repeated.

Invariant GFS-141: a file gets the copy of a shared block only after its content is on the device, and after every other
transfer of the former block has ended. No other step, and no other mount, takes the new block in the meantime.
"""

from collections.abc import Callable
from errno import ENOSPC
from typing import Final, final

from corral.gfs.cache.grants import BlockRange, Grant
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import BLOCK
from corral.gfs.disk.rgrp import WINDOW
from corral.gfs.locking.glock import EX
from corral.gfs.ops.parking import extents_of, place_of
from corral.gfs.ops.sharing import STEPS, Sharing
from corral.gfs.space.aside import Aside, Wish

UNIT: Final = 16  # A direct write copies aligned units of 64 KiB.
SPREAD_MAX: Final = 2 * UNIT * BLOCK  # The direct loop reads at most so many bytes around a write.


@final
class Copy:
    """The blocks of a file from `first` on, which lie at `former`, and are copied to the blocks `aside`. These describe
    the rest that the file has not got yet. `ended` gets the result of `Copies.remap_later`."""

    def __init__(self, inode: Inode, grant: Grant, first: int, former: int, aside: Aside) -> None:
        self.inode: Final = inode
        self.grant: Final = grant
        self.first = first
        self.former = former
        self.aside: Final = aside
        self.ended: Callable[[bool | OSError], None]

    @property
    def is_wanted(self) -> bool:
        return self.aside.count > 0 and self.grant.is_active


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
        logical, _, count = extents_of(inode).find_shared(first)
        return _units(logical, count, first, end)

    async def begin(self, inode: Inode, grant: Grant, entry: BlockRange, first: int, end: int) -> Copy | None:
        """Finds new blocks for a result of `units`, or returns None. The caller holds the glock in EX, and `entry` is
        its exclusive range."""
        low = first - first % WINDOW
        await self._volume.load_extents(grant.extents, low, low + WINDOW)
        former = place_of(inode, first)
        aside = await self._allocation.put_aside(_wish(inode, grant, first, end, former))
        return None if aside is None else _copy(inode, grant, entry, first, former, aside)

    def begin_nowait(self, inode: Inode, grant: Grant, entry: BlockRange, offset: int, size: int) -> Copy | None:
        """Does the same for a write of the direct loop, and enters the range. The write must lie in one shared extent,
        and have whole units or lie within SPREAD_MAX. This returns None in place of any wait, and if the file seems to
        have the last reference."""
        block, upto = offset // BLOCK, (offset + size + BLOCK - 1) // BLOCK
        low = block - block % WINDOW
        if not grant.extents.is_loaded(low, low + WINDOW):
            return None
        logical, physical, count = grant.extents.find_shared(block)
        first, end = _units(logical, count, block, upto)
        if end < upto or (end - first) * BLOCK > max(size, SPREAD_MAX):
            return None
        if grant.overlapping(first, end, entry) is not None:
            return None
        former = physical + first - logical
        if self._families.known_references(inode, former) == 1:
            return None
        aside = self._allocation.put_aside_nowait(_wish(inode, grant, first, end, former))
        if not isinstance(aside, Aside):
            return None
        grant.enter(entry, first, end, is_exclusive=True)
        return _copy(inode, grant, entry, first, former, aside)

    # --- after the write ---------------------------------------------------------------------------------------------

    async def remap(self, copy: Copy) -> bool:
        """Waits for the result of `remap_later`. Raises its error."""
        remapped = self._volume.world.future()
        self.remap_later(copy, lambda result: None if remapped.done() else remapped.set_result(result))
        result: bool | OSError = await remapped
        if isinstance(result, OSError):
            raise result
        return result

    def remap_later(self, copy: Copy, ended: Callable[[bool | OSError], None]) -> None:
        """Gives the file the blocks of a copy that has been written. Then `ended` gets True, or False if the write must
        be repeated, or ENOSPC if there is no block for a node. The caller may pass the gate, and holds no glock."""
        volume, inode, copy.ended = self._volume, copy.inode, ended
        if inode.number not in self._written:
            self._written[inode.number] = []
            volume.changes.under_way += 1  # The task may outlast its callers.
            volume.world.spawn(self._remap_all(inode), "gfs: remap copied blocks")
        self._written[inode.number].append(copy)

    async def _remap_all(self, inode: Inode) -> None:
        """Remaps together the copies that were written in one turn of the event loop, or during the last step."""
        copies = self._written[inode.number]
        try:
            while copies:
                batch: list[Copy] = []
                failure = None
                try:
                    if await self._sharing.parking.becomes_due(inode):
                        await self._park_batch(inode, copies, batch)
                    if not batch:
                        await self._remap_batch(inode, copies, batch)
                except OSError as error:
                    failure = error
                if not batch:
                    _move(copies, batch)
                for copy in batch:
                    copy.ended(failure if failure is not None and copy.is_wanted else not copy.aside.count)
        finally:
            del self._written[inode.number]
            self._volume.changes.leave()

    async def _park_batch(self, inode: Inode, copies: list[Copy], batch: list[Copy]) -> None:
        """Remaps copies without the family and moves them to `batch`, up to the first that cannot be parked."""
        volume = self._volume
        await volume.throttle()
        await volume.hold(inode, EX)
        try:
            for copy in list(copies):
                if copy.is_wanted and not await self._park(inode, copy):
                    break
                batch.append(copies.pop(0))
                await volume.yielder.step(STEPS)
        finally:
            volume.drop(inode, EX)

    async def _park(self, inode: Inode, copy: Copy) -> bool:
        """Remaps a whole copy. Returns False if it must wait for the family, because the list or the disk is full."""
        volume, parking, first, count = self._volume, self._sharing.parking, copy.first, copy.aside.count
        logical, _, size, _ = extents_of(inode).find(first)
        is_whole = extents_of(inode).is_shared(first) and first + count <= logical + size
        if not is_whole or not await parking.has_room(inode, first, first + count):
            return False
        await volume.journal.wait_for_room()
        try:
            space = await self._allocation.space_for_overwrite(parking.cost(inode, first), inode, copy.aside.place)
        except OSError as error:
            if error.errno != ENOSPC:
                raise
            return False
        try:
            if copy.is_wanted:
                parking.move(inode, space, (first, space.take_aside(copy.aside, count), count), True)
                volume.journal.running.flush_first = volume.device.flushes + 1  # GFS-141
        finally:
            space.done()
        return True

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
        logical, _, size = extents.find_shared(first)
        if not size:
            return False
        start, references, length = await self._families.run_of(family, former)
        if references == 1:
            await self._sharing.take_over(family, inode, first)
            return False
        count = min(copy.aside.count, start + length - former, logical + size - first)
        await volume.journal.wait_for_room()
        nodes = extents.cost(first, 2) + family.counts.cost(start, 2)
        space = await self._allocation.space_for_overwrite(nodes, inode, copy.aside.place)
        try:
            if not copy.is_wanted:
                return False
            self._sharing.move(family, inode, space, (first, space.take_aside(copy.aside, count), count), True)
            volume.journal.running.flush_first = volume.device.flushes + 1  # GFS-141
            copy.first, copy.former = first + count, former + count
        finally:
            space.done()
        return True


def _units(logical: int, count: int, first: int, end: int) -> tuple[int, int]:
    border = min(logical + count, first - first % WINDOW + WINDOW)
    return max(logical, first - first % UNIT), min(border, end + -end % UNIT)


def _wish(inode: Inode, grant: Grant, first: int, end: int, former: int) -> Wish:
    """The units of a window lie side by side if possible, so that their extents merge."""
    low = first - first % WINDOW
    shifts = grant.shifts(low, low + WINDOW) or grant.extents.own_shifts(low, low + WINDOW)
    places = [first + shift for shift in shifts if first + shift != former]
    return Wish(end - first, places, first - low if not places and inode.size > WINDOW * BLOCK else -1)


def _copy(inode: Inode, grant: Grant, entry: BlockRange, first: int, former: int, aside: Aside) -> Copy:
    entry.place, entry.shift = aside.place, aside.place - first
    return Copy(inode, grant, first, former, aside)


def _move(source: list[Copy], target: list[Copy]) -> None:
    target.extend(source)
    source.clear()
