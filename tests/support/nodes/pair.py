"""Two whole nodes of which one may continue alone (`two_node`), with the workers, faults and checks of `nodes:locks`.

python -m tests.simulator tests.support.nodes.pair:locks SEED [--trace FILE]

`pair:confirmed` is for what an operator may do: the machines stay off for longer, and `corral fence ack` lets the other
one continue, in any order.
"""

from typing import Any

import msgspec

from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND
from corral.config.schema import CmanTable
from tests.simulator.simulation import Simulation
from tests.support.nodes import nodes


class Pair(nodes.Cluster):
    forgetful = 0  # when the other node starts again meanwhile, no node has both a memory and the right to continue

    def __init__(self, sim: Simulation, _count: int, worker: Any) -> None:
        super().__init__(sim, 2, worker)
        self.config = msgspec.structs.replace(self.config, cman=CmanTable(two_node=True))


async def locks(sim: Simulation) -> dict[str, int]:
    return await nodes.locks(sim, Pair)


class Operated(Pair):
    """Until `calm`, machines lose power and the network breaks. An operator confirms each machine that is off."""

    def __init__(self, sim: Simulation, count: int, worker: Any) -> None:
        super().__init__(sim, count, worker)
        self.back_at: dict[str, int] = {}
        self.calm = True
        self.faults = 0

    def relaunch(self) -> None:
        super().relaunch()
        self.confirm()
        for name in [name for name, at in self.back_at.items() if self.calm or self.sim.now >= at]:
            del self.back_at[name]
            if not self.sim.machines[name].powered:
                self.sim.machines[name].boot()
        if self.calm:
            self.sim.network.heal()
        elif self.sim.rng.random() < 0.16:
            self.faults += 1
            self.sim.rng.choice((self.switch_off, self.switch_off, self.cut, self.sim.network.heal))()

    def switch_off(self) -> None:
        name = self.sim.rng.choice(("n1", "n2"))
        if self.sim.machines[name].powered:
            self.sim.machines[name].power_cut()
            self.back_at[name] = self.sim.now + self.sim.rng.randrange(2, 25) * SECOND

    def cut(self) -> None:
        self.sim.network.partition(("n1",), ("n2",))

    def confirm(self) -> None:
        for number, node in self.oracle.living().items():
            other = 3 - number
            if not self.sim.machines[f"n{other}"].powered and "fence ack" in node.parts.fencing.status().waits_for:
                node.parts.fencing.acknowledge(other, "it is off")


async def confirmed(sim: Simulation) -> dict[str, int]:
    pair = Operated(sim, 2, nodes.lock_worker)
    await pair.keep_running(15 * SECOND)
    pair.calm = False
    await pair.keep_running(sim.now + 120 * SECOND)
    pair.calm = True
    await pair.keep_running(sim.now + nodes.QUIET_SECONDS * SECOND)
    if not pair.settled():
        waits = {number: node.parts.fencing.status().waits_for for number, node in pair.oracle.living().items()}
        raise nodes.Violation(f"SIM-4 {nodes.QUIET_SECONDS} s after the last fault the nodes wait: {waits}")
    return {"operations": pair.oracle.operations, "faults": pair.faults}


async def cut_after_a_restart(sim: Simulation, leaver: NodeId = 1) -> None:
    """One node leaves, returns, and works again; then the network between the two breaks. While it was away, the other
    one could use its vote. Now each must fence the other one first, and only the higher id is fenced."""
    pair = Pair(sim, 2, nodes.lock_worker)
    await pair.keep_running(15 * SECOND)
    before = pair.oracle.living()[leaver]
    before.world.spawn(before.leave(), "leave")
    await pair.keep_running(sim.now + 20 * SECOND)
    lives = {number: node.me for number, node in pair.oracle.living().items()}
    assert pair.settled()
    assert lives[leaver].incarnation > before.me.incarnation
    assert not pair.oracle.fenced
    sim.network.partition(("n1",), ("n2",))
    end = sim.now + 20 * SECOND
    while sim.now < end:
        await pair.keep_running(sim.now + 100 * MILLISECOND)
        for number, node in pair.oracle.living().items():
            alone = node.view is not None and node.view.quorate and node.view.nodes == (number,)
            if alone and lives[3 - number] not in pair.oracle.fenced:
                raise nodes.Violation(f"CMAN-14 node {number} uses the vote of the other one, which it has not fenced")
    assert pair.oracle.fenced == {lives[2]}
    assert pair.oracle.last_act[1] > sim.now - SECOND
