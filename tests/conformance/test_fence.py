"""Fence agents: one suite for killed processes, real and simulated, and for a program that switches machines."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from corral.api.fence import ANY_INCARNATION
from corral.base.errors import ConfigurationError
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.world import ProcessId, World
from corral.node.fencing.agents.process import ProcessAgent
from corral.real.world import RealWorld
from corral.testing import Check, fence
from corral.testing.suite import Maker, eventually
from tests.conformance.rigs import each
from tests.conformance.simulated import Nodes
from tests.simulator.simulation import Simulation

# --- agent process ---------------------------------------------------------------------------------------------------


class Known:
    """The processes of each incarnation, as corralds learn them."""

    def __init__(self) -> None:
        self.processes: dict[NodeIncarnation, ProcessId] = {}

    def identities(self, victim: NodeIncarnation) -> list[ProcessId] | None:
        return [
            process
            for life, process in self.processes.items()
            if life == victim or (life.node == victim.node and victim.incarnation == ANY_INCARNATION)
        ] or None


def real_processes() -> Maker:
    known = Known()

    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[fence.Fencer]:
        world = RealWorld("/nonexistent", guest=True)
        lives: list[subprocess.Popen[bytes]] = []

        def start() -> NodeIncarnation:
            if lives:
                lives[-1].kill()
                lives[-1].wait()
            lives.append(subprocess.Popen(["sleep", "3600"]))
            me = NodeIncarnation(node, len(lives))
            identity = world.process.identify(lives[-1].pid)
            assert identity is not None
            known.processes[me] = identity
            return me

        try:
            agent = ProcessAgent(world.process, known.identities)
            yield fence.Fencer(agent, start(), lambda: lives[-1].poll() is None, start)
        finally:
            for life in lives:
                life.kill()
                life.wait()
            await world.close()

    return maker


async def idle(world: World) -> None:
    await world.future()


def simulated_processes(sim: Simulation) -> Maker:
    known = Known()
    machine = sim.machine(1)

    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[fence.Fencer]:
        lives: list[Any] = []

        def start() -> NodeIncarnation:
            if lives:
                lives[-1].kill()
            lives.append(machine.start(f"node {node}", idle))
            me = NodeIncarnation(node, len(lives))
            known.processes[me] = lives[-1].identity
            return me

        agent = ProcessAgent(machine.attach(f"corrald {node}").world.process, known.identities)
        yield fence.Fencer(agent, start(), lambda: lives[-1].alive, start)

    return maker


PROCESSES_LACK = {fence.ON, fence.DEFECTS}


@each(fence.CHECKS, lacks=PROCESSES_LACK)
def test_real_processes(check: Check) -> None:
    check.run(real_processes())


@each(fence.CHECKS, lacks=PROCESSES_LACK)
def test_simulated_processes(check: Check) -> None:
    with Simulation(1) as sim:
        check.run(simulated_processes(sim), run=sim.run)


# --- a program of the FenceAgentAPI ----------------------------------------------------------------------------------

SWITCH = f"""#!{sys.executable} -S
import os, pathlib, sys, time
asked = dict(line.rstrip().split("=", 1) for line in sys.stdin)
action = asked["action"]
if action == "metadata":
    print('<resource-agent name="fence_rack"><parameters>')
    for name in ("plug", "rack"):
        print(f'<parameter name="{{name}}"><content type="string"/></parameter>')
    print("</parameters><actions>")
    for name in ("on", "off", "status", "metadata"):
        print(f'<action name="{{name}}"/>')
    print("</actions></resource-agent>")
    sys.exit()
plug = pathlib.Path(asked["rack"], asked["plug"])
state = plug.read_text()
if state == "hangs":
    time.sleep(60)
if state == "fails":
    sys.exit("the switch does not answer")
if action == "status":
    sys.exit(0 if state == "on" else 2)
