"""Faults that are aimed at the steps of a change, and the count of those that have met one.

| step | lasts from |
|---|---|
| check | the request of the operator |
| first view | the moment when a node holds the record with `next` |
| between | the moment when that view is active on a node |
| second view | the moment when a node holds the next record alone, until its view is active on all members |
| join, leave | the start of a new node until it is a member, and the stop of a node until it is out |
"""

import asyncio
from collections import Counter
from collections.abc import Iterator

from corral.base.ids import NO_VIEW, NodeId
from corral.base.time import SECOND, Nanoseconds
from corral.base.view import QuorumRecord, View
from corral.cman import quorum
from corral.config.fence import RESERVATIONS, WATCHDOG
from corral.config.schema import ClusterConfig
from corral.config.text import dumps
from corral.node.membership.record import record_of
from corral.node.node import Node
from tests.simulator import faults
from tests.simulator.simulation import Simulation
from tests.support.nodes.fence_kinds import FencedFiles
from tests.support.nodes.nodes import rounds_of
from tests.support.nodes.watchdogs import StuckWrite

CHECK, FIRST, BETWEEN, SECOND_VIEW = STEPS = ("check", "first view", "between", "second view")
KINDS = (
    *(faults.Kill, faults.Partition, faults.LoseState) * 3,
    *(faults.PowerCut, faults.PowerCut, StuckWrite, StuckWrite),
    *(faults.Pause, faults.Halt, faults.UnreliableLinks, faults.SlowDisk, faults.Blackout),
)


class LoseState(faults.LoseState):
    """The list of the participants is in the state directory too."""

    def begin(self, sim: Simulation) -> None:
        super().begin(sim)
        sim.machines[self.machine].lose_participant_lists()


