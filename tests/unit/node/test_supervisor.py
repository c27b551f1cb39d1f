"""The supervisor, with a test in the place of its participant and of the recovery coordinator."""

import asyncio
from typing import Any

import pytest

from corral.api.cman import LEVEL_GFS
from corral.base.ids import MemberId, NodeIncarnation
from corral.base.time import SECOND
from corral.base.view import Round, Slotted
from corral.base.world import ProcessId
from corral.cman.groups import Entry, ServiceGroup
from corral.cman.recovery_events import LocalLeft, StartGroup
from corral.cman.timing import Timing
from corral.ipc.control import PARTICIPANT, Attach, Deregister, Register
from corral.ipc.page import PAGE_SIZE, PageReader, PageWriter
from corral.node.supervision.participants import Local
from corral.node.supervision.supervisor import Supervisor
from tests.simulator.simulation import Simulation
from tests.unit.simulator.rig import simulate

GROUP = "dlm:home"
RECOVER = 5 * SECOND


class Connection:
    """Discards all messages that are sent to it."""

    def send(self, _messages: list[bytes]) -> None: ...

    def close(self) -> None: ...


class Rig:
    """A supervisor with one participant whose event loop runs."""

    def __init__(self, sim: Simulation) -> None:
        world = sim.machines["n1"].attach("corrald").world
        memory = memoryview(bytearray(PAGE_SIZE))
        page = PageWriter(memory)
        self.sim = sim
        self.lifted: list[str] = []
        self.supervisor = Supervisor(
            world,
            NodeIncarnation(1, 100),
            page,
            Timing(RECOVER // 5),
            lambda event: self.lifted.append(type(event).__name__),
            lambda _sentence: None,
            lambda _sentence: None,
        )
        connection: Any = Connection()
        admitted = self.supervisor.admit(connection, ProcessId(77, 1, "boot"), Attach(1, PARTICIPANT, "test"))
        assert not isinstance(admitted, str)
        self.local: Local = admitted[0]
        self.page = PageReader(memory, admitted[1], self.local.member.serial)
        self.supervisor.register(self.local, Register(GROUP, 1, 16, "n1:1", b"ticket"))

    def begins(self, number: int) -> None:
        """A round of the group, with this participant as a member."""
        member = self.local.member
        entry = Entry(member, 0, "n1:1", b"ticket", self.local.process)
        other = Entry(MemberId(2, 100, 1), 1, "n2:1", b"ticket", ProcessId(78, 1, "boot"))
        group = ServiceGroup(GROUP, 1, 1000, 16, (entry, other), (), ())
        round = Round(number, GROUP, (Slotted(member, 0), Slotted(other.member, 1)), (), (), ())
        self.supervisor.start_group(StartGroup(group, round, (member,), ()))

    async def passes(self, span: int) -> None:
        until = self.sim.now + span
        while self.sim.now < until:
            self.page.tick(blocked=False)
            await self.sim.wait_until(self.sim.now + SECOND // 4)


@pytest.mark.parametrize("order", ["start, leave", "leave, start", "leave, start, start"])
def test_a_participant_that_leaves_need_not_finish_the_rounds_that_cross_its_request(order: str) -> None:
    async def body(sim: Simulation) -> None:
        rig = Rig(sim)
        for number, what in enumerate(order.split(", "), 1):
            if what == "start":
                rig.begins(number)
            else:
                rig.supervisor.deregister(rig.local, Deregister(GROUP))
        await rig.passes(2 * RECOVER)
        rig.supervisor.left(LocalLeft(rig.local.member, GROUP))
        await rig.passes(2 * RECOVER)
        assert rig.supervisor.evictions == 0
        assert rig.lifted == ["LocalJoin", "LocalLeave"]

    simulate(body)


def test_a_participant_that_stays_must_finish_its_round() -> None:
    async def body(sim: Simulation) -> None:
        rig = Rig(sim)
        rig.begins(1)
        await rig.passes(2 * RECOVER)
        assert rig.supervisor.evictions == 1

    simulate(body)


@pytest.mark.parametrize(
    ("order", "killed"),
    [("", False), ("leave", False), ("start", True), ("start, leave", False), ("leave, start", False)],
)
def test_only_a_participant_that_may_have_something_of_a_group_is_killed_when_it_disconnects(
    order: str, killed: bool
) -> None:
    async def body(sim: Simulation) -> None:
        rig = Rig(sim)
        for number, what in enumerate(filter(None, order.split(", ")), 1):
            if what == "start":
                rig.begins(number)
            else:
                rig.supervisor.deregister(rig.local, Deregister(GROUP))
        rig.supervisor.disconnected(rig.local, "closed")
        assert rig.supervisor.evictions == killed
        assert (rig.local.member in rig.supervisor.locals) == killed
        assert rig.lifted == ["LocalJoin", *([] if killed else ["LocalLeave"])]
        rig.begins(9)  # it may cross the departure

    simulate(body)


@pytest.mark.parametrize("in_order", [True, False])
def test_a_participant_that_attaches_while_the_node_leaves_is_refused(in_order: bool) -> None:
    async def body(sim: Simulation) -> None:
        rig = Rig(sim)
        connection: Any = Connection()
        mount = sim.machines["n1"].attach("mount").world.process.me
        admitted = rig.supervisor.admit(connection, mount, Attach(1, PARTICIPANT, "mount"))
        assert not isinstance(admitted, str)
        rig.supervisor.register(admitted[0], Register("gfs:home", LEVEL_GFS, 16, "n1:2", b"ticket"))

        async def leave() -> bool:
            if in_order:
                await rig.supervisor.end_in_order(lambda _: None)
            return await rig.supervisor.end_all("this node leaves the cluster")

        leaving = asyncio.ensure_future(leave())
        await asyncio.sleep(0)
        assert not leaving.done(), "the mount takes a moment to end"
        lock_service = sim.machines["n1"].attach("lock service").world.process.me
        refusal = rig.supervisor.admit(connection, lock_service, Attach(1, PARTICIPANT, "lock service"))
        assert await leaving, "a participant that nothing kills makes the node count as failed"
        assert isinstance(refusal, str)
        assert "this node is leaving the cluster" in refusal

    simulate(body)
