"""Keeps the searches for free blocks from examining full resource groups one by one.

A *place* is the position of a group in the order in which this slot fills the groups (`placement.py`). The full groups
therefore lie mostly at the first places, and a search begins at the place where the last one has ended.

A new mount does not know that place, and each group that it examines costs a lock request and a read. So a search that
has met several full groups skips ahead:

1. It examines samples of the later places until one has room, first in the slot's own share.
2. It finds a group with room that follows a full one by bisection, and takes its blocks there.
3. A background task examines the skipped groups. If one has room, the next search begins there, because a thin LUN has
   probably provided the blocks of that group already.

All this only chooses where a search begins. A search fails only after it has examined every group (`allocation.py`).
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, final

from corral.base.errors import ClusterError
from corral.gfs.disk.format import CLUSTER
from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.locking.glock import EX
from corral.gfs.space.placement import GroupOrder
from corral.gfs.volume import Volume

MISSES_MAX: Final = 8  # A search tries to skip ahead after so many groups in a row that were full or nearly full.
SAMPLES: Final = 8  # One such try examines so many groups of the slot's own share, and as many of the others.
GOLDEN: Final = 40503  # This is 65,536 divided by the golden ratio.

Visit = Callable[[Rgrp], Awaitable[bool]]


@final
class FullGroups:
    """The places at which the searches of one mount begin. `count(rgrp)` brings the number of free blocks of a group up
    to date, and `hold(rgrp)` holds the group in EX. Both return False if the group is damaged."""

    def __init__(self, volume: Volume, count: Visit, hold: Visit) -> None:
        self.passed = 0  # The next search begins at this place.
        self.windowless = 0  # The next search for a free window (`Rgrp.find_window`) begins at this place, or later.
        self._volume: Final = volume
        self._count: Final = count
        self._hold: Final = hold
        self._order = GroupOrder(0, 1, 0)
        self._misses = 0  # Searches have fetched so many groups in a row that were full or nearly full.
        self._samples = 0  # This counts all samples, so that each try to skip ahead takes other ones.
        self._skipped: int | None = None  # The background task examines this place next. None: it is not running.

    def order(self) -> GroupOrder:
        """Returns this slot's order of the groups. The shares change when journals or groups are added."""
        volume, order = self._volume, self._order
        count, slots = len(volume.rgrps), max(1, volume.superblock.journals)
        if order.count != count or order.slots != slots:
            order = self._order = GroupOrder(volume.slot, slots, count)
            self.passed = self.windowless = 0
        return order

    def return_to(self, place: int, *, for_windows: bool) -> None:
        """Lets the next search begin no later than this place, whose group has free blocks."""
        self.passed = min(self.passed, place)
        if for_windows:
            self.windowless = min(self.windowless, place)

    def fetched(self, rgrp: Rgrp, need: int) -> None:
        """Records that a search for `need` blocks had to request the lock of this group, which it holds now."""
        self._misses = self._misses + 1 if rgrp.free < max(need, CLUSTER) else 0

    @property
    def should_skip(self) -> bool:
        return self._misses >= MISSES_MAX

    async def skip(self, need: int) -> Rgrp | None:
        """Skips ahead to a group with `need` free blocks, and returns it held in EX. The caller holds no group. Returns
        None if no sample has room, or if another search has taken that room; the caller then goes on group by group."""
        volume, order = self._volume, self.order()
        start, self._misses = self.passed, 0
        need = max(need, CLUSTER)  # Most full groups have a few blocks left.
        own = max(start, order.end - order.first)
        place = await self._find_room(order, start, own, need)
        if place < 0 and (place := await self._find_room(order, own, order.count, need)) < 0:
            return None
        rgrp = volume.rgrps[order.group_at(place)]
        if not await self._hold(rgrp):
            return None
        if rgrp.available < need:
            volume.locks.drop(rgrp.glock, EX)
            return None
        if order is self._order:  # Otherwise the filesystem has grown, and the places mean other groups.
            start, self.passed = min(start, self.passed), place
            if self._skipped is None:
                volume.world.spawn(self._examine_skipped(need), "gfs: count the skipped groups")
            self._skipped = start if self._skipped is None else min(start, self._skipped)
        return rgrp

    async def _find_room(self, order: GroupOrder, first: int, end: int, need: int) -> int:
        """Returns a place in [first, end) whose group has `need` free blocks, or -1 if no sample has. If all full
        groups lie before all others, it is the first such place."""
        for tried in range(min(SAMPLES, end - first)):
            self._samples += 1
            found = _sample(first, end, self._samples if tried else 0)
            if await self._has_room(order.group_at(found), need):
                while first < found:
                    middle = (first + found) // 2
                    if await self._has_room(order.group_at(middle), need):
                        found = middle
                    else:
                        first = middle + 1
                return found
        return -1

    async def _has_room(self, index: int, need: int) -> bool:
        rgrp = self._volume.rgrps[index]
        return await self._count(rgrp) and rgrp.available >= need

    async def _examine_skipped(self, need: int) -> None:
        """Examines the skipped groups until one has room, and lets the next search begin there. An error ends this
        task. Searches then reach the remaining groups only after all others."""
        volume = self._volume
        with suppress(OSError, ClusterError):
            while (place := self._skipped) is not None and place < self.passed and not volume.refuses():
                self._skipped = place + 1
                if await self._has_room(self._order.group_at(place), need):
                    self.return_to(place, for_windows=True)
                await volume.yielder.step()
        self._skipped = None


def _sample(first: int, end: int, number: int) -> int:
    """Returns the place in [first, end) of the sample with this number. Sample 0 is the last place, which is filled
    last. Steps by the golden ratio spread any series of consecutive numbers evenly over the range."""
    return end - 1 - ((number * GOLDEN & 0xFFFF) * (end - first) >> 16)
