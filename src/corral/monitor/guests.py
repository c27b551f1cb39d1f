"""The protected guests in a snapshot, and the checks of `corral health` for them."""

from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal

from corral.base.ids import NodeId
from corral.base.text import quoted, shell_word
from corral.base.words import count
from corral.guests import (
    ACTIVE,
    AT_RISK,
    CANNOT_RECEIVE,
    CANNOT_SEND,
    CANNOT_START,
    HOOK_FAILS,
    KEPT_EDIT,
    LOST_LUN,
    NAME,
    NO_SNAPSHOT,
    OUTDATED,
    RECORD_SUMMARY,
    RESTART,
    UNCHECKED,
    UNFINISHED_MOVE,
    UNREACHED,
    GuestStatus,
    Host,
    Overview,
    RecordSummary,
    decode_summary,
    floor_refusal,
    is_accounted_for,
    is_recent,
    overview,
    without_place,
)
from corral.monitor.findings import HealthFinding
from corral.monitor.hostchecks import Failed
from corral.monitor.scrubs import ago
from corral.monitor.snapshot import Snapshot
from corral.monitor.steps import NextStep, Site
from corral.monitor.verdict import CheckCode
from corral.snapshots import OLD_RECEIVER, PARTIAL, UNKNOWN, Replica, explained, results_in

NAMED_MAX: Final = 5
DOWN: Final = ("waiting", "failed", "paused")
PAGE: Final = "docs/workloads/high-availability.md"
LOG: Final = "journalctl -e -u 'corral-guests@*'"
REMOVED: Final = "all hosts that its rule allows were removed; choose others with `corral guest protect --hosts`"


def guests_in(snapshot: Snapshot) -> Overview:
    return overview(snapshot.statuses(NAME))


def unreported_in(snapshot: Snapshot) -> RecordSummary | None:
    """Returns what the cluster remembers of its protected guests, unless their services report them."""
    summary = decode_summary(snapshot.permanent.get(RECORD_SUMMARY, b""))
    return None if summary is None or is_accounted_for(summary, guests_in(snapshot)) else summary


def places_of_records(snapshot: Snapshot) -> list[str]:
    """Returns the datastores with records of guests. There is at most one, unless a service names the wrong one."""
    return _places(guests_in(snapshot), unreported_in(snapshot))


def _places(seen: Overview, summary: RecordSummary | None) -> list[str]:
    return [*([summary.datastore] if summary else ()), *sorted({each.host.records for each in seen.hosts.values()})]


def without_service(snapshot: Snapshot, seen: Overview, summary: RecordSummary | None) -> set[NodeId]:
    """Returns the nodes in service that are meant to run guests, and whose service does not report. A mount of the
    records with `lost=kill` shows that purpose, even if the service has never run."""
    places = _places(seen, summary)
    meant = {
        node
        for node, state in snapshot.known.items()
        for mount in state.condition.mounts
        if "lost=kill" in mount.options and mount.filesystem in places
    }
    return {*seen.silent, *meant} - seen.hosts.keys() - {each.id for each in snapshot.membership.nodes if each.standby}


def time_of(snapshot: Snapshot) -> float:
    return max((state.condition.now for state in snapshot.known.values()), default=0)


def replicas_of_directories(snapshot: Snapshot) -> list[tuple[str, Replica]]:
    return [(each.path, each.replica) for _, each in sorted(results_in(snapshot.permanent).items())]


def outdated_in(snapshot: Snapshot) -> list[str]:
    """Returns a sentence with the next step for the services of guests, and for each receiver of a scheduled replica,
    that this version would refuse. A receiver is known by the result of its last transfer."""
    seen = guests_in(snapshot)
    services = floor_refusal((each.host for each in seen.hosts.values()), snapshot.name_of)
    replicas = [(it.name, each) for it in seen.guests for each in it.replicas] + replicas_of_directories(snapshot)
    receivers = (
        f"the receiver of {quoted(each.target)} is older than 0.5.0; upgrade corral on that machine, and then run "
        f"`corral snapshot send -- {shell_word(name)} {shell_word(each.target)}`"
        for name, each in replicas
        if each.every and each.doubt == OLD_RECEIVER
    )
    return [*filter(None, [services]), *receivers]


