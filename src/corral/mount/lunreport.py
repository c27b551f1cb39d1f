"""Knows how the LUN of a mount has answered in the last minute, and which of its paths do not work."""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final, final

from corral.base.latency import Latencies, percentile, since
from corral.base.time import SECOND
from corral.base.world import World
from corral.ipc.condition import LunState
from corral.real.disk.blockdevices import SYSFS, device_at, path_states

STEP_NS: Final = 10 * SECOND
STEPS: Final = 6


@final
class LunWatch:
    """`number` is that of the block device, or 0 for an image."""

    def __init__(self, world: World, latencies: Latencies, number: int) -> None:
        self._world = world
        self._latencies = latencies
        self._number = number
        self._earlier: deque[list[int]] = deque(maxlen=STEPS)
        self._paths: dict[str, bool] = {}
        self._most_paths = 0
        self._step()

    def _step(self) -> None:
        self._earlier.append(self._latencies.counts())
        self._world.call_at(self._world.now() + STEP_NS, self._step)

    async def read_paths(self) -> None:
        if self._number:
            with suppress(OSError):
                self._paths = await asyncio.to_thread(lambda: path_states(SYSFS, device_at(SYSFS, self._number)))
            self._most_paths = max(self._most_paths, len(self._paths))

    def state(self) -> LunState:
        counts = since(self._earlier[0], self._latencies.counts())
        failed = tuple(sorted(name for name, works in self._paths.items() if not works))
        # The kernel removes a path after a long failure. But so does an operator, which matters only for the last two.
        paths = self._most_paths if len(self._paths) == 1 else len(self._paths)
        working = len(self._paths) - len(failed)
        return LunState(sum(counts), percentile(counts, 50), percentile(counts, 99), paths, working, failed)
