"""The status that each host leaves with its corrald, from which all tools show the guests. This is pure code."""

import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from corral import ProgramStatus
from corral.guests.pure.placement import Placement
from corral.guests.pure.records import PAUSED, Domain, Guest, Host, Restart, Wanted, is_about_restore, with_floor
from corral.guests.pure.rules import Label
from corral.snapshots.definition import Definition
from corral.snapshots.replicas.results import TEXT_MAX, Replica

PACKED_MAX: Final = 60_000  # This is the limit of `Cluster.set_status`.
UNPACKED_MAX: Final = 8 << 20
LATE_S: Final = 900  # The transfer of a replica may take this long.
REPORTERS: Final = 2  # Of the hosts that can read the records, this number with the lowest ids report the guests.
ACTIVE: Final = ("running", "paused", "starting", "stopping")
NO_SERVICE: Final = "no host runs the service corral-guests (docs/workloads/high-availability.md)"

# No record shows "paused", so `overview` takes it from the findings. No service publishes "unknown".
State = Literal["running", "paused", "starting", "waiting", "stopping", "stopped", "failed", "damaged", "unknown"]


class GuestStatus(msgspec.Struct, frozen=True):
    """The state of a protected guest, as the tools show it. `node` is the present or last host. `why` explains a guest
    that should run and does not, and `risk` is the reason why a failure of its host would not restart it. `attempts` is
    the number of its recent starts. The last six fields are those of its record, but `replicas` has each
    scheduled target."""

    name: str
    state: State
    node: int = 0
    memory: int = 0
    priority: int = 0
    datastores: tuple[str, ...] = ()
    why: str = ""
    risk: str = ""
    restarts: tuple[Restart, ...] = ()
    version: int = 0
    attempts: int = 0
    apart: str = ""
    hosts: tuple[int, ...] = ()
    returns_to: int = 0
    snapshots: tuple[tuple[int, str], ...] = ()
    replicas: tuple[Replica, ...] = ()
    captured_at: int = 0

    def is_current(self, replica: Replica, now: float) -> bool:
        """A replica with the last state of a stopped guest may have any age."""
        if self.captured_at and replica.time == self.captured_at:  # REPL-4
            return not replica.error
        return is_recent(replica, now)


def is_recent(replica: Replica, now: float) -> bool:
    """Returns whether a replica has no error, and is as new as its schedule promises. One without a schedule may be a
    day old."""
    return bool(replica.time) and not replica.error and abs(now - replica.time) <= (2 * replica.every or 86400) + LATE_S


class Unprotected(msgspec.Struct, frozen=True):
    """A guest without a record that writes to these `datastores`. Its `state` is "running", "paused" or "stopped", and
    `why` explains a pause. `memory` is 0 for a stopped one. `overview` adds the `node`."""

    name: str
    state: str
    node: int = 0
    memory: int = 0
    datastores: tuple[str, ...] = ()
    why: str = ""


def unprotected(domain: Domain, datastores: tuple[str, ...], hang: str) -> Unprotected:
    """`hang` is a sentence if the disks of the guest do not answer."""
    why = "a request of a disk has failed" if domain.has_io_error else domain.pause or ("" if domain.end else hang)
    state = "stopped" if domain.end else "paused" if why else "running"
    return Unprotected(domain.name, state, 0, domain.memory, datastores, why)


class LastKnown(msgspec.Struct, frozen=True):
    """The knowledge of a host that cannot read the records. They had these `guests` at the time of day `at`. The guests
    with the names in `running` run on that host now."""

    at: float
    guests: tuple[GuestStatus, ...]
    running: tuple[str, ...]


def without_history(guest: GuestStatus) -> GuestStatus:
    return replace(guest, restarts=(), snapshots=(), replicas=())


class HostStatus(msgspec.Struct, frozen=True):
    """The status that the service of one host publishes. `pid` identifies that service among the peers of the port.
    `unprotected` is None if the host does not know those guests, or has no room for them.

    The status was published at the time of day `at`. `libvirt_at` is set while libvirt does not answer, to the time of
    its last answer. A time of 0 is not known. `uuid_digests` has the result of `uuid_digest` for each of the `guests`.
    It is empty if the host has version 0.5.0, or no room for it. `is_complete` is set if `guests` has all records. It
    is None if the host has version 0.5.0."""

    host: Host
    pid: int
    guests: tuple[GuestStatus, ...]
    unprotected: tuple[Unprotected, ...] | None = None
    at: float = 0
    libvirt_at: float | None = None
    last_known: LastKnown | None = None
    uuid_digests: tuple[int, ...] = ()
    is_complete: bool | None = None


