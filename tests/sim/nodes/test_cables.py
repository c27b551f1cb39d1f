"""Whole nodes of which one has a bad network port (CMAN-27 and CMAN-28). `make sim BODY=cables` searches further."""

import pytest

from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.cman import heartbeat
from corral.cman.suspects.links import ShakyLinks
from corral.fence.keeper import Keeper
from corral.monitor.explain.choice import Target
from corral.monitor.explain.gathering import Gathering, ask_cluster
from corral.monitor.explain.network import CALM_SECONDS, stories
from corral.monitor.explain.sentences import Report
from corral.monitor.health import verdict_of
from corral.monitor.remedies import STALL_REMEDY
from corral.monitor.snapshot import take_snapshot
from corral.node.answers.causes import cause_of_node
from corral.wire.frame import PORT_CMAN
from tests.sim.replay import run_seeds
from tests.simulator import harness
from tests.simulator.links import Cut, Delay, Loss, Narrow
from tests.simulator.network import DROP
from tests.support.nodes import cables
from tests.support.nodes.firewalls import PORT
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("body", "count"), [("cables", 6), ("cables.files", 1), ("cables.lossy", 1)])
def test_a_bad_port_costs_no_other_node(body, count):
    assert all(run.faults and run.operations for run in run_seeds(body, count=count))


@pytest.mark.parametrize(("body", "count"), [("cables.mixed", 2), ("cables.upgrade", 1)])
def test_released_nodes_stay_safe_beside_a_bad_port(body, count):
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


@pytest.mark.parametrize(("links", "goes"), [([(2, 3)], 3), ([(2, 1), (2, 3)], 2)])
def test_a_blip_of_the_coordinator_does_not_add_it_to_the_cost_of_the_next_fault(links, goes):
    async def story(sim):
        cluster = await working(sim, 5)
        blip = sim.network.partition(["n1"], ["n2", "n3", "n4", "n5"])
        await cluster.wait(1)
        sim.network.heal(blip)
        await cluster.wait(2)
        assert cluster.node(4).parts.recovery.suspect == 1
        cluster.protect([number for number in cluster.numbers if number != goes])
        for one, other in links:
            sim.network.partition([f"n{one}"], [f"n{other}"])
            await cluster.wait(1.9)
        await cluster.wait(10)
        assert {*cluster.numbers} - {*cluster.node(4).view.nodes} == {goes}

    harness.run(1, story)


def test_of_two_participants_without_a_session_the_one_whose_port_loses_heartbeats_goes():
    async def story(sim):
        cluster = await working(sim, 3)
        cluster.protect([1, 3])
        sim.network.lay(Loss(0.05), ["n2"], ["n1", "n3"])
        await cluster.wait(10)
        sim.network.firewall = lambda *way: DROP if {*way[:2]} == {"n2", "n3"} and way[2] != PORT else ""
        while not cluster.node(2).parts.supervisor.evictions:
            for connection in list(cluster.healthy[3].connections):
                if connection.node == 2:
                    connection.break_at(sim.now, "reset by the test")
            await cluster.wait(1)
            assert sim.now < 60 * SECOND
            assert cluster.node(1).parts.recovery.suspect is None

    harness.run(1, story)


@caught_by("CMAN-27", test_of_two_participants_without_a_session_the_one_whose_port_loses_heartbeats_goes)
def test_plant_missed_heartbeats_are_not_reported(patch):
    patch.setattr(ShakyLinks, "missed", lambda *_: None)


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
        longest = max(cluster.node(number).parts.agreement.links.suspicion.wait_seconds for number in (2, 3))
        assert (cause.code, cause.seconds) == ("return_delay", pytest.approx(longest, abs=1))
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


async def end_session(cluster, number, other):
    async def end():
        cluster.node(number).parts.comm.end_session(cluster.node(other).me.corrald(), "for a test")

    await cluster.machine(number).running("corrald").call(end())


def test_a_node_that_is_left_out_does_not_remove_the_key_of_a_newcomer_under_its_last_lease():
    async def story(sim):
        cluster = await working(sim, 5)
        cluster.protect([1, 3, 4])
        cluster.machine(5).power_cut()
        await cluster.wait(8)
        cluster.node(2).parts.comm.unlisten(PORT_CMAN)  # It cannot learn of the next view, but its key rounds work.
        await cables.disturb(cluster, "joins", 5)
        await cluster.wait(8)
        await end_session(cluster, 1, 3)
        await cluster.wait(10)
        assert cluster.node(1).view.nodes == (1, 3, 4, 5)

    harness.run(1, story)


@caught_by("CMAN-27", test_a_node_that_is_left_out_does_not_remove_the_key_of_a_newcomer_under_its_last_lease)
def test_plant_a_new_key_is_removed_without_a_key_round(patch):
    rewrite(patch, Keeper, "_secure", "await self.site.consult(view)", "pass")


