"""Reservations of the simulated disks: the paths of each machine to a device, and the commands on them.

A command is an operation of its process, like a write. It waits in a silence, and is carried out after its process was
killed. The writes of a machine use any of its working paths, as multipath does.

An array can hold writes that it has accepted. It then behaves as LIO does: PREEMPT AND ABORT removes the key at once,
and is answered when the held writes of the victim have landed.
"""

import asyncio
import errno
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, final

from corral.base.reservations import Conflict, KeyList, Reservation, Unsupported
from corral.base.world import World
from tests.simulator.disk import DiskOperation, SimDevice
from tests.simulator.faults import Scope
from tests.simulator.machine import Machine
from tests.simulator.process import Process
from tests.simulator.registrations import Login, Registrations

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation


@final
class SimLun:
    """A device with reservations, which participants name by `number`. `dead` has the paths that fail. `hanging` has
    those on which commands wait. With `relogs`, a path gets another login at each boot. `held` has the machines whose
    writes the array holds, each with the steps that follow when it continues."""

    def __init__(self, device: SimDevice, number: int, keys: Registrations, *, paths: int = 2) -> None:
        self.device: Final = device
        self.number: Final = number
        self.name: Final = f"naa.{number:016x}"
        self.keys: Final = keys
        self.relogs = False
        self.paths: defaultdict[str, list[str]] = defaultdict(lambda: [f"path{each}" for each in range(paths)])
        self.dead: set[tuple[str, str]] = set()
        self.hanging: dict[tuple[str, str], list[DiskOperation]] = {}
        self.held: dict[str, list[Callable[[], None]]] = {}
        self._machines: dict[str, Machine] = {}
        device.admits, device.holds = self._admits, self._holds

    def login(self, machine: str, path: str) -> Login:
        known = self._machines.get(machine)
        return Login(machine, path, int(known.boot_id[:8], 16) if known is not None and self.relogs else 0)

    def connect(self, machine: Machine) -> None:
        self._machines[machine.name] = machine

    def _admits(self, machine: str) -> bool:
        paths = self.paths[machine]
        working = [path for path in paths if (machine, path) not in self.dead and (machine, path) not in self.hanging]
        return self.keys.admits(self.login(machine, self.device.rng.choice(working or paths)))

    def _holds(self, operation: DiskOperation) -> bool:
        def land() -> None:
            if operation in operation.process.operations:  # otherwise a power cut has decided its effect
                operation.take_effect()
                operation.complete(None)

        steps = self.held.get(operation.process.machine.name)
        if steps is not None:
            steps.append(land)
        return steps is not None


class _Command(DiskOperation):
    writes = False

    def __init__(self, lun: SimLun, process: Process, path: str, effect: Callable[[Login], Any]) -> None:
        super().__init__(lun.device, process)
        self._lun = lun
        self._path = process.machine.name, path
        self._effect = partial(effect, lun.login(*self._path))
        self._conflict: Conflict | None = None
        self.result: Any = None

    def carry_out(self) -> None:
        if self._path in self._lun.hanging:
            self._lun.hanging[self._path].append(self)
        else:
            super().carry_out()

    def is_reachable(self) -> bool:
        return super().is_reachable() and self._path not in self._lun.dead

    def take_effect(self) -> None:
        try:
            self.result = self._effect()
        except Conflict as conflict:
            self._conflict = conflict

    def complete(self, error: OSError | None) -> None:
        self.device.environment.scheduler.after(self.latency(), super().complete, error or self._conflict)


class _Abort(_Command):
    """The result of its effect is the list of the machines that have lost a key."""

    def complete(self, error: OSError | None) -> None:
        for machine in self.result or ():
            if steps := self._lun.held.get(machine):
                steps.append(partial(self.complete, error))
                return
        super().complete(error)


