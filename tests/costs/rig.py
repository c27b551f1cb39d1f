"""Simulated nodes with mounts, and a meter for their work.

Each mount has the real FUSE session, filesystem and lock manager, below the simulated kernel. Network and disk have
fixed latencies, so that a count changes only with the work that it counts.
"""

import asyncio
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple
from unittest import mock

import corral
from corral.base.time import MICROSECOND, MILLISECOND, Instant
from corral.gfs.tools.mkfs import JOURNAL_MAX, JOURNAL_MIN
from tests.simulator import harness
from tests.simulator.disk import DiskFlush, DiskOperation, DiskRead, DiskWrite
from tests.simulator.kernel import SimKernel
from tests.simulator.knobs import Knobs
from tests.simulator.simulation import Simulation
from tests.support.mounts import mountpoints
from tests.support.mounts.files import DEVICE, SIZE, prepare
from tests.support.mounts.handover_rows import count_messages
from tests.support.mounts.lasting import Calls
from tests.support.mounts.restarts import RestartCluster

SOURCES = str(Path(corral.__file__).parent)
SETTLE_NS = 200 * MILLISECOND
LATENCY_NS = 100 * MICROSECOND  # of a message, a read and a write

Work = Callable[[], Awaitable[None]]
Span = tuple[Instant, Instant]  # the begin and the end of a request or a message


class Datastore(NamedTuple):
    size: int
    journal_blocks: int


SMALL = Datastore(SIZE, JOURNAL_MIN)
LARGE = Datastore(8 << 30, JOURNAL_MAX)  # It has the default journals and resource groups of a real LUN.


class Costs(NamedTuple):
    """The sums over all mounts, and then the lengths of the longest chains."""

    requests: int
    messages: int
    reads: int
    writes: int
    flushes: int
    calls: int
    transfers_in_series: int
    disk_requests_in_series: int
    messages_in_series: int


def in_series(spans: Iterable[Span], until: Instant) -> int:
    """Returns the length of the longest chain of spans that do not overlap, and that have ended by `until`."""
    length = free_from = 0
    for begin, end in sorted(spans, key=lambda span: span[1]):
        if free_from <= begin and end <= until:
            length, free_from = length + 1, end
    return length


class Rig(RestartCluster):
    """`one` and `two` make system calls on the nodes 1 and 2. `seen` has the counts so far."""

    one: Calls
    two: Calls

    def __init__(self, sim: Simulation, nodes: int) -> None:
        super().__init__(sim, nodes, busy=0)
        self.kinds = ()
        self.seen: Counter[str] = Counter()
        self._spans: defaultdict[str, list[Span]] = defaultdict(list)
        self._loops: set[asyncio.AbstractEventLoop] = set()
        self._is_counted: dict[CodeType, bool] = {}

    def server(self, node: int) -> mountpoints.Server:
        return self.points[node].kernel.server

    async def _settle(self) -> None:
        """Waits for the work that the mounts have left for later, so that it counts for the row that caused it."""
        await self.sim.wait_until(self.sim.now + SETTLE_NS)
        for server in map(self.server, self.points):
            if server.process.alive:
                await server.process.call(server.native.filesystem.volume.journal.commit())

    async def measure(self, row: Row) -> Costs:
        await self.run_until(self.is_whole, "the mounts")
        points = self.points[1], self.points[2]
        self.one, self.two = (Calls(point.kernel, point.machine.attach("program")) for point in points)
        work = await row.prepare(self)
        await self._settle()
        self._loops = {self.server(node).process.loop for node in self.points}
        for point in self.points.values():
            count_messages(point.kernel.server.native._participant, self.seen)
            self._time_messages(point.kernel.server.native._participant.comm)
            self._count_requests(point.kernel)
        with mock.patch.object(DiskOperation, "submit", self._counted(DiskOperation.submit)):
            sys.setprofile(self._count_call)
            try:
                await work()
                ended = self.sim.now
                await self._settle()
            finally:
                sys.setprofile(None)
        transfers = self._spans["reads"] + self._spans["writes"]
        return Costs(
            *(self.seen[name] for name in ("requests", "messages", "reads", "writes", "flushes", "calls")),
            in_series(transfers, ended),
            in_series(transfers + self._spans["flushes"], ended),
            in_series(self._spans["messages"], ended),
        )

    def _time_messages(self, comm: Any) -> None:
        send = comm.send

        def timed(*message: Any) -> None:
            self._spans["messages"].append((self.sim.now, self.sim.now + LATENCY_NS))
            send(*message)

        comm.send = timed

    def _count_requests(self, kernel: Any) -> None:
        take = kernel.take

        def counted() -> bytes:
            self.seen["requests"] += 1
            return take()

        kernel.take = counted

    def _counted(self, submit: Callable[..., Any]) -> Callable[..., Any]:
        names = {DiskRead: "reads", DiskWrite: "writes", DiskFlush: "flushes"}

        async def counted(operation: DiskOperation, length: int) -> None:
            name = names[type(operation)]
            self.seen[name] += 1
            await submit(operation, length)
            self._spans[name].append((operation.submitted, self.sim.now))

        return counted

    def _count_call(self, frame: FrameType, event: str, _argument: object) -> None:
        """Counts the calls of corral's functions in the processes of the mounts. A coroutine that resumes is one."""
        if event != "call":
            return
        code = frame.f_code
        if (is_counted := self._is_counted.get(code)) is None:
            is_ours = code.co_filename.startswith(SOURCES) and not code.co_filename.startswith(f"{SOURCES}/sim/")
            is_counted = self._is_counted[code] = is_ours
        if is_counted and asyncio._get_running_loop() in self._loops:
            self.seen["calls"] += 1


Prepare = Callable[[Rig], Awaitable[Work]]  # It makes the files of a row, and returns the work that is counted.


class Row(NamedTuple):
    prepare: Prepare
    datastore: Datastore
    nodes: int


def fixed_latencies() -> Knobs:
    knobs = Knobs()
    knobs.latency_low = knobs.latency_high = knobs.disk_low = knobs.disk_high = LATENCY_NS
    knobs.loopback_low = knobs.loopback_high = 20 * MICROSECOND
    knobs.flush_low = knobs.flush_high = 500 * MICROSECOND
    return knobs


def count(row: Row, seed: int = 1) -> Costs:
    async def body(sim: Simulation) -> Costs:
        sim.disk(DEVICE, row.datastore.size)
        world = sim.machine(99, hosts=("outside",)).attach("administrator").world
        await prepare(sim, world, row.datastore.journal_blocks)
        return await Rig(sim, row.nodes).measure(row)

    with (
        mock.patch.object(mountpoints, "check_passed_blocks"),  # This checker calls corral's code.
        mock.patch.object(SimKernel, "_trip", return_value=10 * MICROSECOND),
        mock.patch.object(DiskWrite, "complete", DiskOperation.complete),  # Otherwise some answers come late.
    ):
        return harness.run(seed, body, knobs=fixed_latencies()).result
