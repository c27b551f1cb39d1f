"""The workload and the faults of files.py, and on each mount users who keep reaching their limits.

  python -m tests.simulator tests.support.mounts.quotas:limited SEED [--nasty] [--trace FILE]

GFS-62  After all machines have lost their power, the quotas report what the tree has.
GFS-63  No node ever sees a use above a limit.
"""

from typing import Any

from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import World
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.mount import mount
from corral.participant.filesystem.mount import NativeMount
from corral.participant.participant import Participant
from tests.simulator.faults import Scope, draw_plan, inject
from tests.simulator.simulation import Simulation
from tests.support.gfs.quotas import QuotaWork, check_counted, check_limits, make_tops, set_limits
from tests.support.mounts.files import (
    BRIEF_FAULT_SECONDS,
    BRIEF_FORMING_SECONDS,
    DEVICE,
    SIZE,
    FileCluster,
    blackout,
    final_check,
    prepare,
    run_quietly,
)
from tests.support.nodes.nodes import Violation, survivable

MACHINES = ("n1", "n2", "n3")
FAULTS_NS = 30 * SECOND
QUIET_NS = 30 * SECOND


class LimitedCluster(FileCluster):
    think_ns = 400 * MILLISECOND

    def __init__(self, sim: Simulation) -> None:
        self.works: list[QuotaWork] = []
        super().__init__(sim, len(MACHINES))

    async def use(self, world: World, participant: Participant, member: NativeMount, number: NodeId) -> str:
        self.works.append(QuotaWork(self.mounts[number], world.rng))
        world.spawn(self._work(world, participant, self.works[-1]), "work under limits")
        return await super().use(world, participant, member, number)

    async def _work(self, world: World, participant: Participant, work: QuotaWork) -> None:
        try:
            while True:
                await work.step()
                self.acknowledged.operations += 1
                if world.rng.random() < 0.1:
                    await check_limits(work.fs)
                await world.sleep_until(world.now() + world.rng.randrange(self.think_ns // 2))
        except (OSError, AssertionError) as error:
            if not participant.lost.done() and work.fs.withdrawn is None and participant.may_act():
                self.late_write = self.late_write or f"an operation under limits has failed: {error!r}"


async def alone(world: World) -> GfsFilesystem:
    fs = await mount(world, await world.disk(DEVICE), None, slot=0)
    await fs.start(None)
    fs.finish(None)
    await fs.go_live()
    return fs


async def limited(sim: Simulation, *, brief: bool = False) -> dict[str, Any]:
    faults_ns = BRIEF_FAULT_SECONDS * SECOND if brief else FAULTS_NS
    sim.disk(DEVICE, SIZE)
    world = sim.machine(99, hosts=("outside",)).attach("administrator").world
    await prepare(sim, world)
    fs = await alone(world)
    await set_limits(fs, await make_tops(fs))
    await fs.destroy()
    cluster = LimitedCluster(sim)
    await cluster.keep_running((BRIEF_FORMING_SECONDS if brief else 10) * SECOND)
    scope = Scope(MACHINES, ("corrald", "worker"))
    plan = survivable(draw_plan(sim.rng, scope, duration_ns=faults_ns, count=sim.rng.randrange(5, 9)))
    hurting = sim.loop.create_task(inject(sim, plan))
    await cluster.keep_running(sim.now + faults_ns)
    await run_quietly(cluster, QUIET_NS // SECOND, brief=brief)
    await hurting
    late = [n for n in cluster.numbers if sim.now - cluster.oracle.last_act.get(n, 0) > 15 * SECOND]
    if late:
        raise Violation(f"SIM-4 nodes {late} have not worked for 15 s although all faults are over\n{cluster.stuck()}")
    world = await blackout(sim)
    await final_check(sim, world, cluster.acknowledged)
    fs = await alone(world)
    await fs.references.scan_unlinked()
    await check_limits(fs)
    await check_counted(fs)
    await fs.destroy()
    counts = {"refused at a limit": sum(work.refused for work in cluster.works)}
    return {"operations": cluster.acknowledged.operations, "faults": len(plan), "counts": counts}
