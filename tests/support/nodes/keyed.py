"""Whole nodes that fence by reservations and by nothing else, with the workers and checks of `nodes` and `files`.

    make sim BODY=keys.files SEED=n      two or three nodes with a filesystem
    make sim BODY=keys.locks SEED=n      two nodes with locks
    make sim BODY=keys.aborts SEED=n     as keys.files, and the array always holds writes

Besides the usual faults, the disk is silent, paths fail and appear, and the array loses its keys or holds writes.
No machine is switched off by a fence, so a write of a fenced node is stopped only by its key (SIM-3).
"""

from itertools import pairwise

import msgspec

from corral.base.hostfiles import MountedDisk
from corral.base.reservations import Reservation
from corral.base.time import MILLISECOND, SECOND
from corral.config.fence import reservation_fencing
from corral.config.schema import CmanTable
from tests.simulator import faults
from tests.simulator.disk import Outage
from tests.simulator.faults import DiskOutage, Halt, Partition, Scope, Timed, draw_plan, inject
from tests.simulator.registrations import Registrations
from tests.simulator.units import HeldWrites, LostKeys, PathFault, Resets, SimLun, SimUnits
from tests.support.mounts import files
from tests.support.mounts.files import DEVICE, SIZE, FileCluster
from tests.support.nodes import nodes
from tests.support.nodes.nodes import Violation

NUMBER = 8
FAULT_SECONDS = 50
QUIET_SECONDS = 40
KINDS = tuple(kind for kind in faults.KINDS if kind is not faults.LoseState)


def make_lun(sim, name=DEVICE, number=NUMBER, paths=(1, 2, 2)):
    keys = Registrations(sim.rng.choice((Reservation.ALL_REGISTRANTS, Reservation.REGISTRANTS_ONLY)))
    keys.by_host = sim.rng.random() < 0.5 and keys.kind is Reservation.ALL_REGISTRANTS
    lun = SimLun(sim.disks[name], number, keys, paths=sim.rng.choice(paths))
    lun.relogs = sim.rng.random() < 0.5
    return lun


class Keyed:
    """Makes a cluster fence by the keys on `luns`. The first of them decides between two nodes."""

    def __init__(self, sim, count, *arguments, luns):
        self.luns, self.lun = luns, luns[0]
        super().__init__(sim, count, *arguments)
        self.config = msgspec.structs.replace(self.config, cman=CmanTable(two_node=count == 2))

    def fence_config(self):
        fencing = reservation_fencing(self.numbers, self.lun.name)
        return msgspec.structs.replace(fencing, post_join_delay=2.0, retry_delay=1.0)

    def first_record(self):
        return msgspec.structs.replace(super().first_record(), disk=self.config.deciding_disk)

    def units(self, world, number):
        return SimUnits(self.luns, self.sim.machines[f"n{number}"], world)

    def node(self, number):
        return self.oracle.living()[number]

    def owners(self, lun=None):
        """The machines that have a key."""
        return sorted({login.host for login in (lun or self.lun).keys.keys})

    def serves_alone(self, number):
        node = self.oracle.living().get(number)
        return node is not None and node.active and node.view.nodes == (number,)


class KeyedLocks(Keyed, nodes.Cluster):
    pause_ns = 200 * MILLISECOND

    def __init__(self, sim, count, *, luns):
        super().__init__(sim, count, nodes.lock_worker, luns=luns)
        self.oracle.waits_for_leases = True


class KeyedFiles(Keyed, FileCluster):
    disk = MountedDisk(DEVICE, NUMBER)
    think_ns = 600 * MILLISECOND

    def __init__(self, sim, count, *, luns):
        super().__init__(sim, count, luns=luns)
        self.oracle.waits_for_leases = True


async def started(sim, count, kind=KeyedFiles, **lun):
    sim.disk(DEVICE, SIZE)
    if issubclass(kind, FileCluster):
        await files.prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    cluster = kind(sim, count, luns=[make_lun(sim, **lun)])
    await cluster.keep_running(sim.now + 8 * SECOND)
    if not cluster.settled():
        raise Violation("SIM-4 the cluster did not form in time")
    return cluster


