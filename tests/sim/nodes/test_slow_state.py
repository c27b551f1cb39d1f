"""State disks that are slow or hang, seen from the whole cluster."""

from collections.abc import Sequence

import pytest

from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import Completed, World
from corral.cman.timing import DISK_MIN
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.support.forms import sized
from tests.support.nodes.nodes import DETECT, RECOVER, Cluster, lock_worker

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


def hold_up(sim: Simulation, number: NodeId, store: str, span: int) -> None:
    """Writes there take that long from now on."""
    state = sim.machines[f"n{number}"].state("corrald")
    file = state._files[store]
    file.free_at = max(file.free_at, sim.now) + span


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
