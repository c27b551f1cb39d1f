"""The connection of a program to corrald, without a corrald."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from corral.api.cman import ViewChanged
from corral.base.errors import NotMember
from corral.base.ids import MemberId, ViewId
from corral.base.view import View
from corral.client.corrald import CorraldClient
from corral.ipc.control import FROM_CORRALD, Attached, ViewNow

VIEW = View(ViewId(1, 1), (), True)


async def connected() -> CorraldClient:
    loop = asyncio.get_running_loop()

    async def connect(_path: str, handler: Any) -> Any:
        attached = Attached(MemberId(1, 1, 1), "c", "/page", 0, "/locks", "::1", 1, 1, b"")
        loop.call_soon(handler.received, [FROM_CORRALD.encode(each) for each in (attached, ViewNow(VIEW, True))])
        return SimpleNamespace(send=lambda _messages: None, close=lambda: None)

    world: Any = SimpleNamespace(local=SimpleNamespace(connect=connect), future=loop.create_future)
    client = CorraldClient(world, "/x")
    await client.open()
    return client


def test_a_watcher_ends_with_the_connection_and_none_begins_after_it() -> None:
    async def story() -> None:
        client = await connected()
        watching = client.watch()
        assert await anext(watching) == ViewChanged(VIEW, True)
        client._end.broken("corrald has ended")
        assert [change async for change in watching] == []
        with pytest.raises(NotMember, match="corrald has ended"):
            await anext(client.watch())
        with pytest.raises(NotMember, match="corrald has ended"):
            await client.ask("cman.status")

    asyncio.run(story())
