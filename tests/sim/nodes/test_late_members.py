"""CMAN-25 with whole nodes: the ports of a switch return one by one, and the writers of all nodes go on."""

from random import Random

import pytest

from corral.base.time import SECOND
from corral.node.answers.causes import cause_of_node
from corral.node.parts import NodeParts
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes.watchdogs import SECONDS, WatchedCluster, fencing
from tests.support.plants.beside import caught_by


def isolate_all(sim, cluster):
    """Returns the rules that cut off each node."""
    names = {number: f"n{number}" for number in cluster.numbers}
    return {number: sim.network.partition([name], sorted({*names.values()} - {name})) for number, name in names.items()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(4, 100)))
def test_no_node_is_lost_when_the_ports_return_one_by_one(seed):
    async def body(sim):
        rng, count = Random(seed), (3, 5, 4, 7)[seed % 4]
        patient = fencing(tuple(range(1, count + 1)), seconds=600)
        cluster = WatchedCluster(sim, count, dict.fromkeys(patient.nodes, patient))
        await cluster.run_for(5)
        writers, rules = set(cluster.writers), isolate_all(sim, cluster)
        rejoin = cluster.oracle.nodes[1].parts.timing.rejoin_ns / SECOND
        await cluster.run_for(2 * rejoin)
        for number in rng.sample(cluster.numbers, count):
            await cluster.run_for(rng.uniform(0, 0.8 * rejoin / (count - count // 2 - 1)))
            sim.network.heal(rules[number])
        await cluster.run_for(5)
        assert (cluster.all_write(), set(cluster.writers), cluster.fenced_at) == (True, writers, {})

    harness.run(seed, body)


@pytest.mark.slow
@pytest.mark.parametrize("outage", [20, 45])
def test_no_node_is_lost_when_the_state_disks_were_away_too(outage):
    """Hosts that boot from the network cannot install a view during the outage, so their last view is still quorate."""

    async def body(sim):
        patient = fencing((1, 2, 3), seconds=600)
        cluster = WatchedCluster(sim, 3, dict.fromkeys(patient.nodes, patient))
        await cluster.run_for(5)
        writers, rules = set(cluster.writers), isolate_all(sim, cluster)
        for number in cluster.numbers:
            sim.machines[f"n{number}"].state("corrald")._files["cman"].free_at = sim.now + outage * SECOND
        await cluster.run_for(outage - 2)
        sim.network.heal(rules[1] + rules[2])
        await cluster.run_for(7)
        sim.network.heal(rules[3])
        await cluster.run_for(15)
        assert (cluster.all_write(), set(cluster.writers), cluster.fenced_at) == (True, writers, {})

    harness.run(1, body)


@pytest.mark.slow
def test_the_wait_is_shown_and_ends_before_the_watchdogs_end_the_writers():
    async def body(sim):
        cluster = WatchedCluster(sim)
        await cluster.run_for(5)
        writers, rules = set(cluster.writers), isolate_all(sim, cluster)
        await cluster.run_for(SECONDS / 2 - 2)
        sim.network.heal(rules[1] + rules[2])
        await cluster.run_for(0.6)
        for number in (1, 2):
            assert (
                cause_of_node(cluster.oracle.nodes[number].parts)
                .phrase()
                .startswith("node 3 to return after the outage")
            )
        await cluster.run_for(4 * SECONDS)
        assert (list(cluster.fenced_at), set(cluster.writers), cluster.resets) == ([3], writers, [0, 0, 0])

    harness.run(1, body)


@caught_by("FENCE-22", test_the_wait_is_shown_and_ends_before_the_watchdogs_end_the_writers)
def test_plant_the_wait_ignores_the_watchdog(patch):
    patch.setattr(NodeParts, "need_quorum", lambda self, is_urgent: None)
