"""A node that leaves pauses the others only while a client may rely on its lease (CMAN-20)."""

import pytest

from corral.base.time import MILLISECOND, SECOND
from corral.node.supervision.supervisor import Supervisor
from corral.participant.lockspace import NativeLockspace
from tests.simulator import harness
from tests.support.nodes.nodes import DETECT, Cluster
from tests.support.plants.beside import caught_by


async def leave(sim, leaver, *, in_order):
    """Returns how long the others were without an active view, and how long the lease of the leaver had left."""

    async def work(_cluster, world, participant):
        space = NativeLockspace(world, participant, "work")
        await space.open()
        if in_order and participant.me.node == leaver:
            await space.close()
        await world.future()

    cluster = Cluster(sim, 3, work)
    await cluster.keep_running(4 * SECOND)
    node, other = cluster.oracle.nodes[leaver], cluster.oracle.nodes[2]
    begun, left = sim.now, node.lease_until() - node.world.now()
    node.world.spawn(node.leave(), "leave")
    while leaver in other.view.nodes or not other.active:
        assert sim.now < begun + 3 * DETECT
        await sim.wait_until(sim.now + MILLISECOND)
        cluster.oracle.look()
    pause = sim.now - begun
    assert node.lease_until() <= node.world.now(), "CMAN-20 corrald itself still has a lease"
    await sim.wait_until(sim.now + 2 * DETECT)
    assert node.ended.result().clean
    return pause, left


@pytest.mark.parametrize("leaver", [1, 3])
def test_a_node_that_leaves_in_good_order_does_not_pause_the_others(leaver):
    async def body(sim):
        pause, _ = await leave(sim, leaver, in_order=True)
        assert pause < DETECT // 4

    harness.run(1, body)


def test_the_others_wait_for_the_lease_if_a_lock_service_was_killed():
    async def body(sim):
        pause, left = await leave(sim, 3, in_order=False)
        assert pause >= left > DETECT // 2, "CMAN-20"

    harness.run(1, body)


@caught_by("CMAN-20", test_the_others_wait_for_the_lease_if_a_lock_service_was_killed)
def test_plant_a_killed_lock_service_has_no_clients(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Supervisor, "may_have_clients", False)
