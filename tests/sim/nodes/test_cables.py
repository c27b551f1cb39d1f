"""Whole nodes of which one has a bad network port (CMAN-27 and CMAN-28). `make sim BODY=cables` searches further."""

import pytest

from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.cman import heartbeat
from corral.node.answers.causes import cause_of_node
from tests.sim.replay import run_seeds
from tests.simulator import harness
from tests.simulator.links import Cut, Delay, Narrow
from tests.support.nodes import cables
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("body", "count"), [("cables", 6), ("cables.files", 1)])
def test_a_bad_port_costs_no_other_node(body, count):
    assert all(run.faults and run.operations for run in run_seeds(body, count=count))


async def working(sim, count):
    cluster = cables.with_locks(sim, count)
    await cluster.until(cluster.works, 60, "the cluster did not form")
    return cluster


def test_a_coordinator_that_reaches_only_some_nodes_goes_alone():
    async def story(sim):
        cluster = await working(sim, 5)
        cluster.protect([2, 3, 4, 5])
        for other in ("n3", "n4"):
            sim.network.lay(Cut(), ["n1"], [other], both=True)
            await cluster.wait(1.9)
        await cluster.wait(15)
        assert cluster.node(2).view.nodes == (2, 3, 4, 5)

    harness.run(1, story)


@caught_by("CMAN-27", test_a_coordinator_that_reaches_only_some_nodes_goes_alone)
def test_plant_no_node_follows_the_reports(patch):
    patch.setattr(heartbeat, "SUSPECTS", 0)


def test_a_port_that_flaps_waits_longer_each_time_until_an_operator_ends_that():
    async def story(sim):
        cluster = await working(sim, 3)
        cluster.protect([2, 3])
        with pytest.raises(ClusterError, match="is a member"):
            await cluster.node(1).answers("cman.join", {})
        log = cluster.node(2).event_log
        while len(delays := [each.fields for each in log.since(0) if each.code == "link.return_delayed"]) < 3:
            assert sim.now < 200 * SECOND
            cut = sim.network.partition(["n1"], ["n2", "n3"])
            await cluster.wait(2.5)
            sim.network.heal(cut)
            await cluster.wait(16)
        assert [(each["node"], each["seconds"]) for each in delays] == [(1, 10), (1, 20), (1, 40)]
        suspect = (await cluster.node(2).answers("cman.status", {}))["suspect"]
        assert (suspect["node"], suspect["peers"], suspect["exclusions"]) == (1, [2, 3], 3)
        cause = cause_of_node(cluster.node(1).parts)
        assert (cause.code, cause.seconds) == ("return_delay", pytest.approx(suspect["wait_seconds"], abs=1))
        await cluster.node(1).answers("cman.join", {})
        await cluster.until(cluster.works, 3, "node 1 has not joined")
        await cluster.wait(30)
        assert (await cluster.node(2).answers("cman.status", {}))["suspect"] is None

    harness.run(1, story)


@pytest.mark.parametrize("bad", [1, 3])
def test_a_node_whose_port_drops_large_packets_stays_out_until_the_repair(bad):
    async def story(sim):
        cluster = await working(sim, 5)
        healthy = [number for number in cluster.numbers if number != bad]
        cluster.protect(healthy)
        narrow = sim.network.lay(Narrow(1400), [f"n{bad}"], [f"n{number}" for number in healthy], both=True)
        await cluster.wait(35)
        cluster.machine(bad).power_cut()
        await cluster.wait(5)
        before = cluster.node(2).parts.agreement.membership.state.promised
        cluster.machine(bad).boot()
        await cluster.wait(45)
        assert cluster.node(2).parts.agreement.membership.state.promised == before
        assert cause_of_node(cluster.node(bad).parts).code == "return_delay"
        sim.network.heal(narrow)
        await cluster.until(cluster.works, 45, "the node has not joined")

    harness.run(1, story)


def test_the_slow_port_of_another_node_is_not_taken_for_a_firewall():
    async def story(sim):
        cluster = await working(sim, 5)
        slow = sim.network.lay(Delay(7 * SECOND // 10, 7 * SECOND // 10), ["n5"], ["n1", "n2", "n3", "n4"], both=True)
        await cluster.wait(5)
        cluster.machine(2).running("worker").kill()
        await cluster.wait(30)
        assert cause_of_node(cluster.node(2).parts).code == "port_test"
        assert not cluster.node(2).parts.port_tests.closed()
        sim.network.heal(slow)
        await cluster.until(cluster.works, 10, "node 2 has not joined")

    harness.run(1, story)


@pytest.mark.parametrize("fault", ["crash", 1.5, 4, "restart"])
def test_a_node_with_a_sound_network_is_not_suspected(fault):
    async def story(sim):
        cluster = await working(sim, 3)
        machine = cluster.machine(1)
        for _ in range(3):
            if fault == "crash":
                machine.power_cut()
                await cluster.wait(3)
                machine.boot()
            elif fault == "restart":
                await cables.disturb(cluster, "restarts", 1)
            else:
                machine.running("corrald").pause()
                await cluster.wait(fault)
                machine.running("corrald").resume()
            await cluster.wait(6)
        assert not [each for each in cluster.node(2).event_log.since(0) if each.code == "link.suspect"]

    harness.run(1, story)