def _check_replicas(snapshot: Snapshot, seen: Overview) -> Failed:
    now = time_of(snapshot)
    late = [(it.node, it.name, each) for it in seen.guests for each in it.replicas if not it.is_current(each, now)]
    late += [(0, path, each) for path, each in replicas_of_directories(snapshot) if not is_recent(each, now)]
    for node, name, each in late:
        if each.every:
            age = max(0, int(now - each.time)) if each.time else None
            yield (
                CheckCode.GUEST_REPLICA_LATE,
                node,
                LateReplica(name, each.target, age, each.error, _unread(each, now)),
            )
    replicas = [(it.node, it.name, each) for it in seen.guests for each in it.replicas]
    for node, name, each in replicas + [(0, *each) for each in replicas_of_directories(snapshot)]:
        if each.every and (doubt := each.doubt_at(now)):
            yield (
                CheckCode.GUEST_REPLICA_DOUBTED,
                node,
                DoubtedReplica(name, each.target, doubt, _unread(each, now)),
            )


def _unread(replica: Replica, now: float) -> int | None:
    return max(0, int(now - replica.read_at)) if replica.read_at else None


def check_guests(snapshot: Snapshot) -> Failed:
    seen, nodes = guests_in(snapshot), {each.id for each in snapshot.membership.nodes}
    for guest in seen.guests:
        if guest.state in DOWN:
            yield CheckCode.GUEST_DOWN, 0, GuestDown(guest.name, guest.state, guest.why)
        elif guest.risk and guest.state != "stopped":
            yield CheckCode.GUEST_NOT_PROTECTED, guest.node, GuestAtRisk(guest.name, guest.state, guest.risk)
        elif guest.state == "stopped" and guest.hosts and nodes.isdisjoint(guest.hosts):
            yield CheckCode.GUEST_NOT_PROTECTED, 0, GuestAtRisk(guest.name, guest.state, REMOVED)
    yield from _check_replicas(snapshot, seen)
    if summary := unreported_in(snapshot):
        yield CheckCode.GUEST_STATES_UNKNOWN, 0, UnknownGuests(summary.datastore, summary.guests)
        yield from ((CheckCode.GUEST_REPLICA_LATE, 0, UnsentReplicas("", each, None, "")) for each in summary.targets)
    for node in without_service(snapshot, seen, summary):
        yield CheckCode.GUEST_HOST_UNFIT, node, UnfitHost("its service corral-guests does not run, or does not report")
    for node, status in seen.hosts.items():
        if status.host.problem == OUTDATED or (status.host.problem and not status.host.is_away):
            yield CheckCode.GUEST_HOST_UNFIT, node, UnfitHost(status.host.problem)
        yield from _findings_of(status.host, seen)
        left, confined = without_place(seen, node)
        if left:
            yield CheckCode.GUEST_MEMORY_LOW, node, LowMemory([g.name for g in left], sum(g.memory for g in left))
        for guest in confined:
            reason = "no other host that its rule allows takes guests"
            yield CheckCode.GUEST_NOT_PROTECTED, node, GuestAtRisk(guest.name, guest.state, reason)
    yield from _broken_rules(seen)


def _findings_of(host: Host, seen: Overview) -> Failed:
    """Yields the results of the checks that a host has made. They matter for the guests that should run."""
    wanted = {guest.name for guest in seen.guests if guest.state != "stopped"}
    for finding in host.findings:
        names = [name for name in finding.guests if name in wanted] * host.takes_guests
        if finding.kind == KEPT_EDIT:
            yield CheckCode.GUEST_EDIT_KEPT, host.node, KeptEdit("".join(finding.guests), finding.text)
        elif finding.kind == HOOK_FAILS:
            yield CheckCode.GUEST_HOOK_FAILS, host.node, FailingHook(finding.text)
        elif finding.kind == AT_RISK:
            for guest in (each for each in seen.guests if each.node == host.node and each.state in ACTIVE):
                yield CheckCode.GUEST_NOT_PROTECTED, host.node, GuestAtRisk(guest.name, guest.state, finding.text)
        elif finding.kind == NO_SNAPSHOT:
            yield CheckCode.GUEST_SNAPSHOT_FAILED, host.node, NoSnapshot("".join(finding.guests), finding.text)
        elif finding.kind == UNFINISHED_MOVE:
            yield CheckCode.GUEST_MOVE_UNFINISHED, host.node, UnfinishedMove("".join(finding.guests), finding.text)
        elif finding.kind == UNCHECKED and host.takes_guests:
            yield CheckCode.NOT_CHECKED, host.node, UncheckedGuests("guests", finding.text)
        elif finding.kind == UNREACHED:
            yield CheckCode.GUEST_CANNOT_MIGRATE, host.node, NoMigration([], host.node, finding.node, finding.text)
        elif finding.kind == CANNOT_START and names:
            yield CheckCode.GUEST_CANNOT_START, host.node, NoStart(names, finding.text)
        elif finding.kind == CANNOT_SEND and names:
            yield CheckCode.GUEST_CANNOT_MIGRATE, host.node, NoMigration(names, host.node, None, finding.text)
        elif finding.kind == CANNOT_RECEIVE and names:
            yield CheckCode.GUEST_CANNOT_MIGRATE, host.node, NoMigration(names, None, host.node, finding.text)


