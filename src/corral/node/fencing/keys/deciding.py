"""Runs the steps of `fence/race.py` on the disk that decides between two nodes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import final

from corral.base.time import Nanoseconds, to_seconds
from corral.base.world import World
from corral.fence import race
from corral.fence.keeper import Keeper
from corral.node.fencing.keys.table import UnitTable
from corral.node.fencing.keys.watch import LOOK_NS, Step


@final
class DecidingDisk:
    """The disk on which this node races against the other one, and gives up its right to win when it leaves. `name()`
    returns the unit that the quorum record names."""

    def __init__(self, world: World, table: UnitTable, name: Callable[[], str]) -> None:
        self._name = name
        self._world = world
        self._table = table
        self.leaves = False  # No race begins once this node leaves the cluster.

    async def race(self, entitled: Callable[[], bool]) -> None:
        """Returns when this node has won. It never gives up, and `trouble` has the reason why it has not won yet."""
        if self.leaves:
            await self._world.future()
        watches = self._table.watches

        async def step(keeper: Keeper) -> bool:
            return await race.race(keeper, lambda: watches[keeper.disk.name].step is step, entitled=entitled())

        await self._take_steps(self._name(), step)

    async def resign(self, unit: str, limit_ns: Nanoseconds) -> bool:
        """Gives up the right to win. Returns whether that has succeeded within the limit."""
        with suppress(TimeoutError):
            async with asyncio.timeout(to_seconds(limit_ns)):
                await self._take_steps(unit, race.resign)
                return True
        return False

    async def _take_steps(self, unit: str, step: Step) -> None:
        while (watch := self._table.watches.get(unit)) is None:
            await self._world.sleep_until(self._world.now() + LOOK_NS // 4)
        watch.step, watch.done = step, None
        watch.wake()
        try:
            while watch.done is not step:
                await self._table.next_look()
        finally:
            if watch.step is step and not self.leaves:
                watch.step = None

    def trouble(self) -> str:
        watch = self._table.watches.get(self._name())
        if watch is None:
            return self._table.why_no_unit()
        return watch.trouble() if watch.error is not None or watch.is_silent else ""
