"""The hold that corrald puts on the writes of a participant, as that process sees it (node/supervision/writers.py).

DISK-1  From the answer to a hold until its release, the process has no write or flush under way and begins none.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

from corral.base.time import MILLISECOND
from corral.base.world import World

POLL_FIRST: Final = MILLISECOND
POLL_MAX: Final = 50 * MILLISECOND


@final
class WriteHold:
    """The hold of one process. `confirm(number)` answers the hold with that number. `writers` has a function for each
    disk of this process, which returns whether a write or flush of that disk is under way."""

    def __init__(self, world: World, confirm: Callable[[int], None]) -> None:
        self.number = 0  # This is the number of the newest hold, or 0 after a release. Any thread may read it.
        self.writers: Final[list[Callable[[], bool]]] = []
        self._world: Final = world
        self._confirm: Final = confirm
        self._released: Final = asyncio.Event()

    def set(self, number: int) -> None:
        """Begins a hold, or ends all holds if `number` is 0. It takes effect within the call, so holds and releases
        take effect in the order of their messages."""
        self.number = number
        if number:
            self._released.clear()
            self._world.spawn(self._drain(number), "wait for the writes under way")
        else:
            self._released.set()

    async def wait_released(self) -> None:
        while self.number:
            await self._released.wait()

    async def _drain(self, number: int) -> None:
        pause = POLL_FIRST
        while self.number == number:
            if not any(is_writing() for is_writing in self.writers):
                self._confirm(number)
                return
            await self._world.sleep_until(self._world.now() + pause)
            pause = min(2 * pause, POLL_MAX)
