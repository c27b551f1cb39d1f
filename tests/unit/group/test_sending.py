"""Senders whose group ends, and the positions of messages that are sent together."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

import corral
from corral.api.group import TOO_SLOW, GroupChange, GroupMessage
from corral.base.errors import NotMember
from corral.client.groups.window import WAKE_MAX, WINDOW_BYTES
from corral.group.events import Leave
from tests.unit.group.services import Nodes


def run(main: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(main, 60))


def test_senders_that_wait_for_room_learn_that_their_group_has_ended() -> None:
    async def main() -> None:
        async with corral.local() as cluster:
            group, other = await cluster.group("g"), await cluster.group("other")
            filling = bytes(WINDOW_BYTES // 4)
            count = 4 * WAKE_MAX
            sending = [asyncio.ensure_future(group.send(filling)) for _ in range(count)]
            await asyncio.sleep(0)
            await group.leave()
            results = await asyncio.gather(*sending, return_exceptions=True)
            assert len([result for result in results if isinstance(result, NotMember)]) > 2 * WAKE_MAX
            await other.send(b"there is room again")

    run(main())


def test_a_message_sent_at_the_end_of_a_membership_fails() -> None:
    """The end arrives after `send`, and before the messages of this turn of the event loop have left."""

    async def main() -> None:
        nodes = Nodes(1)
        group = await nodes.groups[1].join("g")
        sending = asyncio.ensure_future(group.send(b"late"))
        nodes.services[1].feed(Leave(group.me.number, TOO_SLOW))
        with pytest.raises(NotMember):
            await sending

    run(main())


def test_each_message_of_a_batch_has_the_position_that_its_sender_learns() -> None:
    async def main() -> None:
        async with corral.local() as cluster, await cluster.group("g") as group:
            sent = await asyncio.gather(*(group.send(b"%d" % number) for number in range(3)))
            assert isinstance(await anext(group), GroupChange)
            assert [(await anext(group)).position for _ in range(3)] == [answer.position for answer in sent]

    run(main())


def test_a_transitional_change_comes_after_the_batch_before_it() -> None:
    async def main() -> None:
        nodes = Nodes(3)
        group, _lost = await nodes.groups[1].join("g"), await nodes.groups[3].join("g")
        await asyncio.gather(*(group.send(b"%d" % number) for number in range(3)))
        nodes.install_view(1, 2)
        await group.send(b"last")
        positions = []
        while not (isinstance(item := await anext(group), GroupMessage) and item.data == b"last"):
            positions.append(item.position)
        assert positions == sorted(positions)
        assert len(positions) == 7  # two joins, three messages, the transitional change, the regular one

    run(main())
