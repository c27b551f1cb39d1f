"""Gives the event loop a turn during a long walk over extents, nodes of a tree, free runs or resource groups.

Awaiting a block or a glock that is cached does not suspend a task. So without these turns, one call on a fragmented
file would stop all other requests of the mount and its answers to other nodes. A walk keeps its glocks during a turn.

Invariant GFS-53: the work of an operation between two turns of the event loop does not grow with the number of extents
or free runs.
"""

from typing import Final, final

from corral.base.world import World

STEPS: Final = 128  # A step takes some microseconds, so a turn comes after a few milliseconds at most.
NODE_STEPS: Final = 16  # The loading of one node of a tree counts as so many steps.


@final
class Yielder:
    """Counts the steps of all walks of a mount together, so that a series of short walks gives turns too."""

    def __init__(self, world: World) -> None:
        self._world: Final = world
        self._steps = 0

    def count(self, steps: int) -> None:
        """Counts steps that could not wait. The next `step` makes up for that."""
        self._steps += steps

    async def step(self, count: int = 1) -> None:
        """Counts steps, and lets other tasks run after STEPS of them."""
        self._steps += count
        if self._steps >= STEPS:
            self._steps = 0
            await self._world.sleep_until(self._world.now())
