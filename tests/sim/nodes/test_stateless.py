"""A node whose state disk refuses its writes."""

import pytest

from corral.base.time import SECOND
from corral.node.membership.agreement import Agreement
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.support.mounts.by_hand import MountsByHand, run
from tests.support.nodes import keyed
from tests.support.plants.beside import caught_by


def fails_after(writes: int) -> None:
    """The disk of node 2 fails in the rounds for a new mount."""

    async def body(cluster: MountsByHand) -> None:
        await cluster.mount(1, 2)
        await cluster.work(2, b"before")
        node = cluster.oracle.nodes[2]
        cluster.sim.machines["n2"].state("corrald").fail_after = writes
        cluster.begin_mount(3)
        await cluster.until(node.ended.done, "node 2 to end")
        await cluster.until(lambda: 1 in cluster.replayed(), "a survivor to replay")
        await cluster.work(1, b"after")
        assert not cluster.oracle.fenced, "HOST-5"
        assert "cannot be kept" in node.ended.result().reason

    run(body)


@pytest.mark.parametrize("writes", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_it_leaves_in_a_round_without_a_fence(writes: int) -> None:
    fails_after(writes)


@caught_by("HOST-5", lambda: fails_after(0))
def test_plant_it_ends_without_a_word(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Agreement, "leave_without_records", lambda _self: [])


@pytest.mark.slow
@pytest.mark.parametrize("writes", range(4))
@pytest.mark.parametrize("failing", [1, 2])
def test_it_leaves_in_a_change_of_the_members_and_the_others_go_on(failing: int, writes: int) -> None:
    """Node 3 joins again, and the disk fails at each step of that agreement, on its coordinator or on a member."""

    async def body(sim: Simulation) -> None:
        cluster = await keyed.started(sim, 3, keyed.KeyedLocks)
        node, third = cluster.node(failing), cluster.node(3)
        third.world.spawn(third.leave(), "leave")
        while sim.machines["n3"].running("corrald") is not None:
            await sim.wait_until(sim.now + SECOND // 10)
        sim.machines[f"n{failing}"].state("corrald").fail_after = writes
        cluster.numbers = (3 - failing, 3)
        await cluster.keep_running(sim.now + 6 * SECOND)
        assert "it has left the cluster" in node.ended.result().reason
        assert cluster.node(3).active
        assert cluster.node(3).view.nodes == cluster.numbers
        assert node.me not in cluster.oracle.fenced

    harness.run(1, body)
