"""Whole nodes with a mounted filesystem, whose nodes and fence methods change.

    make sim BODY=keys.changes SEED=n      1, 2, 3, 2 and 1 nodes that fence by reservations, among kills and partitions

The checks are those of `keyed` and `files`. No machine is switched off by a key, so two winners of a race show as
SIM-2, and a write of a fenced node as SIM-3.
"""

from msgspec.structs import replace

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.time import MILLISECOND, SECOND
from corral.config.fenceedits import with_node, without_node
from corral.config.schema import NodeConfig
from corral.config.text import checked
from corral.node.membership.record import record_of
from tests.simulator.faults import Kill, Partition, Timed, inject
from tests.support.mounts import files
from tests.support.mounts.files import DEVICE, SIZE
from tests.support.nodes.keyed import NUMBER, KeyedFiles, make_lun
from tests.support.nodes.nodes import Violation


def with_nodes(config, nodes, fence):
    pair = len(nodes) == 2 and all(node.votes == 1 for node in nodes)
    return replace(config, nodes=tuple(nodes), fence=fence, cman=replace(config.cman, two_node=pair))


def added(config, number, **fields):
    if number in config.node_ids:
        return config
    entry = NodeConfig(number, f"n{number}:7400", f"n{number}", **fields)
    return with_nodes(
        config, (*config.nodes, entry), config.fence if entry.witness else with_node(config.fence, number)
    )


def without_vote(config, number):
    nodes = [replace(node, votes=0) if node.id == number else node for node in config.nodes]
    return with_nodes(config, nodes, config.fence)


def removed(config, number):
    return with_nodes(config, [node for node in config.nodes if node.id != number], without_node(config.fence, number))


class ChangingKeys(KeyedFiles):
    """`edit` changes the first configuration. A node keeps the file with which it was installed."""

    think_ns = 1500 * MILLISECOND

    def __init__(self, sim, count, luns, edit):
        self.stopped = set()
        super().__init__(sim, count, luns=luns)
        self.config = self.first = checked(edit(self.config))
        self.installed = dict.fromkeys(self.numbers, self.config)

    def config_of(self, number):
        return self.installed[number]

    def first_record(self):
        return record_of(self.first)

    def corrald(self, number):
        return self.unless(lambda: number in self.stopped, super().corrald(number))

    def attached(self, number):
        def is_idle():
            return number in self.stopped or self.installed[number].node(number).witness

        return self.unless(is_idle, super().attached(number))

    def unless(self, is_idle, program):
        async def main(world):
            return 0 if is_idle() else await program(world)

        return main

    def units(self, world, number):
        return None if self.installed[number].node(number).witness else super().units(world, number)

    async def until(self, what, condition, seconds=60):
        end = self.sim.now + seconds * SECOND
        while not condition():
            if self.sim.now > end:
                states = {number: node.answers.summary() for number, node in self.oracle.living().items()}
                raise Violation(f"SIM-4 waiting in vain for {what}; {self.owners()} have keys, the nodes are {states}")
            await self.keep_running(self.sim.now + 250 * MILLISECOND)

    async def work(self, *numbers):
        """Returns when these nodes are an active view, and each one that mounts has written in it."""
        since = self.sim.now
        writers = [number for number in numbers if not self.config.node(number).witness]

        def works():
            nodes = [self.oracle.living().get(number) for number in numbers]
            together = all(node and node.active and node.view.nodes == numbers for node in nodes)
            return together and all(self.oracle.last_act.get(number, 0) > since for number in writers)

        await self.until(f"the work of nodes {numbers}", works)

    async def on(self, number, work):
        """Runs `work(node)` in a corrald. Raises ClusterError if that ends meanwhile."""
        node, process = self.oracle.living().get(number), self.sim.machines[f"n{number}"].running("corrald")
        if node is None:
            raise ClusterError(f"node {number} does not run")
        outcome = []

        async def run():
            try:
                outcome.append(await work(node))
            except ClusterError as error:
                outcome.append(error)

        process.spawn(run(), "a request of the operator")
        while not outcome and process.alive:
            await self.keep_running(self.sim.now + 20 * MILLISECOND)
        result = outcome[0] if outcome else ClusterError(f"node {number} has ended")
        if isinstance(result, ClusterError):
            raise result
        return result

    async def change(self, edit, *, checks=True):
        """Raises ConfigurationError with the first objection of a member, or another ClusterError."""
        serving = [node for node in self.oracle.living().values() if node.active and node.view.quorate]
        if not serving:
            raise ClusterError("no view is active")
        node, view = serving[0], serving[0].view
        new = checked(edit(node.config))
        if new != node.config:
            for member in view.nodes if checks else ():
                for objection in await self.on(member, lambda each: each.roster.objections(new)):
                    raise ConfigurationError(f"node {member}: {objection}")
            await self.on(node.node, lambda each: each.roster.change(new, (), view.id))
        self.config = node.config

    async def insist(self, edit):
        for _ in range(90):
            try:
                return await self.change(edit)
            except ClusterError as error:
                refusal = error
            await self.keep_running(self.sim.now + SECOND)
        raise Violation(f"SIM-4 a change fails again and again: {refusal}")

    async def add(self, number, **fields):
        await self.insist(lambda config: added(config, number, **fields))
        self.numbers = self.config.node_ids
        self.installed[number] = self.config
        self.formatted.add(number)
        self.install(number)
        self.relaunch()

    async def stop(self, number):
        self.stopped.add(number)
        machine = self.sim.machines[f"n{number}"]
        if node := self.oracle.living().get(number):
            process = machine.running("corrald")
            process.spawn(node.leave(), "leave the cluster")
            await self.until(f"the end of node {number}", lambda: not process.alive or node.ended.done())
            process.kill()

    async def remove(self, number):
        await self.insist(lambda config: without_vote(config, number))
        await self.stop(number)
        await self.insist(lambda config: removed(config, number))
        self.numbers = self.config.node_ids

    async def settle(self):
        """Returns when all nodes work, with their votes, and exactly those that mount have keys."""
        votes = tuple((node.id, node.votes) for node in self.config.nodes)
        mounting = [f"n{node.id}" for node in self.config.nodes if not node.witness]

        def is_complete():
            records = [self.node(number).roster.record for number in self.numbers]
            keys = self.config.fence.reservations is None or self.owners() == mounting
            return keys and all(record and record.voters == votes and record.next is None for record in records)

        await self.until("all votes and keys", lambda: self.settled() and is_complete())
        await self.work(*self.numbers)


