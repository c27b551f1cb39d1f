"""The units that this node watches: those below the devices of its participants, and those that the configuration
and the quorum record name."""

import asyncio
import errno
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, final

from corral.base.reservations import Unit, Units, Unsupported
from corral.base.time import Instant, Nanoseconds, to_seconds
from corral.base.world import World
from corral.cman.timing import Timing
from corral.fence import race
from corral.node.fencing.keys.watch import LOOK_NS, UnitWatch
from corral.node.supervision.participants import Local
from corral.node.supervision.supervisor import Supervisor


@final
class UnitTable:
    """Keeps a watch for each unit that this node uses, while it is `enabled`. `named` has the units that it uses
    without a filesystem. `make_watch(unit, looked)` starts a watch."""

    def __init__(
        self,
        world: World,
        units: Units,
        timing: Timing,
        supervisor: Supervisor,
        make_watch: Callable[[Unit, Callable[[], None]], UnitWatch],
    ) -> None:
        self.watches: Final[dict[str, UnitWatch]] = {}  # by the name of the unit
        self.enabled = False
        self.named: frozenset[str] = frozenset()
        self._timing = timing
        self._world = world
        self._units = units
        self._supervisor = supervisor
        self._make_watch = make_watch
        self._below: dict[int, tuple[str, ...]] = {}  # the units of each device
        self._unguarded: dict[int, str] = {}  # the reason for each device that has a part without reservations
        self._wanted: list[int] = []  # the devices whose admission is under way
        self._searched: frozenset[str] = frozenset()  # the named units that were looked for
        self._given_up: dict[str, Instant | None] = {}  # units that were named, and since when this node resigns there
        self._reconfigured = asyncio.Event()
        self._looked = asyncio.Event()
        self._finding: asyncio.Task[None] | None = None

    def configure(self, named: Collection[str], *, enabled: bool) -> None:
        if (self.named, self.enabled) == (frozenset(named), enabled):
            return
        self._given_up.update(dict.fromkeys(self.named.difference(named).intersection(self.watches)))
        self.named, self.enabled = frozenset(named), enabled
        self._reconfigured.set()
        if self._finding is None:
            self._finding = self._world.spawn(self._find_units(), "keys: find the units")
        self._supervisor.release_starts()

    async def close(self) -> None:
        if self._finding is not None:
            self._finding.cancel()
        for watch in list(self.watches.values()):
            await watch.close()

    # -- finding

    async def _find_units(self) -> None:
        """Starts and ends the watches of units, once a second. A mounted volume may be extended to another unit."""
        while True:
            self._reconfigured.clear()
            if not self.enabled:
                self._below.clear()
                self._unguarded.clear()
            for number in sorted({disk.number for local in self.writers for disk in local.disks}):
                try:
                    await self.find_below(number)
                except Unsupported as error:
                    self._unguarded[number] = str(error)
                except OSError:
                    continue  # the paths are gone, and the known units stay
            named = self.named
            for name in sorted(name for name in named if name not in self.watches or self._given_up.get(name)):
                with suppress(OSError):
                    if (unit := await self._units.named(name)) is not None:
                        self._watch(unit)
            self._searched = named
            for name, watch in list(self.watches.items()):
                states = [local.disk_state for local in self.users_of(name) if not local.dying]
                watch.note_conflict(any(state is not None and state.error == errno.EBADE for state in states))
                if not self._is_needed(name) and self._may_close(watch):
                    self._given_up.pop(name, None)
                    await self.watches.pop(name).close()
            with suppress(TimeoutError):
                async with asyncio.timeout(to_seconds(LOOK_NS)):
                    await self._reconfigured.wait()

    def _may_close(self, watch: UnitWatch) -> bool:
        """On a former deciding disk this node first gives up its right to win (CMAN-15). That disk may have failed, so
        the wait ends after `recover`."""
        if watch.name not in self._given_up:
            return watch.is_idle
        if watch.has_open_change:
            return False
        since = self._given_up[watch.name]
        if since is None:
            since = self._given_up[watch.name] = self._world.now()
            watch.step, watch.done = race.resign, None
            watch.wake()
        return watch.done is race.resign or self._world.now() > since + self._timing.recover_ns

    async def find_below(self, number: int) -> None:
        """Watches the units of a device. Raises Unsupported or another OSError."""
        self._below[number] = tuple(self._watch(unit).name for unit in await self._units.below(number))
        self._unguarded.pop(number, None)

    @contextmanager
    def wanting(self, number: int) -> Iterator[None]:
        """Keeps the watches of a device that has no user yet."""
        self._wanted.append(number)
        try:
            yield
        finally:
            self._wanted.remove(number)

    def _watch(self, unit: Unit) -> UnitWatch:
        if self._given_up.get(unit.name) is not None and unit.name in self.watches:  # It is needed again.
            self._given_up[unit.name] = self.watches[unit.name].step = self.watches[unit.name].done = None
        if unit.name not in self.watches:
            self.watches[unit.name] = self._make_watch(unit, self._has_looked)
        return self.watches[unit.name]

    def _is_needed(self, unit: str) -> bool:
        wanted = any(unit in self._below.get(number, ()) for number in self._wanted)
        return unit in self.named or wanted or bool(self.users_of(unit))

    # -- questions

    @property
    def writers(self) -> list[Local]:
        """Returns the participants that need keys."""
        return [local for local in self._supervisor.locals.values() if local.has_files and self.enabled]

    def is_known(self, local: Local) -> bool:
        """Returns whether the units of a writer were found. They are not at first if it was admitted without keys."""
        return bool(local.disks) and all(disk.number in self._below for disk in local.disks)

    def watches_of(self, numbers: Sequence[int]) -> list[UnitWatch]:
        names = {name for number in numbers for name in self._below.get(number, ())}
        return [self.watches[name] for name in sorted(names & self.watches.keys())]

    def users_of(self, unit: str) -> list[Local]:
        """Returns the participants that may write to the unit, also those that were killed and are not gone."""
        return [
            local
            for _, local in sorted(self._supervisor.locals.items())
            if local.has_files and any(unit in self._below.get(disk.number, ()) for disk in local.disks)
        ]

    def why_unguarded(self, local: Local) -> str:
        for disk in local.disks:
            if reason := self._unguarded.get(disk.number):
                return f"a part of {disk.path} is not guarded, because {reason}: move its data to a guarded disk"
        return ""

    @property
    def lacks_named(self) -> bool:
        return bool((self._searched & self.named).difference(self.watches))

    def why_no_unit(self) -> str:
        if missing := sorted(self.named.difference(self.watches)):
            return f"this node has no path to disk {missing[0]}: log in to its storage, or rescan"
        return "this node has no filesystem, so it knows no disk"

    # -- waiting for looks

    def _has_looked(self) -> None:
        looked, self._looked = self._looked, asyncio.Event()
        looked.set()
        self._supervisor.release_starts()

    async def next_look(self) -> None:
        await self._looked.wait()

    async def until(self, condition: Callable[[], bool], limit_ns: Nanoseconds) -> bool:
        """Tests the condition after each look at any unit. Returns whether it became true within the limit."""
        with suppress(TimeoutError):
            async with asyncio.timeout(to_seconds(limit_ns)):
                while not condition():
                    await self.next_look()
        return condition()