@final
class SimUnit:
    """Implements `Unit` for one process."""

    def __init__(self, lun: SimLun, process: Process) -> None:
        self._lun = lun
        self._process = process
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def name(self) -> str:
        return self._lun.name

    async def paths(self) -> tuple[str, ...]:
        return tuple(self._lun.paths[self._process.machine.name])

    async def _send(self, path: str, effect: Callable[[Login], Any], kind: type[_Command] = _Command) -> Any:
        turn = self._turns[path]
        await turn.acquire()
        command = kind(self._lun, self._process, path, effect)
        task = asyncio.ensure_future(command.submit(0))
        task.add_done_callback(lambda task: (turn.release(), task.cancelled() or task.exception()))  # type: ignore[func-returns-value]
        await asyncio.shield(task)
        return command.result

    async def read(self, path: str) -> KeyList:
        found: KeyList = await self._send(path, self._lun.keys.read)
        return found

    async def register(self, path: str, key: int) -> None:
        await self._send(path, partial(self._lun.keys.register, key=key))

    async def replace(self, path: str, old: int, new: int) -> None:
        await self._send(path, partial(self._lun.keys.replace, old=old, new=new))

    async def reserve(self, path: str, key: int) -> None:
        await self._send(path, partial(self._lun.keys.reserve, key=key))

    async def preempt(self, path: str, key: int, victim: int, reservation: Reservation) -> None:
        await self._send(path, partial(self._lun.keys.preempt, key=key, victim=victim), _Abort)

    async def clear(self, path: str, key: int) -> None:
        await self._send(path, partial(self._lun.keys.clear, key=key))


@final
class SimUnits:
    """Implements `Units` for the process of `world`."""

    def __init__(self, luns: Sequence[SimLun], machine: Machine, world: World) -> None:
        self._units = {lun.number: SimUnit(lun, machine.processes[world.process.me.pid]) for lun in luns}
        for lun in luns:
            lun.connect(machine)

    async def below(self, device_number: int) -> tuple[SimUnit, ...]:
        if device_number not in self._units:
            raise Unsupported(errno.EOPNOTSUPP, "it has no reservations")
        return (self._units[device_number],)

    async def named(self, name: str) -> SimUnit | None:
        return next((unit for unit in self._units.values() if unit.name == name), None)


# --- faults --------------------------------------------------------------------------------------------------------


class PathFault:
    """One path of a machine fails or hangs, or a new one appears and stays."""

    def __init__(self, lun: SimLun, machine: str, kind: str) -> None:
        self.lun = lun
        self.machine = machine
        self.kind = kind
        self._path = machine, "path0"

    @classmethod
    def drawn(cls, rng: Random, scope: Scope, lun: SimLun) -> "PathFault":
        return cls(lun, rng.choice(scope.machines), rng.choice(("fails", "hangs", "appears")))

    def __str__(self) -> str:
        return f"a path of {self.machine} to {self.lun.name} {self.kind}"

    def begin(self, sim: "Simulation") -> None:
        paths = self.lun.paths[self.machine]
        if self.kind == "appears":
            paths.append(f"path{len(paths)}")
        elif self.kind == "fails":
            self.lun.dead.add(self._path)
        else:
            self.lun.hanging.setdefault(self._path, [])

    def end(self, sim: "Simulation") -> None:
        self.lun.dead.discard(self._path)
        for command in self.lun.hanging.pop(self._path, []):
            command.begin()


class HeldWrites:
    """The array accepts the writes of a machine, and carries them out only when the fault ends."""

    def __init__(self, lun: SimLun, machine: str) -> None:
        self.lun = lun
        self.machine = machine

    def __str__(self) -> str:
        return f"{self.lun.name} holds the writes of {self.machine}"

    def begin(self, sim: "Simulation") -> None:
        self.lun.held.setdefault(self.machine, [])

    def end(self, sim: "Simulation") -> None:
        for step in self.lun.held.pop(self.machine, []):
            step()


class LostKeys:
    """The array restarts without its keys."""

    def __init__(self, lun: SimLun) -> None:
        self.lun = lun

    def __str__(self) -> str:
        return f"{self.lun.name} loses its keys"

    def begin(self, sim: "Simulation") -> None:
        self.lun.keys.lose()

    def end(self, sim: "Simulation") -> None:
        """Does nothing, because only the cluster restores the keys."""
