"""Whole nodes with the default timers, of which one has a bad network port (CMAN-27).

    make sim BODY=cables SEED=n              3, 5 or 8 nodes with locks
    make sim BODY=cables.files SEED=n        3 or 5 nodes with a filesystem
    make sim BODY=cables.lossy SEED=0..47    the same with steady loss; it counts the longest waits of healthy nodes
    make sim BODY=cables.large SEED=n        32 nodes with locks

The port loses packets, flaps, delays them, limits their rate, drops the large ones, or reaches only some nodes.
Meanwhile its own node may reboot. Another one may join, restart or lose its power, if the rest is still a quorum
without the bad one. In some runs only one link is bad. In half of them, a fault of another port has just passed, so
that the reports may still point to a node that is healthy now.
"""

from collections import Counter

import msgspec

from corral.base.time import MILLISECOND, SECOND
from corral.config.fence import reservation_fencing
from tests.simulator.links import Cut, Delay, Loss, Narrow, Policer
from tests.support.mounts import files
from tests.support.nodes import keyed
from tests.support.nodes.nodes import Violation

DETECT = 2 * SECOND
RECOVER = 10 * SECOND
FAULT_SECONDS = 70
LOOK_NS = 250 * MILLISECOND


class Cabled:
    """A cluster that fences by reservations, so that the bad node returns soon. It checks CMAN-27 for `healthy`."""

    def __init__(self, *arguments, **options):
        self.healthy = {}  # node -> the process of its worker
        self.spared = set()  # the incarnations of these nodes, and of one that restarts or joins
        self.newcomer = 0  # Each further incarnation of this node is spared too.
        self.served_at, self.joins_at = {}, {}
        self.longest_stop = self.longest_wait = 0
        super().__init__(*arguments, **options)
        self.config = msgspec.structs.replace(self.config, detect_ns=DETECT, recover_ns=RECOVER)

    def fence_config(self):
        return reservation_fencing(self.numbers, self.lun.name)

    def machine(self, number):
        return self.sim.machines[f"n{number}"]

    def protect(self, numbers):
        self.healthy = {number: self.machine(number).running("worker") for number in numbers}
        self.spared = {self.node(number).me for number in numbers}
        self.served_at = dict.fromkeys(numbers, self.sim.now)

    async def wait(self, seconds):
        until = self.sim.now + int(seconds * SECOND)
        while self.sim.now < until:
            await self.keep_running(min(until, self.sim.now + LOOK_NS))
            self.check()

    async def until(self, is_reached, seconds, what):
        deadline = self.sim.now + seconds * SECOND
        while not is_reached():
            if self.sim.now > deadline:
                states = {number: node.answers.summary() for number, node in self.oracle.living().items()}
                raise Violation(f"SIM-4 {what} within {seconds} s: {states}")
            await self.wait(0.25)

    def lost(self):
        """Returns the spared incarnations that were fenced. A fence that a clean return has averted does no harm."""
        if self.spared & self.oracle.fenced:
            entries = (entry for node in self.oracle.living().values() for entry in node.event_log.since(0))
            fences = (entry.fields for entry in entries if entry.code == "fence.done")
            self.spared -= {(each["node"], each["incarnation"]) for each in fences if each["how"] == "member"}
        return sorted(self.spared & self.oracle.fenced)

    def check(self):
        if (newcomer := self.oracle.living().get(self.newcomer)) is not None:
            self.spared.add(newcomer.me)
        if lost := self.lost():
            raise Violation(f"CMAN-27 the healthy node {lost[0].node} was fenced")
        now = self.sim.now
        for number, worker in self.healthy.items():
            node = self.oracle.nodes[number]
            if not worker.alive or node.me not in self.spared or node.ended.done():
                raise Violation(f"CMAN-27 the healthy node {number} has lost its participant")
            if node.active and node.world.now() < node.lease_until():
                self.served_at[number] = now
            self.longest_stop = max(self.longest_stop, now - self.served_at[number])
            if self.longest_stop > 3 * RECOVER:
                raise Violation(f"CMAN-27 the healthy node {number} has not served for three times `recover`")
            if any(map(node.parts.port_tests.cause_of, node.parts.supervisor.locals)):
                self.joins_at[number] = now  # The worker sometimes leaves, and its next join may wait for the repair.
            since = max(self.oracle.last_act.get(number, now), self.joins_at.get(number, 0))
            self.longest_wait = max(self.longest_wait, now - since)

    def works(self):
        acts = self.oracle.last_act
        return self.settled() and all(acts.get(number, 0) > self.sim.now - 4 * SECOND for number in self.numbers)


