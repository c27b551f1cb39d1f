"""State transfers between nodes: sessions that break, and members that leave in the middle."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from corral.base.errors import NotMember
from corral.client.groups.group import Group
from corral.client.groups.state import PART
from corral.testing.suite import eventually
from tests.unit.group.services import Nodes

PARTS = 40  # 10 MiB, more than may be in transit to a node
STATE = [number.to_bytes(4) * (PART // 4) for number in range(PARTS)]


def run(main: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(main, 60))


def snapshot() -> Iterator[bytes]:
    yield from STATE


async def follow(group: Group) -> None:
    async for _ in group:
        pass


async def record(group: Group, items: list[Any]) -> None:
    async for item in group:
        items.append(item)


@asynccontextmanager
async def following(*groups: Group) -> AsyncIterator[None]:
    """In the meantime programs take the items of these members."""
    tasks = [asyncio.ensure_future(follow(group)) for group in groups]
    yield
    for task in tasks:
        task.cancel()


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


def test_a_state_has_no_gap_when_the_session_breaks() -> None:
    async def main() -> None:
        nodes, pair = Nodes(2), frozenset((1, 2))
        restored: list[list[bytes]] = []
        broken = asyncio.Event()

        async def restore(parts: AsyncIterator[bytes]) -> None:
            state = []
            async for part in parts:
                state.append(part)
                if len(state) == 5 and not broken.is_set():
                    nodes.hold(pair)
                    await turns(100)  # the donor sends further parts, which are lost
                    nodes.disconnect(pair)
                    nodes.connect(pair)
                    broken.set()
            restored.append(state)

        donor = await nodes.groups[1].join("g", snapshot=snapshot, restore=restore)
        joiner = await nodes.groups[2].join("g", snapshot=snapshot, restore=restore)
        async with following(donor, joiner):
            await broken.wait()
            await turns(1000)  # the donor continues in the new session before the new view is installed
            nodes.install_view()
            await eventually(lambda: bool(restored) and not nodes.restoring(), "the new member has the state")
        assert [len(state) for state in restored] == [PARTS]
        assert restored == [STATE]

    run(main())


def test_the_state_of_the_last_quorum_stays() -> None:
    """Nodes 2 and 3 went on with a quorum, and lost it. Then node 2 meets node 1, which was cut off before."""

    async def main() -> None:
        nodes = Nodes(3)
        restored: dict[int, list[bytes]] = {1: [], 2: []}
        members = [
            await nodes.groups[node].join(
                "g", snapshot=lambda node=node: b"of %d" % node, restore=restored[node].append
            )
            for node in (1, 2)
        ]
        async with following(*members):
            await eventually(lambda: bool(restored[2]), "the second member has the state")
            nodes.cut_off(1)
            await turns(200)
            nodes.disconnect(frozenset((2, 3)))
            for node in nodes.nodes:
                nodes.install_view(node)
            await turns(200)
            nodes.connect(frozenset((1, 2)))
            nodes.install_view(1, 2)
            await eventually(lambda: bool(restored[1]), "the first member has the state of the second one")
        assert restored == {1: [b"of 2"], 2: [b"of 1"]}

    run(main())


@pytest.mark.parametrize("meeting", [(1, 2), (1, 2, 3)])
def test_a_member_without_the_state_does_not_replace_it_after_a_moment_alone(meeting: tuple[int, ...]) -> None:
    """As when the switch fails while the state is on its way."""

    async def main() -> None:
        nodes = Nodes(3)
        states = dict.fromkeys(nodes.nodes, b"new")

        async def join(node: int) -> Group:
            def restore(state: bytes) -> None:
                states[node] = state

            return await nodes.groups[node].join("g", snapshot=lambda: states[node], restore=restore)

        async with following(await join(2), await join(3)):
            await eventually(lambda: not nodes.restoring(), "the second member has the state")
            states[2] = states[3] = b"of weeks"
            nodes.states_lost = True
            async with following(await join(1)):
                await turns(200)
                assert states[1] == b"new"
                pairs = [frozenset(pair) for pair in ((1, 2), (1, 3), (2, 3))]
                for pair in pairs:
                    nodes.disconnect(pair)
                for node in nodes.nodes:
                    nodes.install_view(node)
                await turns(200)
                nodes.states_lost = False
                for pair in pairs:
                    if pair <= set(meeting):
                        nodes.connect(pair)
                nodes.install_view(*meeting)
                await eventually(lambda: states[1] == b"of weeks", "the new member has the state")
                assert states[2] == b"of weeks"

    run(main())


def test_a_program_that_starts_alone_does_not_replace_the_state_of_its_group() -> None:
    """All links fail, a program on node 1 joins, and the links return."""

    async def main() -> None:
        nodes = Nodes(3)
        states = {1: b"new", 2: b"of weeks", 3: b"new"}

        async def join(node: int) -> Group:
            def restore(state: bytes) -> None:
                states[node] = state

            return await nodes.groups[node].join("g", snapshot=lambda: states[node], restore=restore)

        async with following(await join(2), await join(3)):
            await eventually(lambda: states[3] == b"of weeks", "the second member has the state")
            pairs = [frozenset(pair) for pair in ((1, 2), (1, 3), (2, 3))]
            for pair in pairs:
                nodes.disconnect(pair)
            for node in nodes.nodes:
                nodes.install_view(node)
            await turns(200)
            async with following(await join(1)):
                await turns(200)
                for pair in pairs:
                    nodes.connect(pair)
                nodes.install_view()
                await eventually(lambda: states[1] == b"of weeks", "the new member has the state")
                assert set(states.values()) == {b"of weeks"}

    run(main())


def test_a_program_that_starts_at_the_end_of_a_view_does_not_replace_the_state_of_a_node_that_returns() -> None:
    """The links of node 1 fail for a moment, and the others install no view without it."""

    async def main() -> None:
        nodes = Nodes(3)
        states = {1: b"of weeks", 2: b"new"}

        def restore(state: bytes) -> None:
            states[2] = state

        links = [frozenset((1, 2)), frozenset((1, 3))]
        old = await nodes.groups[1].join("g", snapshot=lambda: states[1], restore=restore)
        async with following(old):
            await turns(50)
            for link in links:
                nodes.hold(link)
            joining = asyncio.ensure_future(nodes.groups[2].join("g", snapshot=lambda: states[2], restore=restore))
            await turns(50)
            for link in links:
                nodes.disconnect(link)
            nodes.install_view(1)
            await turns(50)
            for link in links:
                nodes.connect(link)
            nodes.install_view()
            async with following(await joining):
                await eventually(lambda: states[2] == b"of weeks", "the new member has the state")
        assert states[1] == b"of weeks"

    run(main())


@pytest.mark.parametrize("leaves", [True, False])
def test_members_that_take_no_state_do_not_delay_another_one(leaves: bool) -> None:
    async def main() -> None:
        nodes = Nodes(2)
        restored: list[bytes] = []
        donor = await nodes.groups[1].join("g", snapshot=snapshot, restore=restored.append)
        async with following(donor):
            for _ in range(5):  # the donor sends 2 MiB to each of them, and corrald at most 8 MiB to a node
                idle = await nodes.groups[2].join("g", snapshot=snapshot, restore=restored.append)
                await turns(200)
                if leaves:
                    await idle.leave()
            joiner = await nodes.groups[2].join("g", snapshot=snapshot, restore=restored.append)
            async with following(joiner):
                await eventually(lambda: bool(restored), "the new member has the state")
        assert restored == [b"".join(STATE)]

    run(main())


def test_a_member_that_leaves_sends_its_state_first() -> None:
    async def main() -> None:
        nodes = Nodes(2)
        restored: list[bytes] = []
        donor = await nodes.groups[1].join("g", snapshot=snapshot, restore=restored.append)
        joiner = await nodes.groups[2].join("g", snapshot=snapshot, restore=restored.append)
        async with following(donor, joiner):
            await turns(20)
            assert nodes.restoring()
            await donor.leave()
            assert restored == [b"".join(STATE)]
            await joiner.send("the group continues")

    run(main())


def test_a_part_of_a_state_is_an_error_when_the_rest_cannot_come() -> None:
    async def main() -> None:
        nodes = Nodes(2)
        restoring = asyncio.Event()

        async def restore(parts: AsyncIterator[bytes]) -> None:
            await anext(parts)
            restoring.set()
            await asyncio.sleep(1000)

        donor = await nodes.groups[1].join("g", snapshot=snapshot, restore=restore)
        joiner = await nodes.groups[2].join("g", snapshot=snapshot, restore=restore)
        reading = asyncio.ensure_future(follow(joiner))
        async with following(donor):
            await restoring.wait()
            nodes.kill_program(1)
            with pytest.raises(NotMember, match="has a part of the state"):
                await reading
        assert len((await nodes.groups[1].join("g")).members) == 1, "a member with a part of the state remains"

    run(main())


def test_a_member_that_cannot_restore_the_state_is_out() -> None:
    async def main() -> None:
        nodes = Nodes(2)

        def restore(_state: bytes) -> None:
            raise ValueError("an unknown format")

        donor = await nodes.groups[1].join("g", snapshot=snapshot, restore=restore)
        joiner = await nodes.groups[2].join("g", snapshot=snapshot, restore=restore)
        async with following(donor):
            await joiner.post("builds on the state")
            with pytest.raises(ValueError, match="an unknown format"):
                await follow(joiner)
            with pytest.raises(NotMember, match="restore"):
                await follow(joiner)
            await eventually(lambda: donor.members == (donor.me,), "the member has left")
            await joiner.leave()

    run(main())


@pytest.mark.parametrize("parts", [0, 1])
def test_a_member_that_cannot_make_its_snapshot_is_out(parts: int) -> None:
    """For example, because a dictionary changes while it is read. The new member must not wait for the rest."""

    def broken() -> Iterator[bytes]:
        yield from [b"part"] * parts
        raise ValueError("changed size during iteration")

    async def main() -> None:
        nodes = Nodes(2)
        donor = await nodes.groups[1].join("g", snapshot=broken, restore=lambda _state: None)
        joiner = await nodes.groups[2].join("g", snapshot=snapshot, restore=lambda _state: None)
        with pytest.raises(ValueError, match="changed size"):
            await follow(donor)
        with pytest.raises(NotMember, match="snapshot"):
            await follow(donor)
        items: list[Any] = []
        task = asyncio.ensure_future(record(joiner, items))
        await joiner.send(b"after it")
        await eventually(lambda: any(getattr(item, "data", b"") == b"after it" for item in items), "the message")
        task.cancel()

    run(main())


def test_items_after_the_join_wait_for_the_state_also_when_it_begins_again() -> None:
    """A program that has received an item from after its own message has the state, and it receives such an item."""

    async def main() -> None:
        nodes = Nodes(2)
        items: list[Any] = []

        donor = await nodes.groups[1].join("g", snapshot=lambda: b"state", restore=items.append)
        joiner = await nodes.groups[2].join("g", snapshot=lambda: b"", restore=items.append)
        reading = asyncio.ensure_future(record(joiner, items))
        sent = await joiner.send(b"x")
        later = await nodes.groups[2].join("g")
        gone = await nodes.groups[2].join("g")
        await gone.leave()
        nodes.install_view()
        await turns(100)
        assert [item.position < sent.position for item in items] == [True]
        async with following(donor):
            await eventually(lambda: len(items) == 3, "the member has the state and a change")
        assert items[1] == b"state"
        assert items[2].position > sent.position
        assert (items[2].joined, items[2].left) == ((later.me,), ())
        assert items[2].members == (donor.me, joiner.me, later.me)
        reading.cancel()

    run(main())
