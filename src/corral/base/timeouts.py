"""A time limit for one awaitable."""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")


async def within(awaitable: Awaitable[T], seconds: float | None) -> T:
    """Returns the result, or cancels `awaitable` and raises TimeoutError.

    In Python 3.11, `asyncio.wait_for` alone ignores a cancellation that arrives together with the result. And before
    3.11.3, `asyncio.timeout` raises no TimeoutError in a task that cleans up after a cancellation."""
    task = asyncio.current_task()
    assert task is not None
    earlier = task.cancelling()
    try:
        return await asyncio.wait_for(awaitable, seconds)  # noqa: TID251
    finally:
        if task.cancelling() > earlier:
            raise asyncio.CancelledError