class Mishaps:
    """Draws the faults. `met` counts them by kind of change, step and fault. `wanted` has the configurations that an
    operator has asked for. `hopeless` is set when a quorum may have lost its memory, and so may never serve again."""

    def __init__(self, cluster: FencedFiles) -> None:
        self.cluster = cluster
        self.sim = cluster.sim
        self.rng = cluster.sim.faults_rng
        self.kinds: tuple[type, ...] = KINDS
        self.share = 0.0  # This share of the changes gets a fault.
        self.wanted: list[ClusterConfig] = []
        self.running: list[asyncio.Task[None]] = []
        self.met: Counter[str] = Counter()
        self.hopeless = False
        self.forgetful: dict[NodeId, Node | None] = {}  # Each has the corrald from before the loss of its state.
        self.kind = self.step = self.target = self.asked = ""
        self.newest = NO_VIEW  # This is the version of the newest record.
        cluster.followers.append(self.follow)

    # -- the steps

    def aim(self, kind: str, step: str = CHECK) -> None:
        """Notes that an operator begins a change, or starts or stops a node."""
        if step == CHECK:
            self.asked = kind
        if self.step not in STEPS[1:] or self.is_over():
            self.begin(kind, STEPS if step == CHECK else (step,))

    def ended(self) -> None:
        """Notes that the operator has stopped waiting."""
        if self.step not in STEPS[1:]:
            self.step = self.target = ""

    def begin(self, kind: str, steps: tuple[str, ...]) -> None:
        self.kind = kind
        self.target = self.rng.choice(steps) if self.rng.random() < self.share else ""
        self.reach(steps[0])

    def reach(self, step: str) -> None:
        self.step = step
        if step == self.target and sum(not each.done() for each in self.running) < 2:
            self.target = ""
            self.running.append(self.sim.loop.create_task(self.strike(self.delay(step))))

    def delay(self, step: str) -> Nanoseconds:
        knobs = self.sim.knobs
        longest = {BETWEEN: knobs.latency_high, "join": SECOND}.get(step, knobs.latency_high + knobs.store_high)
        return round(longest * 30 ** (self.rng.random() - 1))

    def follow(self, node: Node) -> None:
        follow, activated = node.roster.follow, rounds_of(node)._view_active

        def followed(record: QuorumRecord) -> None:
            follow(record)
            if record.version > self.newest:
                self.newest = record.version
                self.proposed(record)

        def noted(view: View) -> None:
            activated(view)
            if self.step == FIRST and view.id == self.newest:
                self.reach(BETWEEN)

        node.roster.follow, rounds_of(node)._view_active = followed, noted

    def proposed(self, record: QuorumRecord) -> None:
        if record.next is None:
            if self.step in (FIRST, BETWEEN):
                self.reach(SECOND_VIEW)
        elif self.step in (CHECK, FIRST, BETWEEN) and record.next.number > record.number:
            self.reach(FIRST)
        elif record.next.number > record.number:
            self.begin(self.asked, STEPS[1:])
        else:
            self.begin("grant votes" if record.next.expected > record.expected else "last man standing", STEPS[1:])

    def is_over(self) -> bool:
        serving = self.cluster.serving()
        done = {number for number, node in serving.items() if node.view.id >= self.newest}
        return self.step == SECOND_VIEW and any(done >= set(serving[number].view.nodes) for number in done)

    # -- the faults

    async def strike(self, delay: Nanoseconds) -> None:
        await self.sim.wait_until(self.sim.now + delay)
        cluster = self.cluster
        numbers = [each for each in cluster.numbers if each in cluster.files and each not in cluster.broken]
        if not numbers:
            return
        scope = faults.Scope([f"n{each}" for each in numbers], ("corrald",) * 3 + cluster.programs)
        drawn = self.draw(self.rng.choice(self.kinds), scope)
        where = f"{self.kind} | {self.step}" if self.step and not self.is_over() else "no change | -"
        self.met[f"{where} | {type(drawn[0]).__name__}"] += 1
        self.sim.note(f"a fault meets {where}")
        await faults.inject(self.sim, [faults.Timed(0, self.length(fault), fault) for fault in drawn])

    def length(self, fault: faults.Fault) -> Nanoseconds:
        seconds = (5.0, 15.0, 30.0) if isinstance(fault, StuckWrite) else (0.2, 1.5, 5.0, 15.0)
        return round(self.rng.choice(seconds) * self.rng.uniform(0.5, 1.5) * SECOND)

    def draw(self, kind: type, scope: faults.Scope) -> list[faults.Fault]:
        """A hypervisor that halts a machine halts its watchdog too, and a lease without a power switch needs a clock
        that runs. The guide rules out both."""
        cluster = self.cluster
        impossible = {
            faults.Partition: len(scope.machines) < 2,
            faults.Blackout: bool(cluster.broken),
            faults.Halt: WATCHDOG in cluster.agents,
        }
        fault = (faults.Kill if impossible.get(kind) else kind).drawn(self.rng, scope)
        if isinstance(fault, faults.LoseState):
            return [self.forgetting([int(name[1:]) for name in scope.machines])]
        if isinstance(fault, StuckWrite):
            victim = fault.outage.machine
            others = [name for name in scope.machines if name != victim]
            if others and self.rng.random() < 0.4:
                return [fault, faults.Partition([victim], others, False)]
            loses = self.rng.random() < 0.4
            return [fault, self.forgetting([int(victim[1:])]) if loses else faults.Kill(victim, "corrald")]
        if isinstance(fault, faults.Halt) and RESERVATIONS in cluster.agents:
            fault.clock_stops = False
        if isinstance(fault, faults.Kill | faults.PowerCut) and self.rng.random() < 0.3:
            self.restore_file(int(fault.machine[1:]))
        return [fault]

    def forgetting(self, numbers: list[NodeId]) -> faults.Fault:
        """Only an operator can help when a quorum has lost its memory. That ends a run, so it is rare."""
        nodes = self.cluster.oracle.nodes
        for number, before in list(self.forgetful.items()):
            if nodes.get(number) is not before and self.cluster.settled():
                del self.forgetful[number]
        remembering = {number for number, node in nodes.items() if node.roster.record} - set(self.forgetful)
        records = list(self.possible_records())
        spare = [each for each in numbers if all(record.quorate(remembering - {each}) for record in records)]
        victim = self.rng.choice(spare or numbers)
        if not spare and self.rng.random() < 0.7:
            return faults.Kill(f"n{victim}", "corrald")
        self.hopeless |= not spare
        self.forgetful[victim] = nodes.get(victim)
        return LoseState(f"n{victim}", "corrald")

    def possible_records(self) -> Iterator[QuorumRecord]:
        """Yields the records that the nodes hold, and those that a coordinator may have proposed."""
        cluster = self.cluster
        wanted = [record_of(each) for each in self.wanted if each.version >= cluster.config.version]
        for number, node in cluster.oracle.nodes.items():
            if number in cluster.numbers and (record := node.roster.record) is not None:
                members = () if node.view is None else node.view.nodes
                for side in (*record.sides, *(quorum.successor(record, each) for each in wanted)):
                    yield from (side, quorum.grown(side, members))
                    if side.quorate(set(members)):
                        yield quorum.shrunk(side, members)

    def restore_file(self, number: NodeId) -> None:
        """A backup brings back the oldest cluster.toml that has this node."""
        old = next(config for _, config in sorted(self.cluster.versions.items()) if number in config.node_ids)
        self.sim.note(f"n{number} gets the file of version {old.version}")
        self.cluster.files[number].data = dumps(old).encode()