async def started(sim, count, edit=lambda config: config):
    """The second LUN has no filesystem."""
    sim.disk(DEVICE, SIZE)
    sim.disk("/dev/other", 1 << 20)
    await files.prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    cluster = ChangingKeys(sim, count, [make_lun(sim), make_lun(sim, "/dev/other", NUMBER + 1)], edit)
    await cluster.settle()
    return cluster


def fault_of(cluster):
    """One machine loses its corrald or its network, at about the time of the next change."""
    rng, machines = cluster.sim.rng, [f"n{number}" for number in cluster.numbers]
    victim, begin = rng.choice(machines), rng.randrange(rng.choice((SECOND // 20, SECOND, 3 * SECOND)))
    others = [f"n{number}" for number in (1, 2, 3) if f"n{number}" != victim and f"n{number}" in cluster.sim.machines]
    cuts = others and rng.random() < 0.6
    fault = Partition([victim], others, one_way=False) if cuts else Kill(victim, "corrald")
    return Timed(begin, begin + rng.randrange(SECOND, 8 * SECOND), fault)


async def grow_and_shrink(sim):
    cluster = await started(sim, 1)
    first, second, _ = sim.rng.sample((1, 2, 3), 3)

    def other_disk(config):
        (device,) = config.fence.devices
        devices = [replace(device, parameters={"disk": cluster.luns[1].name})]
        return replace(config, fence=replace(config.fence, devices=devices))

    steps = [
        lambda: cluster.add(2),
        lambda: cluster.add(3),
        lambda: cluster.remove(first),
        lambda: cluster.remove(second),
    ]
    steps.insert(sim.rng.choice((1, 2, 3)), lambda: cluster.insist(other_disk))
    for step in steps:
        hurting = sim.loop.create_task(inject(sim, [fault_of(cluster)]))
        await step()
        await cluster.until("the end of the fault", hurting.done)
        await hurting
        await cluster.settle()
    world = await files.blackout(sim)
    cluster.lun.keys.lose()  # so that the administrator can write
    await files.final_check(sim, world, cluster.acknowledged)
    return {"operations": cluster.acknowledged.operations, "faults": len(steps)}
