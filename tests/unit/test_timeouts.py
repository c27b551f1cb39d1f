import asyncio

import pytest

from corral.base.timeouts import within


def test_a_cancellation_that_arrives_with_the_result_is_not_lost():
    async def story():
        result = asyncio.get_running_loop().create_future()
        waiter = asyncio.create_task(within(result, 60))
        await asyncio.sleep(0)
        result.set_result(1)
        waiter.cancel()
        await asyncio.wait([waiter])
        return waiter.cancelled()

    assert asyncio.run(story())


def test_the_time_limit_cancels_what_is_awaited():
    async def story():
        never = asyncio.get_running_loop().create_future()
        with pytest.raises(TimeoutError):
            await within(never, 0.01)
        return never.cancelled()

    assert asyncio.run(story())