def held_writes(rng, lun, machines):
    """The array holds the writes of one machine while that is cut off, and the others give their aborts up. Of three
    nodes a second one may fail meanwhile. The third one does not, because only it then knows of the abort."""
    machine, plan = rng.choice(machines), []
    lun.patience_ns, lun.resends = rng.randrange(SECOND // 2, 8 * SECOND), rng.random() < 0.3
    lun.resets = rng.choice((Resets.WAIT, Resets.WAIT, Resets.ABORT, Resets.FAIL))
    if len(machines) > 2 and rng.random() < 0.6:
        second = Scope([rng.choice([other for other in machines if other != machine])], ("corrald",))
        kinds = (faults.Kill, faults.PowerCut)
        plan += draw_plan(rng, second, duration_ns=15 * SECOND, count=1, kinds=kinds)
    for begin in range(0, FAULT_SECONDS * SECOND, 25 * SECOND):
        cut = Partition([machine], [other for other in machines if other != machine], one_way=False)
        plan.append(Timed(begin, begin + rng.randrange(3 * SECOND, 20 * SECOND), HeldWrites(lun, machine)))
        plan.append(Timed(begin + rng.randrange(2 * SECOND), begin + rng.randrange(3 * SECOND, 20 * SECOND), cut))
    return plan


def plan_for(cluster):
    """While the array has no reservation, it accepts the queued writes of a node that was fenced before. So a run has
    either lost keys or writes in queues."""
    rng, lun = cluster.sim.rng, cluster.lun
    machines = [f"n{number}" for number in cluster.numbers]
    scope = Scope(machines, ("corrald", "worker"))
    draw = rng.random()
    if draw > 0.85 and isinstance(cluster, FileCluster):
        return held_writes(rng, lun, machines)
    loses_keys = draw < 0.35
    kinds = [kind for kind in KINDS if not (loses_keys and kind in (faults.SlowDisk, faults.Halt))]
    plan = draw_plan(rng, scope, duration_ns=FAULT_SECONDS * SECOND, count=rng.randrange(2, 6), kinds=kinds)
    for timed in plan:
        if isinstance(timed.fault, Halt):
            timed.fault.clock_stops = False  # a lease needs a clock that runs
    for _ in range(rng.randrange(3, 6)):
        begin, machine = rng.randrange(FAULT_SECONDS * SECOND), rng.choice(machines)
        end = min(begin + rng.randrange(SECOND, 15 * SECOND), FAULT_SECONDS * SECOND)
        cut = Partition([machine], [other for other in machines if other != machine], one_way=False)
        if rng.random() < 0.3:
            plan.append(Timed(begin, end, PathFault.drawn(rng, scope, lun)))
        elif loses_keys:
            plan.append(Timed(begin, end, rng.choice((LostKeys(lun), LostKeys(lun), cut))))
        else:  # the writes of a node are queued, and arrive before or after its network is back
            plan.append(Timed(begin, end, DiskOutage(Outage(rng.choice((machine, machine, None))))))
            plan.append(Timed(begin + rng.randrange(SECOND // 2), begin + rng.randrange(SECOND, 15 * SECOND), cut))
    return plan


async def under_faults(cluster, plan):
    sim = cluster.sim
    hurting = sim.loop.create_task(inject(sim, plan))
    while not hurting.done():
        await cluster.keep_running(sim.now + SECOND)
    await hurting
    if cluster.lun.resets is Resets.FAIL:
        cluster.lun.resets = Resets.WAIT
    calm, machines = sim.now, [f"n{number}" for number in cluster.numbers]

    def works():
        acts = all(cluster.oracle.last_act.get(number, 0) > max(calm, sim.now - SECOND) for number in cluster.numbers)
        return cluster.settled() and acts and cluster.lun.keys.reserved and cluster.owners() == machines

    while not works():
        if sim.now > calm + QUIET_SECONDS * SECOND:
            states = {number: node.answers.summary() for number, node in cluster.oracle.living().items()}
            raise Violation(f"SIM-4 the faults are over, {cluster.owners()} have keys, and the nodes are {states}")
        await cluster.keep_running(sim.now + SECOND)
    return len(plan)


def assert_resets_are_apart(lun):
    """The commands take different times to the array."""
    gaps = [later - earlier for earlier, later in pairwise(lun.reset_at)]
    if min(gaps, default=nodes.RECOVER) < nodes.RECOVER * 9 // 10:
        raise Violation(f"FENCE-37 the unit was reset at {lun.reset_at}")


async def locks(sim):
    cluster = await started(sim, 2, KeyedLocks)
    count = await under_faults(cluster, plan_for(cluster))
    return {"operations": cluster.oracle.operations, "faults": count}


async def shared(sim, plan_of=plan_for):
    cluster = await started(sim, sim.rng.choice((2, 3)))
    count = await under_faults(cluster, plan_of(cluster))
    assert_resets_are_apart(cluster.lun)
    world = await files.blackout(sim)
    cluster.lun.keys.lose()  # so that the administrator can write
    await files.final_check(sim, world, cluster.acknowledged)
    return {"operations": cluster.acknowledged.operations, "faults": count}


async def aborts(sim):
    return await shared(sim, lambda cluster: held_writes(sim.rng, cluster.lun, [f"n{n}" for n in cluster.numbers]))
