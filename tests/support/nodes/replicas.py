"""The replicated dictionary and the job queue on whole simulated nodes, in programs that outlive their corrald.

    python -m tests.simulator tests.support.nodes.replicas:faults SEED [--nasty] [--trace FILE]

`restarts` only stops and starts corralds: one, one after the other, or all at once. No program dies there, so no change
may be lost. `faults` also kills, pauses and separates. A history is then judged for each *line* of the ledger, and each
program must be notified when its line changes.

  REPLICA-1  the calls of the dictionary are linearizable
  REPLICA-2  no program passes to another line without ChangesLost
  REPLICA-3  `get` returns no value that was replaced more than `max_age` ago
  REPLICA-4  after the faults every program makes calls again
  REPLICA-5  no job is lost, added twice, done twice, or ended by another worker than its last taker
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from corral.base.errors import ClusterError, LockLost, NotMember, OutcomeUnknown
from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import World
from corral.cluster import Cluster as Connection
from corral.recipes import ChangesLost, Jobs, SharedDict
from tests.simulator.simulation import Simulation
from tests.support.models.checker import NotLinearizable, Operation, check
from tests.support.nodes.nodes import DETECT, PATHS, Cluster, Violation
from tests.support.nodes.recipes import one_fault

STEPS: Final = 5
KEYS: Final = ("a", "b")
MAX_AGE: Final = 2.0
PATIENCE: Final = 20.0
WAIT_MAX: Final = 120 * SECOND
ANY: Final = "any"  # the value of a key at the beginning of a later line
UNSEEN: Final = "unseen"  # stands for each value that no call has returned

Line = tuple[int, ...]


class Key:
    """set(value), read() -> value, replace((old, new)) -> bool."""

    def __init__(self, first: str) -> None:
        self.first = first

    def start(self) -> str:
        return self.first

    def step(self, state: str, operation: Operation) -> str | None:
        if operation.kind == "set":
            return str(operation.argument)
        if operation.kind == "read":
            return operation.result if state in (ANY, operation.result) else None
        old, new = operation.argument
        if operation.returned is None or operation.result:
            return new if state in (ANY, old) else None
        return state if state != old else None

    def same(self, operation: Operation) -> Hashable:
        return operation.kind, operation.argument


class Take(NamedTuple):
    line: Line
    job: str
    token: int
    attempts: int


class Records:
    """The calls of all programs in true time. A call of unknown outcome has no line."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.calls: dict[str, tuple[Line, Operation]] = {}
        self.gets: list[tuple[Line, str, str, int]] = []  # key, value, time
        self.puts: dict[str, Line] = {}
        self.takes: list[Take] = []
        self.done: list[Take] = []
        self.ending: set[str] = set()  # jobs with a `done` that was not refused
        self.progress: dict[tuple[NodeId, str], int] = defaultdict(int)  # when its last good call began
        self.left: dict[NodeId, tuple[Line, int]] = {}  # the last length of the queue
        self.lines: dict[str, list[Line]] = {"dict": [], "jobs": []}
        self.count = 0
        self.draining = False

    def name(self) -> str:
        self.count += 1
        return f"v{self.count}"

    def judge(self) -> int:
        self.judge_gets()
        self.judge_jobs()
        operations = [operation for _, operation in self.calls.values()]
        seen = {each.result for each in operations if each.kind == "read"}
        seen |= {each.argument[0] for each in operations if each.kind == "replace"}

        def unknown(each: Operation) -> Operation:
            if each.kind == "set":
                return each if each.argument in seen else each._replace(argument=UNSEEN)
            return each

        pending = [unknown(each) for line, each in self.calls.values() if not line and each.kind != "read"]
        for index, line in enumerate(self.lines["dict"]):
            history = [each for its, each in self.calls.values() if its == line]
            try:
                check(Key(ANY if index else ""), history + pending)
            except NotLinearizable as error:
                raise Violation(f"REPLICA-1 {error}") from None
        return len(operations) + len(self.gets) + len(self.puts) + len(self.takes)

    def judge_gets(self) -> None:
        written: dict[tuple[Line, str], dict[str, Operation]] = defaultdict(dict)
        for line, each in self.calls.values():
            if line and each.kind != "read" and each.result is not False:
                written[line, each.key][each.argument if each.kind == "set" else each.argument[1]] = each
        for line, key, value, time in self.gets:
            writes, limit = written[line, key], time - 1.05 * MAX_AGE * SECOND
            if value in writes:
                ended = writes[value].returned or 0
                for each in writes.values():
                    if each.called > ended and (each.returned or 0) < limit:
                        raise Violation(f"REPLICA-3 get returns {value} at {time / SECOND} after {each}")

    def judge_jobs(self) -> None:
        takes: dict[tuple[Line, str], list[Take]] = defaultdict(list)
        for take in self.takes:
            takes[take.line, take.job].append(take)
        for (_, job), its in takes.items():
            if len({take.attempts for take in its}) < len(its):
                raise Violation(f"REPLICA-5 job {job} was in the queue twice: {its}")
        for take in self.done:
            if any(other.token > take.token for other in takes[take.line, take.job]):
                raise Violation(f"REPLICA-5 {take} was done, and is not the last of {takes[take.line, take.job]}")
        last = self.lines["jobs"][-1]
        if lost := [job for job, line in self.puts.items() if line == last and job not in self.ending]:
            raise Violation(f"REPLICA-5 the queue is empty, and {lost} were never done")


