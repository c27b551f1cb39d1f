"""Judges again and again whether this host could start each guest, receive it, or send it to another host.

The findings are part of the announcement of the host. They feed `corral health`, the placement and the drain. No check
opens an image that is in use on another host, because that would take its lock.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, final

from corral import ClusterError
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.adapters.store import Store
from corral.guests.pure.records import (
    CANNOT_RECEIVE,
    CANNOT_SEND,
    CANNOT_START,
    UNCHECKED,
    UNREACHED,
    Finding,
    Guest,
    Host,
    Records,
)
from corral.guests.serving.local import LocalHost
from corral.guests.serving.recorder import Recorder
from corral.guests.serving.trials import Trials
from corral.snapshots import definition as definitions
from corral.snapshots import inventory
from corral.snapshots.definition import Copy, Definition
from corral.snapshots.inventory import Role
from corral.snapshots.replicas.results import TEXT_MAX

CHECK_S: Final = 300
FAILED_S: Final = 30  # A check that has failed is repeated after this time, so that its warning ends soon.
REACH_S: Final = 3600  # A connection by ssh is expensive, so one that works is tested less often.
LOOK_S: Final = 5
LIMIT_S: Final = 30
TEXTS_MAX: Final = 100  # A host reports at most this number of different reasons, so that its status stays small.
TOO_MANY: Final = "it has too many snapshots and checkpoints for its record; delete some"
NO_QEMU: Final = "it cannot find the QEMU of the guest {} by its pid file, so it could not halt that guest"
MORE: Final = "the host has too many reasons to report them all; remove the others to see this one"


class ClusterState(NamedTuple):
    """The facts that the checks need from the service. `me` is the id of this node."""

    me: int
    records: Records
    others: Mapping[int, Host]


class Judgement(NamedTuple):
    """The cached result of a check. It is valid until the time `until`, or until the inputs of the check differ from
    `key`."""

    key: object
    until: float
    reasons: dict[str, str]  # This has the text of each kind of finding.


class Lacks(NamedTuple):
    """The reasons why this host could not start a guest. The `likely` ones come from general rules, which may be too
    strict. `to_receive` is the reason why the guest could not migrate here, or ""."""

    certain: list[str]
    likely: list[str]
    to_receive: str


@final
class Checker:
    """Checks whether this host could start, receive and send each protected guest. `state` returns None while this host
    cannot read the records."""

    def __init__(
        self,
        hypervisor: Hypervisor,
        store: Store,
        local: LocalHost,
        recorder: Recorder,
        clock: Callable[[], float],
        state: Callable[[], ClusterState | None],
    ) -> None:
        self._hypervisor: Final = hypervisor
        self._store: Final = store
        self._local: Final = local
        self._recorder: Final = recorder
        self._clock: Final = clock
        self._cluster_state: Final = state
        self._guests: dict[str, Judgement] = {}
        self._trials: Final = Trials(hypervisor.command_error, clock)
        self._shown_changes = 0
        self._of_guests: tuple[Finding, ...] = ()
        self._failure: tuple[Finding, ...] = ()
        self._ways: dict[int, Judgement] = {}

    @property
    def findings(self) -> tuple[Finding, ...]:
        ways = (Finding(*reason, node=node) for node, each in self._ways.items() for reason in each.reasons.items())
        return *self._of_guests, *self._failure, *ways

    async def watch_guests(self) -> None:
        """Checks the guests until it is cancelled."""
        while True:
            try:
                if state := self._cluster_state():
                    async with asyncio.timeout(LIMIT_S):
                        await self._check_guests(state)
                        await self._try_guests(state)
                self._failure = ()
            except (ClusterError, OSError) as error:
                self._failure = (Finding(UNCHECKED, str(error)[:TEXT_MAX] or "libvirt or a datastore does not answer"),)
            await asyncio.sleep(LOOK_S)

    async def _check_guests(self, state: ClusterState) -> None:
        now, guests = self._clock(), state.records.guests
        keys = {
            uuid: (guest.version, self._local.usable_datastores)
            for uuid, guest in guests.items()
            if guest.may_use(state.me) or guest.home == state.me
        }
        known = {uuid: each for uuid, each in self._guests.items() if each.key == keys.get(uuid) and now < each.until}
        if due := [guests[uuid] for uuid in keys if uuid not in known]:
            for uuid, reasons in (await self._judge(state, due)).items():
                known[uuid] = Judgement(keys[uuid], now + (FAILED_S if reasons else CHECK_S), reasons)
        if due or len(known) != len(self._guests):
            self._guests = known
            self._collect_findings(guests)

    async def _try_guests(self, state: ClusterState) -> None:
        guests = state.records.guests
        try:
            await self._trials.refresh(guests[uuid].definition.xml for uuid in self._guests)
        finally:
            if self._shown_changes != self._trials.changes:
                self._collect_findings(guests)

    def _collect_findings(self, guests: Mapping[str, Guest]) -> None:
        self._shown_changes, names = self._trials.changes, defaultdict[tuple[str, str], list[str]](list)
        for uuid, judgement in sorted(self._guests.items()):
            error = self._trials.error_of(guests[uuid].definition.xml)[:TEXT_MAX]
            for kind, text in (({CANNOT_START: error} if error else {}) | judgement.reasons).items():
                has_room = len(names) < TEXTS_MAX or (kind, text) in names
                names[kind, text if has_room else MORE].append(guests[uuid].name)
        self._of_guests = tuple(Finding(kind, text, tuple(each)) for (kind, text), each in names.items())

    async def _judge(self, state: ClusterState, guests: Sequence[Guest]) -> dict[str, dict[str, str]]:
        found: dict[str, dict[str, str]] = {guest.uuid: {} for guest in guests}
        for uuid, lacks in (await self.lacks([each.definition for each in guests])).items():
            found[uuid] |= {CANNOT_START: "; ".join(lacks.certain + lacks.likely), CANNOT_RECEIVE: lacks.to_receive}
        own = [
            each
            for each in guests
            if each.home == state.me and self._local.mounts.keys() >= {*each.definition.datastores}
        ]
        if own:
            in_use = state.records.disks_beside("")
            self._recorder.suspicious.update(await self._store.look_suspicious([g.definition for g in own], in_use))
            self._recorder.suspicious.update(each.uuid for each in own if each.definition.obstacle != each.obstacle)
            copies = await self._hypervisor.copies({each.uuid: each.name for each in own})
            for uuid in (uuid for uuid, copy in copies.items() if copy.live and self._local.misses_qemu(uuid)):
                found[uuid][UNCHECKED] = NO_QEMU.format(state.records.guests[uuid].name)
            for uuid, reason in (await self.reasons_to_stay(list(copies.values()))).items():
                found[uuid][CANNOT_SEND] = reason
        return {uuid: {kind: text[:TEXT_MAX] for kind, text in each.items() if text} for uuid, each in found.items()}

    async def lacks(self, wanted: Sequence[Definition]) -> dict[str, Lacks]:
        """Returns the lacks of this host for each guest, by UUID. Raises ClusterError and OSError."""
        found = await self._hypervisor.lacks(wanted)
        lacking = {each.uuid: [*filter(None, map(self._local.lack_of, each.datastores))] for each in wanted}
        uuids = {domain.name: uuid for uuid, domain in self._local.seen.domains.items()}
        for each in (each for each in wanted if uuids.get(each.name, each.uuid) != each.uuid):
            lacking[each.uuid].append("another guest has the same name")
        reachable = [each for each in wanted if not lacking[each.uuid] and not each.doubt]
        for uuid, reason in (await self._store.all_misplaced(reachable, self._local.places())).items():
            lacking[uuid] += filter(None, [reason])
        active = {uuid for uuid, domain in self._local.seen.domains.items() if not domain.end}
        likely = await self._store.unmet_needs(reachable, active)
        return {
            uuid: Lacks([*lacking[uuid], *to_start], likely.get(uuid, []), to_receive)
            for uuid, (to_start, to_receive) in found.items()
        }

    async def reasons_to_stay(self, copies: Sequence[Copy]) -> dict[str, str]:
        """Returns for each running guest the reason why it could not migrate away, or "". Raises ClusterError and
        OSError."""
        running = [each.live for each in copies if each.live]
        found = await self._hypervisor.migration_obstacles(running)
        # The other guests must not wait for a datastore that hangs.
        if with_media := [it for it in running if any(file.role is Role.MEDIUM for file in inventory.files(it.xml))]:
            reasons = await self._store.unshared_media(with_media, self._local.places())
            found |= {uuid: reason for uuid, reason in reasons.items() if reason}
        for live, _, packed, *_ in copies:
            if live and len(packed) > definitions.PACKED_MAX:
                found[live.uuid] = TOO_MANY
        return found

    async def watch_hosts(self) -> None:
        """Tests regularly whether this host can connect to the libvirt of each other host, because migrations need
        that. It does so only while the cluster has a protected guest, and runs until it is cancelled."""
        while True:
            state = self._cluster_state()
            others = (
                {node: each for node, each in state.others.items() if each.takes_guests}
                if state and state.records.guests
                else {}
            )
            self._ways = {node: each for node, each in self._ways.items() if node in others}
            for node, host in others.items():
                key, known = (host.uri, host.boot), self._ways.get(node)
                if known is None or known.key != key or self._clock() >= known.until:
                    reasons = {UNREACHED: error[:TEXT_MAX]} if (error := await self._reach(host.uri)) else {}
                    self._ways[node] = Judgement(key, self._clock() + (2 * FAILED_S if reasons else REACH_S), reasons)
            await asyncio.sleep(LOOK_S)

    async def _reach(self, uri: str) -> str:
        try:
            async with asyncio.timeout(LIMIT_S):
                await self._hypervisor.reach(uri)
        except (ClusterError, TimeoutError) as error:
            return f"{uri}: {str(error) or f'there is no answer within {LIMIT_S} s'}"
        return ""
