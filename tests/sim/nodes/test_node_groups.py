"""Process groups on whole nodes: one seed of the campaign's body, and a member that has no group service."""

import pytest

from corral.api.group import GroupMessage
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.base.world import World
from corral.client.groups.group import Groups
from corral.cman.events import Attach
from corral.cman.recovery_events import Stopped
from corral.cman.recovery_wire import ATTACHMENT_CODEC
from corral.node.rounds import Rounds
from corral.participant.participant import Participant
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.support.nodes.node_groups import talk
from tests.support.nodes.nodes import PATHS, Cluster

pytestmark = pytest.mark.slow


def test_programs_talk_under_faults() -> None:
    harness.run(1, talk)


OLD: NodeId = 1  # the lowest, which would put the messages in order


def test_an_older_corrald_is_left_out_of_the_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Released versions do not listen at the groups' port, and their attachment does not contain this service."""
    original = Rounds._decided

    def decided(rounds: Rounds, event: object) -> None:
        parts = rounds._parts
        if parts.me.node == OLD and isinstance(event, Stopped):
            parts.agreement.attach(Attach(event.id, ATTACHMENT_CODEC.encode(event.attachment)))
        else:
            original(rounds, event)

    monkeypatch.setattr(Rounds, "_decided", decided)
    received: dict[NodeId, list[bytes]] = {}

    async def worker(cluster: Cluster, world: World, participant: Participant) -> None:
        node = participant.me.node
        if node == OLD:
            return
        groups = Groups(lambda handler: world.local.connect(PATHS.group_socket, handler))
        group = await groups.join("mixed")
        received[node] = []
        await group.send(f"from {node}", safe=True, quorum=True)
        async for item in group:
            if isinstance(item, GroupMessage):
                received[node].append(item.data)

    async def mixed(sim: Simulation) -> None:
        cluster = Cluster(sim, 3, worker)
        await sim.wait_until(15 * SECOND)
        assert cluster.settled()
        assert sorted(set(received[2]) & set(received[3])), "the newer nodes do not hear each other"

    harness.run(1, mixed)
