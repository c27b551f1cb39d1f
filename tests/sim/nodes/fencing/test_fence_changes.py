"""Whole nodes whose fencing changes while their filesystem is mounted (docs/internals/design/fence-changes.md)."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from corral.api.fence import KEYED, POWERED, WAITED, WITNESS
from corral.base.errors import ClusterError, ConfigurationError
from corral.base.time import SECOND
from corral.base.world import Completed
from corral.config.fence import Device, FenceConfig, Method, NodeFencing
from corral.fence.engine import FenceEngine
from corral.fence.key import Key
from corral.node.fencing import service as fencing
from corral.node.fencing.checks import FenceChecks
from corral.node.supervision.incarnations import LeftoverWriters
from tests.sim.replay import run_seeds
from tests.simulator import harness
from tests.simulator.registrations import Login
from tests.support.nodes.keyed_changes import added, started
from tests.support.nodes.keyed_stories import cut, queue_writes, run_for
from tests.support.nodes.mishaps import LoseState
from tests.support.nodes.nodes import FENCE_PROGRAM, METADATA
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow

POWER = Device("power", FENCE_PROGRAM, timeout=20.0, limit=0)
MANUAL = Device("operator", "manual")
KEYS = Device("disk", "reservations", limit=0)


def watchdog(seconds):
    return Device("watchdog", "watchdog", {"seconds": str(seconds)}, limit=0)


def fenced_by(*devices):
    def edit(config):
        each = NodeFencing([Method(device.name, [device.name]) for device in devices])
        nodes = {node.id: each for node in config.nodes if not node.witness}
        return replace(config, fence=FenceConfig(list(devices), nodes, post_join_delay=2.0, retry_delay=1.0))

    return edit


async def dead_switch(world, argv, stdin):
    return Completed(0, METADATA, b"") if b"action=metadata" in stdin else Completed(1, b"", b"no route to host")


def story(body):
    """Makes a test of a story."""

    def test():
        harness.run(1, body)

    return test


def last_fact(cluster, number=1):
    return cluster.node(number).parts.fencing.status().history[-1]


async def refusal(cluster, edit):
    with pytest.raises(ConfigurationError) as caught:
        await cluster.change(edit)
    return str(caught.value)


async def unmount(cluster, *numbers):
    for number in numbers:
        cluster.stopped.add(number)
        cluster.sim.machines[f"n{number}"].running("worker").kill()
    await run_for(cluster, 2)


def confirmed(lun):
    return sorted({key.node for key in map(Key.decode, lun.keys.keys.values()) if key.confirmed})


def test_growing_and_shrinking_under_faults():
    for run in run_seeds("keys.changes", count=1):
        assert run.operations > 10


@story
async def test_one_node_becomes_four_and_one_again_without_the_end_of_a_mount(sim):
    cluster = await started(sim, 1)
    for number in (2, 3, 4):
        await cluster.add(number)
        await cluster.settle()
    for number in (1, 3, 4):
        await cluster.remove(number)
        await cluster.settle()
    assert (cluster.mounted, cluster.owners()) == (4, ["n2"])


@story
async def test_another_deciding_disk_decides_and_the_former_one_entitles_no_node(sim):
    cluster = await started(sim, 2)
    for lun in (cluster.luns[1], cluster.lun):
        await cluster.change(fenced_by(replace(KEYS, parameters={"disk": lun.name})))
        await run_for(cluster, 4)
        assert confirmed(lun) == [1, 2]
        cut(cluster, "n2")
        await cluster.until("a winner", lambda: cluster.serves_alone(1) or cluster.serves_alone(2))
        assert len(confirmed(lun)) == 1
        sim.network.heal()
        await cluster.settle()
    assert confirmed(cluster.luns[1]) == []


@story
async def test_an_operator_is_replaced_by_a_switch(sim):
    cluster = await started(sim, 3, fenced_by(MANUAL))
    assert "no fence agent" in await refusal(cluster, fenced_by(replace(POWER, agent="fence_missing")))
    assert "no parameter pulg" in await refusal(cluster, fenced_by(replace(POWER, parameters={"pulg": "1"})))
    sim.program("/usr/sbin/fence_dead", dead_switch)
    assert "does not report the state" in await refusal(cluster, fenced_by(replace(POWER, agent="fence_dead")))
    assert "no path to disk" in await refusal(cluster, fenced_by(MANUAL, replace(KEYS, parameters={"disk": "naa.1"})))
    cluster.lun.keys.register(Login("stranger", "path"), 0x123)
    assert "keys of another cluster" in await refusal(cluster, fenced_by(MANUAL, KEYS))
    await cluster.change(fenced_by(POWER))
    await cluster.settle()
    assert not cluster.node(1).parts.fencing.watch.problems
    cut(cluster, "n3")
    await cluster.work(1, 2)
    assert (last_fact(cluster).proof, cluster.mounted) == (POWERED, 3)


@pytest.mark.parametrize(("device", "proof"), [(KEYS, KEYED), (watchdog(4), WAITED)])
def test_running_mounts_come_under_another_kind_in_two_changes(device, proof):
    async def body(sim):
        cluster = await started(sim, 3, fenced_by(POWER))
        assert "first add the new method" in await refusal(cluster, fenced_by(device))
        await cluster.change(fenced_by(POWER, device))
        await cluster.insist(fenced_by(device))
        await cluster.settle()
        await queue_writes(cluster, "n3")
        cut(cluster, "n3")
        await cluster.work(1, 2)
        assert (last_fact(cluster).proof, cluster.mounted) == (proof, 3)

    harness.run(1, body)


@story
async def test_a_method_does_not_count_for_a_mount_that_it_never_covered(sim):
    """The watchdog of node 3 cannot be armed, so its queued write would land after the wait."""
    cluster = await started(sim, 3, fenced_by(MANUAL))
    cluster.node(3).parts.watchdog._barred = "its driver has failed since the check"
    await cluster.change(fenced_by(watchdog(2), MANUAL), checks=False)
    await cluster.settle()
    outage = await queue_writes(cluster, "n3")
    cut(cluster, "n3")
    await run_for(cluster, 14)
    cluster.lun.device.end_outage(outage)
    await run_for(cluster, 1)
    assert not cluster.node(1).active
    assert any("proves nothing for node 3" in entry.text for entry in cluster.node(1).event_log.since(0))


@caught_by("FENCE-24", test_a_method_does_not_count_for_a_mount_that_it_never_covered)
def test_plant_a_method_counts_as_soon_as_it_is_configured(patch):
    patch.setattr(fencing, "why_unprepared", lambda victim, method, prepared: "")


@story
async def test_a_mount_that_began_after_the_check_is_reported(sim):
    cluster = await started(sim, 1, fenced_by(MANUAL))
    await cluster.change(fenced_by(KEYS), checks=False)
    await cluster.settle()
    assert "no fence method is known to cover" in cluster.node(1).parts.fencing.watch.problems[0]
    await cluster.change(lambda config: replace(config, poll=False))
    await cluster.settle()
    assert not cluster.node(1).parts.fencing.watch.problems


@story
async def test_the_watchdog_gets_another_time_and_is_given_up(sim):
    cluster = await started(sim, 3, fenced_by(watchdog(4)))
    for seconds in (8, 2):
        await cluster.change(fenced_by(watchdog(seconds)))
        await cluster.settle()
        await run_for(cluster, 0.5)
        assert cluster.node(3).parts.watchdog._timeout_ns == seconds * SECOND
        assert all(entry.limit_ns >= 3 * seconds * SECOND for entry in cluster.node(1).parts.recovery.state.watchdogs)
    await cluster.change(fenced_by(POWER))
    await cluster.settle()
    for name in ("n1", "n2"):
        cut(cluster, name)
    await run_for(cluster, 8)
    assert [cluster.node(number).parts.supervisor.evictions for number in (1, 2, 3)] == [0, 0, 0]
    assert [each.resets for each in cluster.watchdogs.values()] == [0, 0, 0]


@story
async def test_keys_stay_while_there_is_a_mount_or_a_fenced_node(sim):
    cluster = await started(sim, 3)
    assert "keep that method" in await refusal(cluster, fenced_by(POWER))
    cut(cluster, "n3")
    await cluster.work(1, 2)
    await unmount(cluster, 1, 2)
    assert "node 3 is no member and may still run" in await refusal(cluster, fenced_by(POWER))


@caught_by("FENCE-25", test_keys_stay_while_there_is_a_mount_or_a_fenced_node)
def test_plant_keys_end_while_a_fenced_node_runs(patch):
    right = FenceChecks._transition
    patch.setattr(FenceChecks, "_transition", lambda self, *both: right(self, *both) if self._changes.writers else "")


@story
async def test_a_node_without_a_key_is_the_first_to_mount_a_reserved_disk(sim):
    """The first mount writes the owner record before it joins the group of the filesystem."""
    cluster = await started(sim, 1, fenced_by(KEYS))
    await unmount(cluster, 1)
    await cluster.add(2, votes=0)
    await cluster.until("the mount of node 2", lambda: 2 in cluster.oracle.last_act, 25)


async def lose_the_state_beside_a_queued_write(sim, restarts):
    cluster = await started(sim, 3)
    outage = await queue_writes(cluster, "n3")
    LoseState("n3", "corrald").begin(sim)
    for restart in range(restarts + 1):
        if restart:
            sim.machines["n3"].running("corrald").kill()
        await cluster.until("the return of node 3", cluster.settled)
        await run_for(cluster, 2)
    owners = cluster.owners()
    cluster.lun.device.end_outage(outage)
    await cluster.settle()
    assert owners == ["n1", "n2"]


@story
async def test_a_node_that_has_lost_its_state_gets_no_key_while_its_former_mount_may_write(sim):
    await lose_the_state_beside_a_queued_write(sim, 0)


@caught_by("FENCE-27", test_a_node_that_has_lost_its_state_gets_no_key_while_its_former_mount_may_write)
def test_plant_writers_are_lost_with_the_state(patch):
    patch.setattr(LeftoverWriters, "note", lambda self, participants: None)


@story
async def test_the_next_corrald_has_a_memory_and_still_knows_that_mount(sim):
    await lose_the_state_beside_a_queued_write(sim, 1)


@story
async def test_a_node_that_dies_as_its_watchdog_takes_effect_is_fenced(sim):
    """Without mounts, one change may replace the method. Node 3 promises the second view, and does not accept it."""
    cluster = await started(sim, 3, fenced_by(MANUAL))
    await unmount(cluster, 1, 2, 3)
    node = cluster.node(1)
    follow = node.roster.follow

    def dies(record):
        follow(record)
        if record.number:
            sim.machines["n3"].power_cut()

    node.roster.follow = dies
    with suppress(ClusterError):
        await cluster.change(fenced_by(watchdog(2)))
    await cluster.until("the fence", lambda: cluster.node(1).active and cluster.node(1).view.nodes == (1, 2), 20)
    assert last_fact(cluster).proof == WAITED


@story
async def test_a_witness_needs_no_fence_and_a_client_does(sim):
    cluster = await started(sim, 2)
    await cluster.add(3, witness=True)
    await cluster.add(4, votes=0)
    await cluster.settle()
    for number, others in ((3, (1, 2, 4)), (4, (1, 2, 3)), (2, (1, 3, 4))):
        cut(cluster, f"n{number}")
        await cluster.work(*others)
        assert (last_fact(cluster).how == WITNESS) == (number == 3)
        assert f"n{number}" not in cluster.owners()
        sim.network.heal()
        await cluster.settle()

    def turned(config):
        return replace(config, nodes=(replace(config.nodes[0], witness=True), *config.nodes[1:]))

    assert "cannot become a witness" in await refusal(cluster, turned)


@caught_by("FENCE-26", test_a_witness_needs_no_fence_and_a_client_does)
def test_plant_a_client_counts_as_a_witness(patch):
    right = FenceEngine._start
    patch.setattr(FenceEngine, "_start", lambda self, now, event: right(self, now, event._replace(harmless={3, 4})))


@story
async def test_a_witness_coordinates_and_leaves_the_fence_to_a_node_with_the_disk(sim):
    def first_is_witness(config):
        return fenced_by(KEYS)(replace(config, nodes=(replace(config.nodes[0], witness=True), *config.nodes[1:])))

    cluster = await started(sim, 3, first_is_witness)
    cut(cluster, "n3")
    await cluster.work(1, 2)
    assert (last_fact(cluster).by, cluster.node(1).parts.fencing.failures, cluster.owners()) == (2, 0, ["n2"])


@story
async def test_the_node_of_the_tie_breaker_fences_the_other_by_its_key(sim):
    cluster = await started(sim, 2)
    await cluster.change(lambda config: replace(config, cman=replace(config.cman, two_node=False, tie_breaker="n2")))
    await cluster.settle()
    cut(cluster, "n1")
    await cluster.work(2)
    assert cluster.owners() == ["n2"]


@story
async def test_a_node_that_never_ran_does_not_delay_a_start(sim):
    cluster = await started(sim, 3, fenced_by(MANUAL))
    await cluster.change(lambda config: added(config, 4))
    await cluster.work(1, 2, 3)
    for number in (1, 2, 3):
        sim.machines[f"n{number}"].power_cut()
        sim.machines[f"n{number}"].boot()
    await cluster.work(1, 2, 3)
    assert all(fact.victim.node != 4 for fact in cluster.node(1).parts.fencing.status().history)
