"""Runs a test of a recipe in a local lockspace, in virtual time."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

from corral.base.world import World
from corral.locks.local import LocalLocks
from corral.locks.space import LockSpace
from tests.unit.dlm.spaces import simulated

Story = Callable[[LockSpace], Coroutine[Any, Any, None]]


def over(value_size: int = 256) -> Callable[[Story], Callable[[], None]]:
    """Runs a test in a local lockspace, at most ten virtual seconds long; no lock may be held at its end.

    Time is virtual, so a busy machine changes no result: it passes only while every task waits.
    """

    def decorate(story: Story) -> Callable[[], None]:
        async def body(world: World) -> None:
            async with asyncio.timeout(10):
                space = await LocalLocks(world).lockspace("s", value_size=value_size)
                await story(space)
                for _ in range(10):
                    await asyncio.sleep(0)
                await space.release()  # raises Busy if a lock was left

        @wraps(story)
        def test() -> None:
            simulated(body)

        del test.__wrapped__  # pytest would look for a fixture `space`
        return test

    return decorate
