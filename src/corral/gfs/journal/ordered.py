"""Writes that must reach the device one after the other, in as few jobs as possible.

A job in a thread wakes that thread and then the event loop, which takes longer than a fast disk needs for a block. So
file data, journal and images of a commit are collected here and carried out in one job. Only if there is much to
write, or if the disk is slow, several threads write at the same time.

Invariant:
  GFS-180  Writes that run at the same time begin after all that was added before them has ended, and end before
           anything that is added after them begins. So no write passes a flush.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, final

from corral.base.time import MICROSECOND
from corral.base.world import Buffer, Write
from corral.gfs.disk.device import Device, Run, gather
from corral.gfs.disk.format import BLOCK

FEW: Final = 8  # the most places that one thread writes one after the other
LITTLE: Final = 512 << 10  # the most bytes that one thread writes to these places
SLOW: Final = 250 * MICROSECOND  # If a block takes longer, a further job costs less than a further round trip.


@final
class OrderedWrites:
    def __init__(self, device: Device) -> None:
        self._device = device
        self._writes: list[Write] = []
        self._calls: list[Callable[[], None]] = []

    def add(self, number: int, buffers: Sequence[Buffer]) -> None:
        self._writes.append(Write(number * BLOCK, buffers))

    def flush(self) -> None:
        """Makes the writes that were added so far durable before the next write begins."""
        if self._writes:
            offset, buffers, _ = self._writes.pop()
            self._writes.append(Write(offset, buffers, flush=True))
        else:
            self._writes.append(Write(0, (), flush=True))

    async def add_runs(self, runs: Iterable[tuple[int, Buffer]]) -> None:
        """Adds runs like those of `Device.write_runs`. If several threads write them, they are on the device when this
        returns."""
        gathered = gather(runs)
        is_slow = self._device.round_trip_ns > SLOW
        if len(gathered) > FEW or (len(gathered) > 1 and (is_slow or _size(gathered) > LITTLE)):
            await self.carry_out()
            await self._device.write_gathered(gathered)
        else:
            for number, buffers in gathered:
                self.add(number, buffers)

    def then(self, call: Callable[[], None]) -> None:
        """Calls `call` when everything that was added before is on the device, and flushed where that was wanted."""
        self._calls.append(call)

    async def carry_out(self) -> None:
        """Carries the writes out. Raises OSError if a write has failed; then no later write was begun, and nothing is
        called."""
        writes, self._writes = self._writes, []
        if writes:
            await self._device.write_in_order(writes)
        calls, self._calls = self._calls, []
        for call in calls:
            call()


def _size(gathered: list[Run]) -> int:
    return sum(len(buffer) for _, buffers in gathered for buffer in buffers)
