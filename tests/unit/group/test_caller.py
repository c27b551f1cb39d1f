"""Programs that break the rules of the group socket."""

import asyncio

import pytest

from corral.base.world import Connection
from corral.ipc import groups as wire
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
