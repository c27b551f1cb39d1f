"""Moves guests away from this host: for a command, for a drain, and before the host shuts down."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, final

from msgspec.structs import replace

from corral import ClusterError
from corral.guests.adapters.hypervisor import JOB_S
from corral.guests.adapters.migrations import ABORT_S
from corral.guests.pure import intent as moves
from corral.guests.pure.activities import Activity
from corral.guests.pure.placement import Placement
from corral.guests.pure.recording import with_snapshots
from corral.guests.pure.records import UNREACHED, Guest, Host, Records, Wanted
from corral.guests.serving.checks import TOO_MANY
from corral.guests.serving.service import SETTLE_S, Service
from corral.snapshots import definition as definitions
from corral.snapshots.definition import Copy

DRAIN_S: Final = 120  # A drained host takes no guests for this time, which is enough to put it on standby.
THAW_S: Final = 60  # A migration waits this long for the end of a snapshot.
SHUTDOWN_S: Final = 120  # Migrations leave this time to the guests that must shut down, or half of the whole time.
LEARN_S: Final = 15  # A new service knows the records and the other hosts after this time.
PREPARE_S: Final = 60  # A migration is aborted if it has sent nothing after this time. That includes the other hook.
PREALLOCATION_S: Final = 2  # Once that hook has admitted the guest, this is added for each GiB of its memory.
STALL_S: Final = 30  # After its first byte, it is aborted when it has sent nothing for this time.
WATCH_S: Final = 2
AVOID_S: Final = 600  # The destination of such a migration is the last choice for this time.
RESUME_S: Final = 2  # An evacuation looks at this interval for paused guests that must shut down.
QUICK_S: Final = 15  # An evacuation repeats a migration only if it has failed so soon, because others wait.
TARGETS_MAX: Final = 3  # A guest tries this number of destinations.

log = logging.getLogger("corral.guests")


class Failed(ClusterError):
    """A migration has begun, and has failed on each destination that was tried."""


class Stalled(ClusterError):
    """A migration has made no progress."""


@final
class Mover:
    """Migrates the running guests of this host, and moves the definitions of stopped guests to other hosts. The public
    methods raise ClusterError or OSError, except for `evacuate`. A text that they return is for the operator."""

    def __init__(self, service: Service) -> None:
        self._service: Final = service
        self._hypervisor: Final = service.hypervisor
        self._migrations: Final = service.hypervisor.migrations
        self._draining: tuple[str, asyncio.Task[str]] | None = None
        self._stuck: dict[str, str] = {}  # The present drain could not move these guests, for these reasons.
        self._avoided: Final[dict[int, float]] = {}  # These nodes are the last choice until these times.
        self._asked_at = 0.0
        self._started_at: Final = service.machine.clock()

    async def migrate(self, guest: Guest, node: int = 0, *, returns: bool = False, seconds: float = JOB_S) -> str:
        """Migrates a guest live to `node`. If `node` is 0, the best hosts are tried in turn. With `returns`, the record
        notes that the guest should come back after the maintenance of this host. Raises Stalled without a further
        attempt, so that the other guests get their turns."""
        service, me = self._service, self._service.me.node
        if guest.definition.obstacle:
            raise ClusterError(f"{guest.definition.obstacle}; remove that cause first")
        deadline, errors = service.machine.clock() + seconds, dict[int, str]()
        with self._migrating(guest.uuid):
            await service.wait_turn(guest.uuid, Activity.MIGRATION, min(seconds, THAW_S))  # It would arrive paused.
            returns_to = self._origin(guest) if returns else (node if node == guest.returns_to else 0)
            target = await self._prepare(guest, node, returns_to)
            while error := await self._send(guest, target, deadline - service.machine.clock()):
                errors[target.node] = f"the migration to {service.label(target.node)} has failed: {error}"
                if node or len(errors) == TARGETS_MAX or service.machine.clock() >= deadline:
                    raise Failed(". ".join(errors.values()))
                target = await self._reserve(guest.uuid, node, errors)
        await service.settled(
            guest.uuid, lambda guest: not guest.runner_on(me) and not guest.definition.lacks_snapshots
        )
        return f"the guest {guest.name} has migrated to {service.label(target.node)}"

    async def _send(self, guest: Guest, target: Host, seconds: float) -> str:
        """Makes one attempt of a migration, and returns its error or "". Raises Stalled."""
        if seconds <= 0:
            return "no time is left"

        async def attempt() -> str:
            try:
                await self._migrations.migrate(guest.uuid, target, seconds)
            except (ClusterError, OSError) as error:
                return str(error)
            return ""

        sending = asyncio.create_task(attempt())
        if await self._ends(sending, guest.uuid):
            return sending.result()
        if sending.done() and not sending.result():  # The abort has come too late.
            return ""
        self._avoided[target.node] = self._service.machine.clock() + AVOID_S
        outcome = "is aborted" if sending.done() else "libvirt has not ended it yet; see `virsh domjobinfo`"
        raise Stalled(f"the migration to {self._service.label(target.node)} has made no progress, and {outcome}")

    async def _ends(self, migration: asyncio.Task[Any], uuid: str) -> bool:
        """Waits for a task that ends with the migration of a guest. Returns False if it had to abort that migration. A
        task that has not ended soon after the abort is cancelled."""
        stall = asyncio.create_task(self._wait_for_stall(uuid))
        try:
            await asyncio.wait([migration, stall], return_when=asyncio.FIRST_COMPLETED)
            if migration.done():
                return True
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * ABORT_S):
                    await self._migrations.abort_migration(uuid)
                    await asyncio.wait([migration])
            return False
        finally:
            migration.cancel()
            stall.cancel()

    async def _wait_for_stall(self, uuid: str) -> None:
        """Returns when a migration has sent nothing for too long, or when libvirt has not reported that it has. The
        QEMU of the destination may first touch all memory of the guest, as it does with huge pages."""
        sent, loop = 0, asyncio.get_running_loop()
        began = loop.time()
        with suppress(TimeoutError):
            async with asyncio.timeout(PREPARE_S) as limit:
                while True:
                    await asyncio.sleep(WATCH_S)
                    guest = self._service.records.guests.get(uuid)
                    if not sent and guest and any(each.is_incoming for each in guest.runners):
                        limit.reschedule(began + PREPARE_S + PREALLOCATION_S * (guest.definition.memory >> 30))
                    with suppress(ClusterError):
                        if sent < (sent := max(sent, await self._migrations.migrated_bytes(uuid) or 0)):
                            limit.reschedule(loop.time() + STALL_S)

    async def _reserve(
        self, uuid: str, node: int, errors: Mapping[int, str], changed: Callable[[Guest], Guest] = lambda guest: guest
    ) -> Host:
        """Chooses a destination, and writes it into the record, so that other migrations and restarts count the guest
        there (GUEST-8). That is `node`, or if that is 0, the best host that is not in `errors`. The same write stores
        the result of `changed`."""
        service, me = self._service, self._service.me
        hosts = {each: host for each, host in service.peers.hosts.items() if node in (0, each) and each not in errors}
        doubtful = {each.node for each in me.findings if each.kind == UNREACHED}
        doubtful |= {each for each, until in self._avoided.items() if service.machine.clock() < until}

        def reserved(records: Records) -> Guest:
            if (guest := records.guests.get(uuid)) is None or guest.home != me.node:
                raise ClusterError("it has just arrived or left; try again")
            moves.require_none(guest)
            placement = Placement(hosts.values(), (each for each in records.guests.values() if each is not guest))
            if able := placement.hosts_for(guest):
                return replace(changed(guest), destination=min(able, key=doubtful.__contains__))
            cause = ". ".join(errors.values()) or placement.lack_for(guest, service.label)
            if host := hosts.get(node):
                cause = host.problem or ("it is in maintenance" if host.is_away else cause)
            elif node:
                cause = "it runs no service corral-guests"
            error = Failed if errors else ClusterError
            raise error(f"{service.label(node)} cannot take it: {cause}" if node else cause)

        return hosts[(await service.store.decide(reserved)).destination]

    @contextmanager
    def _migrating(self, uuid: str) -> Iterator[None]:
        with self._service.activities.claim(uuid, Activity.MIGRATION):
            try:
                yield
            finally:
                self._service.wake()

    async def _copy_of(self, guest: Guest) -> Copy:
        return (await self._hypervisor.copies({guest.uuid: guest.name})).get(guest.uuid, Copy(None, None))

    async def _prepare(self, guest: Guest, node: int, returns_to: int) -> Host:
        """Writes the destination and the snapshots of a running guest into its record, and then removes the snapshots
        from libvirt (GUEST-9). Each refusal comes before that write (GUEST-10). Returns the destination."""
        service, copy = self._service, await self._copy_of(guest)
        if copy.live is None:
            raise ClusterError("it has just ended or migrated; try again when it runs")
        if reason := (await self._unless_hanging(guest, partial(service.checker.reasons_to_stay, [copy])))[guest.uuid]:
            raise ClusterError(reason)

        def prepared(guest: Guest) -> Guest:
            old = guest.definition
            packed = definitions.united(old.snapshots, copy.snapshots) if old.lacks_snapshots else copy.snapshots
            if (new := with_snapshots(old, packed)).snapshots != packed:
                raise ClusterError(TOO_MANY)
            return replace(guest, definition=replace(new, lacks_snapshots=bool(packed)), returns_to=returns_to)

        target = await self._unless_hanging(guest, partial(self._reserve, guest.uuid, node, {}, prepared))
        await service.peers.notify()
        if copy.snapshots:
            await self._hypervisor.forget_snapshots(guest.uuid, copy.snapshots)
        return target

    async def _unless_hanging[T](self, guest: Guest, work: Callable[[], Awaitable[T]]) -> T:
        """Refuses the migration of a guest whose disks or records hang here. A host that shuts down waits for them
        instead, because a refusal would shut the guest down."""
        service = self._service
        return await (work() if service.is_leaving else service.local.unless_hanging(guest.definition.datastores, work))

    def _origin(self, guest: Guest) -> int:
        """Returns the host to which a guest should return after maintenance. That is this host, unless the guest has
        come from a host that still takes no guests."""
        earlier = self._service.peers.hosts.get(guest.returns_to)
        is_back = earlier is not None and earlier.takes_guests
        return guest.returns_to if guest.returns_to and not is_back else self._service.me.node

    async def hand_over(self, guest: Guest, node: int = 0) -> str:
        """Moves the definition of a stopped guest to `node`. If `node` is 0, any other host keeps it until this host is
        back. A definition must not stay on a host in maintenance, because that host could not record an edit
        (GUEST-4)."""
        service, me = self._service, self._service.me.node
        copy = await self._copy_of(guest)
        if len(copy.snapshots) > definitions.PACKED_MAX:
            raise ClusterError(TOO_MANY)

        def is_current(guest: Guest) -> bool:
            known = guest.definition
            has_xml = copy.stored is None or (copy.stored.xml, copy.stored.is_saved) == (known.xml, known.is_saved)
            is_part = known.lacks_snapshots and definitions.is_part(copy.snapshots, known.snapshots)
            return has_xml and (is_part or copy.snapshots == known.snapshots)

        def released(guest: Guest) -> Guest:
            if not _can_be_handed_over(guest, me) or not is_current(guest):
                raise ClusterError("it has just been started or changed; try again")
            return replace(guest, home=0, returns_to=node or self._origin(guest))

        service.wake()
        await service.settled(guest.uuid, is_current)
        await service.change(guest.uuid, released)
        await service.settled(guest.uuid, lambda _: not self._hypervisor.is_defined(guest.name))
        return f"the definition of the stopped guest {guest.name} has left {service.label(me)}"

    async def drain(self) -> str:
        """Moves one guest off this host, and returns a sentence about the progress, or "" if no guest is left. A long
        migration takes several calls. If some guests cannot move, ClusterError is raised after all others have
        moved."""
        service, now = self._service, self._service.machine.clock()
        if now > self._asked_at + DRAIN_S:  # The results of an interrupted drain are outdated.
            self._stuck.clear()
            if self._draining and self._draining[1].done():
                self._draining = None
        self._asked_at, service.drains_until = now, now + DRAIN_S
        await service.peers.notify()
        if self._draining is None and (guest := await self._next_to_drain()):
            self._draining = guest.name, asyncio.create_task(self._move_away(guest))
        if self._draining is not None:
            name, move = self._draining
            if not (await asyncio.wait([move], timeout=SETTLE_S))[0]:
                return f"the guest {name} is still migrating"
            self._draining = None
            return move.result()
        if reasons := ". ".join(self._stuck.values()):
            self._stuck.clear()
            service.drains_until = 0
            raise ClusterError(reasons)
        return ""

    async def _next_to_drain(self) -> Guest | None:
        service, me = self._service, self._service.me.node
        can_read = service.local.entries or service.me.has_records
        records = (await service.local.unless_hanging((), service.store.read)).guests if can_read else {}
        here = {uuid: guest for uuid, guest in records.items() if guest.runner_on(me) or _can_be_handed_over(guest, me)}
        self._stuck = {uuid: reason for uuid, reason in self._stuck.items() if uuid in here}
        guests = [guest for uuid, guest in here.items() if uuid not in self._stuck]
        if running := [guest for guest in guests if guest.runner_on(me)]:
            return min(running, key=_order)
        return guests[0] if guests else None

    async def _move_away(self, guest: Guest) -> str:
        """Takes the next step that moves a guest off this host. Returns a sentence about the result or the failure."""
        service, own = self._service, guest.runner_on(self._service.me.node)
        try:
            if own is None:
                return await self.hand_over(guest)
            if own.is_up:
                return await self.migrate(guest, returns=True)
            seconds = JOB_S if own.is_incoming else SETTLE_S
            if not await service.settled(guest.uuid, lambda it: own not in it.runners, seconds):
                raise ClusterError("its start on this host does not end")
            return f"the guest {guest.name} was just arriving, or starting"
        except (ClusterError, OSError) as error:
            self._stuck[guest.uuid] = f"the guest {guest.name} cannot migrate: {error}"
            return self._stuck[guest.uuid]

    async def evacuate(self) -> None:
        """Moves all protected guests off this host before it shuts down. They migrate one after the other while there
        is time. A guest that cannot migrate is shut down, so that another host starts it. Raises nothing."""
        service, seconds = self._service, self._service.machine.evacuation
        service.is_leaving, now = True, service.machine.clock()
        migrations_end = now + seconds - min(SHUTDOWN_S, seconds / 2)
        await self._wait_for_destinations(min(self._started_at + LEARN_S, migrations_end))
        known = (service.records.guests.get(uuid) for uuid in service.local.active() if service.me.has_records)
        guests = sorted((each for each in known if each and each.wanted is Wanted.ON), key=_order)
        waiting = {guest.uuid for guest in guests}

        async def migrate_all() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(migrations_end - service.machine.clock()):
                    for guest in guests:
                        with suppress(ClusterError, OSError):  # A guest that must shut down returns too.
                            await service.change(guest.uuid, lambda it: replace(it, returns_to=self._origin(it)))
                    turns = deque((guest, True) for guest in guests)
                    while turns:
                        guest, is_first = turns.popleft()
                        try:
                            await self._evacuate(guest, migrations_end)
                        except (ClusterError, OSError) as error:
                            if is_first and isinstance(error, Stalled):
                                log.warning("the guest %r is tried again after the others: %r", guest.name, str(error))
                                turns.append((guest, False))
                                continue
                            log.warning(
                                "the guest %r is shut down, because it cannot migrate: %r", guest.name, str(error)
                            )
                        waiting.discard(guest.uuid)
            waiting.clear()

        async with asyncio.TaskGroup() as tasks:
            migrations, resumes = tasks.create_task(migrate_all()), tasks.create_task(self._resume_all(waiting))
            await service.local.shut_down(now + seconds, waiting)
            migrations.cancel()
            resumes.cancel()

    async def _resume_all(self, spared: Collection[str]) -> None:
        """Continues the paused guests that must shut down, until it is cancelled. The caller may change `spared`."""
        service = self._service
        while True:
            for uuid in service.local.active():
                guest, domain = service.records.guests.get(uuid), service.local.seen.domains.get(uuid)
                if guest and domain and domain.can_resume and uuid not in spared:
                    with suppress(ClusterError, TimeoutError):
                        async with asyncio.timeout(RESUME_S):
                            await self.resume(guest)
            await asyncio.sleep(RESUME_S)

    async def resume(self, guest: Guest) -> None:
        """Continues a paused guest, because it could not shut down otherwise. It stays paused while a snapshot or a
        move may need that, also a move that was interrupted (MOVE-1)."""
        activities = self._service.activities
        if not (moves.is_under_way(guest) or activities.conflict(guest.uuid, Activity.RESUME)):
            with activities.claim(guest.uuid, Activity.RESUME):
                await self._hypervisor.resume(guest.uuid)

    async def _wait_for_destinations(self, deadline: float) -> None:
        """A service that has just started would otherwise shut down guests that can migrate (GUEST-7)."""
        service = self._service
        while service.local.active() and service.machine.clock() < deadline:
            if service.me.has_records and any(each.takes_guests for each in service.peers.hosts.values()):
                return
            await asyncio.sleep(0.1)

    async def _evacuate(self, guest: Guest, deadline: float) -> None:
        """Migrates a guest, unless a migration of an operator or of a crashed service takes it away. Such a migration
        is aborted too if it makes no progress."""
        service = self._service
        if service.records.guests.get(guest.uuid, guest).runners[1:]:
            arrival = asyncio.create_task(service.settled(guest.uuid, lambda it: not it.runners[1:], JOB_S))
            if not await self._ends(arrival, guest.uuid):
                raise Stalled("a migration that another program has begun has made no progress")
            arrival.result()
        if guest.uuid not in service.local.active():
            return
        began = service.machine.clock()
        try:
            await self.migrate(guest, returns=True, seconds=deadline - began)
        except Failed as error:
            if service.machine.clock() > began + QUICK_S:
                raise
            log.warning("the migration of the guest %r is repeated: %r", guest.name, str(error))
            await self.migrate(guest, returns=True, seconds=deadline - service.machine.clock())


def _order(guest: Guest) -> tuple[int, int]:
    return -guest.priority, guest.definition.memory


def _can_be_handed_over(guest: Guest, me: int) -> bool:
    """Returns whether a guest is off on this host, and needs nothing that only this host has."""
    is_off = not guest.runners and not guest.starter
    return guest.home == me and is_off and not (guest.definition.is_saved or guest.definition.obstacle)
