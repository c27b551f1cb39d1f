"""A time limit for one awaitable."""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")


async def within(awaitable: Awaitable[T], seconds: float | None) -> T:
    """Returns the result, or cancels `awaitable` and raises TimeoutError. It replaces `asyncio.wait_for`, which in
    Python 3.11 ignores a cancellation that arrives together with the result."""
    async with asyncio.timeout(seconds):
        return await awaitable