def _broken_rules(seen: Overview) -> Failed:
    groups: dict[tuple[str, NodeId], list[str]] = {}
    for guest in (each for each in seen.guests if each.state in ACTIVE):
        if guest.hosts and guest.node not in guest.hosts:
            yield CheckCode.GUEST_MISPLACED, guest.node, Misplaced([guest.name], None)
        if guest.apart:
            groups.setdefault((guest.apart, guest.node), []).append(guest.name)
    for (group, node), names in groups.items():
        if names[1:]:
            yield CheckCode.GUEST_MISPLACED, node, Misplaced(names, group)


def named(guests: Sequence[str]) -> str:
    more = f" and {len(guests) - NAMED_MAX} more" * (len(guests) > NAMED_MAX)
    return ", ".join(map(quoted, guests[:NAMED_MAX])) + more


def explain_guests(seen: Overview, name: str | None) -> Iterator[dict[str, Any]]:
    """Yields a step of `corral explain` for the guest of this name, or without one for each that should run."""
    for guest in seen.guests:
        if (guest.name == name and guest.state != "running") or (name is None and guest.state in DOWN):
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
        state = {"failed": "stays off", "paused": "is paused"}.get(self.state, "is not started yet")
        return f"the guest {quoted(self.guest)} {state}: {self.reason}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        if self.state == "failed":
            command = site.corral(site.asked, "guest", "start", "--", self.guest)
            return site.step(site.asked, "remove the cause, and start it", command)
        text = "it runs when that cause has ended; this shows its state"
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
        if self.problem == OUTDATED:
            return site.step(node, "restart that service, which leaves its guests running", RESTART)
        return site.step(node, f"remove that cause ({PAGE}); this shows the log", LOG)


class FailingHook(UnfitHost, frozen=True):
    def cause(self, site: Site, node: NodeId) -> str:
        return f"{site.node(node)} starts no guest, and a restart of libvirt would end all its guests: {self.problem}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return NextStep(
            "do not restart libvirt there, and do not update it. Let it run the hook again, or first move all guests "
            "away from that host (docs/recover/troubleshooting.md)"
        )


class UnknownGuests(HealthFinding, frozen=True):
    datastore: str
    guests: int

    def cause(self, site: Site, node: NodeId) -> str:
        return (
            f"the datastore {self.datastore} has the records of {count(self.guests, 'protected guest')}, and no "
            "service corral-guests reports them; these guests may be off, and none can start or restart"
        )

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        text = (
            "on each host, mount that datastore, and enable and start the service. If its LUN is lost, take the steps "
            f"in {LOST_LUN}. This shows the log"
        )
        return site.step(site.asked, text, LOG)


class UncheckedGuests(HealthFinding, frozen=True):
    what: Literal["guests"]
    detail: str

    def cause(self, site: Site, node: NodeId) -> str:
        return f"{site.node(node)} has not checked whether it could run the protected guests: {self.detail}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return site.step(node, "ask again; if this lasts, read the log", LOG)


class LowMemory(HealthFinding, frozen=True):
    guests: list[str]
    memory: int

    def cause(self, site: Site, node: NodeId) -> str:
        return (
            f"if {site.node(node)} fails, no other host has memory for {named(self.guests)} ({self.memory >> 20} MiB)"
        )

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        text = "stop guests, bring a host back, or add memory; this shows the guests"
        return site.step(site.asked, text, site.corral(site.asked, "guest", "list"))


class NoStart(HealthFinding, frozen=True):
    guests: list[str]
    reason: str

    def cause(self, site: Site, node: NodeId) -> str:
        return f"{site.node(node)} would fail to start {named(self.guests)}: {self.reason}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return NextStep(
            f"remove that cause, or limit the guest to other hosts with `corral guest protect --hosts` ({PAGE})"
        )


class NoMigration(HealthFinding, frozen=True):
    """An empty `guests` stands for all guests, and a node of None for all hosts."""

    guests: list[str]
    source: NodeId | None
    target: NodeId | None
    reason: str

    def cause(self, site: Site, node: NodeId) -> str:
        ways = (f" {word} {site.node(each)}" for word, each in (("from", self.source), ("to", self.target)) if each)
        return f"{named(self.guests) or 'guests'} would fail to migrate{''.join(ways)}: {self.reason}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        cause = "remove that cause" if self.guests else f"let root of {site.node(node)} log in there by ssh"
        return NextStep(f"{cause}, or a drain will fail ({PAGE})")


