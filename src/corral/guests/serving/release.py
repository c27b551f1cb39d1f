"""Ends the protection of a guest, and leaves it to the libvirt of one host.

Only the record may have its valid definition, its snapshots and its autostart. So libvirt gets these before the record
is removed (GUEST-9).
"""

import asyncio
from contextlib import suppress
from typing import Final

from corral import Busy, ClusterError
from corral.guests.pure import intent as moves
from corral.guests.pure.activities import MIGRATING, Activity
from corral.guests.pure.records import Guest, Restoring, is_about_restore
from corral.guests.pure.verbs import REMOVE_COPY
from corral.guests.serving.service import SETTLE_S, TRIES, Service

JOB_QUERY_S: Final = 5  # A QEMU that hangs must not prevent the end of its protection.
ENDED: Final = "no snapshot is sent to {} any more"


async def unprotect(service: Service, uuid: str) -> list[str]:
    """Removes the record of a guest, and returns sentences for the operator. Raises ClusterError and OSError."""
    await service.wait_turn(uuid, Activity.UNPROTECT, SETTLE_S)
    with service.activities.claim(uuid, Activity.UNPROTECT):
        for _ in range(TRIES):
            guest = await service.record(uuid)
            await _require_at_rest(service, guest)
            lines = await _hand_back(service, guest)
            if await service.store.replace(uuid, guest, None):
                return [*lines, *_remarks(service, guest)]
    raise Busy("other hosts change its record all the time; try again")


async def _require_at_rest(service: Service, guest: Guest) -> None:
    """Raises ClusterError while the guest changes its host or its disks. A migration by `virsh` holds no claim. The
    record shows it from the start of the other QEMU on, and only the libvirt of its source shows it earlier."""
    me, peers = service.me.node, service.peers.hosts
    if service.is_member(guest.home):
        moves.require_none(guest)
    if guest.restoring and not _is_stuck(service, guest, guest.restoring):  # Only the record lets it end (SNAP-2).
        raise Busy(f"{guest.restoring.text}; try again when that has ended")
    for each in guest.runners:
        is_arriving = each.is_incoming and each.is_watched and service.is_member(each.node)
        if is_arriving or (each.node != guest.home and each.node in (me, *peers)):
            raise Busy(MIGRATING)
    if guest.starter in (me, *peers):
        raise Busy(f"it is about to start on {service.label(guest.starter)}; try again")
    if guest.home in peers and peers[guest.home].has_records:
        raise Busy(f"it has just moved to {service.label(guest.home)}; try again")
    sent = None
    if guest.runner_on(me):
        with suppress(ClusterError, TimeoutError):
            async with asyncio.timeout(JOB_QUERY_S):
                sent = await service.hypervisor.migrations.migrated_bytes(guest.uuid)
    if sent is not None:
        raise Busy(MIGRATING)


def _is_stuck(service: Service, guest: Guest, intent: Restoring) -> bool:
    """Returns whether a host has failed to end the restore of a guest, or none has its datastores."""
    able = service.hosts_with(intent.datastores)
    return not able or any(guest.name in it.guests and is_about_restore(it) for host in able for it in host.findings)


def _stays_away(service: Service, guest: Guest) -> bool:
    """Returns whether the guest is defined on another host that is up, but cannot use the records."""
    is_running_there = service.is_member(guest.home) and guest.runner_on(guest.home) is not None
    return guest.home != service.me.node and (guest.home in service.peers.hosts or is_running_there)


async def _hand_back(service: Service, guest: Guest) -> list[str]:
    """Gives the libvirt of this host all that it lacks of the guest, unless the guest stays on another host."""
    me, recorder, known = service.me.node, service.recorder, guest.definition
    domains = await service.hypervisor.domains()
    is_active = guest.uuid in domains and not domains[guest.uuid].end
    if not is_active and _stays_away(service, guest):
        lines = [f"it stays on {service.label(guest.home)}", *await recorder.leave_elsewhere(guest, domains)]
        return [*lines, "its autostart is off; switch it on there with `virsh autostart`"]
    lines, warnings = [], []
    if is_new := guest.uuid not in domains or not (is_active or guest.home == me):
        await recorder.install(guest, domains)
        lines.append(f"its last known definition is on {service.label(me)} now")
    else:
        warnings = await recorder.leave_definition(guest)
    is_at_home = guest.home == me or (not guest.home and guest.hosts == (me,))
    if not is_active and (reason := known.doubt if is_at_home else known.obstacle):
        warnings.append(f"before you start it on {service.label(me)}, note that {reason}")
    lines += warnings
    if known.snapshots and (is_new or known.lacks_snapshots or guest.home != me):
        lines += await recorder.leave_snapshots(guest)
    if not guest.autostart:
        return lines + (["its autostart is off"] if is_new or not domains[guest.uuid].autostart else [])
    # An autostart would skip the checks that keep a guest from starting twice, or from an outdated image.
    is_doubtful = guest.home not in (0, me) or guest.runners or guest.restoring or not guest.may_use(me)
    if warnings or (not is_active and (is_doubtful or known.stored_disks is not None)):
        return [*lines, "its autostart stays off; check its disks, and then run `virsh autostart`"]
    await service.hypervisor.set_autostart(guest.uuid, is_on=True)
    return [*lines, f"its autostart is on again on {service.label(me)}"]


def _remarks(service: Service, guest: Guest) -> list[str]:
    """Returns sentences about all that the operator must end or remove by hand."""
    me = service.me.node
    lines = [*moves.leftovers(guest), *map(ENDED.format, guest.targets)]
    if guest.restoring:
        lines.append("its restore has not ended, so disks may be missing or differ in age; see `corral snapshot list`")
    lines += [f"it may still run on {service.label(each.node)}" for each in guest.runners_beside(me)]
    former = {each.source for each in guest.restarts} | {guest.home}
    former -= {0, me, *service.peers.hosts, guest.home if _stays_away(service, guest) else 0}
    lines += [f"{service.label(node)} may still have a definition of it; {REMOVE_COPY}" for node in sorted(former)]
    return lines
