"""The limit of dirty file data: how much may wait for the next write-back pass, and which file writes next.

An fsync and a hand-over wait for the pass under way and for one more. So the limit is a time: as much as the device
has lately written in PASS_NS. The unit is the *load*: the dirty blocks, and PLACE more for each run of them, because
scattered blocks take longer than neighbours.

A write that finds no room waits in the queue of its file, and the files take turns. A file with less than an equal
share of the limit does not wait, up to half as much again. So a modest writer goes on beside a greedy one. Room depends
on the device alone, never on a lock, so a write may wait for it while it holds a glock or a page of the kernel.

Invariant GFS-29: the wait of an fsync, a hand-over or a write does not grow with the writes queued for other files.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, final

from corral.base.time import MILLISECOND, Instant, Nanoseconds
from corral.base.world import World
from corral.gfs.disk.format import BLOCK

PLACE: Final = 8
LOAD_MAX: Final = 12288  # 48 MiB, however fast the device is
LOAD_MIN: Final = 256  # 1 MiB, however slow it is
PASS_NS: Final = 200 * MILLISECOND


@final
class Waiter:
    __slots__ = ("future", "load", "since", "woken")

    def __init__(self, future: Any, load: int, since: Instant) -> None:
        self.future = future
        self.load = load
        self.since = since
        self.woken = False


@final
class DirtyLimit:
    """Files are named by the numbers of their inodes. `make_room()` begins a pass unless one is under way."""

    def __init__(self, world: World, make_room: Callable[[], None]) -> None:
        self.limit = LOAD_MAX
        self.load = 0  # the load of the data that no pass has begun to write
        self.waiting = 0  # the number of waiting writes
        self._world: Final = world
        self._make_room: Final = make_room
        self._loads: Final[dict[int, int]] = {}  # the parts of `load`, by file
        self._queues: Final[dict[int, deque[Waiter]]] = {}  # in the order of their turns
        self._waking = 0  # waiters that have got their turn, and whose tasks have not run yet

    # --- events of the cache -----------------------------------------------------------------------------------------

    def add(self, file: int, load: int) -> None:
        self.load += load
        self._loads[file] = self._loads.get(file, 0) + load

    def remove(self, loads: dict[int, int]) -> None:
        """A pass has begun to write this data, or it was cut off its file."""
        for file, load in loads.items():
            self.load -= load
            self._loads[file] -= load
            if not self._loads[file]:
                del self._loads[file]
        self._give_turns()

    def passed(self, load: int, took: Nanoseconds) -> None:
        """A pass has ended. A short and small pass does not show how fast the device is."""
        if took > PASS_NS or load >= self.limit // 4:
            self.limit = min(LOAD_MAX, max(LOAD_MIN, load * PASS_NS // max(1, took)))
        self._give_turns()

    # --- writers -----------------------------------------------------------------------------------------------------

    def admits(self, file: int) -> bool:
        """Returns whether a new write may go on. It does not overtake the writes of its file that wait."""
        return self.has_room(file) and file not in self._queues

    def has_room(self, file: int, promised: int = 0) -> bool:
        load = self.load + promised
        if load < self.limit:
            return True
        return load < self.limit * 3 // 2 and self._loads.get(file, 0) * (len(self._loads) + 1) < self.limit

    async def wait(self, file: int, length: int, *, first: bool = False) -> None:
        """Waits for the turn of a write of `length` bytes. `first`: the caller holds the glock of the file, so the
        other writes of this file cannot go on before it."""
        waiter = Waiter(self._world.future(), min(length // BLOCK + 1 + PLACE, self.limit), self._world.now())
        queue = self._queues.setdefault(file, deque())
        if first:
            queue.appendleft(waiter)
        else:
            queue.append(waiter)
        self.waiting += 1
        if len(queue) == 1:
            self._give_turns()
        try:
            await waiter.future
        finally:
            self.waiting -= 1
            if waiter.woken:
                self._waking -= 1
                if not self._waking and self._queues:
                    self._world.spawn(self._give_turns_soon(), "gfs: give writers their turns")

    def longest_wait(self) -> Nanoseconds:
        now = self._world.now()
        return max((now - queue[0].since for queue in self._queues.values()), default=0)

    async def _give_turns_soon(self) -> None:
        """Runs after the last waiter has added its data."""
        self._give_turns()

    def _give_turns(self) -> None:
        """Wakes waiters, one of each file in turn, until their data fills the room. The room is promised to them only
        until their tasks run, because a write may then wait for another node."""
        if self._waking or not self._queues:
            return
        promised = 0
        turns = deque(self._queues)
        while turns:
            file = turns.popleft()
            if promised < self.limit and self.has_room(file, promised):
                queue = self._queues.pop(file)
                promised += self._wake(queue.popleft())
                if queue:
                    self._queues[file] = queue
                    turns.append(file)
        if not self._waking and self._queues:
            self._make_room()

    def _wake(self, waiter: Waiter) -> int:
        """Returns the load of its write; 0 if that was cancelled."""
        if waiter.future.done():
            return 0
        waiter.woken = True
        self._waking += 1
        waiter.future.set_result(None)
        return waiter.load
