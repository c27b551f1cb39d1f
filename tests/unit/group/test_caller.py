"""Programs that break the rules of the group socket."""

import asyncio
from types import SimpleNamespace

import pytest

from corral.api.group import TOO_SLOW, GroupChange
from corral.base.errors import NotMember
from corral.base.world import Connection
from corral.ipc import groups as wire
from corral.node.groups.caller import UNREAD_MAX, GroupCaller
from tests.unit.group.services import Nodes


class Program:
    """Sends what it likes. Implements `ConnectionHandler`."""

    def received(self, messages: list[bytes]) -> None:
        pass

    def broken(self, reason: str) -> None:
        pass


@pytest.mark.parametrize(
    "refused",
    [b"not a message", wire.TO_GROUPS.encode(wire.JoinGroup(1, "g"))],
    ids=["unknown message", "number used twice"],
)
def test_a_refused_program_leaves_the_groups_that_it_has_just_joined(refused: bytes) -> None:
    async def main() -> None:
        nodes = Nodes(2)
        connection: Connection = await nodes.services[1].connect(Program())
        connection.send([wire.TO_GROUPS.encode(wire.JoinGroup(1, "g", state=True)), refused])
        await asyncio.sleep(0)
        joiner = await nodes.groups[2].join("g", snapshot=lambda: b"", restore=lambda state: None)
        assert joiner.members == (joiner.me,)
        assert not nodes.services[1].members

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_program_that_leaves_too_much_unread_is_logged_and_removed_as_too_slow() -> None:
    async def main() -> None:
        nodes = Nodes(2)
        reader, stopped = [await nodes.groups[node].join("g") for node in (1, 2)]
        (caller,) = nodes.services[2].callers
        caller.connection.pending = UNREAD_MAX + 1
        await reader.send("one more")
        async for item in reader:
            if isinstance(item, GroupChange) and item.left:
                assert [departure.reason for departure in item.left] == [TOO_SLOW]
                break
        with pytest.raises(NotMember, match="has not read"):
            await stopped.send("late")
        assert any("it is removed from all its groups" in line for line in nodes.log)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_slow_member_has_one_timer_although_the_engine_calls_back() -> None:
    """Compiled code raises TypeError if an attribute that mypy takes for None has changed within a call."""
    timers: list[object] = []
    again = [lambda: caller._watch()]
    service = SimpleNamespace(
        world=SimpleNamespace(now=int, call_at=lambda *timer: timers.append(timer) or timer),
        timing=SimpleNamespace(recover_ns=20),
        feed=lambda *_: again.pop()() if again else None,
    )
    caller = GroupCaller(service, SimpleNamespace(send=id, pending=0, credentials=None))
    caller._behind.add(1)
    caller._watch()
    assert len(timers) == 1
