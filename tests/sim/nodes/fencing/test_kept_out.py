"""CMAN-26 and FENCE-12 with whole nodes: a node returns while a request to fence it still runs."""

import pytest

from corral.base import causes
from corral.base.time import SECOND
from corral.node.answers.causes import cause_of_node
from corral.node.fencing.agents.service import FenceAgents
from corral.node.membership.agreement import Agreement
from tests.simulator import harness
from tests.support.nodes.nodes import Cluster, idle


@pytest.mark.slow
@pytest.mark.parametrize(("fencer", "victim"), [(1, 3), (2, 3), (2, 1), (3, 1)])
def test_the_node_shows_who_keeps_it_out_and_joins_afterwards(monkeypatch, fencer, victim):
    requests = {}
    monkeypatch.setattr(FenceAgents, "requested", property(lambda agents: requests.get(agents, frozenset())))

    async def body(sim):
        cluster = Cluster(sim, 3, idle)
        await cluster.keep_running(4 * SECOND)
        nodes = cluster.oracle.nodes
        fencing = nodes[fencer].parts.fencing
        requests[fencing._agents] = frozenset({victim})
        sim.machines[f"n{victim}"].power_cut()
        await cluster.keep_running(sim.now + 10 * SECOND)
        sim.machines[f"n{victim}"].boot()
        await cluster.keep_running(sim.now + 30 * SECOND)
        assert cause_of_node(nodes[victim].parts) == causes.KeptOut((fencer,))
        assert [cause_of_node(nodes[other].parts) for other in cluster.numbers if other != victim] == [None, None]
        requests.clear()
        fencing._report_fencing()
        await cluster.keep_running(sim.now + 10 * SECOND)
        assert cluster.settled()
        assert cause_of_node(nodes[victim].parts) is None

    harness.run(1, body)


def test_fencing_has_stopped_when_a_promise_leaves(monkeypatch):
    """Otherwise an agent could begin after the last look for agents (FENCE-12)."""

    async def body(sim):
        cluster = Cluster(sim, 3, idle)
        await cluster.keep_running(4 * SECOND)
        parts, attach, running = cluster.oracle.nodes[1].parts, Agreement.attach, []

        def watched(agreement, event):
            if agreement is parts.agreement:
                running.append(parts.fencing.engine._running)
            attach(agreement, event)

        monkeypatch.setattr(Agreement, "attach", watched)
        assert parts.fencing.engine._running
        sim.machines["n3"].power_cut()
        await cluster.keep_running(sim.now + 5 * SECOND)
        assert set(running) == {False}

    harness.run(1, body)
