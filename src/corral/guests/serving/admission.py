"""Answers the hook of libvirt. A protected guest may start only after its record names this host (GUEST-1)."""

import asyncio
from contextlib import suppress
from typing import Final, final

from msgspec.structs import replace

from corral import Cluster, ClusterError
from corral.guests.pure import rules
from corral.guests.pure.activities import Activity
from corral.guests.pure.records import NAME, Guest
from corral.guests.pure.rules import Start
from corral.guests.pure.status import Overview, awaits_reporter, is_protected, overview
from corral.guests.serving.service import Service
from corral.snapshots import definition as definitions
from corral.snapshots.definition import Definition

ADMIT_S: Final = 45
ARRIVAL_S: Final = 15  # For a migration, libvirt calls the hook with "prepare" within this time after "migrate".
REMOVAL_S: Final = 20
ASK_S: Final = 5  # The other members must send their statuses within this time.


@final
class Admission:
    """Decides whether libvirt may start a guest, or receive it in a migration."""

    def __init__(self, service: Service, cluster: Cluster) -> None:
        self._service: Final = service
        self._cluster: Final = cluster

    async def admit(self, operation: str, xml: str) -> None:
        """Returns when libvirt may go on with this operation of its hook. Raises ClusterError with the reason."""
        service, given = self._service, definitions.parse(xml)
        is_blind = not service.me.has_records
        if is_blind and not self._is_listed(given):  # The hook may not wait for a datastore that hangs.
            await self._ask_others(given)
        try:
            async with asyncio.timeout(ADMIT_S):
                await (self._expect(given) if operation == "migrate" else self._record(given))
        except (OSError, TimeoutError) as error:
            if service.local.protected is None or self._is_listed(given):
                cause = str(error) or "the datastore does not answer"
                raise ClusterError(f"the records on {service.datastore} cannot be used: {cause}") from None
            if not is_blind:
                await self._ask_others(given)

    def _is_listed(self, given: Definition) -> bool:
        """Returns whether a guest had a record when this host last read the records."""
        return given.uuid in (self._service.local.protected or ()) or given.uuid in self._service.records.guests

    async def _ask_others(self, given: Definition) -> None:
        """Raises ClusterError if another host knows that a guest is protected, which may have happened since this host
        last read the records (GUEST-1). The statuses show all protected guests. A host that cannot read the records
        either still reports the protected guests that may run there."""
        service, seen = self._service, Overview({}, [], [])
        is_known = any(it.guest_report and given.uuid in it.guest_report.images for it in service.peers.hosts.values())
        with suppress(ClusterError, TimeoutError):  # A host that reaches no other member has no working datastore.
            async with asyncio.timeout(ASK_S):
                seen = overview(await self._cluster.statuses(NAME))
        blind = f"this host cannot use the records on {service.datastore}"
        if is_known or is_protected(seen, given):
            raise ClusterError(
                f"other hosts report that the guest is protected, and {blind}; see `corral guest list` and "
                "`corral health`"
            )
        if awaits_reporter(seen):
            raise ClusterError(f"{blind}, and no other host reports the protected guests yet; try again")

    async def _expect(self, given: Definition) -> None:
        """Notes that a guest is about to migrate to this host. It first waits until the service has removed any old
        definition of that guest from the local libvirt, because that definition would later replace the record
        (GUEST-4)."""
        service = self._service
        if await service.store.get(given.uuid) is None:
            return
        deadline = service.machine.clock() + REMOVAL_S
        while service.hypervisor.is_defined(given.name):
            if service.machine.clock() > deadline:
                raise ClusterError("this host still has another definition of the guest; see `corral health`")
            service.wake()
            await asyncio.sleep(0.2)
        service.activities.begin(given.uuid, Activity.ARRIVAL, service.machine.clock())

    def _kind_of_start(self, given: Definition) -> Start:
        """Returns why libvirt starts a guest. A recent hook call "migrate" indicates a migration only if the guest is
        not defined here, because `virsh migrate --offline` causes that call too, and only defines the guest."""
        service = self._service
        announced = service.activities.end(given.uuid, Activity.ARRIVAL)
        is_announced = announced is not None and service.machine.clock() < announced + ARRIVAL_S
        if is_announced and not service.hypervisor.is_defined(given.name):
            return Start.MIGRATION
        return Start.BY_SERVICE if given.uuid in service.activities.guests(Activity.START) else Start.BY_HAND

    async def _record(self, given: Definition) -> None:
        service, start = self._service, self._kind_of_start(given)
        now = service.machine.clock()

        def admitted(guest: Guest) -> Guest:
            if service.is_leaving:
                raise ClusterError("the guest is protected, and the service corral-guests stops on this host")
            if start is Start.MIGRATION:  # After a failure, the source could not read the record any more.
                service.require_floor(each.node for each in guest.runners)
            # If a runner is on a host that is no member, the announced migration has failed, and this is a new start.
            is_doubtful = start is Start.MIGRATION and not all(service.is_member(each.node) for each in guest.runners)
            return rules.admitted(
                guest, service.runner(now), Start.BY_HAND if is_doubtful else start, given, service.label
            )

        if (guest := await service.store.get(given.uuid)) is None:
            return
        if isinstance(guest, Guest):
            admitted(guest)  # A refused start must leave no entry, and must not open the images of a running guest.
            if reason := await self._fault_of_files(guest, given, start):
                raise ClusterError(f"{reason} (docs/workloads/high-availability.md)")
            service.local.note_start(given.uuid, given.name, service.runner(now))
            await service.local.wait_guarded()
        await service.change(given.uuid, admitted)
        service.hypervisor.forget_last_run(given.name)

    async def _fault_of_files(self, guest: Guest, given: Definition, start: Start) -> str:
        """Returns a sentence about a file of the guest that may be outdated or is not on a datastore, or ""
        (GUEST-4)."""
        service, known = self._service, guest.definition
        is_known = given.disks == known.disks
        if is_known and not known.doubt and (reason := await service.store.misplaced(known, service.local.places())):
            return reason
        if start is Start.MIGRATION:
            return ""
        files = replace(given, backing=known.backing if is_known else {}, backups=known.backups)
        in_use = service.records.disks_beside(given.uuid)
        if reason := await service.store.doubt(files, in_use):
            return reason
        may_be_behind = guest.home != service.me.node
        return await service.recorder.newer_image(guest, in_use) if may_be_behind else ""