class CabledLocks(Cabled, keyed.KeyedLocks):
    pause_ns = SECOND


class CabledFiles(Cabled, keyed.KeyedFiles):
    think_ns = 2 * SECOND


class Port:
    """The port of one node, or only its links to `peers`. Each fault is a coroutine that goes on until it is
    cancelled."""

    def __init__(self, cluster, number, peers=()):
        self.sim, self.rng = cluster.sim, cluster.sim.rng
        self.name = f"n{number}"
        self.others = [f"n{other}" for other in peers or cluster.numbers if other != number]
        self.laid = []

    def lay(self, rule, others=None, ways=("in", "out", "both", "both")):
        way, others = self.rng.choice(ways), others or self.others
        sides = (others, [self.name]) if way == "in" else ([self.name], others)
        laid = self.sim.network.lay(rule, *sides, both=way == "both")
        settings = {name: value for name, value in vars(rule).items() if not name.startswith("_")}
        self.sim.note(f"fault of {self.name}: {type(rule).__name__} {settings}, {way}, with {' '.join(others)}")
        self.laid += laid
        return laid

    def repair(self):
        self.sim.network.heal(self.laid)

    async def pause(self, low, high):
        await self.sim.wait_until(self.sim.now + int(self.rng.uniform(low, high) * SECOND))

    async def is_down(self):
        self.lay(Cut())

    async def loses(self):
        self.lay(Loss(self.rng.choice((0.1, 0.2, 0.3, 0.3, 0.5, 0.7))))

    async def flaps(self):
        down = self.rng.choice(((1.6, 2.0), (1.6, 2.0), (0.2, 3.0), (2.0, 8.0)))
        up = self.rng.choice(((0.1, 2.0), (2.0, 8.0), (12.0, 16.0)))
        while True:
            cut = self.lay(Cut())
            await self.pause(*down)
            self.sim.network.heal(cut)
            await self.pause(*up)

    async def delays(self):
        high = self.rng.choice((300, 1000, 2000, 4000)) * MILLISECOND
        self.lay(Delay(self.rng.choice((0, high // 2)), high))

    async def limits_the_rate(self):
        rate = self.rng.choice((750, 1250, 2000)) * len(self.others)
        self.lay(Policer(rate, lambda: self.sim.now), ways=("in", "out"))

    async def drops_large_packets(self):
        self.lay(Narrow(1400))

    async def flaps_and_drops_large_packets(self):
        await self.drops_large_packets()
        await self.flaps()

    async def reaches_some(self, lasting):
        """Cuts the links to two of the `lasting` nodes within `detect`, and perhaps more links later."""
        first, second = self.rng.sample([f"n{number}" for number in lasting], 2)
        self.lay(Cut(), [first])
        await self.pause(0, self.rng.choice((0, 0.95 * DETECT / SECOND)))
        self.lay(Cut(), [second])
        for other in self.rng.sample(self.others, self.rng.randrange(len(self.others) // 2)):
            await self.pause(0, 3)
            self.lay(Cut(), [other])


FAULTS = (*2 * ("loses", "flaps"), "delays", "limits_the_rate", "drops_large_packets", "flaps_and_drops_large_packets")


async def disturb(cluster, event, number):
    """Something that happens to another node while the port is bad."""
    machine = cluster.machine(number)
    cluster.sim.note(f"fault of n{number}: it {event}")
    if event == "restarts":
        node = cluster.node(number)
        cluster.spared.add(node.me)
        node.world.spawn(node.departure.leave(restarts=True), "restart")
    else:
        if event == "fails":
            machine.power_cut()
            await cluster.sim.wait_until(cluster.sim.now + cluster.sim.rng.randrange(20 * SECOND))
        machine.boot()
    cluster.newcomer = number


async def reboot(cluster, number):
    sim, machine = cluster.sim, cluster.machine(number)
    await sim.wait_until(sim.now + sim.rng.randrange(20 * SECOND))
    sim.note(f"fault of n{number}: it reboots")
    machine.power_cut()
    await sim.wait_until(sim.now + sim.rng.randrange(10 * SECOND))
    machine.boot()


async def passing_fault(cluster):
    """A port is bad for a moment, usually too short for a fence. Returns its node, while its links still count
    as bad."""
    sim, rng = cluster.sim, cluster.sim.rng
    number = rng.choice((1, 1, 2, rng.choice(cluster.numbers)))
    cluster.protect([other for other in cluster.numbers if other != number])
    port = Port(cluster, number)
    await rng.choice((port.is_down, port.is_down, port.delays, port.loses))()
    await cluster.wait(rng.uniform(0.3, rng.choice((0.8, 0.8, 2))) * DETECT / SECOND)
    port.repair()
    sim.note(f"the port of n{number} is sound again")
    await cluster.wait(3 * DETECT / SECOND)
    await cluster.until(cluster.works, 12 * RECOVER // SECOND, "the nodes do not work again after a passing fault")
    await cluster.wait(rng.uniform(0, RECOVER / SECOND))
    return number


async def play(cluster):
    """Returns the counts of the run, when the port is repaired and all nodes work again."""
    sim, rng, numbers = cluster.sim, cluster.sim.rng, cluster.numbers
    await cluster.until(cluster.works, 60, "the cluster did not form")
    former = await passing_fault(cluster) if rng.random() < 0.5 else 0
    bad = rng.choice([each for each in (1, 1, 2, rng.choice(numbers)) if each != former])
    event = rng.choice(("", "joins", "restarts", "fails")) if len(numbers) > 4 else ""
    other = rng.choice([each for each in (1, 2, rng.choice(numbers)) if each != bad]) if event else 0
    healthy = [number for number in numbers if number not in (bad, other)]
    is_one_link = rng.random() < (0.5 if former else 0.2)
    far_ends = [healthy.pop(rng.randrange(len(healthy)))] if is_one_link else []
    cluster.protect(healthy)
    if event == "joins":
        cluster.machine(other).power_cut()
        await cluster.wait(5)
    await cluster.wait(2 * rng.random())
    port = Port(cluster, bad, far_ends)
    kind = rng.choice((*FAULTS, *(8 * ["is_down"] if is_one_link else 2 * ["reaches_some"])))
    fault = port.reaches_some(healthy) if kind == "reaches_some" else getattr(port, kind)()
    tasks = [sim.loop.create_task(fault)]
    await cluster.wait(rng.uniform(0, rng.choice((0.3, 3, 30))))
    if event:
        tasks.append(sim.loop.create_task(disturb(cluster, event, other)))
    if rng.random() < 0.25:
        tasks.append(sim.loop.create_task(reboot(cluster, bad)))
    await cluster.wait(FAULT_SECONDS)
    for task in tasks:
        if not task.cancel():
            task.result()
    port.repair()
    await cluster.until(cluster.works, 12 * RECOVER // SECOND, "the nodes do not work again after the repair")
    counts = Counter({kind: 1, f"another node {event or 'stays'}": 1})
    counts["after a passing fault"], counts["only one link is bad"] = int(former > 0), int(is_one_link)
    counts["fencings of the bad node"] = sum(each.node == bad for each in cluster.oracle.fenced)
    counts["a healthy node stops for over `recover`"] = int(cluster.longest_stop > RECOVER)
    counts["a healthy node waits for over three times `recover`"] = int(cluster.longest_wait > 3 * RECOVER)
    return {"operations": cluster.oracle.operations, "faults": len(port.laid) + bool(event), "counts": counts}


def with_locks(sim, count):
    sim.disk(files.DEVICE, files.SIZE)
    return CabledLocks(sim, count, luns=[keyed.make_lun(sim)])


async def locks(sim):
    return await play(with_locks(sim, sim.rng.choice((3, 3, 5, 5, 5, 8))))


async def large(sim):
    return await play(with_locks(sim, 32))


async def with_files(sim):
    sim.disk(files.DEVICE, files.SIZE)
    await files.prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    return CabledFiles(sim, sim.rng.choice((3, 5)), luns=[keyed.make_lun(sim)])


async def lossy(sim):
    cluster = await with_files(sim)
    await cluster.until(cluster.works, 60, "the cluster did not form")
    bad, percent = sim.rng.choice((1, 2)), sim.rng.choice((10, 30))
    cluster.protect([number for number in cluster.numbers if number != bad])
    Port(cluster, bad).lay(Loss(percent / 100), ways=("both",))
    await cluster.wait(FAULT_SECONDS)
    if percent == 10 and cluster.longest_wait > RECOVER:
        raise Violation(f"CMAN-27 a healthy node has waited {cluster.longest_wait / SECOND:.1f} s at a loss of 10 %")
    limit = 5 * (cluster.longest_wait // (5 * SECOND) + 1)
    counts = Counter({f"at a loss of {percent} %, the longest wait is below {limit:2} s": 1})
    return {"operations": cluster.acknowledged.operations, "faults": 1, "counts": counts}


async def shared(sim):
    cluster = await with_files(sim)
    result = await play(cluster)
    world = await files.blackout(sim)
    cluster.lun.keys.lose()  # so that the administrator can write
    await files.final_check(sim, world, cluster.acknowledged)
    return result | {"operations": cluster.acknowledged.operations}
