"""State disks that are slow or hang, seen from the whole cluster."""

import random
from collections.abc import Sequence
from functools import partial
from itertools import product

import pytest

from corral.base.time import MILLISECOND, SECOND
from corral.base.world import Completed, World
from corral.cman.proposer import Proposer
from corral.cman.timing import DISK_MIN
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.simulator.store import SimStore
from tests.support.forms import sized
from tests.support.nodes import provided
from tests.support.nodes.nodes import DETECT, RECOVER, Cluster, hold_up, idle, lock_worker
from tests.support.nodes.pair import Pair
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow


class Paced(Cluster):
    pause_ns = sized(6, 1) * Cluster.pause_ns


class QuickSwitch(Paced):
    """The power is off as soon as it is requested."""

    async def power_switch(self, world: World, argv: Sequence[str], stdin: bytes) -> Completed:
        if b"action=off" not in stdin:
            return await super().power_switch(world, argv, stdin)
        lines = dict(line.split("=", 1) for line in stdin.decode().splitlines())
        machine = self.sim.machines[lines["plug"].replace("node", "n")]
        machine.power_cut()
        self.sim.loop.call_at_ns(self.sim.now + 5 * SECOND, machine.boot)
        return Completed(0, b"", b"")


async def back_before_its_fencing_began(sim: Simulation) -> None:
    """Node 3 dies and is back at once. Node 1 has yet to write down the round that would fence it when it agrees to a
    view with node 3 in it."""
    cluster = QuickSwitch(sim, 3, lock_worker)
    await sim.wait_until(15 * SECOND)
    assert cluster.settled()
    hold_up(sim, 1, "lift", 3 * SECOND)
    machine = sim.machines["n3"]
    for program in ("corrald", "worker"):
        process = machine.running(program)
        assert process is not None
        process.kill()
    await sim.wait_until(sim.now + 100 * MILLISECOND)
    cluster.relaunch()
    corrald = machine.running("corrald")
    await sim.wait_until(sim.now + 15 * SECOND)
    assert machine.running("corrald") is corrald, "it was fenced for what it had been, as a member"
    assert cluster.settled()


def test_a_node_is_not_fenced_after_it_was_agreed_to_let_it_in() -> None:
    for seed in range(1, sized(2, 4)):
        harness.run(seed, back_before_its_fencing_began)


async def hangs_in_a_round(sim: Simulation) -> None:
    """The state disk of node 2 stops answering while its heartbeats go on; then a round begins that it cannot write
    down."""
    cluster = Paced(sim, 3, lock_worker)
    await sim.wait_until(15 * SECOND)
    assert cluster.settled()
    hold_up(sim, 2, "lift", 1000 * SECOND)
    worker = sim.machines["n3"].running("worker")
    assert worker is not None
    worker.kill()
    await sim.wait_until(sim.now + DISK_MIN + RECOVER)
    assert cluster.oracle.last_act[1] > sim.now - DETECT, "a disk of node 2 stops everybody"
    cluster.relaunch()
    await sim.wait_until(sim.now + 10 * SECOND)
    assert cluster.settled()  # it was fenced, and its disk answers again


async def hang_together(sim: Simulation) -> None:
    """As when all nodes are of one machine, and something else keeps its disk busy."""
    cluster = Paced(sim, 3, lock_worker)
    await sim.wait_until(15 * SECOND)
    assert cluster.settled()
    corralds = [sim.machines[f"n{number}"].running("corrald") for number in cluster.numbers]
    for number in cluster.numbers:
        for store in ("cman", "lift"):
            hold_up(sim, number, store, DISK_MIN - SECOND)
    worker = sim.machines["n3"].running("worker")
    assert worker is not None
    worker.kill()
    await sim.wait_until(sim.now + DISK_MIN + 5 * SECOND)
    cluster.relaunch()
    await sim.wait_until(sim.now + 5 * SECOND)
    assert [sim.machines[f"n{number}"].running("corrald") for number in cluster.numbers] == corralds
    assert cluster.settled()
    assert min(cluster.oracle.last_act.values()) > sim.now - DETECT


