"""A simulated machine: power, clock, boot id, and everything that its processes share (state directories, sockets,
pages).

Power: on -> off (`power_cut`: processes and memory are lost, state directories stay) -> on (`boot`: new boot id, new
clock, installed programs start). `halt` is a hypervisor that pauses the machine: no process runs and packets wait. The
clock stops too, unless `clock_stops` is False.
"""

from typing import Final, NamedTuple

from corral.base.ids import NodeId
from tests.simulator.disk import SimDevice
from tests.simulator.local import SimLocal, SimLocalListener
from tests.simulator.loop import SimHandle, SimLoop
from tests.simulator.network import Fabric, SimNetwork
from tests.simulator.process import BareMachine, Environment, Main, Process
from tests.simulator.programs import ParticipantList, Program, SimProcesses
from tests.simulator.store import StateDirectory
from tests.simulator.world import SimWorld

USER: Final = 1000


class InstalledProgram(NamedTuple):
    """A program that `boot` and `launch` start."""

    main: Main
    at_boot: bool
    uid: int


class Site(NamedTuple):
    """The things that the machines of one simulation share."""

    environment: Environment
    network: Fabric
    disks: dict[str, SimDevice]
    programs: dict[str, Program]
    body: SimLoop  # the loop of attached processes
    started: list[Process]  # all processes that have had a loop of their own


class Machine(BareMachine):
    """Made by `Simulation.machine`."""

    def __init__(self, site: Site, name: str, node: NodeId, hosts: tuple[str, ...]) -> None:
        super().__init__(site.environment, name, node, hosts)
        self.sockets: dict[str, SimLocalListener] = {}
        self.states: dict[str, StateDirectory] = {}
        self.has_carrier = True  # The machine only reports this. A partition stops its traffic.
        self._site = site
        self._installed: dict[str, InstalledProgram] = {}
        self._participant_lists: dict[str, ParticipantList] = {}
        self._halt_stopped_clock = False

    # --- processes ---

    def start(
        self,
        name: str,
        main: Main,
        *,
        node: NodeId | None = None,
        cluster: str = "corral",
        state: str | None = None,
        uid: int = USER,
    ) -> Process:
        """Starts a new process that runs `main(world)`. `node` and `cluster` are the names in its certificate.
        Processes with the same `state` (by default their name) share a state directory, one after the other."""
        assert self.powered, f"{self.name} is off"
        process = Process(self, name, loop=None, node=node, cluster=cluster, state=state or name, uid=uid)
        self._give_world(process)
        if self.halted:
            process.loop.hold()
        self._site.started.append(process)
        process.run_main(main)
        return process

    def attach(
        self,
        name: str,
        *,
        node: NodeId | None = None,
        cluster: str = "corral",
        state: str | None = None,
        uid: int = USER,
    ) -> Process:
        """A process without a program, for a test that uses its World from the simulation's body. It shares the event
        loop and clock rate of the body, and cannot be paused."""
        process = Process(self, name, loop=self._site.body, node=node, cluster=cluster, state=state or name, uid=uid)
        self._give_world(process)
        return process

    def _give_world(self, process: Process) -> None:
        site = self._site
        network, local = SimNetwork(site.network, process), SimLocal(site.network, process, self.sockets)
        processes = SimProcesses(process, self, site.programs)
        process.world = SimWorld(process, network, local, processes, self.state(process.state), site.disks)

    def install(self, name: str, main: Main, *, at_boot: bool = True, uid: int = USER) -> None:
        """Defines a program for `launch` and `boot`."""
        self._installed[name] = InstalledProgram(main, at_boot, uid)

    def launch(self, name: str) -> Process:
        installed = self._installed[name]
        return self.start(name, installed.main, uid=installed.uid)

    def running(self, name: str) -> Process | None:
        """The living process of this name that was started last."""
        found = None
        for process in self.processes.values():
            if process.program == name and process.alive and process.machine is self:
                found = process
        return found

    def slow_no_more(self, factor: int) -> None:
        """Operations under way start again at the new speed: a flush that is 500 times slower could outlast the run."""
        self.slownesses.remove(factor)
        for _, process in sorted(self.processes.items()):
            for operation in list(process.operations):
                operation.begin()

    def participant_list(self, path: str) -> ParticipantList:
        if path not in self._participant_lists:
            self._participant_lists[path] = ParticipantList(self, path)
        return self._participant_lists[path]

    def state(self, name: str) -> StateDirectory:
        if name not in self.states:
            self.states[name] = StateDirectory(name)
        return self.states[name]

    # --- power and time ---

    def power_cut(self) -> None:
        if not self.powered:
            return
        self.note("power cut")
        self.powered = False
        self.halted = False
        for process in list(self.processes.values()):
            process.vanish()
        for state in self.states.values():
            state.power_cut()
        self.sockets.clear()
        self.pages.clear()

    def boot(self) -> None:
        """Restores the power; programs installed with `at_boot` start."""
        if self.powered:
            return
        self.powered = True
        self._power_on()
        self.note("booted")
        self._site.network.booted(self)
        for name, installed in self._installed.items():
            if installed.at_boot:
                self.launch(name)

    def halt(self, *, clock_stops: bool = True) -> None:
        """The hypervisor pauses this machine."""
        if not self.powered or self.halted:
            return
        self.note("halted by its hypervisor")
        self.halted = True
        self._halt_stopped_clock = clock_stops
        scheduler = self.environment.scheduler
        if clock_stops:
            self.clock.waiting = list(scheduler.take_timers(self.clock))
            self.clock.freeze(scheduler.now)
        for process in self.processes.values():
            if process.owns_loop:
                process.loop.hold()

    def unhalt(self) -> None:
        if not self.halted:
            return
        self.note("runs again")
        self.halted = False
        scheduler = self.environment.scheduler
        if self._halt_stopped_clock:
            self.clock.thaw(scheduler.now)
            self._set_again(self.clock.waiting)
            self.clock.waiting = []
        for process in self.processes.values():
            if process.owns_loop:
                process.loop.release()

    def set_drift(self, ppm: int) -> None:
        """Makes this machine's clock gain `ppm` microseconds a second from now on."""
        self._ppm = ppm
        if self.clock.frozen or not self.powered:
            return
        self.note(f"clock drifts by {ppm} ppm")
        timers = self.environment.scheduler.take_timers(self.clock)
        self.clock.set_rate(self.environment.scheduler.now, ppm)
        self._set_again(timers)

    def _set_again(self, timers: list[SimHandle]) -> None:
        scheduler = self.environment.scheduler
        for handle in timers:
            if not handle.cancelled():
                scheduler.push(max(self.clock.virtual(handle.local), scheduler.now), handle)

    def jump_wall_clock(self, by_ns: int) -> None:
        """An operator sets the date."""
        self.note(f"wall clock set by {by_ns} ns")
        self.wall_offset_ns += by_ns

    # --- state ---

    def lose_state(self, name: str) -> None:
        """An operator deletes this state directory."""
        self.note(f"state directory {name} deleted")
        self.state(name).delete()

    def lose_participant_lists(self) -> None:
        """Deletes the files. The processes that were listed keep their locks, which no other process can see."""
        self._participant_lists.clear()
