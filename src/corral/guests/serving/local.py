"""Observes this host: its guests in libvirt, its mounts, and whether it has what the protection needs. It never uses a
datastore, so it goes on while one hangs."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple, final

import msgspec
from msgspec.structs import replace

import corral
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.adapters.ledger import Entry, Ledger
from corral.guests.adapters.qemu import Qemus
from corral.guests.pure.records import (
    EVACUATION_S,
    PAUSED,
    Domain,
    End,
    Finding,
    GuestReport,
    LocationHistory,
    Records,
    Runner,
    needs_watchdog,
)
from corral.snapshots.definition import Copy, image_digests

LIBVIRT_S: Final = 15  # libvirt counts as hanging after this time.
GRACE_SHARE: Final = 5 / 6  # A planned restart may take this share of the time after which the keeper halts guests.
ARM_S: Final = 10  # A start waits at most this long for the keeper.
RETRY_IO_S: Final = 10
HANG_NS: Final = 5_000_000_000  # A disk hangs if a request has waited for this time.
ASK_S: Final = 1
NO_OPTIONS: Final = "its mount of the datastore {} lacks the options rw,lost=kill,grace={}"
HALTED: Final = "its host has lost the cluster network and the LUN, and has halted it until the record can be written"
HANGS: Final = "the LUN of the datastore {} does not answer this host"
GUEST_HANGS: Final = "its disks hang, because the LUN of the datastore {} does not answer its host"
UNHALTED: Final = "its host had lost the cluster network and the LUN, and could not keep it halted"

log = logging.getLogger("corral.guests")


class Machine(NamedTuple):
    """The settings and the facts of this machine. `clock` includes suspensions, and is the same in all processes.
    `devices` returns the device number of each mount point of corral. An empty `address` stands for that of the node,
    and an empty `uri` for qemu+ssh to the address. The guests have `evacuation` seconds to leave a host that shuts
    down."""

    datastore: str
    boot: str
    memory: int
    isolation: int
    uri: str
    clock: Callable[[], float]
    time_of_day: Callable[[], float]
    devices: Callable[[], dict[str, str]]
    qemus: Qemus
    address: str = ""
    evacuation: int = EVACUATION_S


class Observation(NamedTuple):
    """The guests in the libvirt of this host by UUID, and the report about them for the other hosts."""

    guest_report: GuestReport | None  # This is None if libvirt has not answered.
    domains: dict[str, Domain]


class _Disk(msgspec.Struct, frozen=True):
    """An item of corrald's answer to the question `disks`. `waited_ns` is the age of its oldest open request."""

    filesystem: str
    waited_ns: int = 0


