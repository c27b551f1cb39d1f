"""A bad network port in a cluster with nodes of 0.4.0, the last release without the suspect.

    make sim BODY=cables.mixed SEED=n      some nodes are released ones, under the faults of `cables.py`
    make sim BODY=cables.upgrade SEED=n    all are, and they are upgraded one by one while the port is bad
    python -m tests.support.nodes.mixed N  counts the losses of N seeds with released, mixed and present nodes

On a released node, corrald and the worker run the code of that commit. Only the options of their sockets are the
present ones. Beside such a node these events are only counted, and all other invariants hold:

- A healthy node is fenced, or stops for long (CMAN-27).
- A bad port is taken for a firewall, so that a worker is refused.
- A released node is fenced while it joins, and then joins as the same incarnation (FENCE-32).
"""

import sys
from collections import Counter
from functools import cache, partial

import msgspec

from corral.base.time import SECOND
from tests.simulator import harness
from tests.simulator.links import Cut
from tests.support.mounts import files
from tests.support.nodes import cables, keyed, nodes
from tests.support.nodes.nodes import Violation
from tests.support.nodes.release import Release

COMMIT = "161ab48"
FENCED = "a healthy node is fenced"
HURT = "a healthy node is fenced, or loses its participant"
REFUSED = "a worker is refused for a closed port"
VOIDED = "a released node is fenced while it joins"
REPAIR_SECONDS = 12 * cables.RECOVER // SECOND


@cache
def released_nodes():
    """Returns the module `nodes` with the released code."""
    copy = Release(COMMIT).copy_of(nodes)
    node = copy.Node
    copy.Node = lambda *arguments, datagram_max, **options: node(*arguments, **options)
    return copy


class AsReleased:
    """The cluster as the programs of a released node see it."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.worker = partial(cluster.work, released_nodes())

    def __getattr__(self, name):
        return getattr(self._cluster, name)

    def config_of(self, number):
        return msgspec.convert(msgspec.to_builtins(self._cluster.config_of(number)), released_nodes().ClusterConfig)


class Mixed(cables.CabledLocks):
    """The next start of a program on a node has the version that `released` says then."""

    def __init__(self, sim, count, released):
        self.released = set(released)
        self.losses = set()
        self._as_released = {}  # the released nodes, by their incarnations
        sim.disk(files.DEVICE, files.SIZE)
        super().__init__(sim, count, luns=[keyed.make_lun(sim)])
        self.worker = partial(self.work, nodes)
        sim.rng = sim.faults_rng  # The nodes do not draw from it, so a seed has the same faults with all versions.

    def corrald(self, number):
        return self._either(number, "corrald")

    def attached(self, number):
        return self._either(number, "attached")

    def _either(self, number, program):
        present = getattr(nodes.Cluster, program)(self, number)
        released = getattr(released_nodes().Cluster, program)(AsReleased(self), number)
        return lambda world: (released if number in self.released else present)(world)

    def started(self, number, node):
        host = node.parts.fencing._host
        unchecked = host.cut_off
        super().started(number, node)
        checked = host.cut_off
        if not isinstance(node, nodes.Node):
            self._as_released[node.me] = node

        def cut_off(victim, powered):
            other = self._as_released.get(victim)
            if other is not None and not other.ended.done() and not (other.view and other.view.quorate):
                self.losses.add(VOIDED)
                unchecked(victim, powered)
            else:
                checked(victim, powered)

        host.cut_off = cut_off

    async def work(self, version, _cluster, world, participant):
        while True:
            try:
                await version.lock_worker(self, world, participant)
            except version.ClusterError as error:
                if not self.released or "firewalls" not in str(error):
                    raise
                self.losses.add(REFUSED)
                await world.sleep_until(world.now() + SECOND)

    def check(self):
        if not self.released:
            super().check()
        elif self.lost():
            self.losses |= {FENCED, HURT}
        elif not all(worker.alive for worker in self.healthy.values()):
            self.losses.add(HURT)

    async def upgrade(self, number):
        """Stops the node as `systemctl` does, and starts it with the present version."""
        await self.until(lambda: number in self.oracle.living(), REPAIR_SECONDS, f"node {number} does not run")
        node, machine = self.node(number), self.machine(number)
        self.sim.note(f"upgrade of n{number}")
        processes = [machine.running(program) for program in self.programs]
        self.released.remove(number)
        node.world.spawn(node.departure.leave(), "stop")
        await self.until(lambda: node.ended.done(), REPAIR_SECONDS, f"node {number} has not stopped")
        for process in filter(None, processes):
            process.kill()


async def locks(sim, versions="mixed"):
    count = sim.rng.choice((3, 3, 5, 5, 5, 8))
    numbers = range(1, count + 1)
    some = sim.rng.sample(numbers, sim.rng.randrange(1, count))
    cluster = Mixed(sim, count, {"released": numbers, "mixed": some, "present": ()}[versions])
    result = await cables.play(cluster)
    counts = Counter({name: number for name, number in result["counts"].items() if "a healthy" not in name})
    return result | {"counts": counts + Counter(sorted(cluster.losses))}


async def upgrade(sim):
    count = sim.rng.choice((3, 5))
    cluster = Mixed(sim, count, range(1, count + 1))
    rng = sim.rng
    await cluster.until(cluster.works, 60, "the cluster did not form")
    port, kind = cables.Port(cluster, rng.choice(cluster.numbers)), rng.choice(cables.FAULTS)
    fault = sim.loop.create_task(getattr(port, kind)())
    for number in rng.sample(cluster.numbers, count):
        await cluster.wait(rng.uniform(1, 15))
        await cluster.upgrade(number)
    await cluster.wait(rng.uniform(0, 15))
    fault.cancel()
    port.repair()
    await cluster.until(cluster.works, REPAIR_SECONDS, "the nodes do not work again after the upgrade")
    await loses_only_the_coordinator(cluster)
    counts = Counter([kind, *sorted(cluster.losses)])
    return {"operations": cluster.oracle.operations, "faults": len(port.laid) + count, "counts": counts}


async def loses_only_the_coordinator(cluster):
    """Released nodes would keep a coordinator that loses two links one after the other, and fence their other ends."""
    await cluster.wait(4 * cables.RECOVER // SECOND)  # The marks of the earlier fault end.
    healthy = cluster.numbers[1:]
    cluster.protect(healthy)
    node, network = cluster.node(healthy[-1]), cluster.sim.network
    began = node.world.now()
    for other in healthy[:2]:
        network.lay(Cut(), ["n1"], [f"n{other}"], both=True)
        await cluster.wait(1.5)
    await cluster.wait(8)
    view = node.view
    network.heal()
    await cluster.wait(6)  # A node that nobody hears is no suspect before it returns.
    named = {each.fields["node"] for each in node.event_log.since(began) if each.code == "link.suspect"}
    if view.nodes != healthy or named != {1}:
        raise Violation(f"CMAN-27 after the upgrade, the suspects {sorted(named)} have led to {view}")


def compare(seeds):
    for versions in ("released", "mixed", "present"):
        body = partial(locks, versions=versions)
        runs = {seed: harness.run(seed, body, knobs=harness.nasty(seed)).result for seed in seeds}
        for loss in (FENCED, HURT, REFUSED, VOIDED):
            found = [seed for seed, result in runs.items() if result["counts"][loss]]
            print(f"{versions}: {loss} in {len(found)} of {len(runs)} runs: {found}", flush=True)


if __name__ == "__main__":
    compare(range(int(sys.argv[1])))
