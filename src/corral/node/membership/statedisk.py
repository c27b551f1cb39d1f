"""Detects that the disk with this node's state has stalled.

While the disk does not answer, the node cannot answer either and delays every round, although its heartbeats continue
as if all were well.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, final

from corral.base.world import Store, Timer, World
from corral.cman.timing import Timing

LOOKS: Final = 8  # a machine or process that sleeps misses most of them, so its sleep does not count as a stall


@final
class StallMonitor:
    """Calls `hangs(True)` when a write takes longer than `timing.disk_ns`, and `hangs(False)` when none does."""

    def __init__(self, world: World, timing: Timing, hangs: Callable[[bool], None]) -> None:
        self._world = world
        self._timing: Final = timing
        self._hangs = hangs
        self._hanging = 0

    async def wait(self, write: Awaitable[None]) -> None:
        looks = 0
        timer: Timer

        def look() -> None:
            nonlocal looks, timer
            looks += 1
            if looks < LOOKS:
                timer = self._world.call_at(self._world.now() + self._timing.disk_ns // LOOKS, look)
                return
            self._hanging += 1
            if self._hanging == 1:
                self._hangs(True)

        timer = self._world.call_at(self._world.now() + self._timing.disk_ns // LOOKS, look)
        try:
            await write
        finally:
            timer.cancel()
            if looks == LOOKS:
                self._hanging -= 1
                if not self._hanging:
                    self._hangs(False)


@final
class MonitoredStore:
    """A store whose writes are watched by a StallMonitor."""

    def __init__(self, store: Store, monitor: StallMonitor) -> None:
        self._store = store
        self._monitor = monitor

    async def read(self) -> list[bytes]:
        return await self._store.read()

    async def append(self, records: Sequence[bytes]) -> None:
        await self._monitor.wait(self._store.append(records))

    async def replace(self, records: Sequence[bytes]) -> None:
        await self._monitor.wait(self._store.replace(records))
