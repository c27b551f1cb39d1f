"""The content of `corral guest list`. It shows what the hosts have last reported if they cannot report the present."""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from corral.base.ids import NodeId
from corral.base.words import count
from corral.guests import (
    ACTIVE,
    NAME,
    UNPROTECTED,
    GuestStatus,
    Overview,
    Unprotected,
    UnprotectedList,
    is_reported,
    unpack,
    unpack_unprotected,
)
from corral.monitor.guests import guests_in, unreported_in, without_service
from corral.monitor.scrubs import ago
from corral.monitor.snapshot import Snapshot

NO_RECORDS: Final = "no host reports the records"

type Age = int | None  # This is a number of seconds, or None if it is not known.


class Gap(NamedTuple):
    """The reason why the guests of a host are not known, and the age of the last news of them."""

    cause: str
    age: Age


class GuestList(NamedTuple):
    """Each guest has the age of its facts, which is 0 for present ones. `not_known` has a sentence for each gap."""

    guests: list[tuple[GuestStatus, Age]]
    unprotected: list[tuple[Unprotected, Age]]
    not_known: list[str]

    def document(self) -> dict[str, Any]:
        guests, unprotected = (
            [msgspec.to_builtins(guest) | {"age_seconds": age} for guest, age in rows]
            for rows in (self.guests, self.unprotected)
        )
        return {"guests": guests, "unprotected": unprotected, "not_known": self.not_known}


def last_unprotected(snapshot: Snapshot, node: NodeId) -> UnprotectedList:
    """Returns the unprotected guests that a host has last reported, even if it has failed since."""
    return unpack_unprotected(snapshot.permanent.get(UNPROTECTED.format(node), b""))


def guest_list(snapshot: Snapshot) -> GuestList:
    seen, summary = guests_in(snapshot), unreported_in(snapshot)
    guests: dict[str, tuple[GuestStatus, Age]] = {each.name: (each, 0) for each in seen.guests}
    unprotected: list[tuple[Unprotected, Age]] = [(each, 0) for each in seen.unprotected]
    not_known = []
    if summary or ((seen.hosts or seen.silent) and not is_reported(seen)):
        counted = (
            f" of {count(summary.guests, 'protected guest')} on the datastore {summary.datastore}" if summary else ""
        )
        not_known.append(f"{NO_RECORDS}{counted}, so the list may be incomplete; see `corral health`")
        guests = _without_records(snapshot, seen)
    gaps = dict(sorted(_gaps(snapshot, seen)))
    for name, (guest, _) in guests.items():
        if guest.state in ACTIVE and (gap := gaps.get(guest.node)):
            guests[name] = replace(guest, state="unknown", why=_last(guest.state, gap)), gap.age
    gaps |= {node: Gap("it does not report them", None) for node in seen.unlisted if node not in gaps}
    for node, gap in gaps.items():
        last = last_unprotected(snapshot, node)
        for name, state in last.states.items():
            unprotected.append((Unprotected(name, "unknown", node, why=_last(state, gap)), gap.age))
        what = f"the guests of {snapshot.name_of(node)} are not all known"
        omitted = f"; the list lacks {count(last.omitted, 'unprotected guest')} of it" if last.omitted else ""
        not_known.append(f"{what}: {gap.cause}{omitted}")
    unprotected.sort(key=lambda each: (each[0].name, each[0].node))
    return GuestList([guests[name] for name in sorted(guests)], unprotected, not_known)


def _last(state: str, gap: Gap) -> str:
    when = "at the last report" if gap.age is None else f"{gap.age} s ago" if gap.age < 120 else ago(gap.age)
    return f"it was {state} {when}; {gap.cause}"


def _age(snapshot: Snapshot, node: NodeId, at: float) -> Age:
    """Returns the age of a time by the clock of that node. It is at least 1, because 0 stands for the present."""
    now = snapshot.known[node].condition.now
    return max(1, int(now - at)) if at and now else None


def _gaps(snapshot: Snapshot, seen: Overview) -> Iterator[tuple[NodeId, Gap]]:
    """Yields each node that may have guests, and that cannot tell their states."""
    summary, statuses = unreported_in(snapshot), snapshot.statuses(NAME)
    with_unprotected = {node for node in snapshot.known if last_unprotected(snapshot, node).states}
    for node in without_service(snapshot, seen, summary) | (with_unprotected - seen.hosts.keys()):
        last = unpack(statuses[node].data) if node in statuses else None
        yield node, Gap("the service corral-guests does not report there", _age(snapshot, node, last.at if last else 0))
    for node, status in seen.hosts.items():
        if status.libvirt_at is not None:
            yield node, Gap("libvirt does not answer there", _age(snapshot, node, status.libvirt_at))
    standby = {each.id for each in snapshot.membership.nodes if each.standby}
    for node, missing in snapshot.not_known.items():
        if last_unprotected(snapshot, node).states or (node not in standby and (statuses or summary)):
            absences = ((it, each) for it, state in snapshot.known.items() for each in state.condition.absences)
            ages = (_age(snapshot, witness, each.since) for witness, each in absences if each.node == node)
            yield node, Gap(f"that host does not answer, as {missing.cause}", max(filter(None, ages), default=None))


def _without_records(snapshot: Snapshot, seen: Overview) -> dict[str, tuple[GuestStatus, Age]]:
    """Returns the newest record of each guest that any status has, also an expired one. Its state counts as unknown,
    unless a host sees in its libvirt that the guest runs or is paused."""
    reports: list[tuple[GuestStatus, Age]] = []
    for node, status in snapshot.statuses(NAME).items():
        if shown := unpack(status.data):
            known = shown.last_known
            guests, at = (known.guests, known.at) if known else (shown.guests, shown.at)
            reports += ((guest, _age(snapshot, node, at)) for guest in guests)
    reports.sort(key=lambda each: (each[0].version, each[1] is not None, -(each[1] or 0)))
    found = {
        guest.name: (replace(guest, state="unknown", why=_last(guest.state, Gap(NO_RECORDS, age))), age)
        for guest, age in reports
    }
    running = (
        GuestStatus(name, "running", node, risk=NO_RECORDS)
        for node, status in seen.hosts.items()
        for name in (status.last_known.running if status.last_known else ())
    )
    for guest in (*running, *seen.guests):
        last, _ = found.get(guest.name, (guest, 0))
        found[guest.name] = replace(last, state=guest.state, node=guest.node, why=guest.why, risk=guest.risk), 0
    return found
