"""What a start, a rest, a failure and a join cost with more hosts and datastores, counted on simulated nodes.

    python -m tests.costs.hosts 3x1 32x1 8x8       hosts x datastores; writes these rows into bench/costs.md

bench/costs.md describes the method.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple
from unittest import mock

from corral.api.gfs import ROOT
from corral.base.errors import ClusterError
from corral.base.hostfiles import MountedDisk
from corral.base.reservations import Reservation
from corral.base.time import MICROSECOND, MILLISECOND, SECOND
from corral.base.world import World
from corral.config.fence import reservation_fencing
from corral.gfs.tools import mkfs
from corral.participant.endpoint import native_endpoint
from corral.participant.filesystem.mount import NativeMount
from corral.participant.participant import Participant
from tests.costs import table
from tests.costs.rig import fixed_latencies
from tests.simulator import harness
from tests.simulator.connection import SimConnection
from tests.simulator.disk import DiskOperation
from tests.simulator.machine import Machine
from tests.simulator.network import SimDatagramSocket
from tests.simulator.registrations import Registrations
from tests.simulator.simulation import Simulation
from tests.simulator.units import SimLun
from tests.simulator.watchdog import SimWatchdog
from tests.support.mounts.files import CALLER
from tests.support.nodes import nodes
from tests.support.nodes.keyed import Keyed

MIB = 1 << 20
LUN_SIZE = 8 << 30
JOURNAL_BLOCKS = 8192  # This is the default for a large LUN.
GIGABIT = 110 * MIB  # bytes a second
DEFAULT_TIMERS = {"DETECT": 2 * SECOND, "RECOVER": 10 * SECOND, "DISK_TIMEOUT": 60 * SECOND}
REST_SECONDS = 5  # two periods of the proof of the disk
STEP = 10 * MILLISECOND


class Cost(NamedTuple):
    """The sums over all hosts."""

    seconds: float
    mib_read: float
    messages: int
    datagrams: int


class Growth(NamedTuple):
    start: Cost
    rest: Cost
    failure: Cost
    join: Cost


class Hosts(Keyed, nodes.Cluster):
    """Each host mounts each LUN, in a process of its own. `seen` has the counts so far."""

    def __init__(self, sim: Simulation, count: int, luns: list[SimLun], seen: Counter[str]) -> None:
        self.seen = seen
        self.mounts: dict[tuple[int, str], tuple[Any, Any]] = {}  # process and filesystem, by host and program
        self.programs = ("corrald", *(lun.name for lun in luns))
        super().__init__(sim, count, None, luns=luns)

    def fence_config(self) -> Any:
        return reservation_fencing(self.numbers, self.lun.name)

    def install(self, number: int) -> Machine:
        machine = self.make_machine(number)
        self.watchdogs[number] = SimWatchdog(machine)
        machine.install("corrald", self.corrald(number))
        for lun in self.luns:
            machine.install(lun.name, lambda world, lun=lun: self._mount(world, machine, number, lun))
        return machine

    async def _mount(self, world: World, machine: Machine, number: int, lun: SimLun) -> int:
        paths = self.paths
        while True:
            participant = Participant(world, paths.socket, paths.participants, native_endpoint, purpose="mount")
            try:
                await participant.open()
                break
            except ClusterError:  # corrald has not started yet
                participant.close()
                await asyncio.sleep(0.2)
        participant.disk = MountedDisk(lun.device.name, lun.number)
        filesystem = await NativeMount(world, participant, await world.disk(lun.device.name)).open(None)
        self.mounts[number, lun.name] = machine.running(lun.name), filesystem
        raise AssertionError(f"a mount of host {number} has ended: {await participant.lost}")

    def _serve(self, hosts: int) -> bool:
        gates = [fs.volume.locks.table.gate_closed for process, fs in self.mounts.values() if process.alive]
        return gates == [False] * hosts * len(self.luns)

    async def _measure(self, *goals: Callable[[], bool], after: int = SECOND) -> Cost:
        """Returns the time until the goals were reached in turn, and the counts until `after` later."""
        begun = self.sim.now
        self.seen.clear()
        for is_reached in goals:
            while not is_reached():
                assert self.sim.now < begun + 300 * SECOND, "the hosts do not serve"
                await self.sim.wait_until(self.sim.now + STEP)
        seconds = (self.sim.now - begun) / SECOND
        await self.sim.wait_until(self.sim.now + after)
        return Cost(seconds, self.seen["bytes read"] / MIB, self.seen["messages"], self.seen["datagrams"])

    async def story(self) -> Growth:
        count = len(self.numbers)
        start = await self._measure(lambda: self._serve(count))
        await self.sim.wait_until(self.sim.now + 2 * SECOND)
        rest = await self._measure(after=REST_SECONDS * SECOND)
        for lun in self.luns:
            process, filesystem = self.mounts[count, lun.name]
            await process.call(filesystem.mknod(ROOT, b"synced", 0o100644, 0, CALLER))
            await process.call(filesystem.fsyncdir(ROOT, 0, data_only=False))
        last = self.sim.machines[f"n{count}"]
        last.power_cut()
        failure = await self._measure(lambda: not self._serve(count - 1), lambda: self._serve(count - 1))
        last.boot()
        self.relaunch()
        join = await self._measure(lambda: self._serve(count))
        return Growth(start, rest, failure, join)


def _meters(seen: Counter[str]) -> list[Any]:
    """Returns patches that count, and that let the requests to a LUN share its bandwidth."""
    free_at: Counter[str] = Counter()
    send_datagram, send = SimDatagramSocket.send, SimConnection.send

    def begin(operation: DiskOperation) -> None:
        scheduler, lun = operation.device.environment.scheduler, operation.device.name
        seen["bytes read"] += 0 if operation.writes else operation.bytes
        free_at[lun] = max(free_at[lun], scheduler.now) + operation.bytes * SECOND // GIGABIT
        scheduler.after(free_at[lun] - scheduler.now + operation.latency(), operation.carry_out)

    def counted_datagram(*arguments: Any) -> Any:
        seen["datagrams"] += 1
        return send_datagram(*arguments)

    def counted(connection: SimConnection, messages: Any) -> None:
        seen["messages"] += len(messages)
        send(connection, messages)

    return [
        mock.patch.object(DiskOperation, "begin", begin),
        mock.patch.object(SimDatagramSocket, "send", counted_datagram),
        mock.patch.object(SimConnection, "send", counted),
    ]


def measure(hosts: int, datastores: int, journal_blocks: int = JOURNAL_BLOCKS) -> Growth:
    seen: Counter[str] = Counter()

    async def body(sim: Simulation) -> Growth:
        world, luns = sim.machine(99, hosts=("outside",)).attach("administrator").world, []
        for index in range(datastores):
            device = sim.disk(f"/dev/lun{index}", LUN_SIZE)
            disk, name = await world.disk(device.name), f"data{index}"
            await mkfs.format(world, disk, cluster="corral", name=name, journals=hosts, journal_blocks=journal_blocks)
            luns.append(SimLun(device, 8 + index, Registrations(Reservation.ALL_REGISTRANTS)))
        return await Hosts(sim, hosts, luns, seen).story()

    knobs = fixed_latencies()
    knobs.disk_low = knobs.disk_high = 500 * MICROSECOND
    knobs.store_low = knobs.store_high = 2 * MILLISECOND
    with ExitStack() as stack:
        for patch in (*_meters(seen), mock.patch.multiple(nodes, **DEFAULT_TIMERS)):
            stack.enter_context(patch)
        return harness.run(1, body, knobs=knobs).result


def row_of(hosts: int, datastores: int, growth: Growth) -> str:
    cells = [f"{cost.seconds:.2f} · {cost.mib_read:,.0f} · {cost.messages:,}" for cost in growth]
    at_rest = growth.rest.mib_read * 1024, growth.rest.messages, growth.rest.datagrams
    cells[1] = " · ".join(f"{count / REST_SECONDS:,.0f}" for count in at_rest)
    return f"| {hosts} | {datastores} | {' | '.join(cells)} |"


if __name__ == "__main__":
    for size in sys.argv[1:]:
        hosts, datastores = map(int, size.split("x"))
        print(row := row_of(hosts, datastores, measure(hosts, datastores)), flush=True)
        table.write_growth(row)
