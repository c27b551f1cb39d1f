"""Fencing by corral's own watchdog, with whole nodes: the length of the wait, and the resets of machines."""

import pytest
from msgspec.structs import replace

from corral.base.causes import FenceWatchdog
from corral.base.errors import ConfigurationError
from corral.base.hostfiles import MountedDisk
from corral.base.time import SECOND
from corral.cman import recovery
from corral.config.fence import Device, Method, NodeFencing, manual_fencing
from corral.node.fencing import watchdog
from corral.node.fencing.agents.watchdog import WatchdogAgent
from corral.node.fencing.watchdog import Feeder
from tests.simulator import harness
from tests.simulator.disk import Outage
from tests.simulator.faults import LoseState
from tests.support.nodes import watchdogs
from tests.support.nodes.nodes import FENCE_PROGRAM
from tests.support.nodes.watchdogs import SECONDS, WatchedCluster, fencing
from tests.support.plants.beside import caught_by

ALL = (1, 2, 3)
WAIT = 3 * SECONDS + 3  # with the lease and the margin


def run(story, **options):
    async def body(sim):
        cluster = WatchedCluster(sim, **options)
        await cluster.run_for(5)
        await story(sim, cluster)

    harness.run(1, body)


def cut(sim, name="n3"):
    return sim.network.partition([name], [other for other in ("n1", "n2", "n3") if other != name])


def corrald(sim, name="n3"):
    return sim.machines[name].running("corrald")


async def stick(cluster, machine="n3"):
    outage = Outage(machine)
    cluster.disk.begin_outage(outage)
    await cluster.run_for(0.5)
    return outage


async def until_fenced(sim, cluster, each_second=lambda: None):
    """Returns the seconds that this took."""
    begin = sim.now
    while 3 not in cluster.fenced_at:
        assert sim.now - begin < 200 * SECOND
        await cluster.run_for(1)
        each_second()
    return (cluster.fenced_at[3] - begin) / SECOND


@pytest.mark.slow
def test_a_node_that_is_cut_off_ends_its_writers_and_is_not_reset():
    async def story(sim, cluster):
        writer = sim.machines["n3"].running("worker")
        cut(sim)
        await cluster.run_for(SECONDS)
        assert writer.gone
        for number in (1, 2):
            cause = cluster.oracle.nodes[number].parts.fencing.cause()
            assert isinstance(cause, FenceWatchdog)
            assert WAIT - SECONDS < cause.seconds < WAIT - SECONDS + 2
        assert WAIT < SECONDS + await until_fenced(sim, cluster) < WAIT + 2
        assert cluster.resets == [0, 0, 0], "FENCE-22"
        assert len(sim.machines["n3"].processes) == 2, "a writer that waits for the quorum is left alone"

    run(story)


@pytest.mark.slow
def test_a_short_loss_of_the_quorum_and_a_silent_disk_only_pause():
    async def story(sim, cluster):
        writers = set(cluster.writers)
        rules = cut(sim, "n1") + cut(sim, "n2")
        await cluster.run_for(SECONDS / 2 - 2)
        sim.network.heal(rules)
        outage = await stick(cluster, None)
        await cluster.run_for(2 * SECONDS)
        cluster.disk.end_outage(outage)
        await cluster.run_for(1)
        assert (cluster.all_write(), set(cluster.writers), cluster.resets) == (True, writers, [0, 0, 0]), "FENCE-22"

    run(story)


@pytest.mark.slow
def test_a_stuck_write_ends_with_the_reset_of_its_machine():
    async def story(sim, cluster):
        outage = await stick(cluster)
        cut(sim)
        await until_fenced(sim, cluster)
        cluster.disk.end_outage(outage)
        await cluster.run_for(1)
        assert cluster.resets == [0, 0, 1]

    run(story)


@pytest.mark.slow
@pytest.mark.parametrize("stuck_seconds", [0, 8])
def test_a_corrald_that_was_killed_is_replaced_without_a_reset_or_the_whole_wait(stuck_seconds):
    async def story(sim, cluster):
        outage = await stick(cluster)
        corrald(sim).kill()
        await cluster.run_for(stuck_seconds)
        cluster.disk.end_outage(outage)
        await cluster.run_for(SECONDS + 6)
        assert cluster.resets == [0, 0, 0], "FENCE-22"
        assert stuck_seconds or cluster.all_write()

    run(story)