@final
class LocalHost:
    """Tracks the guests, the mounts and the cluster state of this host. `entries` has the guests that may run here.
    `promise` is the last known state of the keeper process, and `locations` ends with the datastore of the records.
    `hanging` has the datastores whose disks do not answer. libvirt has last answered at the time of day
    `answered_at`."""

    def __init__(self, cluster: corral.Cluster, hypervisor: Hypervisor, ledger: Ledger, machine: Machine) -> None:
        self._cluster: Final = cluster
        self._hypervisor: Final = hypervisor
        self._ledger: Final = ledger
        self._machine: Final = machine
        self.entries: Final = ledger.entries()
        self.state = corral.HostState(has_lease=False, isolated=0, proofs=(), standby=False)
        self.promise = ledger.promise()
        self.protected = ledger.protected()
        self.locations = ledger.locations(machine.datastore)
        self.mounts: dict[str, corral.Mount] = {}  # This has the mounts that have not failed, by their datastores.
        self._datastores: dict[str, str] = {}  # This has the same ones by their device numbers.
        self.usable_datastores: tuple[str, ...] = ()  # These have the mount options that protected guests need.
        self._grace_max: Final = int(machine.isolation * GRACE_SHARE)
        self._table: dict[str, str] = {}
        self._search_is_due = True
        self.confirmations: dict[str, float] = {}
        self.unhalted_in = ledger.unhalted_in()
        self._io_errors: dict[str, str] = {}
        self.seen = Observation(None, {})
        self._libvirt_problem = "its libvirt has not answered yet"
        self.answered_at = 0.0
        self.hanging: frozenset[str] = frozenset()
        self._needs: dict[str, tuple[str, ...]] = {}  # This has the datastores of each protected guest.
        self._failed: set[str] = set()
        self._failed_at: Final[dict[str, float]] = {}  # The last failure of each datastore was found at this time.
        self._examined_ends: dict[str, Entry] = {}

    async def read_state(self) -> None:
        self.state = await self._cluster.host()
        self.promise = self._ledger.promise()
        self.hanging = await self._find_hanging()

    async def _find_hanging(self) -> frozenset[str]:
        disks = msgspec.convert(await self._cluster.ask("disks"), list[_Disk])
        return frozenset(each.filesystem for each in disks if each.waited_ns >= HANG_NS)

    def hang_of(self, datastores: Iterable[str]) -> str:
        """Returns a sentence about a guest with these datastores if one of them hangs, or ""."""
        names = sorted(self.hanging.intersection(datastores))
        return GUEST_HANGS.format(names[0]) if names else ""

    async def unless_hanging[T](self, datastores: Iterable[str], work: Callable[[], Awaitable[T]]) -> T:
        """Returns the result of `work`, which needs the records and these datastores. Raises OSError with the cause if
        the records are not mounted, and as soon as one of these LUNs hangs."""
        needed, task = {self.locations[-1], *datastores}, None
        try:
            while not (hanging := needed & await self._find_hanging()) and self.locations[-1] in self.mounts:
                task = task or asyncio.ensure_future(work())
                if (await asyncio.wait([task], timeout=ASK_S))[0]:
                    break
            if task is not None and task.done():
                return task.result()
            cause = HANGS.format(min(hanging)) if hanging else self.lack_of(self.locations[-1])
            raise OSError(f"{cause}; see `corral health`")
        finally:
            if task is not None:
                task.cancel()

    def needs_mounts(self) -> bool:
        """Returns whether `find_mounts` must run although corrald has reported no change. That is so if the kernel's
        mount table has changed, or if the last search for guests on failed mounts has timed out. It is also so while a
        mount is marked as failed, because corrald may not report a quick recovery."""
        return self._search_is_due or self._table != self._machine.devices()

    async def find_mounts(self) -> None:
        """Reads the mounts, and kills each guest that has a file open on a failed mount (GUEST-7). Usually the mount
        option `lost=kill` has killed those guests already."""
        began, mounts = self._machine.clock(), await self._cluster.mounts()
        self._note_failures(mounts)
        devices = self._table = self._machine.devices()
        failed = {devices[each.path] for each in mounts if each.state == "failed" and each.path in devices}
        self.mounts = {each.filesystem: each for each in mounts if each.state != "failed" and each.path in devices}
        self.usable_datastores = tuple(name for name in sorted(self.mounts) if self._has_options(self.mounts[name]))
        earlier, self._datastores = self._datastores, {devices[each.path]: name for name, each in self.mounts.items()}
        self._search_is_due |= bool(failed) or not earlier.keys() <= self._datastores.keys()
        if not self._search_is_due:
            return
        entries = [each for each in self.entries.values() if each.boot == self._machine.boot and each.since < began]
        with suppress(TimeoutError):
            async with asyncio.timeout(LIBVIRT_S):
                names = [each.name for each in entries]
                lost = await self._machine.qemus.with_failed_files(names, self._datastores.keys(), failed)
                for entry in [each for each in self.entries.values() if each.name in lost and each.since < began]:
                    self.kill(entry.name, self._mount_failure(entry) or "its mount has failed")
                self._search_is_due = bool(failed)

    def _note_failures(self, mounts: Iterable[corral.Mount]) -> None:
        failed = {each.filesystem for each in mounts if each.state == "failed"}
        self._failed_at.update(dict.fromkeys(failed - self._failed, self._machine.clock()))
        self._failed = failed

    def _mount_failure(self, entry: Entry) -> str:
        """Returns a sentence if a mount that a guest needs has failed since its start, or ""."""
        names = [name for name in entry.datastores if self._failed_at.get(name, entry.since) > entry.since]
        return f"its mount of the datastore {names[0]} has failed" if names else ""

    async def _find_causes(self) -> dict[str, str]:
        """Returns the reason for each guest that corral has killed. libvirt reports a crash if the keeper or a failed
        mount has done that, and can be faster than corrald's report of the failure."""
        boot = self._machine.boot
        ended = {
            uuid: it for uuid, it in self.entries.items() if (it.boot, it.end, it.cause) == (boot, End.CRASHED, "")
        }
        if new := {uuid: entry for uuid, entry in ended.items() if self._examined_ends.get(uuid) != entry}:
            with suppress(corral.ClusterError, TimeoutError):
                async with asyncio.timeout(ASK_S):
                    self._note_failures(await self._cluster.mounts())
                self._examined_ends = ended
        for uuid, entry in new.items():
            cause = UNHALTED if self.promise.killed.get(uuid) == entry.since else self._mount_failure(entry)
            if cause and self.entries.get(uuid) is entry:
                self._put(uuid, replace(entry, cause=cause))
        return {uuid: entry.cause for uuid, entry in self.entries.items() if entry.cause}

    def kill(self, name: str, reason: str) -> bool:
        """Kills the QEMU of a guest, and returns whether there was one."""
        if is_killed := self._machine.qemus.kill(name):
            log.error("the guest %r is killed, because %s", name, reason)
            for uuid, entry in list(self.entries.items()):
                if entry.name == name and not entry.cause:
                    self._put(uuid, replace(entry, cause=reason))
        return is_killed

    def misses_qemu(self, uuid: str) -> bool:
        """Returns whether libvirt reports a guest as running although its pid file leads to no QEMU process. The keeper
        could not halt such a guest."""
        domain = self.seen.domains.get(uuid)
        return domain is not None and domain.is_up and not self._machine.qemus.exists(domain.name)

    def working(self) -> dict[str, str]:
        """Returns the mount point of each datastore that works."""
        return {name: each.path for name, each in self.mounts.items() if each.state == "working"}

    def places(self) -> dict[str, str]:
        """Maps each working mount point, including bind mounts, to the name of its datastore."""
        known = self._datastores
        return {path: known[device] for path, device in self._machine.devices().items() if device in known}

    def _has_options(self, mount: corral.Mount) -> bool:
        options = dict(each.partition("=")[::2] for each in mount.options)
        return options.get("lost") == "kill" and "rw" in options and int(options.get("grace", 120)) <= self._grace_max

    def lack_of(self, datastore: str) -> str:
        """Returns the reason why protected guests cannot use a datastore here, or ""."""
        if datastore not in self.mounts:
            others = f", but only of {', '.join(sorted(self.mounts))}" if self.mounts else ""
            return f"it has no working mount of the datastore {datastore}{others}"
        return "" if datastore in self.usable_datastores else NO_OPTIONS.format(datastore, self._grace_max)

    def problems(self) -> Iterator[str]:
        """Yields the reasons why this host cannot run protected guests."""
        yield from filter(None, (self.lack_of(self.locations[-1]), self._libvirt_problem))
        if self.locations[-1] in self.hanging:
            yield HANGS.format(self.locations[-1])
        if needs_watchdog(self.state.proofs) and not (self.promise.ends_after or self.promise.can_arm):
            yield f"not all of its fence methods switch it off, and {self.promise.problem or 'it has no watchdog'}"

    def findings(self) -> Iterator[Finding]:
        """Yields findings about the guests of this host that are halted, or paused by a fault."""
        if self.promise.halted:
            yield Finding(PAUSED, HALTED, tuple(sorted(self.promise.halted.values())))
        for datastore in sorted(self.hanging):
            entries = (self.entries[uuid] for uuid in self.active())
            if names := sorted(each.name for each in entries if datastore in each.datastores):
                yield Finding(PAUSED, GUEST_HANGS.format(datastore), tuple(names))
        for name, error in self._io_errors.items():
            yield Finding(PAUSED, f"{error}, and it continues when that cause is removed", (name,))
        for domain in (each for uuid, each in self.seen.domains.items() if each.pause and uuid in self.entries):
            yield Finding(PAUSED, f"{domain.pause}; corral neither continues nor restarts it", (domain.name,))

    async def observe(self) -> Observation:
        began, entries = self._machine.clock(), dict(self.entries)
        seen, problem = Observation(None, {}), ""
        try:
            async with asyncio.timeout(LIBVIRT_S):
                domains = await self._hypervisor.domains()
                self.promise = self._ledger.promise()
                for uuid in self.promise.halted.keys() & domains.keys():  # GUEST-1
                    domains[uuid] = domains[uuid]._replace(is_up=False)
                report, self.answered_at = self._guest_report(began, domains, entries), self._machine.time_of_day()
                seen = Observation(replace(report, causes=await self._find_causes()), domains)
                await self._hypervisor.check_hook()
        except (corral.ClusterError, TimeoutError) as error:
            problem = str(error) or f"its libvirt has not answered in {LIBVIRT_S} s"
        self.seen, self._libvirt_problem = seen, problem
        return seen

    async def report_guests(self) -> GuestReport | None:
        """Returns the report about the local guests that this host sends while it cannot write the records, or None if
        libvirt does not answer. The report identifies the images of each guest, so that no host restarts it from a
        former image (GUEST-4). After a reboot, the images come from libvirt's persistent definition."""
        guest_report, domains = await self.observe()
        entries, copies, images = dict(self.entries), dict[str, Copy](), {}
        if names := {uuid: domains[uuid].name for uuid in entries if uuid in domains}:
            with suppress(corral.ClusterError, TimeoutError):
                async with asyncio.timeout(LIBVIRT_S):
                    copies = await self._hypervisor.copies(names)
        for uuid, entry in entries.items():
            live, stored, *_ = copies.get(uuid, Copy(None, None))
            if used := live or (self._hypervisor.last_run(entry.name) if entry.boot == self._machine.boot else stored):
                images[uuid] = image_digests(used)
        return guest_report and replace(guest_report, images=images)

    def _guest_report(self, began: float, domains: dict[str, Domain], earlier: dict[str, Entry]) -> GuestReport:
        active = frozenset(uuid for uuid, domain in domains.items() if not domain.end)
        ends = {uuid: domain.end for uuid, domain in domains.items() if domain.end}
        for uuid, entry in earlier.items():  # This makes up for the events that were missed.
            if self.entries.get(uuid) is not entry or entry.boot != self._machine.boot:
                continue
            if uuid in active and domains[uuid].is_up:
                self.note_end(uuid, None)
            elif uuid not in active and not entry.end:
                self.note_end(uuid, ends.get(uuid, End.UNKNOWN))
        ends |= {uuid: End.EVACUATED for uuid, entry in self.entries.items() if entry.is_evacuated and uuid in ends}
        ends |= {uuid: entry.end for uuid, entry in self.entries.items() if entry.end}
        return GuestReport(began, active, ends)

    async def retry_io(self) -> None:
        """Regularly resumes the guests that are paused for an I/O error. QEMU pauses a guest again if the cause is
        still there. Runs until it is cancelled."""
        while True:
            errors = {}
            for uuid, domain in self.seen.domains.items():
                if domain.has_io_error and domain.is_up and uuid in self.entries:
                    errors[domain.name] = "a request of a disk has failed"
                    with suppress(corral.ClusterError, TimeoutError):
                        async with asyncio.timeout(LIBVIRT_S):
                            errors[domain.name] = await self._hypervisor.retry_io(uuid) or errors[domain.name]
            self._io_errors = errors
            await asyncio.sleep(RETRY_IO_S)

    def active(self) -> list[str]:
        """Returns the UUIDs of the protected guests that may be running here."""
        return [uuid for uuid, entry in self.entries.items() if entry.may_run(self._machine.boot)]

    async def shut_down(self, deadline: float, spared: Collection[str]) -> None:
        """Shuts the protected guests down before the host shuts down. A guest is skipped while it is in `spared`, which
        the caller may change. At the deadline all remaining guests are killed, which works even if libvirt hangs. It
        then returns at once, because a QEMU cannot end while its mount is paused (GUEST-11)."""
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline - self._machine.clock()):
                while active := self.active():
                    for uuid in (each for each in active if each not in spared):
                        self._note_evacuation(uuid)
                        with suppress(corral.ClusterError, TimeoutError):
                            async with asyncio.timeout(2):
                                await self._hypervisor.stop(uuid, force=False)
                    await asyncio.sleep(2)
        for uuid in self.active():
            self._note_evacuation(uuid)
            is_killed = self.kill(self.entries[uuid].name, "its host shuts down")
            self._put(uuid, replace(self.entries[uuid], end=End.EVACUATED, is_killed=is_killed))

    # -- the ledger

    def _note_evacuation(self, uuid: str) -> None:
        """A guest may obey only after this service has crashed, and must not count as stopped on purpose then."""
        if (entry := self.entries.get(uuid)) and not entry.is_evacuated:
            self._put(uuid, replace(entry, is_evacuated=True))

    def note_start(self, uuid: str, name: str, runner: Runner) -> None:
        """Notes in the ledger that a guest may run here. Raises OSError if that fails, because the keeper could not
        halt a guest without this entry."""
        datastores = self._needs.get(uuid, ())
        entry = Entry(name, runner.boot, runner.since, incarnation=runner.incarnation, datastores=datastores)
        self._ledger.put(uuid, entry)
        self.entries[uuid] = entry

    async def wait_guarded(self) -> None:
        """Waits until the keeper has armed the watchdog for a guest that `note_start` has added. It returns at once if
        the keeper has no watchdog, and raises TimedOut after ARM_S."""
        deadline = self._machine.clock() + ARM_S
        while (promise := self._ledger.promise()).can_arm and not promise.ends_after:
            if self._machine.clock() > deadline:
                raise corral.TimedOut("the service corral-guests has not armed its watchdog; restart that service")
            self._ledger.wake_keeper()
            await asyncio.sleep(0.01)
        self.promise = promise

    def note_confirmed(self, uuid: str, since: float) -> None:
        """Notes that the record of a halted guest was written after the time `since`, so that the keeper resumes the
        guest."""
        self.confirmations = {each: at for each, at in self.confirmations.items() if each in self.entries} | {
            uuid: since
        }
        self._ledger.set_confirmations(self.confirmations)
        self._ledger.wake_keeper()

    def note_locations(self, locations: LocationHistory) -> None:
        """Notes that the records have moved. Without the file, the next service learns that from the other hosts."""
        self.locations = locations
        log.info("the records are on the datastore %s", locations[-1])
        with suppress(OSError):
            self._ledger.set_locations(self._machine.datastore, locations)

    def note_incarnation(self, incarnation: int) -> None:
        """Stores the present incarnation of corrald in `unhalted_in`, unless a guest is halted. A higher incarnation
        later shows that this host has left the cluster since the halt."""
        if not self.promise.halted and incarnation != self.unhalted_in:
            self.unhalted_in = incarnation
            with suppress(OSError):
                self._ledger.set_unhalted_in(incarnation)

    def note_end(self, uuid: str, end: End | None) -> None:
        """Notes how a protected guest has ended. An `end` of None means that the guest runs. libvirt also reports
        that of a killed QEMU that still waits for its disk, so the end of such a guest stays (GUEST-11)."""
        if (entry := self.entries.get(uuid)) and not entry.is_killed:
            end = End.EVACUATED if end and entry.is_evacuated else end
            if entry.end != end:
                self._put(uuid, replace(entry, end=end))

    def follow(self, records: Records, read_at: float, node: int, active: Collection[str]) -> None:
        """Updates the ledger of this host from the records. It removes the entry of each guest that is not protected or
        has ended. It also stores the UUIDs of all protected guests, which the hook needs while the datastore is
        away."""
        if self.protected != (protected := {*records.guests, *records.damaged}):
            with suppress(OSError):
                self._ledger.set_protected(protected)
                self.protected = protected
        self._needs = {uuid: guest.definition.datastores for uuid, guest in records.guests.items()}
        for uuid, entry in list(self.entries.items()):
            guest = records.guests.get(uuid)
            is_needed = uuid in records.damaged or (guest is not None and (guest.runner_on(node) or uuid in active))
            is_needed = is_needed or uuid in self.promise.halted  # Without its entry, the keeper would continue it.
            if not is_needed and (entry.since < read_at or entry.boot != self._machine.boot):
                self._put(uuid, None)
            elif guest is not None and entry.datastores != self._needs[uuid]:
                self._put(uuid, replace(entry, datastores=self._needs[uuid]))

    def _put(self, uuid: str, entry: Entry | None) -> None:
        """Stores or removes an entry. It only logs an error, so that a full local disk does not hide the end of a
        guest."""
        try:
            self._ledger.put(uuid, entry)
        except OSError as error:
            log.error("the local notes about guests cannot be written: %s", error)
        self.entries.pop(uuid, None)
        if entry is not None:
            self.entries[uuid] = entry
