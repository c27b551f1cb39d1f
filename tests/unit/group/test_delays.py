"""Members that do not read, or give no state, delay only their own group, and only for a limited time."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import suppress
from typing import Any

import pytest

from corral import Busy, NotMember
from corral.api.group import MESSAGE_MAX
from corral.base.time import MILLISECOND
from corral.client.groups.group import Group
from corral.group.events import Slow
from corral.node.groups.caller import BUSY_BYTES, FLOOD_BYTES, SLOW_BYTES
from corral.testing.suite import eventually
from tests.unit.group.services import Nodes

RECOVER = 100 * MILLISECOND


def run(main: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(main, 60))


async def follow(group: Group) -> None:
    with suppress(NotMember):
        async for _ in group:
            pass


async def holder(nodes: Nodes, node: int, snapshot: Any = lambda: b"state") -> tuple[Group, asyncio.Task[None]]:
    """A member that has the state, and the task that reads for it."""
    group = await nodes.groups[node].join("g", snapshot=snapshot, restore=lambda state: None)
    reading = asyncio.create_task(follow(group))
    await eventually(lambda: not nodes.restoring(), "the member has the state")
    return group, reading


@pytest.mark.parametrize(("count", "size"), [(1, 100_000), (40, 100_000), (40, MESSAGE_MAX)])
def test_groups_that_are_held_up_leave_room_for_another_one(count: int, size: int) -> None:
    async def main() -> None:
        nodes = Nodes(1)
        service, posted = nodes.services[1], 0
        control = await nodes.groups[1].join("control")
        groups = [await nodes.groups[1].join(f"bulk {number}", receive=False) for number in range(count)]
        for group in groups:
            service.feed(Slow(group.me.number, True))
            with suppress(Busy):
                while True:
                    await group.post(bytes(size), wait=False)
                    posted += size
        assert posted < FLOOD_BYTES
        waiting = [asyncio.ensure_future(group.send(bytes(size))) for group in groups]
        await asyncio.sleep(0)
        await control.send("alive")
        assert not any(sending.done() for sending in waiting)
        service.feed(*(Slow(group.me.number, False) for group in groups))
        await asyncio.gather(*waiting)

    run(main())


def test_a_full_socket_holds_up_only_the_group_that_fills_it() -> None:
    async def main() -> None:
        nodes = Nodes(2)
        for name in ("bulk", "control"):
            await nodes.groups[2].join(name)
        bulk, control = [await nodes.groups[1].join(name) for name in ("bulk", "control")]
        (stopped,) = nodes.services[2].callers
        stopped.connection.pending = SLOW_BYTES + 1
        await bulk.send(bytes(2 * BUSY_BYTES))
        congested = nodes.services[1].engine.senders.congested
        await eventually(lambda: "bulk" in congested, "the busy group is held up")
        for _ in range(3):
            await control.send("alive", safe=True)
        assert list(congested) == ["bulk"]

    run(main())


@pytest.mark.parametrize("node", [1, 3])
@pytest.mark.parametrize("begins", [False, True])
def test_the_state_comes_from_another_member_when_the_donor_stops(begins: bool, node: int) -> None:
    async def halting() -> AsyncIterator[bytes]:
        yield b"sta"
        await asyncio.Event().wait()

    async def main() -> None:
        nodes = Nodes(3, RECOVER)
        snapshots = iter((b"state", halting()))
        oldest, reading = await holder(nodes, 1, lambda: next(snapshots))
        _healthy = await holder(nodes, 2)
        if not begins:
            reading.cancel()
        states: asyncio.Queue[bytes] = asyncio.Queue()
        new = await nodes.program(node).join("g", snapshot=lambda: b"", restore=states.put_nowait)
        following = asyncio.create_task(follow(new))
        assert await states.get() == b"state"
        assert oldest.me not in new.members
        assert "It is removed" in nodes.log[0]
        assert not following.done()

    run(main())


def test_the_last_member_with_the_state_stays_and_the_new_one_gets_an_error() -> None:
    async def main() -> None:
        nodes = Nodes(2, RECOVER)
        only, reading = await holder(nodes, 1)
        reading.cancel()
        new = await nodes.groups[2].join("g", snapshot=lambda: b"", restore=print)
        with pytest.raises(NotMember, match=f"process {only.me.pid} on node 1 has given nothing"):
            async for _ in new:
                pass
        await only.send("it is still a member")

    run(main())


@pytest.mark.parametrize("size", [0, 4 << 20])
def test_a_receiver_that_takes_nothing_costs_no_member_its_place(size: int) -> None:
    async def main() -> None:
        nodes = Nodes(2, RECOVER)
        _holders = [await holder(nodes, node, lambda: bytes(size)) for node in (1, 2)]
        states: asyncio.Queue[bytes] = asyncio.Queue()
        late = await nodes.groups[2].join("g", snapshot=lambda: b"", restore=states.put_nowait)
        await asyncio.sleep(0.3)
        following = asyncio.create_task(follow(late))
        assert await states.get() == bytes(size)
        assert len(late.members) == 3
        assert not following.done()

    run(main())
