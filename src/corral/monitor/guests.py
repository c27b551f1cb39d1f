"""The protected guests in a snapshot, and the checks of `corral health` for them."""

from collections.abc import Iterator
from typing import Any, Final

from corral.api.host import ProgramStatus
from corral.base.ids import NodeId
from corral.base.text import quoted
from corral.guests.records import NAME
from corral.guests.status import GuestStatus, Overview, overview, without_room
from corral.monitor.findings import HealthFinding
from corral.monitor.hostchecks import Failed
from corral.monitor.snapshot import Snapshot
from corral.monitor.steps import NextStep, Site
from corral.monitor.verdict import CheckCode

NAMED_MAX: Final = 5
LOG: Final = "journalctl -e -u 'corral-guests@*'"


def guests_in(snapshot: Snapshot) -> Overview:
    conditions = ((node, state.condition) for node, state in snapshot.known.items() if state.condition is not None)
    return overview(
        {
            node: ProgramStatus(each.data, each.is_fresh)
            for node, condition in conditions
            for each in condition.statuses
            if each.name == NAME
        }
    )


def check_guests(snapshot: Snapshot) -> Failed:
    seen = guests_in(snapshot)
    for guest in seen.guests:
        if guest.state in ("waiting", "failed"):
            yield CheckCode.GUEST_DOWN, 0, GuestDown(guest.name, guest.state, guest.why)
        elif guest.risk and guest.state != "stopped":
            yield CheckCode.GUEST_NOT_PROTECTED, guest.node, GuestAtRisk(guest.name, guest.state, guest.risk)
    # A mount with `lost=kill` shows that a node is meant to run guests, even if its service has never run.
    meant = {
        node
        for node, state in snapshot.known.items()
        for mount in (state.condition.mounts if state.condition and seen.hosts else ())
        if "lost=kill" in mount.options and any(mount.filesystem == each.host.records for each in seen.hosts.values())
    }
    for node in {*seen.silent, *meant} - seen.hosts.keys() - {n.id for n in snapshot.membership.nodes if n.standby}:
        yield CheckCode.GUEST_HOST_UNFIT, node, UnfitHost("its service corral-guests does not run, or does not report")
    for node, status in seen.hosts.items():
        if status.host.problem and not status.host.is_away:
            yield CheckCode.GUEST_HOST_UNFIT, node, UnfitHost(status.host.problem)
        if left := without_room(seen, node):
            yield CheckCode.GUEST_MEMORY_LOW, node, LowMemory([g.name for g in left], sum(g.memory for g in left))


def explain_guests(seen: Overview, name: str | None) -> Iterator[dict[str, Any]]:
    """Yields a step of `corral explain` for the guest of this name, or without one for each that should run."""
    for guest in seen.guests:
        if (guest.name == name and guest.state != "running") or (name is None and guest.state in ("waiting", "failed")):
            text = f"the guest {quoted(guest.name)} {_explained(guest)}"
            yield {"kind": "guest", "text": text, "guest": guest.name, "state": guest.state, "node": guest.node or None}


def _explained(guest: GuestStatus) -> str:
    if guest.state == "stopped":
        return "was stopped on purpose, and stays off until `corral guest start` or `virsh start`"
    state = {"waiting": "is not started yet", "failed": "stays off until `corral guest start`"}
    return ": ".join(filter(None, (state.get(guest.state, f"is {guest.state}"), guest.why or guest.risk)))


class GuestDown(HealthFinding, frozen=True):
    guest: str
    state: str
    reason: str

    def cause(self, site: Site, node: NodeId) -> str:
        state = "stays off" if self.state == "failed" else "is not started yet"
        return f"the guest {quoted(self.guest)} {state}: {self.reason}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        if self.state == "failed":
            command = site.corral(site.asked, "guest", "start", "--", self.guest)
            return site.step(site.asked, "remove the cause, and start it", command)
        text = "it starts when that cause has ended; this shows its state"
        return site.step(site.asked, text, site.corral(site.asked, "guest", "list"))


class GuestAtRisk(GuestDown, frozen=True):
    def cause(self, site: Site, node: NodeId) -> str:
        return f"the guest {quoted(self.guest)} would not be restarted after a failure: {self.reason}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        if self.state == "damaged":
            command = site.corral(site.asked, "guest", "unprotect", self.guest)
            return site.step(site.asked, "remove the record, and protect the guest with this UUID again", command)
        text = "the protection returns when that cause has ended; this shows its state"
        return site.step(site.asked, text, site.corral(site.asked, "guest", "list"))


class UnfitHost(HealthFinding, frozen=True):
    problem: str

    def cause(self, site: Site, node: NodeId) -> str:
        return f"{site.node(node)} takes no protected guests, and its own may not be restarted: {self.problem}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return site.step(node, "remove that cause (docs/workloads/high-availability.md); this shows the log", LOG)


class LowMemory(HealthFinding, frozen=True):
    guests: list[str]
    memory: int

    def cause(self, site: Site, node: NodeId) -> str:
        more = f" and {len(self.guests) - NAMED_MAX} more" * (len(self.guests) > NAMED_MAX)
        names = ", ".join(map(quoted, self.guests[:NAMED_MAX])) + more
        return f"if {site.node(node)} fails, no other host has memory for {names} ({self.memory >> 20} MiB)"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        text = "stop guests, bring a host back, or add memory; this shows the guests"
        return site.step(site.asked, text, site.corral(site.asked, "guest", "list"))
