"""A large group costs its programs and their corrald no more than they can do between two heartbeats."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

import corral
from corral.api.group import NODE_DOWN, Departure, GroupChange, GroupMember
from corral.ipc.groups import FROM_GROUPS, Changed
from corral.node.groups import service as native_group
from corral.node.groups.caller import GroupCaller
from corral.real.net.stream import MESSAGE_LIMIT

MEMBERS = 300


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_large_group_does_not_fill_a_turn_of_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    given, turns, give = 0, [0], GroupCaller.give

    def counted(caller: GroupCaller, item: object) -> bool:
        nonlocal given
        given += 1
        return give(caller, item)  # type: ignore[arg-type]

    async def heartbeats() -> None:
        while True:
            turns.append(given)
            await asyncio.sleep(0)

    async def main() -> None:
        async with corral.local() as cluster:
            ticking = asyncio.ensure_future(heartbeats())
            members = await asyncio.gather(*(cluster.group("crowd") for _ in range(MEMBERS)))
            await asyncio.gather(*(member.send(b"x") for member in members))
            await asyncio.gather(*(member.leave() for member in members))
            ticking.cancel()

    monkeypatch.setattr(GroupCaller, "give", counted)
    asyncio.run(main())
    assert given > 2 * MEMBERS * MEMBERS
    largest = max(after - before for before, after in pairwise(turns))
    assert largest <= native_group.TURN + native_group.PIECE * MEMBERS


def test_changes_that_wait_hold_no_lists_of_the_members() -> None:
    """Each of many members in a program has a change for each other one, and each list would have all of them."""

    async def main() -> None:
        async with corral.local() as cluster:
            members = [await cluster.group("crowd") for _ in range(20)]
            waiting = [entry for member in members for entry in member._inbox._entries]
            assert len(waiting) == 20 * 21 // 2
            assert not any(entry.members for entry in waiting if isinstance(entry, GroupChange))
            await members[3].leave()
            changes = [await anext(members[0]) for _ in range(21)]
            sizes = [len(change.members) for change in changes if isinstance(change, GroupChange)]
            assert sizes == [*range(1, 21), 19]

    asyncio.run(main())


@pytest.mark.slow
def test_the_departure_of_a_large_node_is_told_in_messages_that_are_small_enough() -> None:
    """Each of many members in one program gets a change with all the members that are gone."""
    gone = tuple(Departure(GroupMember(1 << 40, 2, 1 << 32, number, 1 << 22), NODE_DOWN) for number in range(400))
    change = GroupChange(1 << 40, (), (), gone, True, True)
    sent: list[bytes] = []
    caller = GroupCaller(None, SimpleNamespace(send=sent.extend, pending=0, credentials=None))  # type: ignore[arg-type]
    for number in range(400):
        caller.give(Changed(number, change))
    caller.flush()
    assert max(map(len, sent)) < MESSAGE_LIMIT
    assert sum(len(FROM_GROUPS.decode(message).items) for message in sent) == 400  # type: ignore[union-attr]