@pytest.mark.parametrize("others", [["n1", "n2", "n3", "n4"], ["n2"]])
def test_the_slow_port_of_another_node_is_not_taken_for_a_firewall(others):
    async def story(sim):
        cluster = await working(sim, 5)
        slow = sim.network.lay(Delay(7 * SECOND // 10, 7 * SECOND // 10), ["n5"], others, both=True)
        await cluster.wait(5)
        cluster.machine(2).running("worker").kill()
        await cluster.wait(30)
        ends = [cluster.node(number).parts for number in (2, 5)]  # The worker that is the later one waits.
        assert "port_test" in [cause.code for cause in map(cause_of_node, ends) if cause]
        assert not any(end.port_tests.closed() for end in ends)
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


class Operator:
    """Asks one node, as the commands do."""

    def __init__(self, cluster, number):
        self.cluster, self.node = cluster, cluster.node(number)

    async def ask(self, what, **arguments):
        return await self.node.answers(what, arguments)

    async def run(self, command):
        task = self.node.world.spawn(command, "operator")
        await self.cluster.until(task.done, 20, "the command has not ended")
        return task.result()

    async def advice(self):
        """Returns the next steps of health for the quorum and for absent nodes, by node."""
        checks = verdict_of(await self.run(take_snapshot(self))).checks
        return {each.node: each.next_step for each in checks if each.code.startswith(("NO_QUORUM", "NODE_"))}

    async def explain(self, target, later=0):
        facts = await self.run(ask_cluster(self))
        report = Report(facts, target, await self.run(Gathering(self, facts).explain(target)))
        return report.steps, list(stories(facts, target, self.node.world.wall_seconds() + later))


def test_the_operator_learns_what_has_happened_on_either_side():
    async def story(sim):
        cluster = await working(sim, 3)
        cut = sim.network.partition(["n1"], ["n2", "n3"])
        await cluster.wait(6)
        advice = await Operator(cluster, 1).advice()
        assert "check the cable" in advice[1]
        assert all(advice[other].startswith("check the network of node 1 (n1) first") for other in (2, 3))
        sim.network.heal(cut)
        await cluster.until(lambda: cluster.node(1).parts.agreement.links.engine.up == (2, 3), 10, "no links")
        narrow = sim.network.lay(Narrow(1400), ["n1"], ["n2", "n3"], both=True)
        await cluster.node(1).answers("cman.join", {})
        await cluster.wait(25)
        assert not any("start" in step for step in (await Operator(cluster, 1).advice()).values())
        with pytest.raises(ClusterError, match=r"run this command on node 1 \(n1\)"):
            await cluster.node(2).answers("cman.join", {})
        sim.network.heal(narrow)
        await cluster.until(cluster.works, 60, "node 1 has not joined")
        for asked in (1, 2):
            _, (told,) = await Operator(cluster, asked).explain(Target())
            texts = {each.code: each.text for each in reversed(told.events)}
            assert (told.node, told.events[-1].text) == (1, "it joins")
            assert texts["view.installed"] == "the others go on without it"
            assert texts["fence.done"] == "it is fenced by node 2 (n2), with the method key"
            assert "its answers did not come in time" in texts["link.join_failed"]
            assert {"link.suspect", "link.return_delayed", "link.large_packets"} < texts.keys()
        for target, count in ((Target(), 0), (Target("n1", node=1), 1), (Target("n2", node=2), 0)):
            assert len((await Operator(cluster, 2).explain(target, later=2 * CALM_SECONDS))[1]) == count

    harness.run(1, story)


def test_a_handshake_that_stalls_points_to_the_mtu():
    async def story(sim):
        cluster = await working(sim, 3)
        cluster.machine(1).power_cut()
        await cluster.wait(6)
        assert "MTU" not in (await Operator(cluster, 2).advice())[1]
        sim.network.lay(Narrow(1000), ["n1"], ["n2", "n3"], both=True)
        cluster.machine(1).boot()
        await cluster.wait(8)
        for asked, other in ((1, 2), (2, 1)):
            assert (await Operator(cluster, asked).advice())[other] == STALL_REMEDY
            steps, _ = await Operator(cluster, asked).explain(Target())
            assert (steps[0]["kind"], steps[0]["node"]) == ("link", other)
            assert "handshake stalls" in steps[0]["text"]
        with pytest.raises(ClusterError, match="no wait to end, and joins as soon as it can"):
            await cluster.node(1).answers("cman.join", {})

    harness.run(1, story)


def test_the_advice_for_a_paused_corrald_begins_with_that_process():
    async def story(sim):
        cluster = await working(sim, 3)
        cluster.machine(3).running("corrald").pause()
        await cluster.wait(20)
        assert "hangs" in (await Operator(cluster, 1).advice())[3].partition("ping")[0]

    harness.run(1, story)