class Watched:
    """One recipe of one program, and the line in which its calls have returned."""

    def __init__(self, records: Records, node: NodeId, kind: str, recipe: Any) -> None:
        self.records, self.node, self.kind, self.recipe = records, node, kind, recipe
        self.notified = self.line

    @property
    def line(self) -> Line:
        line: Line = self.recipe._replica._kept.books.line
        if line not in self.records.lines[self.kind]:
            self.records.lines[self.kind].append(line)
        return line

    async def call(self, work: Callable[[], Awaitable[Any]], *, reports: bool = True) -> tuple[Line, Any]:
        """Returns an empty line for a call during which the line has changed."""
        begun, before = self.records.sim.now, self.line
        try:
            result = await work()
        except ChangesLost:
            self.notified = self.line
            raise
        if self.line != before:
            return (), result
        if reports and before != self.notified:
            raise Violation(f"REPLICA-2 a call on node {self.node} returns in line {before}, after {self.notified}")
        self.records.progress[self.node, self.kind] = begun
        return before, result


class Program:
    def __init__(self, records: Records, world: World, node: NodeId) -> None:
        self.records, self.world, self.node, self.rng = records, world, node, world.rng
        self.known = dict.fromkeys(KEYS, "none")

    async def run(self) -> None:
        connection = Connection(PATHS.socket)
        while True:
            try:
                await connection._open_in(self.world)
                shared = await SharedDict.open(connection, "d", patience=PATIENCE, max_age=MAX_AGE)
                break
            except ClusterError:
                await self.pause(300)
        self.dict = Watched(self.records, self.node, "dict", shared)
        while not hasattr(self, "jobs"):
            with suppress(ClusterError):
                jobs = await Jobs.open(connection, "j", patience=PATIENCE)
                self.jobs = Watched(self.records, self.node, "jobs", jobs)
        await asyncio.gather(*map(self.again, (self.use_key, self.get, self.put, self.work)))

    async def again(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            with suppress(ClusterError):
                await step()
            await self.pause(200)

    async def pause(self, most_ms: int) -> None:
        await self.world.sleep_until(self.world.now() + self.rng.randrange(1, most_ms) * MILLISECOND)

    def timeout(self) -> float | None:
        return self.rng.choice((0.0005, 2.0)) if self.rng.random() < 0.03 else None

    async def use_key(self) -> None:
        records, shared, key, name = self.records, self.dict.recipe, self.rng.choice(KEYS), self.records.name()
        kind, timeout = self.rng.choice(("set", "read", "read", "replace")), self.timeout()
        old = self.known[key]
        argument, work = {
            "set": (name, lambda: shared.set(key, name, timeout=timeout)),
            "read": (None, lambda: shared.read(key, "", timeout=timeout)),
            "replace": ((old, name), lambda: shared.replace(key, old, name, timeout=timeout)),
        }[kind]
        operation = Operation(str(self.node), key, kind, argument, records.sim.now, None)
        records.calls[name] = (), operation
        try:
            line, result = await self.dict.call(work)
        except OutcomeUnknown:
            return
        except ClusterError:
            del records.calls[name]  # it has had no effect, so no call may return its value
            return
        if line:
            records.calls[name] = line, operation._replace(returned=records.sim.now, result=result)
        if kind == "read" and result:
            self.known[key] = result

    async def get(self) -> None:
        key = self.rng.choice(KEYS)

        async def work() -> Any:
            return self.dict.recipe.get(key, "")

        with suppress(NotMember):
            line, value = await self.dict.call(work)
            self.records.gets.append((line, key, value, self.records.sim.now))

    async def put(self) -> None:
        records, jobs = self.records, self.jobs.recipe
        if records.draining:
            records.left[self.node] = await self.jobs.call(jobs.length)
            return
        name = records.name()
        records.puts[name], _ = await self.jobs.call(lambda: jobs.put(name, timeout=self.timeout()))
        await self.pause(200)

    async def work(self) -> None:
        records = self.records
        line, job = await self.jobs.call(lambda: self.jobs.recipe.take(timeout=self.timeout() or 1.0))
        take = Take(line or self.jobs.line, job.data, job.token, job.attempts)
        records.takes.append(take)
        await self.pause(4000 if self.rng.random() < 0.05 else 60)
        if self.rng.random() < 0.15:
            await job.give_back()
            return
        first = take.job not in records.ending
        records.ending.add(take.job)
        try:
            line, _ = await self.jobs.call(lambda: job.done(timeout=self.timeout()), reports=False)
        except LockLost:
            if first and all(other == take or other.job != take.job for other in records.takes):
                records.ending.discard(take.job)
            return
        if line == take.line:
            records.done.append(take)


class Replicas(Cluster):
    """A program runs on each of the `homes`."""

    def __init__(self, sim: Simulation, records: Records, homes: list[NodeId]) -> None:
        self.records, self.homes = records, homes
        super().__init__(sim, 3, None)

    def attached(self, number: NodeId) -> Any:
        async def main(world: World) -> int:
            await (Program(self.records, world, number).run() if number in self.homes else world.future())
            return 1

        return main

    async def whole(self) -> None:
        """Waits until the nodes are together, and every program has made new calls."""
        sim, since = self.sim, self.sim.now
        kinds = [(node, kind) for node in self.homes for kind in ("dict", "jobs")]
        while stuck := [each for each in kinds if self.records.progress[each] <= since] or not self.settled():
            if sim.now > since + WAIT_MAX:
                raise Violation(f"REPLICA-4 after {WAIT_MAX // SECOND} s these make no calls: {stuck}")
            await self.keep_running(sim.now + SECOND // 2)

    async def restart(self, numbers: list[NodeId]) -> None:
        """Stops these corralds within a short time, and starts them again."""
        sim = self.sim
        for number in numbers:
            if (node := self.oracle.living().get(number)) is not None:
                sim.machines[f"n{number}"].note("fault: corrald stops")
                node.world.spawn(node.leave(), "leave")
            await sim.wait_until(sim.now + sim.rng.choice((1, 30, 400)) * MILLISECOND)
        await sim.wait_until(sim.now + sim.rng.randrange(SECOND // 2, 3 * SECOND))
        while not self.settled():
            await self.keep_running(sim.now + SECOND // 10)

    async def restart_some(self) -> None:
        rng = self.sim.rng
        numbers = rng.sample(self.numbers, rng.randint(1, 3))
        for together in [numbers] if rng.random() < 0.5 else [[number] for number in numbers]:
            await self.restart(together)

    async def hurt(self) -> None:
        sim = self.sim
        fault = one_fault(sim, tuple(f"n{n}" for n in self.numbers))
        sim.machines["n1"].note(f"fault: {fault}")
        fault.begin(sim)
        await sim.wait_until(sim.now + sim.rng.randrange(DETECT // 10, 4 * DETECT))
        if sim.rng.random() < 0.3:
            await self.restart_during_a_fault()
        fault.end(sim)

    async def restart_during_a_fault(self) -> None:
        if (node := self.oracle.living().get(self.sim.rng.choice(self.numbers))) is not None:
            node.world.spawn(node.leave(), "leave")
        await self.sim.wait_until(self.sim.now + self.sim.rng.randrange(2 * DETECT))


async def run(sim: Simulation, *, gentle: bool) -> dict[str, int]:
    records = Records(sim)
    cluster = Replicas(sim, records, sim.rng.sample((1, 2, 3), sim.rng.choice((1, 2, 2, 3))))
    programs = set()
    for _ in range(STEPS):
        await cluster.whole()
        programs |= {sim.machines[f"n{node}"].running("worker") for node in cluster.homes}
        await sim.wait_until(sim.now + sim.rng.randrange(SECOND))
        await (cluster.restart_some() if gentle or sim.rng.random() < 0.2 else cluster.hurt())
    await cluster.keep_running(sim.now + 6 * SECOND)
    await cluster.whole()
    records.draining = True
    await cluster.whole()
    until = sim.now + WAIT_MAX
    records.left.clear()
    while not any(length == 0 for _, length in records.left.values()):
        if sim.now > until:
            raise Violation(f"REPLICA-5 no worker gets the last jobs: {records.left}")
        await cluster.keep_running(sim.now + SECOND)
    programs |= {sim.machines[f"n{node}"].running("worker") for node in cluster.homes}
    lines = max(map(len, records.lines.values()))
    if lines > 1 and len(programs) == len(cluster.homes):
        raise Violation(f"REPLICA-2 a loss is reported although no program has died: {records.lines}")
    return {"operations": records.judge(), "faults": STEPS, "lines": lines}


async def restarts(sim: Simulation) -> dict[str, int]:
    return await run(sim, gentle=True)


async def faults(sim: Simulation) -> dict[str, int]:
    return await run(sim, gentle=False)
