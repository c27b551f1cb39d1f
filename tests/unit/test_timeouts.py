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


def test_a_task_that_was_cancelled_earlier_still_gets_its_timeout():
    """corrald closes its files in such a task. With `asyncio.timeout`, Python 3.11.2 raises CancelledError there."""

    async def story():
        asyncio.current_task().cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(60)
        with pytest.raises(TimeoutError):
            await within(asyncio.sleep(60), 0.01)

    asyncio.run(story())
