"""Whole nodes compare their [fence] tables (FENCE-13)."""

import msgspec

from corral.base.time import SECOND
from tests.simulator import harness
from tests.support.nodes.nodes import Cluster


class Edited(Cluster):
    """The nodes in `edited` have another table."""

    edited = frozenset({3})

    def config_of(self, number):
        fence = msgspec.structs.replace(self.config.fence, retry_delay=2.0)
        return msgspec.structs.replace(self.config, fence=fence) if number in self.edited else self.config

    def problems(self):
        return {number: "".join(node.parts.fencing.watch.problems) for number, node in self.oracle.living().items()}


async def idle(_cluster, world, _participant):
    await world.future()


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
