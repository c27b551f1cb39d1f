"""Turns at the device for the direct transfers that the filesystem carries out itself.

These transfers share the disk's threads with the journal. So only a few run at a time, and the files of the others take
turns. A commit, or a transfer of another file, then does not wait behind a deep queue.
"""

from collections import deque
from typing import Any, Final, final

from corral.base.time import Instant, Nanoseconds
from corral.base.world import World

TURNS: Final = 6


@final
class DeviceQueue:
    def __init__(self, world: World) -> None:
        self._world: Final = world
        self._free = TURNS
        self._queues: Final[dict[int, deque[tuple[Any, Instant]]]] = {}  # The file whose turn comes next is first.

    @property
    def waiting(self) -> int:
        return sum(len(queue) for queue in self._queues.values())

    def longest_wait(self) -> Nanoseconds:
        now = self._world.now()
        return max((now - queue[0][1] for queue in self._queues.values()), default=0)

    async def take(self, file: int) -> None:
        """Waits for a turn, which the caller ends with `give`."""
        if self._free:
            self._free -= 1
            return
        waiter = self._world.future()
        self._queues.setdefault(file, deque()).append((waiter, self._world.now()))
        try:
            await waiter
        except BaseException:
            if waiter.done() and not waiter.cancelled():
                self.give()
            raise

    def give(self) -> None:
        while self._queues:
            file = next(iter(self._queues))
            queue = self._queues.pop(file)
            waiter, _ = queue.popleft()
            if queue:
                self._queues[file] = queue
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1
