"""The workload and the faults of files.py on a disk that is enlarged again and again. Each machine rescans it at a time
of its own, and any mount may grow the filesystem at any time.

    python -m tests.simulator tests.support.mounts.growing:grown SEED [--nasty] [--trace FILE]

  GFS-31  the size on the disk is never below an acknowledged one; SIM-8 shows that a grow is whole
  GFS-32  no write lands behind the end of the filesystem while a mount that is older than the grow lacks that block
  GFS-34  statfs on every node has all grows that were acknowledged before the call
"""

from contextlib import suppress
from typing import Any

from corral.base.time import MILLISECOND, SECOND
from corral.gfs.disk.format import BLOCK, SUPERBLOCK_AT
from corral.gfs.disk.superblock import parse
from corral.gfs.filesystem import GfsFilesystem
from tests.simulator.disk import Flushed, Landed
from tests.simulator.faults import Scope, draw_plan, inject
from tests.simulator.simulation import Simulation
from tests.support.mounts.files import DEVICE, QUIET_SECONDS, SIZE, FileCluster, blackout, final_check, prepare
from tests.support.nodes.nodes import Violation, survivable

FIRST = 24 << 20
MACHINES = ("n1", "n2", "n3")
FAULTS_NS = 40 * SECOND


class GrowingCluster(FileCluster):
    def __init__(self, sim: Simulation) -> None:
        self.device = sim.disks[DEVICE]
        self.bytes = FIRST  # of the newest acknowledged grow
        self.total = 0  # the most blocks that statfs has reported
        self.grows = 0
        self.asked: dict[str, dict[str, GfsFilesystem]] = {}  # the mounts at the start of each machine's grow
        self.busy: dict[GfsFilesystem, Any] = {}
        super().__init__(sim, len(MACHINES))

    def size_on_disk(self) -> int:
        block = self.device.image[SUPERBLOCK_AT * BLOCK : (SUPERBLOCK_AT + 1) * BLOCK]
        return parse(block, SUPERBLOCK_AT, SIZE // BLOCK).blocks * BLOCK

    def working(self) -> dict[str, GfsFilesystem]:
        mounts = {f"n{number}": fs for number, fs in self.mounts.items() if fs.withdrawn is None}
        running = {name: self.sim.machines[name].running("worker") for name in mounts}
        return {name: fs for name, fs in mounts.items() if (it := running[name]) and it.world is fs.volume.world}

    def landed(self, event: Landed | Flushed) -> None:
        super().landed(event)
        if isinstance(event, Landed) and event.offset >= FIRST and event.offset >= self.size_on_disk():
            working = self.working()
            for name, fs in self.asked.get(event.machine, {}).items():
                if working.get(name) is fs and self.device.sizes[name] <= event.offset:
                    self.wrong(f"GFS-32 {event.machine} writes at {event.offset}, behind the device of {name}")

    def wrong(self, complaint: str) -> None:
        self.late_write = self.late_write or complaint

    def check_size(self) -> None:
        if self.size_on_disk() < self.bytes:
            raise Violation(f"GFS-31 the filesystem has {self.size_on_disk()} bytes, acknowledged were {self.bytes}")

    async def enlarge(self, until: int) -> None:
        sim, lun = self.sim, FIRST
        while sim.now < until:
            await sim.wait_until(sim.now + sim.rng.randrange(400 * MILLISECOND))
            if sim.rng.random() < 0.07:
                lun = min(SIZE, lun + sim.rng.randrange(1, 1400) * BLOCK)
            self.device.sizes[sim.rng.choice(MACHINES)] = lun
            name = sim.rng.choice(MACHINES)
            fs = self.working().get(name)
            if fs is not None and (fs not in self.busy or self.busy[fs].done()):
                self.busy[fs] = fs.volume.world.spawn(self.grow(name, fs), "grow")
        self.device.sizes = dict.fromkeys(MACHINES, lun)

    async def grow(self, name: str, fs: GfsFilesystem) -> None:
        self.asked[name] = self.working()
        with suppress(OSError):  # a machine has not rescanned, or the mount has ended
            floor, total = self.total, (await fs.statfs()).blocks
            if total < floor and fs.volume.device.may_write():
                self.wrong(f"GFS-34 statfs on {name} has {total} blocks, after {floor} on another node")
            growth = await fs.grow()
            self.bytes = max(self.bytes, growth.new_bytes)
            self.grows += bool(growth.added_groups)
            self.total = max((await fs.statfs()).blocks, self.total)


async def grown(sim: Simulation) -> dict[str, int]:
    sim.disk(DEVICE, SIZE).sizes = dict.fromkeys((*MACHINES, "n99"), FIRST)
    await prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    cluster = GrowingCluster(sim)
    await cluster.keep_running(10 * SECOND)
    scope = Scope(MACHINES, ("corrald", "worker"))
    plan = survivable(draw_plan(sim.rng, scope, duration_ns=FAULTS_NS, count=sim.rng.randrange(4, 8)))
    tasks = [sim.loop.create_task(each) for each in (inject(sim, plan), cluster.enlarge(sim.now + FAULTS_NS))]
    await cluster.keep_running(sim.now + FAULTS_NS + QUIET_SECONDS * SECOND)
    for task in tasks:
        await task
    late = [n for n in cluster.numbers if sim.now - cluster.oracle.last_act.get(n, 0) > 15 * SECOND]
    if late:
        raise Violation(f"SIM-4 nodes {late} have not worked for 15 s although all faults are over\n{cluster.stuck()}")
    world = await blackout(sim)
    cluster.check_size()
    await final_check(sim, world, cluster.acknowledged)
    return {"operations": cluster.acknowledged.operations, "faults": len(plan), "grows": cluster.grows}
