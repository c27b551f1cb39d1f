"""Whole nodes compare their [fence] tables (FENCE-13), and leave a host of another cluster alone (HOST-7)."""

import msgspec
import pytest

from corral.base.time import SECOND
from corral.node.fencing.host import FencingHost
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes.nodes import Cluster, idle
from tests.support.plants.beside import caught_by


class Edited(Cluster):
    """The nodes in `edited` have another table."""

    edited = frozenset({3})

    def config_of(self, number):
        fence = msgspec.structs.replace(self.config.fence, retry_delay=2.0)
        return msgspec.structs.replace(self.config, fence=fence) if number in self.edited else self.config

    def problems(self):
        return {number: "".join(node.parts.fencing.watch.problems) for number, node in self.oracle.living().items()}


async def a_table_is_edited_on_one_node(sim):
    cluster = Edited(sim, 3, idle)
    await cluster.keep_running(10 * SECOND)
    assert cluster.settled(), "a difference stops no node"
    problems = cluster.problems()
    assert "differs from that of node 3 (n3):" in problems[1]
    assert "differs from that of node 3 (n3):" in problems[2]
    assert "differs from that of node 1 (n1), node 2 (n2):" in problems[3]
    cluster.edited = frozenset()
    sim.machines["n3"].running("corrald").kill()
    while not cluster.settled() or any(cluster.problems().values()):
        assert sim.now < 40 * SECOND, cluster.problems()
        await cluster.keep_running(sim.now + SECOND)


def test_every_member_reports_a_different_table_until_it_is_corrected():
    harness.run(1, a_table_is_edited_on_one_node)


class TakenOver(Cluster):
    """Node 3 has become a cluster with another uuid, and the other two have started again."""

    def config_of(self, number):
        uuid = "00000000-0000-4000-8000-000000000000" if number == 3 else self.config.uuid
        return msgspec.structs.replace(self.config, uuid=uuid)

    async def power_switch(self, world, argv, stdin):
        assert b"action=off" not in stdin, "HOST-7"
        return await super().power_switch(world, argv, stdin)


async def the_old_majority_starts(sim):
    cluster = TakenOver(sim, 3, idle)
    await cluster.keep_running(60 * SECOND)
    nodes = cluster.oracle.living()
    assert nodes[1].view.quorate
    assert not nodes[1].active
    assert nodes[1].parts.fencing.failures + nodes[2].parts.fencing.failures > 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(1, 3)))
def test_the_old_majority_does_not_switch_a_survivor_off(seed):
    harness.run(seed, the_old_majority_starts)


@caught_by("HOST-7", lambda: harness.run(1, the_old_majority_starts))
def test_plant_every_absent_host_is_switched_off(patch):
    patch.setattr(FencingHost, "is_of_other_cluster", lambda _host, _node: False)
