"""Nodes that are processes of one machine, as `corral up` makes them, fenced by killing them (agent `process`)."""

from random import Random

import pytest
from msgspec.structs import replace

from corral.api.fence import Device, FenceConfig, Method, NodeFencing
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import MILLISECOND, SECOND
from tests.simulator import harness
from tests.simulator.machine import Machine
from tests.simulator.process import Process
from tests.simulator.simulation import Simulation
from tests.support.forms import sized
from tests.support.nodes.nodes import DETECT, RECOVER, Cluster, lock_worker

pytestmark = pytest.mark.slow

PATIENT = 2  # the node that is fenced late


class OneKernel(Cluster):
    """Three nodes with a network each under one kernel: every process can see and kill every other."""

    pause_ns = sized(6, 1) * Cluster.pause_ns

    def __init__(self, sim: Simulation, delay: int) -> None:
        self.delay = delay
        super().__init__(sim, 3, lock_worker)

    def make_machine(self, number: NodeId) -> Machine:
        machine = super().make_machine(number)
        first = self.sim.machines["n1"]
        machine.boot_id, machine.processes = first.boot_id, first.processes
        return machine

    def fence_config(self) -> FenceConfig:
        each = {n: NodeFencing([Method("kill", ["process"])]) for n in self.numbers}
        each[PATIENT] = replace(each[PATIENT], delay=self.delay / SECOND)
        return FenceConfig(devices=[Device("process", "process")], nodes=each, post_join_delay=2.0, retry_delay=1.0)

    def running(self, program: str) -> Process:
        process = self.sim.machines[f"n{PATIENT}"].running(program)
        assert process is not None
        return process

    def killed(self) -> list[NodeIncarnation]:
        return [fact.victim for fact in self.oracle.nodes[1].parts.fencing.status().history if fact.method]

    async def leave_it_out(self) -> NodeIncarnation:
        """For so short a time that it learns of it before it is fenced."""
        await self.sim.wait_until(15 * SECOND)
        assert self.settled()
        before = self.oracle.nodes[PATIENT].me
        self.sim.network.partition([f"n{PATIENT}"], ["n1", "n3"])
        await self.sim.wait_until(self.sim.now + 3 * SECOND // 2)
        self.sim.network.heal()
        return before


class Stuck:
    """I/O that the kernel does not finish."""

    def power_cut(self) -> None:
        pass


async def back_before_it_is_fenced(sim: Simulation) -> None:
    """Its next life is no member yet when the agent comes for the one before."""
    cluster = OneKernel(sim, 4 * SECOND)
    before = await cluster.leave_it_out()
    corrald = cluster.running("corrald")
    await sim.wait_until(sim.now + 15 * SECOND)
    assert cluster.killed() == [before]
    assert cluster.running("corrald") is corrald
    assert cluster.settled()
    assert cluster.oracle.nodes[PATIENT].me > before


async def member_before_it_is_fenced(sim: Simulation) -> None:
    """Its next life is a member, but not a clean one: something of the one before is still to be killed."""
    cluster = OneKernel(sim, 6 * RECOVER)
    before = await cluster.leave_it_out()
    corrald, worker, stuck = cluster.running("corrald"), cluster.running("worker"), Stuck()
    worker.operations[stuck] = None
    await sim.wait_until(sim.now + 7 * RECOVER)
    view = cluster.oracle.nodes[1].view
    assert view is not None
    assert cluster.oracle.nodes[PATIENT].me in view.members
    assert cluster.killed() == []
    worker.operation_done(stuck)
    await sim.wait_until(sim.now + SECOND)
    assert cluster.killed() == [before]
    assert cluster.running("corrald") is corrald
    assert cluster.settled()


async def starved(sim: Simulation) -> None:
    """Each corrald gets a moment of the processor now and then, and waits for up to `detect` in between."""
    cluster = OneKernel(sim, 0)
    corralds = [sim.machines[f"n{number}"].running("corrald") for number in cluster.numbers]

    async def starve(process: Process, rng: Random) -> None:
        while process.alive:
            process.pause()
            await sim.wait_until(sim.now + 60 * MILLISECOND + int(DETECT * rng.random() ** 3))
            process.resume()
            await sim.wait_until(sim.now + 10 * MILLISECOND)

    starving = [sim.loop.create_task(starve(process, Random(sim.rng.random()))) for process in corralds if process]
    while not cluster.settled():
        assert sim.now < 40 * SECOND
        await sim.wait_until(sim.now + SECOND // 10)
    assert [sim.machines[f"n{number}"].running("corrald") for number in cluster.numbers] == corralds, "one was killed"
    for task in starving:
        task.cancel()


def test_nodes_that_hardly_get_the_processor_find_together() -> None:
    for seed in range(1, sized(3, 7)):
        harness.run(seed, starved)


def test_a_node_that_lives_again_in_the_same_process_is_not_killed_for_what_it_was() -> None:
    for seed in range(1, sized(2, 4)):
        harness.run(seed, back_before_it_is_fenced)
        harness.run(seed, member_before_it_is_fenced)
