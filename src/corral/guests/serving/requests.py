"""Carries out the requests of `corral guest` in the service of one host.

GUEST-10  A request that only looks, or that is refused, changes neither libvirt nor a record.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, assert_never, final

import msgspec
from msgspec.structs import replace

from corral import Busy, ClusterError
from corral.guests.adapters import pools
from corral.guests.pure import intent as moves
from corral.guests.pure import rules, verbs
from corral.guests.pure.activities import Activity
from corral.guests.pure.recording import for_restart
from corral.guests.pure.records import OVERLAY, End, Guest, Wanted
from corral.guests.pure.verbs import Reply
from corral.guests.serving.migration import Mover
from corral.guests.serving.moves import GuestMoves
from corral.guests.serving.release import ENDED, unprotect
from corral.guests.serving.restores import GuestRestores
from corral.guests.serving.service import Service
from corral.guests.serving.snapshots import GuestSnapshots
from corral.snapshots import definition as definitions
from corral.snapshots import retention
from corral.snapshots.definition import Copy, Definition, Obstacle
from corral.snapshots.replicas.results import sendable

ENDING_S: Final = 15  # A start waits this long for the end of a guest that was told to stop.
PIN: Final = "change that, or name only its own host with --hosts"

_decoder: Final = msgspec.json.Decoder(verbs.AnyRequest)


def _configured(request: verbs.Rules, guest: Guest) -> Guest:
    apart = guest.apart if request.apart is None else request.apart
    hosts = guest.hosts if request.hosts is None else request.hosts
    return replace(rules.with_hosts(guest, hosts), priority=request.priority, apart=apart)


@final
class Requests:
    def __init__(self, service: Service) -> None:
        self._service: Final = service
        self._hypervisor: Final = service.hypervisor
        self._store: Final = service.store
        self.mover: Final = Mover(service)
        self.snapshots: Final = GuestSnapshots(service)
        self.restores: Final = GuestRestores(service, self.snapshots)
        self.moves = GuestMoves(service)

    async def answer(self, data: bytes) -> bytes:
        try:
            self._service.require_floor(self._service.peers.hosts)
            result = await self._carry_out(_decoder.decode(data))
            reply = result if isinstance(result, Reply) else Reply(result)
        except msgspec.DecodeError:
            reply = Reply(error="the service does not know this request; restart it after an upgrade")
        except ClusterError as error:
            reply = Reply(error=sendable(str(error)), is_busy=isinstance(error, Busy))
        except OSError as error:
            reply = Reply(error=sendable(f"a datastore fails on {self._service.label(self._service.me.node)}: {error}"))
        return msgspec.json.encode(reply)

    async def _carry_out(self, request: verbs.AnyRequest) -> Reply | list[str]:
        change, guest = self._service.change, partial(self._guest, request.name)
        match request:
            case verbs.Find():
                return await self._find(request.name)
            case verbs.Check():
                return await self._check(request)
            case verbs.Protect():
                await self._protect(request)
            case verbs.Rules():  # This also works while the host of the guest is down.
                await change((await guest()).uuid, partial(_configured, request))
            case verbs.Unprotect():
                return await self._unprotect(request)
            case verbs.Start():
                return await self._start(request)
            case verbs.Stop():
                await self._stop(request)
            case verbs.Migrate():
                return await self._migrate(request)
            case verbs.Drain():
                return [*filter(None, [await self.mover.drain()])]
            case verbs.Stay():
                await change((await guest()).uuid, lambda it: replace(it, returns_to=0))
            case verbs.Snapshot():
                return await self._snapshot(request)
            case verbs.Merge():
                return await self._merge(request)
            case verbs.Take():
                return await self.snapshots.create(await guest(), request.snapshot, request.keep)
            case verbs.Preview() | verbs.Rollback():
                return await self._restore(request)
            case verbs.Offer():
                return await self.restores.preview_point(await guest(), request)
            case verbs.Forfeit():
                await self.restores.give_up(await guest(), request.order.id, request.paths)
            case verbs.Identify():
                return [it.name for uuid, it in (await self._hypervisor.domains()).items() if uuid == request.name]
            case verbs.Schedule():
                return await self._schedule(request)
            case verbs.Sent():
                await change((await guest()).uuid, partial(rules.sent, result=request.replica))
            case verbs.Move():
                return await self._move(request)
            case verbs.Abort():
                return await self.moves.abort((await guest()).uuid)
            case verbs.Vacate():
                return await self.moves.vacate(request.order)
            case verbs.Abandon():
                await self.moves.abandon(request.order)
            case _:
                assert_never(request)
        return []

    async def _guest(self, name: str) -> Guest:
        found = [guest for guest in (await self._store.read()).guests.values() if name in (guest.name, guest.uuid)]
        if not found:
            raise ClusterError("it is not protected, or its record is damaged; see `corral guest list`")
        if found[1:]:
            hosts = " and ".join(self._service.label(guest.home) for guest in found)
            raise ClusterError(f"protected guests on {hosts} have this name; change one with `virsh domrename`")
        return found[0]

    async def _find(self, name: str) -> Reply:
        names = {uuid: name for uuid, domain in (await self._hypervisor.domains()).items() if domain.name == name}
        for live, stored, *_ in (await self._hypervisor.copies(names)).values():
            if found := stored or (live and await self._hypervisor.portable(live.uuid)):
                found = pools.resolved(found)
                return Reply(xml=(for_restart(live, found) if live else found).xml, is_active=live is not None)
        return Reply()

    async def _examine(self, definition: Definition) -> Definition:
        return await self._store.examine(
            definition, self._service.local.places(), self._service.records.disks_beside(definition.uuid)
        )

    async def _check(self, request: verbs.Check) -> Reply:
        """Returns the reasons why this host could not run the guest, and warnings about what it may lack."""
        if problem := self._service.me.problem:
            return Reply([problem])
        found = await self._examine(definitions.parse(request.xml))
        lacks = (await self._service.checker.lacks([found]))[found.uuid]
        is_accepted = not found.obstacle or request.hosts == (self._service.me.node,)
        lines = [found.doubt or ("" if is_accepted else f"{found.obstacle}; {PIN}"), *lacks.certain]
        if not found.datastores:
            lines.append("it has no disk on a datastore")
        if any(each.name == found.name and each.uuid != found.uuid for each in self._service.records.guests.values()):
            lines.append("another protected guest has the same name")
        if any(lines):
            return Reply([line for line in lines if line])
        medium = (await self._store.unshared_media([found], self._service.local.places())).get(found.uuid)
        warnings = [*lacks.likely, await self._hypervisor.command_error(found.xml), medium]
        return Reply(warnings=[*filter(None, warnings)])

    async def _protect(self, request: verbs.Protect) -> None:
        """Creates the record of a guest, or changes its settings. If the guest is active, the next step of the service
        records that it runs here."""
        found = await self._examine(definitions.parse(request.xml))
        for copy in (await self._hypervisor.copies({found.uuid: found.name})).values():
            if copy.stored and (stored := pools.resolved(copy.stored)) != copy.stored:
                await self._hypervisor.define(stored.xml)  # Other hosts may lack the pool, or not know the volume yet.
        if not await self._store.replace(found.uuid, None, _configured(request, Guest(found, self._service.me.node))):
            await self._service.change(found.uuid, partial(_configured, request))
        await self._service.peers.notify()

    async def _unprotect(self, request: verbs.Unprotect) -> Reply:
        lines = []
        if is_damaged := request.name in (await self._store.read()).damaged:
            await self._store.replace(request.name, None, None)
        else:
            lines = await unprotect(self._service, (await self._guest(request.name)).uuid)
        await self._service.peers.notify()
        return Reply(lines, knows_autostart=not is_damaged)

    async def _start(self, request: verbs.Start) -> Reply:
        await self._wait_for_end(await self._guest(request.name))
        guest = await self._guest(request.name)
        known = confirmed = guest.definition
        if request.force:
            confirmed = await self._store.confirmed(known, self._service.records.disks_beside(guest.uuid))
            confirmed = await self._examine(confirmed) if guest.is_pinned else confirmed  # It keeps its ties.
        elif guest.wanted is not Wanted.ON and self._may_have_edit(guest):  # GUEST-4
            raise ClusterError(
                f"its definition is on {self._service.label(guest.home)}, whose service corral-guests cannot record an "
                "edit now; see `corral health`. If the guest has got no edit, snapshot or commit there, use --force"
            )

        def started(guest: Guest) -> Guest:
            if request.force:
                runners = tuple(each for each in guest.runners if self._service.is_member(each.node))
                is_same = guest.definition == known
                guest = replace(guest, runners=runners, definition=confirmed if is_same else guest.definition)
                guest = guest if runners else replace(guest, recorded_at=0)  # No overlay counts as late any more.
            if guest.wanted is Wanted.ON:
                return guest if guest.runners or guest.starter else replace(guest, attempts=())
            return replace(guest, wanted=Wanted.ON, attempts=(), end=None, reason="")

        return Reply(version=(await self._service.change(guest.uuid, started)).version)

    async def _wait_for_end(self, guest: Guest) -> None:
        """Waits until the record has the end of a guest that is stopping, because that end would undo a start."""
        service = self._service

        def has_stopped_here(guest: Guest) -> bool:
            entry = service.local.entries.get(guest.uuid)
            return bool(entry and entry.end is End.STOPPED and guest.runner_on(service.me.node))

        if guest.wanted is Wanted.STOPPING and any(service.is_member(each.node) for each in guest.runners):
            await service.settled(guest.uuid, lambda it: it.wanted is not Wanted.STOPPING, ENDING_S)
        if not await service.settled(guest.uuid, lambda it: not has_stopped_here(it), ENDING_S):
            raise ClusterError("it has just stopped, and that is not recorded yet; try again")

    def _may_have_edit(self, guest: Guest) -> bool:
        """Returns whether a stopped guest may have an edit that its record lacks. That is possible while the host with
        its definition is a cluster member, but cannot write the records."""
        service = self._service
        if guest.runners or guest.definition.is_saved or not service.is_member(guest.home):
            return False
        home = {**service.peers.hosts, service.me.node: service.me}.get(guest.home)
        return home is None or not home.has_records

    async def _stop(self, request: verbs.Stop) -> None:
        """Stops a guest. The record is written first, so that the guest stays off even if its host fails now
        (GUEST-3)."""
        uuid = (await self._guest(request.name)).uuid
        if (seen := self._service.local.seen.domains.get(uuid)) and seen.has_crashed and not request.force:
            raise ClusterError("its operating system has crashed, and cannot shut down; switch it off with --force")
        guest = await self._service.change(uuid, rules.stopped)
        try:
            domain = (await self._hypervisor.domains()).get(uuid) if guest.runners else None
            if domain and not domain.end:
                if domain.can_resume and not request.force:
                    await self.mover.resume(guest)
                await self._hypervisor.stop(uuid, force=request.force)
        except ClusterError as error:
            raise ClusterError(
                f"{error}; the guest will not be restarted, unless you run `corral guest start`"
            ) from None

    async def _migrate(self, request: verbs.Migrate) -> Reply:
        """Migrates a running guest. For a stopped one, only the definition moves."""
        guest = await self._service.local.unless_hanging((), partial(self._guest, request.name))
        if request.node and not guest.runners:
            line = await self.mover.hand_over(guest, request.node)
            return Reply([line], version=(await self._service.record(guest.uuid)).version)
        return Reply([await self.mover.migrate(guest, request.node)])

    async def _schedule(self, request: verbs.Schedule) -> Reply:
        guest = await self._guest(request.name)
        before = guest.targets
        if request.force:
            guest = await self._service.change(guest.uuid, lambda it: rules.scheduled(it, request.schedule))
        ended = [ENDED.format(each) for each in before if each not in guest.targets]
        if guest.schedule is None:
            return Reply([f"the guest {guest.name} has no schedule", *ended])
        every, rule = retention.period_text(guest.schedule.every), retention.text_of(guest.schedule.keep)
        limit = f", at {guest.schedule.bandwidth / (1 << 20):,.2f} MiB/s at most" if guest.schedule.bandwidth else ""
        first = f"the guest {guest.name} gets a snapshot every {every} while it runs, and keeps {rule}"
        if rules.is_spared(guest, self._service.machine.time_of_day()):
            first += f"; for a day after its restore, none is deleted until {rules.SPARED_MAX} have expired"
        return Reply([first, *(f"each snapshot is sent to {each}{limit}" for each in guest.schedule.send), *ended])

    async def _restore(self, request: verbs.Preview | verbs.Rollback) -> Reply:
        guest = None if request.order.is_deleted else await self._guest(request.name)
        uuid = request.name if guest is None else guest.uuid
        if isinstance(request, verbs.Preview):
            return await self.restores.preview(uuid, guest, request.order, is_dry=request.is_dry)
        if guest is None or request.order.new:
            return await self.restores.create(uuid, guest, request.order)
        return await self.restores.restore(guest, request.order, request.confirmed)

    async def _move(self, request: verbs.Move) -> Reply:
        uuid = (await self._guest(request.name)).uuid
        if request.order is not None:
            self.moves.begin(uuid, request.order)
        if isinstance(result := await self.moves.follow(uuid), str):
            return Reply(progress=result)
        return Reply(result, version=(await self._service.record(uuid)).version)

    async def _disks(self, name: str) -> tuple[str, dict[str, str]]:
        """Returns the UUID of a running guest, and the images that it writes to."""
        guest = await self._guest(name)
        live = (await self._hypervisor.copies({guest.uuid: guest.name})).get(guest.uuid, Copy(None, None)).live
        if live is None:
            raise ClusterError("it has just ended or migrated; try again when it runs")
        return guest.uuid, live.disks

    @asynccontextmanager
    async def _suspended(self, uuid: str) -> AsyncIterator[None]:
        """Keeps other hosts from restarting a guest until the service has recorded its new disks (GUEST-4)."""
        service, me = self._service, self._service.me.node
        obstacle = Obstacle.SUSPENDED.format(service.label(me))

        def suspended(guest: Guest) -> Guest:
            moves.require_none(guest)
            if not guest.runs_only_on(me):
                raise ClusterError("the guest is off or is migrating; try again when it runs")
            return rules.with_home(replace(guest, definition=replace(guest.definition, obstacle=obstacle)), me)

        try:
            with service.activities.claim(uuid, Activity.EDIT):
                await service.change(uuid, suspended)
                yield
        finally:
            await service.peers.notify()
        await service.settled(uuid, lambda guest: guest.definition.obstacle != obstacle)

    async def _snapshot(self, request: verbs.Snapshot) -> Reply:
        uuid, disks = await self._disks(request.name)
        if any(path.endswith(OVERLAY) for path in disks.values()):
            raise ClusterError("it has a snapshot already; merge that one first, with --merge")
        async with self._suspended(uuid):
            await self._hypervisor.snapshot(uuid, {target: path + OVERLAY for target, path in disks.items()})
        return Reply(list(disks.values()))

    async def _merge(self, request: verbs.Merge) -> Reply:
        uuid, disks = await self._disks(request.name)
        if not (overlays := {target: path for target, path in disks.items() if path.endswith(OVERLAY)}):
            raise ClusterError("it has no snapshot of `corral guest snapshot`")
        async with self._suspended(uuid):
            for target, path in overlays.items():
                await self._hypervisor.merge(uuid, target, path)
        return Reply([path.removesuffix(OVERLAY) for path in overlays.values()])
