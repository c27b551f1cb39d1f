"""An invalidation leaves out the pages of the READs that wait for the disk, and nothing else."""

import asyncio
from random import Random

import pytest

from corral.gfs.cache.kernel.emptypages import EmptyPages
from corral.gfs.cache.kernel.sweep import PAGE, pages_of
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite

PAGES = 16


class Kernel:
    def __init__(self, locked=()):
        self.cached, self.locked = set(range(PAGES)) - set(locked), set(locked)

    async def invalidate_inode(self, _ino, offset, length):
        for page in range(offset // PAGE, (offset + length) // PAGE if length else PAGES):
            if page in self.locked:
                await asyncio.Event().wait()
            self.cached.discard(page)
        return True


def test_all_other_pages_of_the_range_are_dropped():
    rng = Random(1)
    for _ in range(200):
        empty, locked = EmptyPages(), set()
        for first, count in [(rng.randrange(PAGES), rng.randrange(1, 4)) for _ in range(rng.randrange(4))]:
            empty.add(7, pages_of(first * PAGE, count * PAGE))
            locked.update(range(first, first + count))
        kernel, first, count = Kernel(locked), rng.randrange(PAGES), rng.randrange(PAGES)
        left = kernel.cached - set(range(first, first + (count or PAGES)))
        with pytest.raises(StopIteration):
            empty.drop_others(kernel, 7, first * PAGE, count * PAGE).send(None)
        assert kernel.cached == left


async def interrupted(*, is_cancelled):
    empty, kernel = EmptyPages(), Kernel([5])
    dropping = asyncio.create_task(empty.drop_others(kernel, 7))
    await asyncio.sleep(0)
    assert kernel.cached == set(range(6, PAGES))
    empty.add(7, pages_of(5 * PAGE, PAGE))
    if is_cancelled:
        dropping.cancel()
    await asyncio.wait([dropping], timeout=0.1)
    assert dropping.done()
    return dropping.cancelled(), kernel.cached


def test_an_invalidation_that_waits_for_such_a_page_is_left_behind():
    assert asyncio.run(interrupted(is_cancelled=False)) == (False, set())


def test_a_cancellation_in_the_same_turn_is_not_lost():
    assert asyncio.run(interrupted(is_cancelled=True))[0]


@caught_by("GFS-211", test_an_invalidation_that_waits_for_such_a_page_is_left_behind)
def test_plant_an_invalidation_keeps_waiting_for_an_empty_page(patch):
    rewrite(patch, EmptyPages, "add", "if ino in self._dropping:", "if False:")
