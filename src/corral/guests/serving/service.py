"""The service of one host. It passes the state of the guests and hosts to the engine, and carries out its decisions.

Only `_restart` and the starts use the records. If their datastore hangs, the other loops go on, and send the guest
report of this host to the other hosts, which then write the records for it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, final

from msgspec.structs import replace

import corral
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.adapters.ledger import Ledger
from corral.guests.adapters.store import Moved, Store
from corral.guests.pure import rules, status
from corral.guests.pure.activities import Activities, Activity
from corral.guests.pure.engine import Facts, Plan, Restarter
from corral.guests.pure.records import (
    NAME,
    OFF_PROOFS,
    Domain,
    End,
    Finding,
    Guest,
    Host,
    LocationHistory,
    Records,
    Runner,
    Wanted,
    floor_refusal,
)
from corral.guests.serving.checks import Checker, ClusterState
from corral.guests.serving.local import LocalHost, Machine, Observation
from corral.guests.serving.locations import keep_locations, kept_locations
from corral.guests.serving.peers import Peers
from corral.guests.serving.recorder import Recorder
from corral.guests.serving.summary import SummaryWriter
from corral.guests.serving.unprotected import UnprotectedGuests
from corral.snapshots.replicas.results import TEXT_MAX

IDLE_S: Final = 30  # The engine takes a step after this time, or after BUSY_S while a start is pending.
BUSY_S: Final = 1
MEDIA_ATTEMPTS: Final = 3  # After this number of failed starts, a CD that gives an error is left out.
STAMP_S: Final = 0.5
STATE_S: Final = 5
SETTLE_S: Final = 30
CONFIRMED_S: Final = 5  # The keeper acts on a confirmation within this time.
STUCK_S: Final = 10  # The datastore counts as hanging after this time.
VALID_S: Final = 60
IMAGE_LIST_S: Final = 60
TRIES: Final = 20  # A change of a record gets this number of tries if other hosts change it too.
NOT_READ: Final = "it has not read the records yet"

log = logging.getLogger("corral.guests")


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    event.clear()


@final
class Service:
    """Restarts protected guests, together with the services of the other hosts. `activities` has the work that is
    under way for each guest. After a drain, the host takes no guests until the time `drains_until`."""

    def __init__(
        self, cluster: corral.Cluster, hypervisor: Hypervisor, store: Store, ledger: Ledger, machine: Machine
    ) -> None:
        self._cluster: Final = cluster
        self.hypervisor: Final = hypervisor
        self.store: Final = store
        self.machine: Final = machine
        self.local: Final = LocalHost(cluster, hypervisor, ledger, machine)
        self.activities: Final = Activities()
        self.recorder: Final = Recorder(hypervisor, store, self.local, ledger, self.activities)
        self.checker: Final = Checker(hypervisor, store, self.local, self.recorder, machine.clock, self._cluster_state)
        self._unprotected: Final = UnprotectedGuests(cluster, hypervisor, store, self.local)
        self._due: Final = asyncio.Event()
        self.wake: Final = self._due.set
        self._summary: Final = SummaryWriter(cluster, self.local, machine.clock, self._cluster_state, self.wake)
        self._stepped: Final = asyncio.Event()
        self.joined: Final = asyncio.Event()
        self.peers: Final = Peers(cluster, self.datastore, self._due.set)
        self._engine: Final = Restarter()
        self._tasks: Final = asyncio.TaskGroup()
        self.records = Records({}, {})
        self._read_at = 0.0  # `records` was read at this time of day.
        self.drains_until = 0.0
        self._members: corral.Members
        self._publishing: asyncio.Task[None]
        self._incarnation = 0
        self._off: dict[int, int] = {}
        self._fencing: set[int] = set()
        self.snapshot_findings: tuple[Finding, ...] = ()
        self.move_findings: tuple[Finding, ...] = ()
        self._error = NOT_READ
        self._store_since: float | None = None  # The present call on the datastore began at this time.
        self._guests: tuple[status.GuestStatus, ...] | None = None  # It is None if other hosts report them.
        self.is_leaving = False
        self._has_left = False
        self._is_settled = False  # The last step has begun after `_has_left` was set, and has changed nothing.
        self._is_watching = True

    async def run(self, answer: Callable[[bytes], Coroutine[Any, Any, bytes]]) -> None:
        """Runs until it is cancelled. `answer` returns the reply to a request of an operator."""
        changes = self._cluster.changes()
        while not self._incarnation:
            self._saw(await anext(changes))
        self.joined.set()
        async with self._tasks as tasks:
            self._publishing = tasks.create_task(self._publish())
            loops = self._restart(), self._watch_libvirt(), self._watch_mounts(), self._watch_mount_table()
            checks = self.local.retry_io(), self.checker.watch_guests(), self.checker.watch_hosts()
            counts = self._summary.run(), self._unprotected.run(), self._unprotected.keep_status(self._members.me)
            for loop in (*loops, *checks, *counts, self._store_image_lists(), self.peers.run(answer)):
                tasks.create_task(loop)
            async for members in changes:
                self._saw(members)
            raise corral.NotMember("corrald has not come back")

    def _saw(self, members: corral.Members) -> None:
        self._members = members
        incarnations = {node.id: node.incarnation for node in members.nodes if node.incarnation is not None}
        self._incarnation = incarnations.get(members.me, self._incarnation)
        self._engine.saw(incarnations, is_quorate=members.quorate)
        self._note_fences(())
        self._due.set()

    def _note_fences(self, fences: Sequence[corral.Fenced]) -> None:
        """Remembers the hosts that were switched off. A fenced incarnation that is a member was not (FENCE-32)."""
        for fence in fences:
            if fence.proof in OFF_PROOFS:
                self._off[fence.node] = max(fence.incarnation, self._off.get(fence.node, 0))
        for node in self._members.nodes:
            if node.incarnation is not None and node.incarnation <= self._off.get(node.id, 0):
                self._off.pop(node.id, None)

    def label(self, node: int) -> str:
        return next((each.name for each in self._members.nodes if each.id == node and each.name), f"node {node}")

    def require_floor(self, nodes: Iterable[int]) -> None:
        """Raises ClusterError if the service corral-guests on one of these nodes is older than 0.5.0, the earliest
        release that may work beside this one (GUEST-12). A node whose service has not announced itself passes."""
        hosts = self.peers.hosts
        if reason := floor_refusal((hosts[node] for node in nodes if node in hosts), self.label):
            raise corral.ClusterError(reason)

    def is_member(self, node: int) -> bool:
        return any(each.id == node and each.incarnation is not None for each in self._members.nodes)

    def hosts_with(self, datastores: Iterable[str]) -> list[Host]:
        """Returns the hosts that can use the records and all these datastores."""
        needed, hosts = {*datastores}, (self.me, *self.peers.hosts.values())
        return [each for each in hosts if each.has_records and needed.issubset(each.datastores)]

    @property
    def datastore(self) -> str:
        """Returns the name of the datastore with the records."""
        return self.local.locations[-1]

    @property
    def me(self) -> Host:
        """Returns the state that this host announces to the others, without the report about its guests."""
        return self._host(self._error_of_records())

    @property
    def _has_records(self) -> bool:
        return not self._error_of_records() and self.store.mountpoint is not None

    def _error_of_records(self) -> str:
        is_stuck = self._store_since is not None and self.machine.clock() > self._store_since + STUCK_S
        return self._error or (f"its mount of {self.datastore} does not answer" if is_stuck else "")

    def _host(self, error: str) -> Host:
        now, node, local = self.machine.clock(), self._members.me, self.local
        others = sum(each.memory for uuid, each in local.seen.domains.items() if uuid not in self.records.guests)
        own = next((each.address for each in self._members.nodes if each.id == node), "").rpartition(":")[0]
        address = self.machine.address or own
        chores = self.snapshot_findings + self.move_findings + self.hypervisor.findings
        return Host(
            node, self.machine.boot, self._incarnation, self.machine.memory - others, local.usable_datastores,
            self.machine.uri or f"qemu+ssh://{address}/system", address, next(local.problems(), error),
            is_away=local.state.standby or self.is_leaving or now < self.drains_until,
            records=self.datastore, has_records=not error and self.store.mountpoint is not None,
            locations=local.locations, plans_restores=True,
            findings=(*local.findings(), *self.recorder.findings, *self.checker.findings, *chores),
        )  # fmt: skip

    def _cluster_state(self) -> ClusterState | None:
        return ClusterState(self._members.me, self.records, self.peers.hosts) if self._has_records else None

    def runner(self, since: float) -> Runner:
        ends_after = self.local.promise.ends_after if self._is_watching else 0
        return Runner(self._members.me, self.machine.boot, self._incarnation, since, ends_after, self._is_watching)

    def guest_changed(self, uuid: str, end: End | None) -> None:
        """Handles libvirt's event that a guest has ended. An `end` of None means that it has started or resumed."""
        self.local.note_end(uuid, end)
        self._due.set()
        self._stepped.set()

    async def _watch_libvirt(self) -> None:
        stamp = None
        while True:
            if stamp != (stamp := self.hypervisor.stamp()):
                self._due.set()
            await asyncio.sleep(STAMP_S)

    async def _publish(self) -> None:
        """Keeps the announcement and the status of this host up to date."""
        published: tuple[status.HostStatus | None, float] = None, 0
        looked_at = -float(STATE_S)
        while True:
            try:
                now = self.machine.clock()
                if now >= looked_at + STATE_S or (now >= looked_at + BUSY_S and not self.me.takes_guests):
                    looked_at = now
                    await self._look(self.local.read_state)
                guest_report = None if self._has_records else await self.local.report_guests()
                await self.peers.announce(replace(me := self.me, guest_report=guest_report))
                guests = self._guests if me.has_records else None
                shown = status.HostStatus(
                    me, self.peers.pid, guests or (), self._unprotected.guests,
                    libvirt_at=None if self.local.seen.guest_report else self.local.answered_at,
                    last_known=None if me.has_records else self._last_known(),
                    uuid_digests=self._uuid_digests() if guests else (), is_complete=guests is not None,
                )  # fmt: skip
                if me.problem and (published[0] is None or me.problem != published[0].host.problem) and not me.is_away:
                    log.warning("this host takes no guests: %r", me.problem)
                if shown != published[0] or self.machine.clock() >= published[1] + VALID_S / 3:
                    packed = status.pack(replace(shown, at=self.machine.time_of_day()))
                    await self._cluster.set_status(NAME, packed, valid=VALID_S)
                    published = shown, self.machine.clock()
            except corral.ClusterError as error:
                log.warning("the status of this host is not renewed: %s", error)
                await asyncio.sleep(STATE_S)
            await _wait(self._stepped, STATE_S if self.me.takes_guests else 2 * BUSY_S)

    def _uuid_digests(self) -> tuple[int, ...]:
        return tuple(sorted(map(status.uuid_digest, (*self.records.guests, *self.records.damaged))))

    def _last_known(self) -> status.LastKnown | None:
        """Returns the last known protected guests, unless another host can read the records. A former reporter
        always returns them, because that host may hang before it has reported them."""
        if self._guests is None and any(each.has_records for each in self.peers.hosts.values()):
            return None
        guests = (status.without_history(status.status_of(it, "", self.label)) for it in self.records.guests.values())
        running = (it.name for uuid, it in self.local.seen.domains.items() if it.is_up and uuid in self.local.entries)
        return status.LastKnown(self._read_at, tuple(guests), tuple(sorted(running)))

    async def _watch_mounts(self) -> None:
        while True:
            with suppress(corral.ClusterError):  # corrald may be unable to read the mount tables while a disk hangs.
                await self.local.read_state()
                async for _ in self._cluster.mount_changes():
                    await self._look(self.local.find_mounts)
                    self._stepped.set()
            await asyncio.sleep(BUSY_S)

    async def _watch_mount_table(self) -> None:
        while True:
            await asyncio.sleep(STATE_S)
            if self.local.needs_mounts():
                with suppress(corral.ClusterError):
                    await self._look(self.local.find_mounts)

    async def _store_image_lists(self) -> None:
        """Stores which images are in use here, regularly and after a change, so that an unused overlay or the image of
        another guest blocks no restart. A failed write is harmless, because the earlier image list stays true. None is
        written before the unprotected guests are known, because it would turn the search for copies off (GUEST-4)."""
        last, due = None, 0.0
        while True:
            await asyncio.sleep(STATE_S)
            image_list = replace(self.recorder.image_list, unprotected=self._unprotected.images)
            content = image_list.images, image_list.unprotected, self.datastore
            is_due = (image_list.images or image_list.unprotected) and (content != last or self.machine.clock() >= due)
            is_complete = image_list.unprotected is not None
            if is_due and is_complete and self._has_records and self.datastore not in self.local.hanging:
                last, due = content, self.machine.clock() + IMAGE_LIST_S
                with suppress(OSError):
                    await self.store.write_image_list(self._members.me, image_list)

    async def _look(self, observe: Callable[[], Awaitable[None]]) -> None:
        """Calls `observe`, and requests a step of the engine if the state of this host has changed."""
        before = self.me, self.local.promise.ends_after, self.store.mountpoint
        await observe()
        if self.local.state.standby:
            self.drains_until = 0  # The host takes guests again as soon as it is resumed.
        if self.store.mountpoint is None and self.datastore in self.local.mounts:
            self.find_records(await kept_locations(self._cluster, self.datastore))
        self.find_records(self.peers.locations)
        if before != (self.me, self.local.promise.ends_after, self.store.mountpoint) or self.recorder.suspicious:
            self._due.set()

    def find_records(self, locations: LocationHistory) -> None:
        """Points the store at the records. If `locations` is newer than the known one, they have moved (MOVE-4)."""
        if len(locations) > len(self.local.locations):
            self.local.note_locations(locations)
            self.peers.datastore = self.datastore
        mount = self.local.mounts.get(self.datastore)
        is_used = mount is not None and (not self.local.state.standby or self.local.entries)
        self.store.use(mount.path if mount and is_used else None, self.local.locations)

    async def abandon_records(self, lost: str, datastore: str, mountpoint: str) -> None:
        """Gives up the records of the guests on the datastore `lost`, and starts with no records on `datastore`. If
        another host has done that already, this service only follows it. Raises ClusterError and OSError."""
        self.find_records(await kept_locations(self._cluster, self.datastore))
        if self.datastore == lost:
            locations = await self.store.begin_on(datastore, mountpoint, self.local.locations)
            with suppress(corral.ClusterError):  # The SummaryWriter repeats this, and logs the error.
                await keep_locations(self._cluster, locations)
            self.find_records(locations)
        self._due.set()

    # -- the steps of the engine

    async def _restart(self) -> None:
        while True:
            is_busy, self._store_since = False, self.machine.clock()
            try:
                if self.store.mountpoint is None:
                    self._error = NOT_READ
                else:
                    is_busy = await self._step()
            except Moved as moved:
                self.find_records(moved.locations)
                self._due.set()
            except (OSError, corral.ClusterError) as error:
                self._error = f"it cannot use the records on {self.datastore}: {error}"
                is_busy = True
            self._store_since = None
            self._stepped.set()
            self._summary.stepped.set()
            await _wait(self._due, BUSY_S if is_busy else IDLE_S)

    async def _step(self) -> bool:
        """Runs one step of the engine, and returns whether the next one should follow soon. libvirt is asked after the
        records are read, and a change is stored only if its record is still the same. So no observation overwrites a
        newer one."""
        read_at, starting, had_left = self.machine.clock(), self.activities.guests(Activity.START), self._has_left
        records = self.records = await self.store.read()
        self._read_at = self.machine.time_of_day()
        self._settle_hook(records)
        if self._members.active and self._engine.needs_write(records.guests.values()):
            await self.store.probe_write()
            self._engine.wrote(self.machine.clock())
        self._store_since = None
        seen = await self.local.observe()
        self._store_since = self.machine.clock()
        time_of_day = self.machine.time_of_day()  # The definitions may lack any change after this time (GUEST-4).
        found = await self.recorder.definitions(self._members.me, records, seen, time_of_day)
        await self._note_running(records, seen)
        now = self.machine.clock()
        host, members, fences = await self._cluster.host(), await self._cluster.members(), await self._cluster.fences()
        self._note_fences(fences)
        is_current = host.has_lease and members.active and self._members.active and members.epoch == self._members.epoch
        if await self._judge_halted(records, read_at, fences, is_current=is_current):
            return True
        me = replace(self._host(error=""), guest_report=seen.guest_report)
        facts = Facts(
            now, time_of_day, is_current, me, self.runner(now), self.peers.hosts, records.guests,
            seen.domains, found, self._off, starting, self.activities.guests(Activity.MIGRATION), self.label,
        )  # fmt: skip
        plan = self._engine.step(facts)
        await self._carry_out(plan, facts)
        self._error = ""
        if seen.guest_report is not None:
            self.local.follow(records, read_at, me.node, seen.guest_report.active)
        self._is_settled = had_left and not plan.changes
        if not plan.changes or not self._guests:
            self._guests = self._statuses(records, plan)
        for uuid in self.activities.guests(Activity.ARRIVAL) & seen.domains.keys():
            if self.hypervisor.is_defined(seen.domains[uuid].name):  # That migration has only defined the guest.
                self.activities.end(uuid, Activity.ARRIVAL)
        await self.recorder.remove_copies(me.node, records, seen)
        return plan.is_busy or bool(self.local.promise.halted)

    def _settle_hook(self, records: Records) -> None:
        """Lets a hook that libvirt cannot run stay away only while no guest is protected, as far as this host knows."""
        if (is_needed := bool(records.guests or records.damaged) or self._summary.is_foreign) is not None:
            self.hypervisor.hook.settle(is_needed=is_needed)

    async def _note_running(self, records: Records, seen: Observation) -> None:
        """Adds the protected guests that have started without the hook to the local ledger, and waits for the watchdog.
        The keeper must be able to halt a guest before other hosts rely on that."""
        entries, boot = self.local.entries, self.machine.boot
        active = (uuid for uuid, domain in seen.domains.items() if not domain.end and uuid in records.guests)
        for uuid in [each for each in active if each not in entries or entries[each].boot != boot]:
            self.local.note_start(uuid, seen.domains[uuid].name, self.runner(self.machine.clock()))
        if any(entry.boot == boot for entry in entries.values()):
            await self.local.wait_guarded()

    async def _judge_halted(
        self, records: Records, read_at: float, fences: Sequence[corral.Fenced], *, is_current: bool
    ) -> bool:
        """Kills each halted guest that another host may have started, and lets the keeper resume the others (GUEST-7).
        Returns whether it has tried to write a record.

        Before a guest resumes, its record is written with a new version, so that a delayed takeover by another host
        fails. A guest that is no longer protected resumes only if this host has stayed a member, and so still has the
        locks of its images."""
        me, has_written = self._members.me, False
        self.local.note_incarnation(self._incarnation)
        for uuid, name in self.local.promise.halted.items():
            guest, entry = records.guests.get(uuid), self.local.entries.get(uuid)
            if uuid in records.damaged or entry is None:
                continue
            if read_at < max(entry.since, self.local.confirmations.get(uuid, entry.since)) + CONFIRMED_S:
                continue  # These records may be older than its start, or the keeper is about to continue it.
            own = None if guest is None else guest.runner_on(me)
            if guest is not None and (own is None or own.boot != self.machine.boot):
                self.local.kill(name, "another host may have started it")
            elif own is None and self._incarnation > max(entry.incarnation, self.local.unhalted_in):
                self.local.kill(name, "this host has left the cluster meanwhile, so another one may have started it")
            elif own and any(each.node == me and each.incarnation >= own.incarnation for each in fences):
                self.local.kill(name, "this host was fenced")
            elif is_current:
                began = self._store_since = self.machine.clock()
                if await self.store.replace(uuid, guest, guest):
                    self.local.note_confirmed(uuid, began)
                has_written = True
        return has_written

    async def _carry_out(self, plan: Plan, facts: Facts) -> None:
        for old, new in plan.changes:
            self._store_since = self.machine.clock()
            if not await self.store.replace(old.uuid, old, new):
                break
            if new.reason != old.reason and new.reason:
                state = "stays on its host" if any(each.is_up for each in new.runners) else "does not run"
                log.warning("the guest %r %s: %r", new.name, state, new.reason)
            if new.starter == facts.me.node and new.uuid not in facts.starting:
                self.activities.begin(new.uuid, Activity.START)
                self._tasks.create_task(self._start(new, facts.domains))
        if plan.changes:
            await self.peers.notify()
        for node in sorted(plan.fences.keys() - self._fencing):
            self._fencing.add(node)
            self._tasks.create_task(self._fence(node, plan.fences[node]))

    def targets_of(self, guest: Guest) -> tuple[str, ...]:
        """Returns the targets to which this host sends the snapshots of a guest."""
        is_own = guest.targets and rules.sending_host(guest, (self.me, *self.peers.hosts.values())) == self.me.node
        return guest.targets if is_own else ()

    def _statuses(self, records: Records, plan: Plan) -> tuple[status.GuestStatus, ...] | None:
        """Returns the status of each guest, or None if enough hosts with lower ids report these. So the statuses of a
        large cluster stay small."""
        before = sum(node < self._members.me and host.has_records for node, host in self.peers.hosts.items())
        if before >= status.REPORTERS:
            return None
        found = [
            status.status_of(guest, plan.waits.get(uuid, ""), self.label) for uuid, guest in records.guests.items()
        ]
        for uuid, error in records.damaged.items():
            found.append(status.GuestStatus(uuid, "damaged", risk=f"its record cannot be used: {error}"))
        return tuple(found)

    async def _start(self, guest: Guest, domains: Mapping[str, Domain]) -> None:
        me = self._members.me
        log.info("starting the guest %r", guest.name)
        try:
            if guest.home == me and guest.uuid not in domains:
                await self.recorder.require_last_disks(guest, self.records)
                if guest.definition.snapshots:
                    await self.change(guest.uuid, rules.lacking_snapshots)
            if guest.home != me or guest.uuid not in domains:
                await self.recorder.install(guest, domains)
            is_late = guest.end is End.FAILED and len(guest.attempts) > MEDIA_ATTEMPTS
            await self.hypervisor.start(guest.uuid, from_disk=guest.home != me, skips_failing_media=is_late)
        except (corral.ClusterError, OSError) as error:
            reason = f"it has failed to start on {self.label(me)}: {error}"[:TEXT_MAX]
            log.error("the guest %r does not run: %r", guest.name, reason)
            with suppress(OSError, corral.ClusterError):
                await self._record_failure(guest, reason)
        finally:
            self.activities.end(guest.uuid, Activity.START)
            self._due.set()

    async def _record_failure(self, started: Guest, reason: str) -> None:
        def explained(guest: Guest) -> Guest:
            is_meant = guest.attempts == started.attempts and guest.wanted in (Wanted.ON, Wanted.FAILED)
            return replace(guest, end=End.FAILED, reason=reason) if is_meant else guest

        # A libvirt that has restarted meanwhile does not know that the start has failed.
        if (entry := self.local.entries.get(started.uuid)) and entry.end in (None, End.UNKNOWN):
            self.local.note_end(started.uuid, End.FAILED)
        await self.change(started.uuid, explained)

    async def _fence(self, node: int, incarnation: int) -> None:
        """Requests the fence of a host that has left the cluster unfenced, for example in a planned restart that never
        ends."""
        with suppress(corral.ClusterError):
            earlier = await self._cluster.fences()
            await self._cluster.fence(node, "it has left the cluster with protected guests")
            later = set(await self._cluster.fences()) - set(earlier)
            if any(each.node == node and each.proof in OFF_PROOFS for each in later):
                self._off[node] = max(incarnation, self._off.get(node, 0))
        self._due.set()
        await asyncio.sleep(VALID_S)
        self._fencing.discard(node)

    async def record(self, uuid: str) -> Guest:
        """Reads the present record of a guest. Raises ClusterError and OSError."""
        if not isinstance(guest := await self.store.get(uuid), Guest):
            raise corral.ClusterError(f"its record cannot be used: {guest or 'the guest is not protected'}")
        return guest

    async def change(self, uuid: str, changed: Callable[[Guest], Guest]) -> Guest:
        """Applies a function to the present record of a guest, and stores its result. Raises ClusterError and
        OSError."""
        for _ in range(TRIES):
            guest = await self.record(uuid)
            if (new := changed(guest)) == guest or await self.store.replace(uuid, guest, new):
                await self.peers.notify()
                return new
        raise corral.Busy("other hosts change its record all the time; try again")

    async def settled(self, uuid: str, is_done: Callable[[Guest], bool], seconds: int = SETTLE_S) -> bool:
        """Waits until the record of a guest satisfies `is_done`, or is gone. Returns False if `seconds` pass first."""
        for _ in range(10 * seconds):
            if not isinstance(guest := await self.store.get(uuid), Guest) or is_done(guest):
                return True
            await asyncio.sleep(0.1)
        return False

    async def wait_turn(self, uuid: str, activity: Activity, seconds: float) -> None:
        """Waits for the end of the work for which this activity must wait. Raises Busy after `seconds`."""
        deadline = self.machine.clock() + seconds
        while reason := self.activities.conflict(uuid, activity, waits=True):
            if self.machine.clock() >= deadline:
                raise corral.Busy(reason)
            await asyncio.sleep(0.1)

    async def leave(self, *, is_empty: bool) -> None:
        """Prepares the end of the service, and returns when the keeper may disarm its watchdog. With `is_empty`, the
        guests have left a host that shuts down. Otherwise they go on, and their records note that this host no longer
        halts them when it is isolated."""
        self.is_leaving = True
        self._is_watching, self._has_left = is_empty, True
        while self.local.entries and (not self._is_settled or self.local.promise.halted):
            self._due.set()
            await asyncio.sleep(BUSY_S / 4)
        if not self.local.entries:
            self._publishing.cancel()
            await self._cluster.set_status(NAME, None)