def uuid_digest(uuid: str) -> int:
    """A status has no room for the UUIDs of thousands of guests."""
    return zlib.crc32(uuid.encode())


class Overview(NamedTuple):
    """The statuses of all hosts. `silent` has the nodes whose service has no fresh status."""

    hosts: dict[int, HostStatus]
    guests: list[GuestStatus]
    silent: list[int]

    @property
    def unprotected(self) -> list[Unprotected]:
        """Returns an entry for each host that has such a guest."""
        found = (replace(each, node=node) for node, host in self.hosts.items() for each in host.unprotected or ())
        return sorted(found, key=lambda each: (each.name, each.node))

    @property
    def unlisted(self) -> list[int]:
        """Returns the hosts that may have further guests without protection."""
        return [node for node, host in self.hosts.items() if host.unprotected is None]


def _replicas_of(guest: Guest) -> tuple[Replica, ...]:
    found = {each.target: each for each in guest.replicas}
    if schedule := guest.schedule:
        found |= {each: replace(found.get(each, Replica(each)), every=schedule.every) for each in schedule.send}
    return tuple(found.values())


def status_of(guest: Guest, wait: str, label: Label) -> GuestStatus:
    up = [runner.node for runner in guest.runners if runner.is_up]
    states: dict[Wanted, State] = {Wanted.STOPPING: "stopping", Wanted.OFF: "stopped", Wanted.FAILED: "failed"}
    state = states.get(guest.wanted) or ("waiting" if wait else "running" if up else "starting")
    risk = guest.obstacle
    for runner in guest.runners:
        if not runner.is_watched:
            risk = f"the service corral-guests is stopped on {label(runner.node)}"
    if state == "stopping":
        risk = "it was told to stop, and still runs"
    node = guest.home if guest.home in up else guest.starter or next(iter(up), guest.home)
    wait = wait or (guest.restoring.text if guest.restoring else "")
    why, facts = "; ".join(filter(None, (guest.reason, wait))), guest.definition
    return GuestStatus(
        guest.name, state, node, facts.memory, guest.priority, facts.datastores, why[:TEXT_MAX], risk[:TEXT_MAX],
        guest.restarts, guest.version, len(guest.attempts), guest.apart, guest.hosts, guest.returns_to, guest.snapshots,
        _replicas_of(guest), guest.captured_at,
    )  # fmt: skip