@pytest.mark.slow
def test_restarts_of_corrald_do_not_keep_a_stuck_write_alive():
    async def story(sim, cluster):
        outage = await stick(cluster)
        cut(sim)
        seconds = iter(range(200))
        await until_fenced(sim, cluster, lambda: next(seconds) % 8 == 0 and corrald(sim) and corrald(sim).kill())
        cluster.disk.end_outage(outage)
        await cluster.run_for(1)
        assert cluster.resets == [0, 0, 1]

    run(story)


@pytest.mark.slow
def test_the_wait_covers_a_late_feeding_and_the_feeding_by_the_kernel():
    async def story(sim, cluster):
        outage = await stick(cluster)
        stopped, device = corrald(sim), cluster.watchdogs[3]
        stopped.pause()
        for event in (device.opened.feed, stopped.kill):
            await cluster.run_for(SECONDS - 0.5)
            event()
        sim.loop.call_at_ns(sim.now + (SECONDS * SECOND - SECOND // 2), cluster.disk.end_outage, outage)
        cut(sim)
        await cluster.run_for(SECONDS + 6)
        assert 3 in cluster.fenced_at

    run(story)


@pytest.mark.slow
def test_a_corrald_without_its_state_leaves_the_timer_alone():
    async def story(sim, cluster):
        LoseState("n3", "corrald").begin(sim)
        await cluster.run_for(6)
        corrald(sim).kill()
        await cluster.run_for(SECONDS)
        assert cluster.resets == [0, 0, 1]

    run(story)


def test_a_clean_stop_disarms():
    async def story(sim, cluster):
        assert cluster.watchdogs[3].running
        await corrald(sim).call(cluster.oracle.nodes[3].leave())
        await sim.wait_until(sim.now + 3 * SECOND)
        assert corrald(sim) is None
        assert (cluster.watchdogs[3].running, cluster.watchdogs[3].note) == (False, None)

    run(story)


@pytest.mark.slow
def test_the_time_of_the_victim_counts_also_for_a_fencer_that_has_never_met_it():
    """Node 3 gets a long timeout while node 1 is off. Then node 1 starts the cluster with node 2 alone."""

    async def story(sim, cluster):
        machines = sim.machines
        machines["n1"].power_cut()
        await cluster.run_for(18)
        cluster.tables[3] = fencing(ALL, 20)
        corrald(sim).kill()
        await cluster.run_for(12)
        outage = await stick(cluster)
        assert cluster.watchdogs[3].seconds == 20
        cut(sim)
        machines["n2"].power_cut()
        machines["n2"].boot()
        machines["n1"].boot()
        cluster.fenced_at.clear()
        assert await until_fenced(sim, cluster) > 60, "FENCE-21"
        cluster.disk.end_outage(outage)
        await cluster.run_for(1)

    run(story, tables={number: fencing(ALL, 4) for number in ALL})


@pytest.mark.slow
def test_a_node_without_a_watchdog_is_not_fenced_by_waiting():
    async def story(sim, cluster):
        cut(sim)
        await cluster.run_for(WAIT + 5)
        assert not cluster.fenced_at, "FENCE-21"
        (victim,) = cluster.oracle.nodes[1].parts.fencing.status().victims
        assert "is not known to have run with a watchdog" in victim.last_error

    run(story, tables={3: manual_fencing(ALL)})


@pytest.mark.parametrize(
    ("defect", "value", "sentence"),
    [
        ("holder", "watchdog-mux", "watchdog-mux holds the watchdog"),
        ("shortest", 30, "set the parameter `seconds` to 30"),
    ],
)
def test_a_node_whose_watchdog_is_unfit_may_not_write(defect, value, sentence):
    async def body(sim):
        cluster = WatchedCluster(sim)
        setattr(cluster.watchdogs[3], defect, value)
        await cluster.run_for(5)
        assert sentence in cluster.refusals[3]
        assert (3 in cluster.oracle.last_act, cluster.watchdogs[3].running) == (False, False)
        node = cluster.oracle.nodes[3]
        with pytest.raises(ConfigurationError, match=sentence):
            await corrald(sim).call(node.parts.fencing.check())
        assert sentence in node.parts.fencing.watch.agent_problems[0]
        assert not cluster.oracle.nodes[1].parts.fencing.watch.problems

    harness.run(1, body)


def test_a_mounted_disk_beyond_the_reset_fails_the_check():
    async def story(sim, cluster):
        node = cluster.oracle.nodes[3]
        for local in node.parts.supervisor.locals.values():
            local.disks.append(MountedDisk("/dev/vdb", 1))
        await corrald(sim).call(node.parts.fencing.check())
        cluster.watchdogs[3].beyond_reset = "this is a virtual machine"
        with pytest.raises(ConfigurationError, match="cannot guard /dev/vdb, because this is a virtual machine"):
            await corrald(sim).call(node.parts.fencing.check())
        assert node.parts.fencing.watch.problems, "FENCE-29"

    run(story)


@pytest.mark.slow
def test_a_watchdog_that_cannot_be_stopped_is_fed_on_without_writers():
    async def story(sim, cluster):
        cluster.watchdogs[3].nowayout = True
        cut(sim)
        await cluster.run_for(2 * SECONDS)
        assert cluster.resets == [0, 0, 0], "FENCE-22"
        with pytest.raises(ConfigurationError, match="nowayout=0"):
            await corrald(sim).call(cluster.oracle.nodes[3].parts.fencing.check())

    run(story)


def after_broken_power(numbers):
    config = fencing(numbers)
    methods = [Method("power", ["switch"]), Method("watchdog", ["watchdog"])]
    devices = [*config.devices, Device("switch", f"{FENCE_PROGRAM}_missing")]
    return replace(config, devices=devices, nodes={number: NodeFencing(methods) for number in numbers})


@pytest.mark.slow
def test_the_watchdog_fences_when_the_first_method_fails():
    async def story(sim, cluster):
        cut(sim)
        assert WAIT < await until_fenced(sim, cluster) < WAIT + 2

    run(story, tables=dict.fromkeys(ALL, after_broken_power(ALL)))


@pytest.mark.slow
def test_a_wait_never_decides_between_two_nodes():
    class Pair(WatchedCluster):
        def config_of(self, number):
            return replace(self.config, fence=after_broken_power((1, 2)), cman=replace(self.config.cman, two_node=True))

    async def body(sim):
        cluster = Pair(sim, 2)
        await cluster.run_for(5)
        assert cluster.all_write()
        sim.network.partition(["n1"], ["n2"])
        await cluster.run_for(WAIT + 10)
        assert not cluster.fenced_at, "FENCE-21"

    harness.run(1, body)


@pytest.mark.slow
def test_no_write_lands_after_the_wait():
    assert harness.run(2, watchdogs.faults, knobs=harness.nasty(2)).result["operations"] > 100


@caught_by("FENCE-20", test_a_stuck_write_ends_with_the_reset_of_its_machine)
def test_plant_fed_without_a_lease(patch):
    patch.setattr(Feeder, "_may_feed", lambda self, now: True)


@caught_by("FENCE-20", test_restarts_of_corrald_do_not_keep_a_stuck_write_alive)
def test_plant_every_start_takes_the_watchdog_over(patch):
    right = Feeder.take_over
    patch.setattr(Feeder, "take_over", lambda self, left_behind, **_: right(self, [], has_memory=True))


@caught_by("FENCE-20", test_the_wait_covers_a_late_feeding_and_the_feeding_by_the_kernel)
def test_plant_two_timeouts_are_enough(patch):
    patch.setattr(watchdog, "TIMEOUTS_PROMISED", 2)


@caught_by("FENCE-21", test_the_time_of_the_victim_counts_also_for_a_fencer_that_has_never_met_it)
def test_plant_a_fencer_believes_its_own_memory(patch):
    right = recovery.merge_watchdogs
    patch.setattr(recovery, "merge_watchdogs", lambda states, event: right(states[:1], event))


@caught_by("FENCE-21", test_a_wait_never_decides_between_two_nodes)
def test_plant_a_wait_needs_no_quorum(patch):
    right = WatchdogAgent.start
    patch.setattr(WatchdogAgent, "start", lambda self, event: right(self, event._replace(quorate=True)))


@caught_by("FENCE-22", test_a_node_that_is_cut_off_ends_its_writers_and_is_not_reset)
def test_plant_writers_are_not_killed_first(patch):
    patch.setattr(Feeder, "_kill", lambda self, writers, unfed_ns: None)
