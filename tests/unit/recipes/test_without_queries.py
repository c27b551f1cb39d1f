"""The recipes over a lock manager without queries, as docs/guide/providers.md describes them."""

import asyncio

import pytest

import corral
from corral import recipes
from corral.api.dlm import Completion
from corral.locks.local import LocalLocks
from tests.unit.dlm.spaces import simulated


class WithoutQueries:
    def __init__(self, space):
        self._space = space

    def __getattr__(self, name):
        return getattr(self._space, name)

    def submit(self, requests, completed, blocking=None):
        if requests[0].op != "query":
            return self._space.submit(requests, completed, blocking)
        asyncio.get_running_loop().call_soon(completed, 0, Completion(-22, 0, -1, b"", False, 0))
        return [0]


def refused():
    return pytest.raises(corral.ClusterError, match="needs a lock manager with queries")


async def election(space):
    async with recipes.Election(space, "e", "me").lead():
        with refused():
            await recipes.Election(space, "e", "other").leader()


async def semaphore(space):
    permits = recipes.Semaphore(space, "s", permits=1)
    first = await permits.try_acquire()
    second = asyncio.ensure_future(permits.acquire())
    await asyncio.sleep(0.1)
    with refused():
        await permits.try_acquire()
    await first.release()
    await (await second).release()


async def rate_limit(space):
    async with recipes.RateLimit(space, "r", uses=1, per=1) as limit:
        await limit.try_acquire()
        second = asyncio.ensure_future(limit.acquire())
        await asyncio.sleep(0.1)
        with refused():
            await limit.try_acquire()
        await second


@pytest.mark.parametrize("recipe", [election, semaphore, rate_limit])
def test_a_call_that_needs_queries_names_them_and_the_other_calls_work(recipe):
    async def body(world):
        async with asyncio.timeout(10):
            await recipe(WithoutQueries(await LocalLocks(world).lockspace("s", value_size=256)))

    simulated(body)
