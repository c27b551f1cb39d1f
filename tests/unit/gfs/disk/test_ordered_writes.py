"""Scattered blocks are written in parallel where the disk is slow, and still keep their place between the flushes."""

import pytest

from corral.base.time import MICROSECOND, MILLISECOND
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK
from corral.gfs.journal.ordered import OrderedWrites
from tests.support.gfs.world import MemoryDisk, World
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite

FAST, SLOW = 50 * MICROSECOND, 4 * MILLISECOND
PLACES = (10, 12, 14, 16)


class Disk(MemoryDisk):
    """A disk with a latency. `spans` has the times at which the write of each block began and ended."""

    def __init__(self, latency):
        super().__init__(World(), 32)
        self.latency, self.spans, self.log = latency, {}, []
        self.device = Device(self.world, self)
        self.read_blocks(1)

    async def _later(self):
        await self.world.sleep_until(self.world.now() + self.latency)

    async def write(self, offset, buffers, *, flush=False):
        begun = self.world.now()
        await super().write(offset, buffers, flush=flush)
        self.spans[offset // BLOCK] = begun, self.world.now()

    def read_blocks(self, count):
        for _ in range(count):
            self.world.run(self.device.read(0))

    def hand_over(self):
        """Writes a commit, its images and a header. Returns whether the images were written at the same time."""
        writes = OrderedWrites(self.device)
        writes.add(1, [bytes(BLOCK)])
        writes.flush()
        self.world.run(writes.add_runs((number, bytes(BLOCK)) for number in PLACES))
        writes.flush()
        writes.add(2, [bytes(BLOCK)])
        self.world.run(writes.carry_out())
        return len({self.spans[number] for number in PLACES}) == 1


def test_parallel_writes_stay_between_their_flushes():
    disk = Disk(SLOW)
    assert disk.hand_over()
    order = [offset // BLOCK if kind == "write" else kind for kind, offset, _ in disk.log]
    assert order == [1, "flush", *PLACES, "flush", 2], "GFS-180"
    assert disk.spans[1][1] <= disk.spans[PLACES[0]][0], "GFS-180"
    assert disk.log[-2][1] == 2 + len(PLACES), "GFS-180: the second flush must cover all images"


def test_nothing_follows_a_parallel_write_that_fails():
    disk = Disk(SLOW)
    disk.fail_writes = lambda offset: offset == PLACES[1] * BLOCK
    with pytest.raises(OSError, match="planted"):
        disk.hand_over()
    assert set(disk.spans) == {1, *PLACES} - {PLACES[1]}


def test_the_choice_follows_the_disk_but_not_a_single_delay():
    disk = Disk(FAST)
    assert not disk.hand_over()
    disk.latency = SLOW
    disk.read_blocks(3)
    assert not disk.hand_over()
    disk.read_blocks(20)
    assert disk.hand_over()
    disk.latency = FAST
    disk.hand_over()
    assert not disk.hand_over()


@caught_by("GFS-180", test_parallel_writes_stay_between_their_flushes)
def test_plant_parallel_writes_begin_at_once(patch):
    rewrite(patch, OrderedWrites, "add_runs", "await self.carry_out()", "pass")
