"""The end of an opened filesystem, which must not lose data when its caller is interrupted."""

import asyncio
from errno import EIO
from types import SimpleNamespace
from typing import Any

import pytest

from corral.files import open_filesystem
from corral.files.opening import Opening


def opening_that_writes(begin: asyncio.Event, durable: asyncio.Event) -> Opening:
    """Its close writes data after `begin`, and then sets `durable`."""

    async def write() -> None:
        await begin.wait()
        durable.set()

    opening = open_filesystem("device")
    opening._close = write  # type: ignore[method-assign]
    return opening


async def cancelled_in_its_wait(closing: asyncio.Task[None]) -> None:
    """Cancels a close that waits for its writes, and lets it handle that."""
    for _ in range(5):
        await asyncio.sleep(0)
    closing.cancel()
    for _ in range(5):
        await asyncio.sleep(0)


def test_a_cancelled_close_first_makes_everything_durable() -> None:
    async def story() -> None:
        begin, durable = asyncio.Event(), asyncio.Event()
        closing = asyncio.create_task(opening_that_writes(begin, durable).close())
        await cancelled_in_its_wait(closing)
        assert not closing.done()
        begin.set()
        with pytest.raises(asyncio.CancelledError):
            await closing
        assert durable.is_set()

    asyncio.run(story())


def test_a_second_close_waits_for_the_first_and_a_second_cancellation_ends_the_wait() -> None:
    async def story() -> None:
        begin, durable = asyncio.Event(), asyncio.Event()
        opening = opening_that_writes(begin, durable)
        closing = asyncio.create_task(opening.close())
        await cancelled_in_its_wait(closing)
        assert not closing.done()
        await cancelled_in_its_wait(closing)
        assert closing.cancelled()
        second = asyncio.create_task(opening.close())
        await asyncio.sleep(0)
        assert not second.done()
        begin.set()
        await second
        assert durable.is_set()

    asyncio.run(story())


def withdrawn_opening() -> Opening:
    """Its filesystem has withdrawn with changes that were not durable."""

    async def nothing() -> None: ...

    opening: Any = open_filesystem("device")
    opening.renewal._present = SimpleNamespace(close=nothing, lost_changes="they may be lost: corrald has ended")
    return opening  # type: ignore[no-any-return]


def test_every_close_reports_changes_that_may_be_lost() -> None:
    async def story() -> None:
        opening = withdrawn_opening()
        for _ in range(2):
            with pytest.raises(OSError, match="may be lost: corrald has ended") as caught:
                await opening.close()
            assert caught.value.errno == EIO

    asyncio.run(story())


def test_an_exception_of_the_body_is_not_hidden_by_lost_changes() -> None:
    async def story() -> None:
        mistake = KeyError("lamp")
        await withdrawn_opening().__aexit__(KeyError, mistake, None)  # so the `async with` raises it
        assert "may be lost" in mistake.__notes__[0]
        with pytest.raises(OSError, match="may be lost"):
            await withdrawn_opening().__aexit__(None, None, None)

    asyncio.run(story())