new = plug.with_name(str(os.getpid()))
new.write_text(action)
new.replace(plug)
"""


@pytest.fixture
def rack(tmp_path: Path) -> Path:
    """A directory with a file for each plug, and the program that switches them."""
    (tmp_path / "fence_rack").write_text(SWITCH)
    (tmp_path / "fence_rack").chmod(0o700)
    return tmp_path


def switched(rack: Path, defect: str) -> Maker:
    @asynccontextmanager
    async def maker(node: NodeId) -> AsyncIterator[fence.Fencer]:
        plug = rack / f"node{node}"
        plug.write_text("on")
        async with fence.program(str(rack / "fence_rack"), {"rack": str(rack)}) as agent:
            yield fence.Fencer(
                agent,
                NodeIncarnation(node, 1),
                lambda: plug.read_text() != "off",
                break_device=lambda: void(plug.write_text(defect)),
                repair_device=lambda: void(plug.write_text("on")),
            )

    return maker


def void(_: object) -> None:
    """For a lambda that returns nothing."""


@each(fence.CHECKS, lacks={fence.RESTARTS})
def test_a_program(check: Check, rack: Path) -> None:
    check.run(switched(rack, "fails"))


def test_a_program_that_hangs(rack: Path) -> None:
    Check(fence.a_broken_device_is_no_success).run(switched(rack, "hangs"))


def test_a_program_that_corral_would_refuse_is_refused_here(rack: Path) -> None:
    async def body() -> None:
        async with fence.program(str(rack / "fence_rack"), {"rac": str(rack)}):
            pass

    with pytest.raises(ConfigurationError, match="rack"):
        asyncio.run(body())


# --- the service of a node -------------------------------------------------------------------------------------------


def members(sim: Simulation) -> Maker:
    cluster = Nodes(sim)

    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[fence.FencingNode]:
        await eventually(cluster.settled, "the nodes form a cluster")
        running = cluster.oracle.nodes[node]
        me = running.me
        yield fence.FencingNode(running.parts.fencing, me, lambda: not cluster.is_fenced(me))

    return maker


@pytest.mark.parametrize("check", fence.SERVICE_CHECKS, ids=str)
def test_the_service_of_a_node(check: Check) -> None:
    with Simulation(1) as sim:
        check.run(members(sim), run=sim.run)


# --- planted bugs ----------------------------------------------------------------------------------------------------


class Faulty:
    """An agent with one fault. `off` of the real one is behind `agent`."""

    proof = 2

    def __init__(self, agent: Any) -> None:
        self.agent = agent
        self.status = agent.status
        self.on = agent.on

    async def off(self, victim: NodeIncarnation) -> None:
        await self.agent.off(victim)


class Hasty(Faulty):
    """Returns before the node is off."""

    async def off(self, victim: NodeIncarnation) -> None:
        self.task = asyncio.ensure_future(self.agent.off(victim))


class Thorough(Faulty):
    """Switches the whole rack off."""

    async def off(self, victim: NodeIncarnation) -> None:
        for node in (1, 2, 3):
            await self.agent.off(victim._replace(node=node))


class Forgetful(Faulty):
    """Takes a node that is off for a mistake of the caller."""

    async def off(self, victim: NodeIncarnation) -> None:
        if not await self.agent.status(victim):
            raise ValueError(f"node {victim.node} is off")
        await self.agent.off(victim)


class Stubborn(Faulty):
    """Goes on when it was cancelled."""

    async def off(self, victim: NodeIncarnation) -> None:
        try:
            await asyncio.sleep(0)
        finally:
            await asyncio.sleep(5)
            await self.agent.off(victim)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "promise", "words"),
    [
        (Hasty, fence.a_fenced_node_cannot_write_and_the_others_can, "node 2, which can still write"),
        (Thorough, fence.a_fenced_node_cannot_write_and_the_others_can, "has also fenced node 1"),
        (Forgetful, fence.two_members_can_fence_one_node_at_once, "only FenceError is a failure"),
        (Stubborn, fence.a_cancelled_attempt_ends, "still runs after 2 s"),
    ],
)
def test_a_planted_bug_is_caught(bug: type[Faulty], promise: Any, words: str) -> None:
    with Simulation(1) as sim:
        without_bug = simulated_processes(sim)

        @asynccontextmanager
        async def maker(node: int) -> AsyncIterator[fence.Fencer]:
            async with without_bug(node) as fencer:
                yield fencer._replace(agent=bug(fencer.agent))

        with pytest.raises(AssertionError, match=words):
            Check(promise).run(maker, run=sim.run)