def test_a_state_disk_that_hangs_does_not_stop_other_nodes_for_ever() -> None:
    for seed in range(1, sized(2, 4)):
        harness.run(seed, hangs_in_a_round)


def test_nodes_whose_disks_are_all_busy_go_on_together() -> None:
    harness.run(1, hang_together)


CHANGES = ("crash", "leave", "join", "request to fence")


async def all_stall_in_a_change(count: int, change: str, span: int, lag_ms: int, sim: Simulation, kind=Cluster) -> None:
    """The change concerns the last node. The disk of each node returns `lag_ms` after that of the node before it."""
    cluster = kind(sim, count, idle)
    await sim.wait_until(4 * SECOND)
    assert cluster.settled()
    first, last = cluster.oracle.nodes[1], cluster.oracle.nodes[count]
    if change in ("leave", "join"):
        last.world.spawn(last.leave(), "leave")
    if change == "join":
        await sim.wait_until(sim.now + 2 * SECOND)
        cluster.relaunch()
    if change == "crash":
        sim.machines[f"n{count}"].power_cut()
        await sim.wait_until(sim.now + 8 * DETECT // 10)
    for number, store in product(cluster.numbers[:-1], ("cman", "lift")):
        hold_up(sim, number, store, span + number * lag_ms * MILLISECOND)
    if change == "request to fence":
        first.fence(count, "a test")
    await sim.wait_until(sim.now + span + 2 * DETECT)
    fenced = {victim.node for victim in cluster.oracle.fenced}
    assert fenced == ({count} if change in ("crash", "request to fence") else set()), f"CMAN-31 {change}, {span} ns"
    assert first.active, f"CMAN-31 {change}, {span} ns: the cluster still waits"
    assert first.view.nodes == (cluster.numbers if change == "join" else cluster.numbers[:-1])


def test_disks_that_stall_together_cost_no_member() -> None:
    for seed in range(1, sized(len(CHANGES), 60) + 1):
        span = random.Random(seed).randrange(21 * DETECT // 10, sized(4, 12) * DETECT)
        count = 5 if seed % 3 == 1 else 3
        harness.run(seed, partial(all_stall_in_a_change, count, CHANGES[(seed - 1) % len(CHANGES)], span, -20))


def test_a_request_to_fence_costs_no_other_node_while_all_disks_stall() -> None:
    harness.run(1, partial(all_stall_in_a_change, 3, "request to fence", 3 * DETECT, -20))


@caught_by("CMAN-31", test_a_request_to_fence_costs_no_other_node_while_all_disks_stall)
def test_plant_a_coordinator_blames_members_for_its_own_disk(patch: pytest.MonkeyPatch) -> None:
    right = Proposer._end_phase

    def end_phase(self, now, attempt):
        (self._time_out if attempt.missing() else partial(right, self))(now, attempt)

    patch.setattr(Proposer, "_end_phase", end_phase)


@caught_by("CMAN-31", test_disks_that_stall_together_cost_no_member)
def test_plant_a_coordinator_gets_no_reprieve(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Proposer, "_leaves_out_slow_node", lambda _self, _attempt: False)


@pytest.mark.parametrize("change", sized(["leave"], CHANGES))
def test_disks_that_stall_together_until_they_count_as_hanging_cost_no_member(change: str) -> None:
    everything = product((Cluster, provided.Cluster), (-60, -20, -5, 0, 5, 20, 60))
    for kind, lag_ms in sized([(Cluster, -5), (provided.Cluster, 5)], everything):
        harness.run(1, partial(all_stall_in_a_change, 5, change, DISK_MIN + 6 * SECOND, lag_ms, kind=kind))


def test_disks_that_stall_together_in_the_second_phase_cost_no_member(monkeypatch: pytest.MonkeyPatch) -> None:
    right = Proposer._propose

    async def story(span: int, sim: Simulation) -> None:
        def propose(self, now, attempt):
            monkeypatch.setattr(Proposer, "_propose", right)
            for number in cluster.numbers[:-1]:
                hold_up(sim, number, "cman", span + (60 * MILLISECOND if number == 4 else 0))
            right(self, now, attempt)

        cluster = Cluster(sim, 5, idle)
        await sim.wait_until(4 * SECOND)
        monkeypatch.setattr(Proposer, "_propose", propose)
        last = cluster.oracle.nodes[5]
        last.world.spawn(last.leave(), "leave")
        await sim.wait_until(sim.now + span + 2 * DETECT)
        assert (cluster.oracle.fenced, cluster.oracle.nodes[1].view.nodes) == (set(), (1, 2, 3, 4)), "CMAN-31"

    for tenths in sized([25], range(15, 50)):
        harness.run(1, partial(story, tenths * DETECT // 10))


def test_a_coordinator_is_not_passed_over_while_only_the_log_of_its_rounds_stalls() -> None:
    """Its Prepare leaves, but its own promise waits for that log."""

    async def story(sim: Simulation) -> None:
        cluster = Cluster(sim, 5, idle)
        await sim.wait_until(4 * SECOND)
        hold_up(sim, 1, "lift", 6 * SECOND)
        sim.machines["n5"].power_cut()
        await sim.wait_until(sim.now + 13 * DETECT // 10)
        sim.machines["n5"].boot()
        await sim.wait_until(13 * SECOND)
        assert cluster.oracle.nodes[1].active
        assert {victim.node for victim in cluster.oracle.fenced} == {5}

    harness.run(1, story)


def fenced_beside_slow_disks(
    monkeypatch: pytest.MonkeyPatch, machines: set[str], each_write: int, count: int = 5, hanging: int | None = None
) -> set[int]:
    """The last node fails, and from then on each write of these machines takes that long, and the disk of the node
    `hanging` hangs. The others must go on in time."""
    right, slow, fenced = SimStore._schedule, set(), set()

    def schedule(store, operation, free_at):
        extra = each_write if store.process.machine.name in slow else 0
        return right(store, operation, max(free_at, store.process.environment.scheduler.now) + extra)

    async def story(sim: Simulation) -> None:
        cluster = Cluster(sim, count, idle)
        await sim.wait_until(4 * SECOND)
        slow.update(machines)
        if hanging:
            hold_up(sim, hanging, "cman", 100 * SECOND)
        sim.machines[f"n{count}"].power_cut()
        await sim.wait_until(sim.now + 2 * DETECT)
        while not (cluster.oracle.fenced and cluster.oracle.nodes[2].active):
            assert sim.now < 4 * SECOND + 3 * RECOVER, "CMAN-11"
            await sim.wait_until(sim.now + DETECT // 4)
        fenced.update(victim.node for victim in cluster.oracle.fenced)

    monkeypatch.setattr(SimStore, "_schedule", schedule)
    harness.run(1, story)
    return fenced


@pytest.mark.parametrize("tenths", sized((15, 22), range(3, 40)))
def test_a_coordinator_whose_disk_stays_slow_does_not_stop_the_others(monkeypatch, tenths: int) -> None:
    assert fenced_beside_slow_disks(monkeypatch, {"n1"}, tenths * DETECT // 10) <= {1, 5}


@pytest.mark.parametrize("tenths", sized((8,), range(1, 10)))
def test_nodes_agree_while_each_write_takes_less_than_detect(monkeypatch, tenths: int) -> None:
    assert fenced_beside_slow_disks(monkeypatch, {"n1", "n2", "n3", "n4"}, tenths * DETECT // 10) == {5}


@pytest.mark.parametrize("tenths", sized((8,), range(1, 10)))
def test_a_slow_coordinator_keeps_its_place_while_it_waits_for_a_hanging_member(monkeypatch, tenths: int) -> None:
    assert fenced_beside_slow_disks(monkeypatch, {"n1"}, tenths * DETECT // 10, count=7, hanging=6) == {6, 7}


@pytest.mark.parametrize("change", sized(["join"], CHANGES[:-1]))
@pytest.mark.parametrize("span", sized([3], [3, 7, 12]))
def test_the_first_of_two_nodes_goes_on_after_its_disk_has_stalled_in_a_change(change: str, span: int) -> None:
    harness.run(1, partial(all_stall_in_a_change, 2, change, span * DETECT, 0, kind=Pair))