def pack(status: HostStatus) -> bytes:
    """Compresses a status. With thousands of guests, it leaves out the oldest snapshots, the digests, and then the
    oldest restarts, until the result fits. At last it replaces the errors of replicas, and leaves out the unprotected
    guests and the last known ones."""
    times = sorted(restart.at for guest in status.guests for restart in guest.restarts)
    made = sorted(at for guest in status.guests for at, _ in guest.snapshots)
    while len(packed := zlib.compress(msgspec.json.encode(status))) > PACKED_MAX:
        if made:
            last, *made = made[len(made) * 7 // 8 :]
            guests = (replace(it, snapshots=tuple(s for s in it.snapshots if s[0] > last)) for it in status.guests)
            status = replace(status, guests=tuple(guests))
        elif status.uuid_digests:
            status = replace(status, uuid_digests=())
        elif times:
            last, *times = times[len(times) // 2 :]
            guests = (replace(it, restarts=tuple(r for r in it.restarts if r.at > last)) for it in status.guests)
            status = replace(status, guests=tuple(guests))
        else:
            break
    if len(packed) > PACKED_MAX:
        guests = (replace(it, replicas=tuple(map(_shortened, it.replicas))) for it in status.guests)
        packed = zlib.compress(msgspec.json.encode(status := replace(status, guests=tuple(guests))))
    if len(packed) > PACKED_MAX:
        packed = zlib.compress(msgspec.json.encode(replace(status, unprotected=None, last_known=None)))
    return packed


def _shortened(replica: Replica) -> Replica:
    return replace(replica, error=replica.error and "the log of the service corral-guests has the cause")


def unpack(data: bytes) -> HostStatus | None:
    """Returns None for an invalid or empty status."""
    with suppress(zlib.error, msgspec.DecodeError, ValueError, RecursionError):
        return msgspec.json.decode(zlib.decompressobj().decompress(data, UNPACKED_MAX), type=HostStatus)
    return None


def overview(statuses: Mapping[int, ProgramStatus]) -> Overview:
    """Merges the statuses of all hosts. Two hosts report each guest, and the report with the newer record is used."""
    hosts = {}
    for node, status in sorted(statuses.items()):
        if status.is_fresh and (shown := unpack(status.data)):
            hosts[node] = replace(shown, host=with_floor(shown.host))
    if len(datastores := {each.host.records for each in hosts.values()}) > 1:
        problem = f"the hosts keep the records on {' and '.join(sorted(datastores))}, and must all name one datastore"
        hosts = {
            node: replace(each, host=replace(each.host, problem=each.host.problem or problem))
            for node, each in hosts.items()
        }
    reported = (guest for each in hosts.values() for guest in each.guests)
    guests = {each.name: each for each in sorted(reported, key=lambda g: (g.name, g.version, g.state == "running"))}
    for node, each in hosts.items():
        for finding in (finding for finding in each.host.findings if finding.kind == PAUSED):
            for name in finding.guests:  # A guest with a damaged record is reported only by its UUID.
                guest = guests.get(name) or GuestStatus(name, "running", node)
                if (guest.state, guest.node) == ("running", node):
                    guests[name] = replace(guest, state="paused", why=finding.text)
                elif (guest.state, guest.node) == ("stopping", node):
                    guests[name] = replace(guest, why=finding.text)
        for finding in filter(is_about_restore, each.host.findings):
            guests |= {name: replace(guests[name], why=finding.text) for name in finding.guests if name in guests}
    return Overview(hosts, list(guests.values()), sorted(statuses.keys() - hosts.keys()))


def reporters(seen: Overview) -> list[Host]:
    """Returns the hosts whose statuses have all guests. A status of version 0.5.0 without guests counts only if its
    host is a reporter whatever the state of the others, because it may not have noticed their failure yet."""
    first = sorted((*seen.hosts, *seen.silent))[:REPORTERS]
    return [
        each.host
        for node, each in seen.hosts.items()
        if each.is_complete or (each.is_complete is None and each.host.has_records and (each.guests or node in first))
    ]


def is_reported(seen: Overview) -> bool:
    """Returns whether the statuses show all guests."""
    return bool(reporters(seen))


def awaits_reporter(seen: Overview) -> bool:
    """Returns whether the reporters have failed, and a host that still has the records has not replaced them yet."""
    return not is_reported(seen) and any(it.host.has_records and it.is_complete is False for it in seen.hosts.values())


def is_protected(seen: Overview, guest: Definition) -> bool:
    """Returns whether the statuses show a guest as protected. Its name counts only where they lack the UUIDs."""
    digests = [each.uuid_digests for each in seen.hosts.values() if each.guests]
    has_name = any(each.name in (guest.name, guest.uuid) for each in seen.guests)  # A damaged record has no other name.
    return any(uuid_digest(guest.uuid) in each for each in digests) or (has_name and not (digests and all(digests)))


def doubt_about(seen: Overview, datastore: str) -> str:
    """Returns a sentence if a guest may need the datastore although no status shows that, or ""."""
    doubt = f"a protected guest may still need the datastore {datastore}, because"
    if damaged := [each.name for each in seen.guests if each.state == "damaged"]:
        return f"{doubt} the record {damaged[0]} is damaged; see `corral health`"
    if (seen.hosts or seen.silent) and not is_reported(seen):
        return f"{doubt} no host reports the records; see `corral health`, or stop corral-guests if it has no guests"
    return ""


def without_place(seen: Overview, failed: int) -> tuple[list[GuestStatus], list[GuestStatus]]:
    """Returns the guests that no other host could run after a failure of the host `failed`. The second list has the
    guests whose rule `hosts` allows no suitable host. The first list has the rest, which usually lack memory."""
    active = sorted((guest for guest in seen.guests if guest.state in ACTIVE), key=lambda g: (-g.priority, g.name))
    hosts = [each.host for node, each in seen.hosts.items() if node != failed]
    placement = Placement(hosts, (_as_record(guest, starter=guest.node) for guest in active))
    too_large, confined = [], []
    for guest in (each for each in active if each.node == failed):
        if able := placement.hosts_for(record := _as_record(guest)):
            placement.add(record, able[0])
        elif guest.hosts and not placement.homes_for(record):
            confined.append(guest)
        else:
            too_large.append(guest)
    return too_large, confined


def _as_record(guest: GuestStatus, starter: int = 0) -> Guest:
    needs = Definition("", guest.name, "", guest.memory, {}, guest.datastores)
    return Guest(needs, guest.node, starter=starter, apart=guest.apart, hosts=guest.hosts)
