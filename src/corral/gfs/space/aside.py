"""Blocks that are put aside in memory, so that they can be written before a step takes them (ops/copies.py)."""

from typing import Final, final

from corral.gfs.disk.rgrp import Rgrp


@final
class Wish:
    """A wish for a run of `count` blocks at one of these `places`, or else `skip` blocks into a free window. If `skip`
    is negative, it needs no window."""

    def __init__(self, count: int, places: list[int], skip: int) -> None:
        self.count: Final = count
        self.places: Final = places
        self.skip: Final = skip


@final
class Aside:
    """The `count` blocks from `place` on are put aside. That lasts only while this mount keeps their group."""

    def __init__(self, rgrp: Rgrp, place: int, count: int) -> None:
        rgrp.put_aside(place, count)
        self.rgrp: Final = rgrp
        self.place = place
        self.count = count
        self._loads: Final = rgrp.loads

    def take(self, count: int) -> None:
        """Marks the first blocks as used. The group is held."""
        assert self.rgrp.loads == self._loads, "GFS-141"
        self.rgrp.take_aside(self.place, count)
        self.place += count
        self.count -= count

    def put_back(self) -> None:
        """Returns the blocks that were not taken. No transfer to them is under way."""
        if self.count and self.rgrp.loads == self._loads:
            self.rgrp.make_available(self.place, self.count)
        self.count = 0
