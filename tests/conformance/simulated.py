"""Whole nodes in the simulated world, for suites that need nodes that fail."""

from collections.abc import Sequence

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.world import Completed, World
from tests.simulator.simulation import Simulation
from tests.support.nodes.nodes import Cluster, idle


class Nodes(Cluster):
    """Three machines. The power switch remembers which nodes it has switched off."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim, 3, idle)
        self.off: dict[NodeId, int] = {}  # the newest incarnation that was fenced

    async def power_switch(self, world: World, argv: Sequence[str], stdin: bytes) -> Completed:
        done = await super().power_switch(world, argv, stdin)
        lines = stdin.decode().split()
        if "action=off" in lines and done.status == 0:
            (node,) = [node for node in self.numbers if f"plug=n{node}" in lines]
            self.off[node] = self.oracle.nodes[node].me.incarnation
        return done

    def is_fenced(self, node: NodeIncarnation) -> bool:
        return node.incarnation <= self.off.get(node.node, -1)
