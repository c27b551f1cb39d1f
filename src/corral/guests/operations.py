"""The operations of `corral guest`. Each finds the service that is concerned in the statuses, and sends it a
request."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple, final

import msgspec

import corral
from corral.guests.adapters.hypervisor import JOB_S
from corral.guests.adapters.placing import new_order as new_order
from corral.guests.adapters.store import names_at
from corral.guests.pure import verbs
from corral.guests.pure.records import NAME, PRIORITY_MAX, Host, MoveOrder, Schedule, floor_refusal
from corral.guests.pure.status import ACTIVE, NO_SERVICE, GuestStatus, Overview, doubt_about, is_reported, overview
from corral.guests.pure.summary import RECORD_SUMMARY, decode_summary
from corral.guests.pure.verbs import REMOVE_COPY, Reply, Request
from corral.guests.pure.verbs import RestoreOrder as RestoreOrder
from corral.snapshots.manifest import Manifest
from corral.snapshots.replicas.results import Replica
from corral.snapshots.restore_plan import Adoption, Plan

ANSWER_S: Final = 60
TURN_S: Final = 60
PEER_S: Final = 5
POLL_S: Final = 0.2
RETURNS_MAX: Final = 3
REMOVAL_S: Final = 10  # A host removes the definition of another host's guest within this time.
ATTEMPTS: Final = 3  # `start` stops waiting after this number of failed starts.
AGAIN_S: Final = 5  # A guest that still boots ignores the request to shut down, so that is repeated.
SILENT: Final = "its service corral-guests does not report"
NO_AUTOSTART: Final = "its autostart is off; if it should start at a boot, run `virsh autostart` on its host"


class Proposal(NamedTuple):
    """The service on `node` would carry out this `request` by this `plan`. `made` is the name of the guest that gets
    a new record, or "". The snapshot of an `adoption` must be made first."""

    node: int
    request: verbs.Rollback
    plan: Plan
    made: str
    adoption: Adoption | None = None


@asynccontextmanager
async def connected(socket: str, tell: Callable[[str], None]) -> AsyncIterator[Operations]:
    async with corral.connect(socket) as cluster, await cluster.port(NAME, receive=False) as port:
        yield Operations(cluster, port, await cluster.members(), tell)


def protected_names(socket: str, mounts: Mapping[str, str]) -> dict[str, str]:
    """Returns the name of each protected guest by its UUID, and "" for a damaged record. It reads the records itself,
    so it needs no service. `mounts` has the datastores that work here. This blocks, and raises ClusterError."""

    async def announced() -> set[str]:
        async with corral.connect(socket) as cluster:
            if places := {each.host.records for each in overview(await cluster.statuses(NAME)).hosts.values()}:
                return places
            return {
                it.datastore
                for each in (await cluster.statuses(RECORD_SUMMARY)).values()
                if (it := decode_summary(each.data))
            }

    places = asyncio.run(announced())
    if absent := sorted(places - mounts.keys()):
        raise corral.ClusterError(f"the datastore {absent[0]} has the records of the guests, and is not mounted here")
    try:
        found = [names for each in places or mounts if (names := names_at(mounts[each], each)) is not None]
    except OSError as error:
        raise corral.ClusterError(f"the records of the guests cannot be read: {error}") from None
    if len(found) != 1:
        raise corral.ClusterError(f"{'more than one' if found else 'no'} datastore here has the records of the guests")
    return found[0]


def _reduced(point: Manifest) -> Manifest:
    """Returns the manifest of a point without the large parts that no restore takes, so that it fits into a request."""
    known = point.definition and msgspec.structs.replace(point.definition, snapshots=b"")
    return msgspec.structs.replace(point, definition=known, directories={})


@final
class Operations:
    """Sends requests to the services. Each operation returns the lines of its result, or raises ClusterError. `tell` is
    called with the cause of each wait."""

    def __init__(
        self, cluster: corral.Cluster, port: corral.Port, members: corral.Members, tell: Callable[[str], None]
    ) -> None:
        self._cluster: Final = cluster
        self._port: Final = port
        self.members: Final = members
        self._tell: Final = tell

    def _label(self, node: int) -> str:
        return next((each.name for each in self.members.nodes if each.id == node and each.name), f"node {node}")

    async def _overview(self) -> Overview:
        seen = overview(await self._cluster.statuses(NAME))
        if not seen.hosts:
            raise corral.ClusterError(NO_SERVICE)
        if reason := floor_refusal((each.host for each in seen.hosts.values()), self._label):  # GUEST-12
            raise corral.ClusterError(reason)
        return seen

    async def _ask(self, node: int, request: Request, seconds: float = ANSWER_S) -> Reply:
        deadline = time.monotonic() + PEER_S
        while True:
            status = (await self._overview()).hosts.get(node)
            if peers := [peer for peer in self._port.peers if status and (peer.node, peer.pid) == (node, status.pid)]:
                break
            if time.monotonic() > deadline:
                raise corral.ClusterError(f"the service corral-guests does not run on {self._label(node)}; start it")
            await asyncio.sleep(POLL_S)
        try:
            answer = await self._port.request(peers[0], msgspec.json.encode(request), timeout=seconds)
        except corral.TimedOut, corral.Disconnected:
            raise corral.ClusterError(
                f"the service on {self._label(node)} has not answered, and may still act; see `corral health`"
            ) from None
        reply = msgspec.json.decode(answer.data, type=Reply)
        if reply.error:
            kind = corral.Busy if reply.is_busy else corral.ClusterError
            raise kind(f"{request.name or self._label(node)}: {reply.error}")
        return reply

    async def _ask_in_turn(self, node: int, request: Request, seconds: float = ANSWER_S) -> Reply:
        """Repeats a request that meets other work for up to TURN_S. After a stop or a restore, the hosts themselves
        make a snapshot of a guest, and change its record."""
        deadline = time.monotonic() + TURN_S
        while time.monotonic() < deadline:
            with suppress(corral.Busy):
                return await self._ask(node, request, seconds)
            await asyncio.sleep(5 * POLL_S)
        return await self._ask(node, request, seconds)

    async def _find(self, name: str) -> tuple[GuestStatus, int]:
        """Returns a guest, and the host that should get a request about it."""
        seen = await self._overview()
        able = [node for node, status in seen.hosts.items() if status.host.has_records]
        if not able:
            node, status = min(seen.hosts.items())
            raise corral.ClusterError(f"no host can read the records; {self._label(node)}: {status.host.problem}")
        for guest in seen.guests:
            if guest.name == name:
                serving = [node for node in able if not seen.hosts[node].host.is_away] or able
                if guest.node in (able if guest.state in ACTIVE else serving):
                    return guest, guest.node
                return guest, self.members.me if self.members.me in serving else serving[0]
        if not is_reported(seen):
            raise corral.ClusterError("no host reports the records now; try again, or see `corral health`")
        raise corral.ClusterError(f"no protected guest has the name {name}; `corral guest list` shows them")

    async def _until(self, name: str, is_done: Callable[[GuestStatus | None], object], seconds: float) -> bool:
        deadline, told = time.monotonic() + seconds, ""
        while not is_done(guest := next((each for each in (await self._overview()).guests if each.name == name), None)):
            if time.monotonic() > deadline:
                return False
            if guest and guest.why and told != (told := "".join(filter(str.isalpha, guest.why))):
                self._tell(f"{name} is {guest.state}: {guest.why}")
            await asyncio.sleep(POLL_S)
        return True

    async def protect(
        self, name: str, priority: int | None, apart: str | None = None, allowed: tuple[int, ...] | None = None
    ) -> list[str]:
        """Protects a guest, or changes its settings. A setting of None stays as it is."""
        seen = await self._overview()
        known = next((each for each in seen.guests if each.name == name), None)
        if priority is None:
            priority = PRIORITY_MAX // 2 if known is None else known.priority
        rule = allowed if allowed is not None else () if known is None else known.hosts
        hosts = [node for node, status in seen.hosts.items() if not status.host.is_away]
        has_rules, is_active = (apart, allowed) != (None, None), False
        self._refuse(name, {node: [SILENT] for node in allowed or () if node not in seen.hosts})
        if known is not None and has_rules:
            await self._ask((await self._find(name))[1], verbs.Rules(name, priority, apart, allowed))
        else:
            node, found = await self._check(name, seen, hosts, rule)
            await self._ask(node, verbs.Protect(name, priority, apart, allowed, found.xml))
            is_active = found.is_active

        def is_shown(guest: GuestStatus | None) -> bool:
            if guest is None or (is_active and guest.state == "stopped"):
                return False
            return (guest.priority, guest.hosts) == (priority, rule) and apart in (None, guest.apart)

        if not await self._until(name, is_shown, ANSWER_S):
            raise corral.TimedOut(f"the guest {name} has a record, but no host reports it; see `corral health`")
        if others := [self._label(each.id) for each in self.members.nodes if each.id not in seen.hosts]:
            self._tell(
                f"no service corral-guests runs on {', '.join(others)}; start it there if that node runs libvirt"
            )
        return [f"the guest {name} is protected by {', '.join(map(self._label, rule or hosts))}"]

    def _by_hosts(self, reasons: Mapping[int, Iterable[str]]) -> str:
        """Returns each reason once, with the hosts that have given it."""
        hosts: dict[str, list[str]] = {}
        for node, lines in reasons.items():
            for line in filter(None, lines):
                hosts.setdefault(line, []).append(self._label(node))
        return ". ".join(f"{', '.join(labels)}: {line}" for line, labels in hosts.items())

    def _refuse(self, name: str, reasons: Mapping[int, Iterable[str]]) -> None:
        """Raises ClusterError if any host has a reason against protecting the guest."""
        if text := self._by_hosts(reasons):
            raise corral.ClusterError(f"the guest {name} cannot be protected. {text}")

    async def _check(self, name: str, seen: Overview, hosts: list[int], rule: tuple[int, ...]) -> tuple[int, Reply]:
        """Returns the host on which the guest `name` is defined, and that host's reply with the XML. Raises
        ClusterError if a host could not run the guest. If `rule` names hosts, only those and the guest's own host check
        the definition."""
        silent = {node: [SILENT] for node in seen.silent}
        self._refuse(name, silent | {node: [seen.hosts[node].host.problem] for node in hosts})
        if len(hosts) < 2:
            raise corral.ClusterError(
                f"the guest {name} cannot be protected. Fewer than two hosts run the service corral-guests; start it "
                "on all of them"
            )
        node, found = self._owner(name, {node: await self._ask(node, verbs.Find(name)) for node in hosts})
        asked = [each for each in hosts if each in rule or each == node or not rule]
        replies = {each: await self._ask(each, verbs.Check(name, found.xml, rule)) for each in asked}
        self._refuse(name, {each: reply.lines for each, reply in replies.items()})
        if text := self._by_hosts({each: reply.warnings for each, reply in replies.items()}):
            self._tell(f"warning: the guest {name} may fail to start or to migrate. {text}")
        return node, found

    def _owner(self, name: str, replies: dict[int, Reply]) -> tuple[int, Reply]:
        """Returns the host on which the guest runs, or else the only one that has its definition."""
        found = [each for each in replies.items() if each[1].is_active] or [
            each for each in replies.items() if each[1].xml
        ]
        if not found:
            raise corral.ClusterError(f"no host has a guest with the name {name}; define it with `virsh define`")
        if found[1:]:
            labels = ", ".join(self._label(node) for node, _ in found)
            raise corral.ClusterError(
                f"{labels} have a guest with the name {name}; remove all but one with `virsh undefine`"
            )
        return found[0]

    async def unprotect(self, name: str) -> list[str]:
        """Ends the protection of a guest. A host removes its outdated definition only while the record exists, so this
        first waits for that, as after a migration."""
        deadline = time.monotonic() + REMOVAL_S
        while True:
            (guest, node), hosts = await self._find(name), (await self._overview()).hosts
            able = [each for each, status in hosts.items() if status.host.has_records]
            node = guest.node if guest.node in able else node  # Only that host can give the guest its autostart back.
            copies = [each for each in hosts if each not in (guest.node, node) and await self._has_guest(each, name)]
            if {*copies}.isdisjoint(able) or time.monotonic() > deadline:
                break
            await asyncio.sleep(POLL_S)
        reply = await self._ask(node, verbs.Unprotect(name))
        await self._until(name, lambda guest: guest is None, PEER_S)
        others = [f"{self._label(each)} also has a guest of this name; {REMOVE_COPY}" for each in copies]
        autostart = [] if reply.knows_autostart else [NO_AUTOSTART]
        return [f"the guest {name} is not protected any more", *reply.lines, *autostart, *others]

    async def _has_guest(self, node: int, name: str) -> bool:
        try:
            return bool((await self._ask(node, verbs.Find(name), PEER_S)).xml)
        except corral.ClusterError as error:
            self._tell(f"it is not known whether {self._label(node)} has a definition of {name}: {error}")
            return False

    async def start(self, name: str, seconds: float, *, force: bool) -> list[str]:
        before, node = await self._find(name)
        version = max(before.version, (await self._ask(node, verbs.Start(name, force=force))).version)

        def has_result(guest: GuestStatus | None) -> bool:
            if guest is None or guest.state in ("running", "paused"):
                return guest is not None and guest.version >= version
            keeps_failing = guest.state == "waiting" and guest.attempts >= ATTEMPTS
            return guest.version > version and (keeps_failing or guest.state in ("failed", "stopped"))

        await self._until(name, has_result, seconds)
        guest, _ = await self._find(name)
        if guest.state != "running":
            goes_on = "; the hosts go on trying" if guest.state in ("starting", "waiting") else ""
            raise corral.ClusterError(f"the guest {name} is {guest.state}: {guest.why or 'no cause is known'}{goes_on}")
        return [f"the guest {name} runs on {self._label(guest.node)}"]

    async def stop(self, name: str, seconds: float, *, force: bool) -> list[str]:
        deadline = time.monotonic() + seconds
        while True:
            await self._ask((await self._find(name))[1], verbs.Stop(name, force=force))
            if await self._until(name, lambda guest: guest and guest.state == "stopped", min(seconds, AGAIN_S)):
                return [f"the guest {name} is stopped, and stays off"]
            if time.monotonic() > deadline:
                raise corral.TimedOut(
                    f"the guest {name} is not known to have ended after {seconds:g} s, and will not be restarted. Use "
                    "--force to switch it off, or `corral guest start` to keep it protected"
                )

    async def _host_of(self, name: str) -> int:
        guest, _ = await self._find(name)
        if guest.state not in ("running", "paused"):
            raise corral.ClusterError(f"the guest {name} is {guest.state}, and this command needs a running one")
        return guest.node

    async def migrate(self, name: str, target: int) -> list[str]:
        if (node := await self._host_of(name)) == target:
            return [f"the guest {name} runs on {self._label(node)} already"]
        reply = await self._ask(node, verbs.Migrate(name, node=target), JOB_S + ANSWER_S)
        await self._until(name, lambda guest: guest and guest.node != node, PEER_S)
        return reply.lines

    async def snapshot(self, name: str, *, merge: bool) -> list[str]:
        """Creates a snapshot of a guest's disks, and returns the paths of the images that no longer change. With
        `merge`, it merges the snapshot, and returns the paths of the images that are in use again."""
        request = verbs.Merge(name) if merge else verbs.Snapshot(name)
        reply = await self._ask(await self._host_of(name), request, JOB_S + ANSWER_S)
        self._tell(f"the guest {name} writes to these images again:" if merge else "these images no longer change:")
        return reply.lines

    async def take_snapshot(self, name: str, snapshot: str, keep: dict[str, int] | None) -> list[str]:
        node = (await self._find(name))[1]
        return (await self._ask_in_turn(node, verbs.Take(name, snapshot=snapshot, keep=keep), JOB_S)).lines

    async def has_record(self, name: str) -> bool:
        """Returns whether a guest with this name is protected, as far as the statuses show."""
        return any(each.name == name for each in (await self._overview()).guests)

    async def propose_restore(
        self, name: str, order: RestoreOrder, *, uuid: str = "", is_dry: bool = False, force: bool = False,
        point: Manifest | None = None, is_trusted: bool = False,
    ) -> Proposal:  # fmt: skip
        """Plans the restore of a guest, and changes nothing. `uuid` is that of a guest that has no record. `point` is
        the manifest of the point that takes the place of the order's snapshot."""
        hosts = {node: each.host for node, each in (await self._overview()).hosts.items()}
        able = sorted((it for it in hosts if hosts[it].has_records), key=lambda it: (hosts[it].is_away, it))
        node = able[0] if uuid and able else (await self._find(name))[1]
        if order.new:
            await self._require_free(order.new)
        order, name = msgspec.structs.replace(order, is_deleted=bool(uuid)), uuid or name
        request: Request = verbs.Preview(name, order=order, is_dry=is_dry)
        if point is not None:
            point = _reduced(point)
            request = verbs.Offer(name, order=order, point=point, is_dry=is_dry, is_trusted=is_trusted)
        reply = await self._ask_in_turn(node, request)
        if reply.adoption is not None:
            order = msgspec.structs.replace(order, snapshot=reply.adoption.manifest.id)
        assert reply.plan is not None
        made = reply.lines[0] if uuid or order.new else ""
        if uuid and not order.new:
            await self._require_undefined(uuid, force=force or is_dry)
            await self._require_free(made)
        rollback = verbs.Rollback(name, order=order, confirmed=reply.plan.replaced)
        return Proposal(node, rollback, reply.plan, made, reply.adoption)

    async def give_up(self, proposal: Proposal, paths: Iterable[str]) -> None:
        """Keeps the guest from starting, because these files are emptied for the point of a proposal."""
        request = proposal.request
        await self._ask(proposal.node, verbs.Forfeit(request.name, order=request.order, paths=(*paths,)))

    async def restore(self, proposal: Proposal) -> tuple[Plan, list[str]]:
        """Carries out a restore, and returns its plan and the lines of its result."""
        reply = await self._ask_in_turn(proposal.node, proposal.request, JOB_S)
        if proposal.made:
            await self._until(proposal.made, lambda guest: guest and guest.node, ANSWER_S)
        assert reply.plan is not None
        return reply.plan, reply.lines

    async def _require_free(self, name: str) -> None:
        for node, status in (await self._overview()).hosts.items():
            if status.host.takes_guests and (await self._ask(node, verbs.Find(name))).xml:
                raise corral.ClusterError(
                    f"{self._label(node)} has a guest with the name {name}; choose another one with --as"
                )

    async def holders(self, uuid: str) -> tuple[dict[str, str], list[str]]:
        """Returns the name of a guest on each node that has it in its libvirt, and the nodes that do not answer."""
        hosts, found, silent = (await self._overview()).hosts, {}, []
        for node in (each.id for each in self.members.nodes):
            names = None
            with suppress(corral.ClusterError):
                names = (await self._ask(node, verbs.Identify(uuid), PEER_S)).lines if node in hosts else None
            if names:
                found[self._label(node)] = names[0]
            if names is None:
                silent.append(self._label(node))
        return found, silent

    async def _require_undefined(self, uuid: str, *, force: bool) -> None:
        """Raises ClusterError if a node has the guest in its libvirt, or, without `force`, if one does not answer."""
        found, silent = await self.holders(uuid)
        for host, name in found.items():
            raise corral.ClusterError(
                f"{host} still has this guest; run `corral guest protect {name}`, and restore it then, or make a "
                "second guest with --as"
            )
        text = f"it is not known whether {', '.join(silent)} has a guest with the UUID {uuid}"
        if silent and not force:
            raise corral.ClusterError(f"{text}; start corral-guests there, or use --force if it has none")
        if silent:
            self._tell(f"warning: {text}")

    async def schedule(self, name: str, schedule: Schedule | None, *, changes: bool) -> list[str]:
        """Returns a sentence about the schedule of a guest's snapshots. With `changes`, it first sets that."""
        request = verbs.Schedule(name, force=changes, schedule=schedule)
        return (await self._ask((await self._find(name))[1], request)).lines

    async def note_replica(self, uuid: str, replica: Replica) -> None:
        """Stores the result of a transfer in the record of a protected guest."""
        hosts = [each.host for each in (await self._overview()).hosts.values()]
        node = next((it.node for it in hosts if it.has_records), self.members.me)
        await self._ask(node, verbs.Sent(uuid, replica=replica))

    async def move(self, name: str, order: MoveOrder) -> list[str]:
        """Moves the files of a guest, and tells the progress. The move goes on if the caller ends."""
        await self._until(name, lambda guest: guest is None or guest.node, PEER_S)
        node, request = (await self._find(name))[1], verbs.Move(name, order=order)
        try:
            while (reply := await self._ask(node, request)).progress:
                self._tell(f"{name}: {reply.progress}")
                request = verbs.Move(name)
        except asyncio.CancelledError:
            self._tell(f"if the move of {name} has begun, it goes on; `corral guest move --abort {name}` ends it")
            raise
        await self._until(name, lambda it: it is None or (it.node and it.version >= reply.version), ANSWER_S)
        return reply.lines

    async def drain_datastore(self, order: MoveOrder) -> list[str]:
        """Moves the files of all guests and the records away from a datastore. It tells the result for each guest, and
        raises ClusterError at the end if one may still need that datastore."""

        def users(seen: Overview) -> list[str]:
            return [each.name for each in seen.guests if order.source in each.datastores]

        for name in users(await self._overview()):
            try:
                lines = [f"{name}: {each}" for each in await self.move(name, order)]
            except corral.ClusterError as error:
                lines = [str(error)]
            for line in lines:
                self._tell(line)
        if doubt := doubt_about(seen := await self._overview(), order.source):
            raise corral.ClusterError(doubt)
        left, lines = users(seen), await self._vacate(seen, verbs.Vacate(order=order))
        if left:
            for line in lines:
                self._tell(line)
            raise corral.ClusterError(
                f"these guests still use {order.source}, for the reasons above: {', '.join(left)}"
            )
        return lines

    async def move_records(self, order: MoveOrder, *, is_lost: bool = False) -> list[str]:
        """Moves only the records of the guests away from the datastore `order.source`. With `is_lost`, the services
        give those records up, and start an empty directory of records at the destination. The caller must then have
        made sure that the source is removed from the cluster."""
        seen = await self._overview()
        places = sorted({each.host.records for each in seen.hosts.values()})
        if order.source not in places:
            return [f"the records of the protected guests are on the datastore {places[0]}, and stay there"]
        await self._vacate(seen, (verbs.Abandon if is_lost else verbs.Vacate)(order=order))
        seen = await self._overview()
        place = min(each.host.records for each in seen.hosts.values())
        if is_lost and not seen.guests:
            return [f"the records are on the datastore {place} now, and no guest is protected; protect them again"]
        return [f"the records of the protected guests have moved to the datastore {place}"]

    async def _vacate(self, seen: Overview, request: verbs.Vacate | verbs.Abandon) -> list[str]:
        """Asks one service to move the records of the guests, or to give them up. Returns its reply when no host uses
        their former datastore any more."""

        def rank(host: Host) -> tuple[bool, ...]:
            """Returns a key that is highest for the best host to ask. A service that is stopping could end before it
            has sent the place of the records to the others."""
            has_source, has_destination = order.source in host.datastores, order.to in host.datastores
            return host.takes_guests, has_source, has_destination, not host.is_away

        def is_read(seen: Overview) -> bool:
            if isinstance(request, verbs.Abandon):  # No guest is protected then, so a silent host can hide none.
                return any(each.host.has_records for each in seen.hosts.values())
            return is_reported(seen)

        order = request.order
        asked = max((each.host for each in seen.hosts.values()), key=rank)
        lines = (await self._ask(asked.node, request, JOB_S)).lines
        deadline = time.monotonic() + ANSWER_S
        while not is_read(seen := await self._overview()) or any(
            each.host.records == order.source for each in seen.hosts.values()
        ):
            if time.monotonic() > deadline:
                raise corral.TimedOut("a host has not followed the records yet; see `corral health`")
            await asyncio.sleep(POLL_S)
        return lines

    async def abort_move(self, name: str) -> list[str]:
        return (await self._ask((await self._find(name))[1], verbs.Abort(name))).lines

    async def drain(self) -> list[str]:
        """Moves one guest from this node, and returns no line if none is left."""
        return (await self._ask(self.members.me, verbs.Drain())).lines

    async def bring_back(self, name: str) -> list[str]:
        """Returns a guest to this node after its maintenance. For a stopped guest, only the definition moves.

        A third host may take that definition, if it has not heard yet that this node is back. The request is then
        repeated to that host."""

        def has_a_host(guest: GuestStatus | None) -> bool:
            return bool(guest and (guest.node == me or (guest.node and 0 < version <= guest.version)))

        me, (guest, host) = self.members.me, await self._find(name)
        for _ in range(RETURNS_MAX):
            version = 0
            if guest.node not in (0, me):
                version = (await self._ask(host, verbs.Migrate(name, node=me), JOB_S + ANSWER_S)).version
            if not await self._until(name, has_a_host, ANSWER_S):
                break
            guest, host = await self._find(name)
            if guest.node == me:
                return [f"the guest {name} is back"]
        raise corral.TimedOut(f"{name}: it has not arrived; see `corral guest list`")

    async def let_stay(self, name: str) -> list[str]:
        """Forgets the host that a guest has left for a maintenance."""
        await self._ask((await self._find(name))[1], verbs.Stay(name))
        return [f"the guest {name} stays where it is"]