class Misplaced(HealthFinding, frozen=True):
    """The guests of the group `apart` share a host. If that is None, a guest runs outside its allowed hosts."""

    guests: list[str]
    apart: str | None

    def cause(self, site: Site, node: NodeId) -> str:
        if self.apart is None:
            return f"the guest {named(self.guests)} runs on {site.node(node)}, which its rule does not allow"
        return f"{named(self.guests)} of the group {quoted(self.apart)} run together on {site.node(node)}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        command = site.corral(site.asked, "guest", "migrate", "--", self.guests[-1])
        return site.step(site.asked, "when another host can take it, migrate it", command)


class KeptEdit(HealthFinding, frozen=True):
    guest: str
    path: str

    def cause(self, site: Site, node: NodeId) -> str:
        return (
            f"{site.node(node)} had a definition or a snapshot of the guest {quoted(self.guest)} that its record "
            f"lacks, and has moved that to {self.path}"
        )

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        text = "repeat that change on the host of the guest if you need it, and then remove the file"
        return site.step(node, text, f"rm {shell_word(self.path)}")


class NoSnapshot(HealthFinding, frozen=True):
    guest: str
    reason: str

    def cause(self, site: Site, node: NodeId) -> str:
        return f"the guest {quoted(self.guest)} on {site.node(node)}: {self.reason}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        command = site.corral(node, "snapshot", "list", "--quick", "--", self.guest)
        return site.step(node, "remove that cause, and the host tries again; this shows the snapshots", command)


class UnfinishedMove(NoSnapshot, frozen=True):
    def next_step(self, site: Site, node: NodeId) -> NextStep:
        command = site.corral(node, "guest", "move", "--abort", "--", self.guest)
        return site.step(node, "remove that cause, and the host tries again; this leaves unused files to you", command)


class LateReplica(HealthFinding, frozen=True):
    """`guest` is the name of a guest, which has no slash, or the path of a directory."""

    guest: str
    target: str
    age_seconds: int | None
    error: str
    read_age_seconds: int | None = None

    def cause(self, site: Site, node: NodeId) -> str:
        age = "does not exist yet" if self.age_seconds is None else f"is from {ago(self.age_seconds)}"
        failure = self.error and f"; {self.error}"
        kind = "directory" if "/" in self.guest else "guest"
        return f"the replica of the {kind} {quoted(self.guest)} in {quoted(self.target)} {age}{failure}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        command = site.corral(node or site.asked, "snapshot", "send", "--", self.guest, self.target)
        text = "its host keeps trying; unless a transfer runs, this tries now"
        if "/" in self.guest:
            text = (
                "check that your timer makes and sends snapshots, or end this warning with "
                "`corral snapshot schedule DIRECTORY --off`; this sends the newest one"
            )
        return site.step(node or site.asked, text, command)


class UnsentReplicas(LateReplica, frozen=True):
    """It stands for all guests with this target, because neither their names nor their ages are known."""

    def cause(self, site: Site, node: NodeId) -> str:
        return f"the replicas of guests in {quoted(self.target)} get no new points while no service has the records"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return NextStep(f"remove the cause of {CheckCode.GUEST_STATES_UNKNOWN}, and the hosts send them again")


class DoubtedReplica(HealthFinding, frozen=True):
    """A replica is damaged or partial, or its receiver does not read it in time. `guest` may be a directory."""

    guest: str
    target: str
    doubt: str
    read_age_seconds: int | None

    def cause(self, site: Site, node: NodeId) -> str:
        never = "not known" if self.doubt in (OLD_RECEIVER, UNKNOWN) else "never"
        read = never if self.read_age_seconds is None else ago(self.read_age_seconds)
        name = f"the replica of {quoted(self.guest)} in {quoted(self.target)}"
        return f"{name} (last read completely: {read}) is in doubt: {explained(self.doubt)}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        if self.doubt == PARTIAL:
            command = site.corral(node or site.asked, "snapshot", "send", "--", self.guest, self.target)
            text = (
                "move the missing disk to a datastore, or send the directory of the template too; this names the file"
            )
            return site.step(node or site.asked, text, command)
        command = site.corral(node or site.asked, "snapshot", "verify", "--", self.guest, self.target)
        text = "transfers heal damage, and the next one updates this warning; this checks the newest point now"
        if self.doubt in (OLD_RECEIVER, UNKNOWN):
            text = "the next transfer that succeeds ends this warning; this checks the newest point now"
        return site.step(node or site.asked, text, command)
