"""The ranges in which a sweep invalidates a file."""

from functools import partial
from itertools import pairwise

import pytest

from corral.gfs.cache.kernel.sweep import END, PAGE, STEPS, Sweep
from tests.support.gfs.world import World

SIZE = 64 << 20


@pytest.mark.parametrize("offset", [0, SIZE // 3 // PAGE * PAGE, SIZE // 2, SIZE - PAGE])
def test_one_busy_program_costs_few_notifications_and_is_served_in_a_short_range(offset):
    world, ranges, served_in = World(), [], []

    class Kernel:
        async def invalidate_inode(self, _ino, first, length):
            ranges.append((first, first + length))
            await world.sleep_until(world.now() + 1)
            return True

    async def write():
        while True:
            await sweep.admit(offset, PAGE)
            served_in.append(ranges[-1])

    sweep = Sweep(world, partial(Kernel().invalidate_inode, 1))
    world.spawn(write(), "a program")
    world.run(sweep.run(SIZE))
    world.abandon()
    assert (ranges[0][0], ranges[-1][1]) == (0, END)
    assert all(before[1] == after[0] for before, after in pairwise(ranges))
    assert len(ranges) <= 10
    ((first, end),) = served_in
    assert first <= offset < min(end, SIZE) <= first + SIZE // STEPS
