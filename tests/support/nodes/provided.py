"""Whole nodes over another cluster's membership: `nodes:locks` with a simulated provider below each corrald.

    python -m tests.simulator tests.support.nodes.provided:locks SEED [--trace FILE]

The provider of a node sees the machines that its own machine can reach in both directions and whose corrald runs. It
notices a change up to 3 s late, each node at another time, and while it is late it reports nothing at all. It
counts a quorum as the program for TIPC does.
"""

import asyncio
from collections.abc import Callable
from typing import final

from corral.api.cman import Presence
from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import World
from corral.corrald.memberships.tipc import is_quorate
from tests.simulator.links import Cut
from tests.simulator.simulation import Simulation
from tests.support.nodes import nodes

LOOK = 200 * MILLISECOND
LATE_MAX = 3 * SECOND


@final
class SimulatedProvider:
    name = "simulated"
    trouble = ""

    def __init__(self, cluster: nodes.Cluster, world: World, node: NodeId) -> None:
        self._cluster = cluster
        self._world = world
        self._node = node
        self._task: asyncio.Task[None]

    def start(self, report: Callable[[Presence], None]) -> None:
        self._task = self._world.spawn(self._watch(report), "provider")

    async def close(self) -> None:
        self._task.cancel()

    async def _watch(self, report: Callable[[Presence], None]) -> None:
        last: Presence | None = None
        while True:
            if (now := self._truth()) != last:
                if last is not None:
                    await self._world.sleep_until(self._world.now() + self._world.rng.randrange(LATE_MAX))
                last = now
                report(now)
            await self._world.sleep_until(self._world.now() + LOOK)

    def _truth(self) -> Presence:
        there = frozenset(node for node in self._cluster.numbers if self._sees(node))
        return Presence(there, is_quorate(len(there), len(self._cluster.numbers)))

    def _sees(self, node: NodeId) -> bool:
        machine = self._cluster.sim.machines[f"n{node}"]
        if not machine.powered or machine.halted or machine.running("corrald") is None:
            return False
        return node == self._node or not (self._cut(self._node, node) or self._cut(node, self._node))

    def _cut(self, source: NodeId, target: NodeId) -> bool:
        link = self._cluster.sim.network.link(f"n{source}", f"n{target}")
        return any(isinstance(rule, Cut) for rule in link.rules)


class Cluster(nodes.Cluster):
    def provider(self, world: World, number: NodeId) -> SimulatedProvider:
        return SimulatedProvider(self, world, number)


async def locks(sim: Simulation) -> dict[str, int]:
    return await nodes.locks(sim, Cluster)


async def calm(sim: Simulation) -> dict[str, int]:
    cluster = Cluster(sim, 3, nodes.lock_worker)
    await cluster.keep_running(20 * SECOND)
    if not cluster.settled():
        raise nodes.Violation("SIM-4 the cluster did not form in 20 s")
    return {"operations": cluster.oracle.operations}
