"""One node: comm, cman, fencing and the recovery of service groups, connected over a World.

    world.network -- NativeComm --+-- Agreement        heartbeats, lease, views
                                  +-- Rounds           rounds of the service groups
                                  +-- Fencing          victims, agents
                                  +-- Relay            questions of and to other nodes
    Unix socket  -- ControlSocket -- Supervisor        participants, callers
    shared page  <- lease, round

The same class runs in `corrald` and, in virtual time, in the simulator.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, final

from corral.api.cman import FENCE_GROUP, PresenceProvider
from corral.base.errors import ClusterError, ConfigurationError, PeerError
from corral.base.hostfiles import HostFiles
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.base.machine import MachineControl
from corral.base.reservations import Units
from corral.base.time import Instant
from corral.base.view import View
from corral.base.world import Connection, ConnectionHandler, Listener, ProcessId, World
from corral.cman.events import (
    Active,
    CleanlyStopped,
    ConnectivityChanged,
    Excluded,
    Installed,
    LeaseExtended,
    LeaseLapsed,
    Left,
    Outdated,
    RecordChanged,
    StopServices,
)
from corral.cman.recovery import RecoveryEngine
from corral.cman.recovery_events import (
    Fenced,
    LocalDone,
    NewView,
    Promised,
)
from corral.cman.recovery_wire import (
    ATTACHMENT_CODEC,
    GROUP_SERVICE,
    Attachment,
)
from corral.comm.wire import FEATURE_PORTS, FEATURE_RELAY
from corral.config.names import NodeNames
from corral.config.schema import ClusterConfig
from corral.fence.key import cluster_tag
from corral.group.events import ViewInstalled
from corral.ipc import log as logged
from corral.ipc.condition import Installation
from corral.ipc.control import Attached, ViewNow
from corral.ipc.page import PAGE_SIZE, PageWriter
from corral.node.answers.condition import ConditionWatch
from corral.node.answers.metrics import Measuring, RecoveryTimes
from corral.node.answers.relay import Relay
from corral.node.answers.report import ReadRecords
from corral.node.answers.status import Answers
from corral.node.control import ControlSocket
from corral.node.eventlog import EventLog
from corral.node.events.service import EventService
from corral.node.fencing.changes import FenceChanges, names_of
from corral.node.fencing.checks import FenceChecks
from corral.node.fencing.keys.answer import describe_unit, without_units
from corral.node.fencing.keys.service import KeyService, KeysNode
from corral.node.fencing.service import Fencing
from corral.node.fencing.victims import processes_of
from corral.node.fencing.watchdog import Feeder
from corral.node.groups.absences import read_members
from corral.node.groups.service import GroupService
from corral.node.membership.agreement import Agreement
from corral.node.membership.changes import Changes
from corral.node.membership.configfile import ConfigFile
from corral.node.membership.network import NodeNetwork
from corral.node.membership.roster import Roster
from corral.node.membership.stateless import announce, leave_without_state
from corral.node.membership.voteclaim import VoteClaim
from corral.node.parts import NodeParts, Paths
from corral.node.ports.node import NodePorts
from corral.node.publishing import publish
from corral.node.rounds import Receivers, Rounds
from corral.node.supervision.disktimeout import DiskWatch
from corral.node.supervision.hostmounts import HostMounts
from corral.node.supervision.incarnations import EarlierWriters, read_state
from corral.node.supervision.portcheck import PortTests
from corral.node.supervision.roles import Roles
from corral.node.supervision.settings import follow_settings
from corral.node.supervision.supervisor import Supervisor
from corral.node.supervision.writers import Writers
from corral.participant.comm import Limits, NativeComm, Rejected
from corral.wire.frame import PORT_FENCE, PORT_GROUP, PORT_KEYS


class NodeExit(NamedTuple):
    """Describes how a node has ended. With `again`, corrald starts another incarnation. `stopped` is True if an
    operator has stopped the node."""

    reason: str
    again: bool
    clean: bool = False
    stopped: bool = False


@final
class Node:
    """One incarnation of a node, with its services. `machine_id` identifies this machine, for agents that can fence
    only processes of their own machine. `guests` has no effect, because the table in `access.py` holds for all users
    but root and the user of corrald. `ask_to_end(process)` asks a participant to end in good order. Without it, a node
    that leaves kills its mounts, and the data that programs wrote in the last seconds without fsync is lost.
    `loop_statistics` returns the delays of the event loop that runs this node, which only its world can measure.
    `presence`: the membership of another cluster, which replaces heartbeats. `files` lets fencing watch the programs of
    its agents and compare disks. Without `mounts`, this node does not report its condition, of which `installation` is
    a part. `records` reads its configuration and logs for a bug report. `units` has the reservations of the disks."""

    def __init__(
        self,
        world: World,
        config: ClusterConfig,
        node: NodeId,
        paths: Paths,
        *,
        uid: int,
        log: Callable[[str, str], None],
        machine_id: str = "",
        guests: bool = False,
        ask_to_end: Callable[[ProcessId], None] | None = None,
        loop_statistics: Callable[[], dict[str, int]] | None = None,
        presence: PresenceProvider | None = None,
        files: HostFiles | None = None,
        mounts: HostMounts | None = None,
        installation: Callable[[], Installation] = Installation,
        records: ReadRecords | None = None,
        units: Units | None = None,
        machine: MachineControl | None = None,
        config_file: ConfigFile | None = None,
    ) -> None:
        self.world: Final = world
        self.roster: Final = Roster(world, config, node)
        self.roster.watch(self._reconfigured)
        self.node: Final = node
        self.paths: Final = paths
        self.names: Final = NodeNames((entry.id, entry.name) for entry in config.nodes)
        self.event_log: Final = EventLog(world.now, log, self.names.label)
        self.timing: Final = self.roster.timing
        self.ended: asyncio.Future[NodeExit] = world.future()
        self.me: NodeIncarnation
        self.comm: NativeComm
        self.network: NodeNetwork
        self.agreement: Agreement
        self.claim: VoteClaim
        self.recovery: RecoveryEngine
        self.fencing: Fencing
        self.keys: KeyService | None = None  # This is set if the node has `units`.
        self.groups: GroupService
        self.events: EventService
        self.programs: NodePorts
        self.supervisor: Supervisor
        self.control: ControlSocket
        self.relay: Relay
        self.roles: Roles
        self.ports: PortTests
        self.changes: Changes
        self._disk_watch: DiskWatch
        self.answers: Answers
        self.view: View | None = None
        self.publisher: NodeId | None = None  # the lowest member with an event service, which older versions lack
        self.active = False
        self.lapses = 0
        self.views = 0  # installed
        self.recovery_times: Final = RecoveryTimes()
        self.measuring: Measuring
        self.condition: ConditionWatch | None = None
        self.watchdog: Final = Feeder(self, machine)
        self.fence_changes: Final = FenceChanges(self)
        self._lapsed = False
        self.loop_statistics: Final = loop_statistics or dict
        self._presence = presence
        self._files = files
        self._mounts = mounts
        self._records = records
        self._config_file = config_file
        self._units = units
        self._machine = machine
        self._earlier: Final = EarlierWriters(world, machine, self.event_log)
        self._unclean: tuple[NodeIncarnation, ...] = ()
        self._installation = installation
        self._machine_id = machine_id
        self._uid = uid
        self._ask_to_end = ask_to_end
        self._closing = False
        self._listeners: list[Listener] = []
        self._rounds: Rounds
        self.is_leaving = False
        self.failure = ""  # It leaves for this reason, because it cannot store its state.
        self._leaving_without_state: asyncio.Task[None] | None = None
        self.restarts = False  # It leaves for a planned restart (restart.py).
        self._returns_quiet = False

    @property
    def config(self) -> ClusterConfig:
        """Returns the configuration in effect. The one that the constructor got is only that of the file."""
        return self.roster.config

    def _reconfigured(self, _old: ClusterConfig, new: ClusterConfig) -> None:
        self.names.replace((entry.id, entry.name) for entry in new.nodes)
        if not hasattr(self, "comm"):
            return  # The start has found this configuration in the stored record.
        self.recovery.configured = new.node_ids

    # -- start and end

    async def start(self) -> None:
        """Raises ClusterError (or its subclass ConfigurationError) with a sentence when this node cannot run."""
        self.config.node(self.node)  # raises if the configuration lacks this node
        # This comes first, because it takes the lock that keeps a second corrald out of this directory.
        stored = await read_state(self.world, self.roster, self._state_hangs)
        members = await read_members(self.world, lambda sentence: self.event_log.note("group", sentence))
        has_memory = bool(stored.state.record)
        await self._earlier.end(self.config, self.paths.participants, self.paths.socket, has_memory=has_memory)
        stateful = bool(self._earlier.left_behind)
        self.me = NodeIncarnation(self.node, stored.state.incarnation)
        # Before the page is replaced: if another corrald has this socket, its clients use the page beside it. Until
        # the next wait, when all parts are there, no connection is accepted.
        await self._listen(self.paths.socket, lambda connection: self.control.accept(connection))
        self._earlier.note(())
        self._page = self._make_page()
        self.comm = self._make_comm()
        self.network = NodeNetwork(self.world, self.comm, self.roster, self, self.event_log.add)
        self._rounds = Rounds(self.world, self.me, self.roster, self.comm, stored, self._cannot_persist)
        self.recovery = self._rounds.engine
        self._make_supervisor()
        self.supervisor.writers_changed = self._earlier.note
        self._make_keys()
        self.fencing = self._make_fencing(stateful)
        self.watchdog.take_over(self._earlier.left_behind, has_memory=has_memory)
        self.fence_changes.start()
        checks = FenceChecks(self, self.fence_changes, self._units, self._machine, self._earlier.not_gone)
        self.roster.check(checks.objection)
        self.agreement = Agreement(
            self.world,
            self.comm,
            self.me,
            self.roster,
            stored.state,
            stored.cman,
            self.event_log,
            quiet=stored.quiet,
            stateful=stateful,
            presence=self._presence,
            report=self._membership_event,
            failed=self._cannot_persist,
            unusable=self.end,
        )
        self.roster.agreeing = self.agreement
        self._make_claim()
        self._make_group_services()
        self.groups.absences.restore(members)
        unit = (
            without_units if self._units is None else partial(describe_unit, self._units, self.keys, self.config.uuid)
        )
        self.answers = Answers(self._parts(), unit)
        follow_settings(self._parts(), self._disk_watch)
        self._rounds.receivers = Receivers(
            self._parts(), self.fence_changes.promise, lambda view: self._view_active(view)
        )
        self.agreement.start()
        self._rounds.driver.start()
        self.fencing.watch.start()
        await self._open_sockets()
        self.event_log.add(logged.NodeStarted(self.node, self.me.incarnation, self.config.name))

    def _make_page(self) -> PageWriter:
        try:
            return PageWriter(self.world.page(self.paths.page, PAGE_SIZE, create=True))
        except OSError as error:
            raise ClusterError(
                f"{error.strerror or error}; free space there, or choose another directory for the socket"
            ) from None

    def _make_comm(self) -> NativeComm:
        return NativeComm(
            self.world,
            self.me.corrald(),
            cluster=self.config.name,
            cluster_uuid=_uuid_bytes(self.config.uuid),
            limits=Limits.for_detect(self.config.detect_ns, self.config.recover_ns),
            features=FEATURE_RELAY | FEATURE_PORTS,
            rejected=self._rejected,
            outdated=lambda known: self.agreement.outdated(known),
        )

    def _make_fencing(self, stateful: bool) -> Fencing:
        fencing = Fencing(
            self.world,
            self.me,
            self.config.fence,
            self.event_log,
            transmit=lambda peer, port, payload: self.comm.send(peer, port, 0, payload),
            view=lambda: self.view,
            identities=lambda victim: processes_of(self._parts(), victim),
            done=self._fence_done,
            cut_off=self._cut_off,
            fencing=lambda nodes: self.agreement.fencing(nodes),
            expel=self._expel,
            in_use=lambda: self.supervisor.storage_in_use,
            storage_users=self._storage_users,
            left_behind=stateful,
            names=names_of(self.config),
            cluster_uuid=self.config.uuid,
            machine_id=self._machine_id,
            watchdog=self.watchdog.agent,
            files=self._files,
            keys=self.keys,
            witnesses=self.fence_changes.witnesses,
            prepared=self.fence_changes.prepared,
        )
        self.comm.listen(PORT_FENCE, fencing.deliver)
        return fencing

    def _make_keys(self) -> None:
        if self._units is None:
            return
        node = KeysNode(
            self.supervisor,
            Writers(self.world, self.timing),
            view=self._settled_view,
            active=lambda: self.active,
            lease_until=self.lease_until,
            keeping=self.fence_changes.keeping,
            unclean=lambda: self._unclean,
            storage_users=self._storage_users,
            left_behind=self._earlier.not_gone,
            transmit=lambda peer, payload: self.comm.send(peer, PORT_KEYS, 0, payload),
            log=self.event_log.add,
            start_again=lambda reason: self.end(reason, again=True),
            machine=self._machine,
            witnesses=self.fence_changes.witnesses,
            deciding_disk=self.fence_changes.deciding_disk,
        )
        tag = cluster_tag(self.config.uuid)
        self.keys = KeyService(self.world, self.me, tag, self.timing, self._units, node)
        self.comm.listen(PORT_KEYS, self.keys.rounds.deliver)

    def _settled_view(self) -> View | None:
        """Returns the installed view, or None if this node has promised a newer one."""
        membership = self.agreement.membership
        return self.view if not membership.stopped and membership.view == self.view else None

    def _make_claim(self) -> None:
        self.claim = VoteClaim(
            self.world,
            self.me,
            self.agreement.membership.second_vote,
            self.roster,
            lambda: None if self.keys is None else self.keys.deciding,
            start=self.fencing.start,
            round_id=lambda: self.recovery.state.round,
            votes=lambda: self.agreement.may_claim,
            claimed=lambda pair: self.agreement.other_fenced(pair, self.world.wall_seconds()),
            is_unplugged=lambda: self._machine is not None and self._machine.has_lost_network(self.network.bound_hosts),
            log=self.event_log.add,
        )
        self.comm.watch(self.claim.session)

    def _make_supervisor(self) -> None:
        self.supervisor = Supervisor(
            self.world,
            self.me,
            self._page,
            self.timing,
            lambda event: self.ports.request(event),
            self.event_log.add,
            self.end,
            self.fence_changes.admission.admit,
        )
        self.control = ControlSocket(
            self.world,
            self._uid,
            self.supervisor,
            self,
            self._answer,
            self.event_log.note,
        )
        self.roles = Roles(self.roster, self.node, self.supervisor, lambda: self.active)
        self.relay = Relay(self.world, self.comm, lambda: self.config.node_ids, self._answer)
        feed, log = self._rounds.driver.feed, self.event_log.add
        self.ports = PortTests(
            self.world, lambda: self.config, self.supervisor, self.recovery, feed, self.relay.ask, log
        )
        self.changes = Changes(self, self.relay.ask, self._config_file)
        self._disk_watch = DiskWatch(
            self.world,
            self.config,
            self.supervisor,
            self.relay.ask,
            lambda: () if self.view is None else self.view.nodes,
            self.event_log.add,
        )
        self.measuring = Measuring(self.world, self.supervisor, self.control.inquiries)
        if self._mounts is not None:
            self.condition = ConditionWatch(
                self.world, self.roster, self.supervisor, self.control.inquiries, self._mounts, self._installation
            )

    def _make_group_services(self) -> None:
        """Makes the services for ordered messages, events and ports, which follow the views."""
        self.groups = GroupService(
            self.world,
            self.me,
            self.timing,
            transmit=lambda peer, payload: self.comm.send(peer, PORT_GROUP, 0, payload),
            end_session=self.comm.end_session,
            log=lambda sentence: self.event_log.note("group", sentence),
        )
        self.events = EventService(
            self.world, self.me, self.groups.connect, lambda sentence: self.event_log.note("event", sentence)
        )
        self.event_log.publish = self._publish
        self.comm.listen(PORT_GROUP, self.groups.deliver)
        self.comm.watch(self.groups.session)
        self.programs = NodePorts(self.world, self, self._page, self._rounds.driver.feed)

    def _parts(self) -> NodeParts:
        return NodeParts(
            core=self,
            world=self.world,
            roster=self.roster,
            me=self.me,
            paths=self.paths,
            names=self.names,
            timing=self.timing,
            event_log=self.event_log,
            comm=self.comm,
            network=self.network,
            agreement=self.agreement,
            claim=self.claim,
            recovery=self.recovery,
            recovery_times=self.recovery_times,
            fencing=self.fencing,
            keys=self.keys,
            groups=self.groups,
            events=self.events,
            programs=self.programs,
            supervisor=self.supervisor,
            control=self.control,
            relay=self.relay,
            ports=self.ports,
            changes=self.changes,
            measuring=self.measuring,
            condition=self.condition,
            records=self._records,
            loop_statistics=self.loop_statistics,
        )

    async def _open_sockets(self) -> None:
        """The network comes last, so that no other node learns of a start that finds a socket in use."""
        if self.paths.group_socket:
            await self._listen(self.paths.group_socket, self.groups.accept)
        if self.paths.event_socket:
            await self._listen(self.paths.event_socket, self.events.accept)
        if self.paths.port_socket:
            await self._listen(self.paths.port_socket, self.programs.service.accept)
        await self.network.start()

    async def _listen(self, path: str, accept: Callable[[Connection], ConnectionHandler]) -> None:
        try:
            self._listeners.append(await self.world.local.listen(path, accept))
        except OSError as error:
            raise ClusterError(f"cannot listen at {path}: {error.strerror or error}") from None

    async def leave(self, *, restarts: bool = False) -> None:
        """Leaves the cluster cleanly. `ended` resolves when that is over, whether it was clean or not."""
        if self.is_leaving:
            return
        self.is_leaving, self.restarts = True, restarts
        # A quiet node joins at once if two others are a quorum, so a restart need not wait for the end of its echoes.
        others = 0 if self.view is None else len(self.view.members) - 1
        self._returns_quiet = restarts and others > 1 and self.agreement.membership.can_spare(self.me)
        if self._ask_to_end is not None:
            await self.supervisor.end_in_order(self._ask_to_end)
        lease_unused = not self.supervisor.may_have_clients
        if await self._end_writers():
            self.agreement.leave(lease_unused=lease_unused)
        else:
            self.end("this node ends without leaving the cluster: it counts as failed until it is fenced")

    async def _end_writers(self) -> bool:
        """Kills the participants, and gives up the right to win on a deciding disk. Returns whether both are done."""
        self.programs.close()
        ended = await self.supervisor.end_all("this node leaves the cluster")
        return ended and (self.keys is None or await self.keys.leave(self.fence_changes.racing_disks))

    async def close(self) -> None:
        """Ends all parts of this incarnation. Participants are killed, and gone when this returns unless that took
        longer than `recover`. In that case the next incarnation waits for them, or joins without the right to avert its
        fencing."""
        if self._closing:
            return
        self._closing = True
        if self._leaving_without_state is not None:
            self._leaving_without_state.cancel()
        self.roster.close()
        if hasattr(self, "programs"):
            self.programs.close()
        if hasattr(self, "supervisor"):
            await self.supervisor.end_all("corrald ends")
        if self.condition is not None:
            self.condition.close()
        for listener in self._listeners:
            listener.close()
        if hasattr(self, "control"):
            self.control.close()
            self._disk_watch.close()
            self.ports.close()
            self.changes.close()
            self.relay.close()
            self.events.close()
            self.groups.close()
            self.agreement.stop()
            self._rounds.driver.stop()
            self.claim.stop()
            await self.fencing.close()
            self.network.close()
            self.comm.close()
            await self.groups.absences.stored()
        if self.keys is not None:
            await self.keys.close()
        self.watchdog.close()

    def end(self, reason: str, *, again: bool = False, clean: bool = False) -> None:
        if not self.ended.done():
            self.event_log.add(logged.NodeEnded(reason, again, clean))
            self.ended.set_result(NodeExit(reason, again, clean))

    async def announce_failure(self, reason: str) -> None:
        """Lets the other nodes know that the coming leave is no wish of an operator."""
        self.failure = reason
        await announce(self._parts(), reason)

    def _cannot_persist(self, error: OSError) -> None:
        async def leave() -> None:
            has_left = await leave_without_state(self._parts(), self.failure, self._end_writers)
            self.end(f"{self.failure}: it {'has left the cluster' if has_left else 'stops, and the others fence it'}")

        if self._leaving_without_state is None:
            self.failure = f"the state of this node cannot be kept ({error})"
            self.is_leaving = self.supervisor.leaving = True
            self._leaving_without_state = self.world.spawn(leave(), "leave without the state")

    def _state_hangs(self, hangs: bool) -> None:
        self.event_log.add(logged.StateDisk(hangs, self.timing.disk_ns / 1e9))
        self.agreement.state_hangs(hangs)

    def _publish(self, entry: logged.LogEntry) -> None:
        publish(self.events, self.config.node(self.node), entry, is_publisher=self.publisher == self.node)

    # -- questions of the control socket

    async def _answer(self, what: str, arguments: dict[str, Any]) -> Any:
        return await self.answers(what, arguments)

    def attached(self, member: MemberId | None, page_slot: int) -> Attached:
        return Attached(
            me=member or self.me.corrald(),
            cluster=self.config.name,
            page=self.paths.page,
            page_slot=page_slot,
            lock_socket="" if self.config.node(self.node).witness else self.paths.lock_socket,
            host=self.network.hosts[0],
            hosts=self.network.hosts,
            links=self.network.links,
            detect_ns=self.config.detect_ns,
            recover_ns=self.config.recover_ns,
            cluster_uuid=_uuid_bytes(self.config.uuid),
            group_socket=self.paths.group_socket,
            event_socket=self.paths.event_socket,
            port_socket=self.paths.port_socket,
            keeps_keys=self.keys is not None and self.config.fence.reservations is not None,
            disk_timeout_ns=self.config.disk_limit_ns,
            waits_for_writes=True,
            poll=self.config.polls,
            ports=self.config.ports_of(self.node),
            transport=self.config.comm.provider,
            transport_settings=self.config.comm.settings if member else {},
            lockproto=self.config.lockproto if member else {},
        )

    def lease_until(self) -> Instant:
        return self.agreement.links.engine.lease_until

    def fence(self, node: NodeId, reason: str) -> None:
        """Has a node fenced; a member is first left out of the view. Raises ClusterError when that is impossible or
        would end the quorum."""
        view = self.view
        member = None if view is None else next((m for m in view.members if m.node == node), None)
        if member is not None and node != self.node and not self.agreement.membership.can_spare(member):
            raise ClusterError(
                f"without node {self.names.label(node)} there is no quorum, so no node could fence it: add a node first"
            )
        self.fencing.fence(node, reason)

    # -- output of cman

    def _membership_event(self, event: object) -> None:
        if isinstance(event, LeaseExtended):
            self._page.publish(event.until, self.recovery.state.round)
            if self.keys is not None:
                self.keys.changed()
            if self._lapsed:
                self._lapsed = False
                self.event_log.add(logged.LeaseRegained())
        elif isinstance(event, LeaseLapsed):
            self.lapses += 1
            self._lapsed = True
            self.event_log.add(logged.LeaseLost())
        elif isinstance(event, ConnectivityChanged):
            self.claim.consider()
        elif isinstance(event, RecordChanged):
            self.network.record_changed()
            self.claim.record_changed(self.fencing.stop)
        elif isinstance(event, StopServices):
            self.active = False
            self._rounds.driver.feed(Promised(event.id))
            self.fencing.stop()
            self.claim.stop()
        elif isinstance(event, Installed):
            self._installed(event)
        elif isinstance(event, Excluded):
            self.end(f"this node was left out of {event.view}: it starts again as a new incarnation", again=True)
            if self.keys is not None:
                self.keys.reset_machine()
        elif isinstance(event, Outdated):
            self.end(f"others know incarnation {event.known} of this node, so its state is out of date", again=True)
        elif isinstance(event, Left):
            self._left(event)
        elif isinstance(event, CleanlyStopped):
            self.end("this node left the cluster", clean=True)

    def _installed(self, event: Installed) -> None:
        self.view = event.view
        self.views += 1
        if self.condition is not None:
            self.condition.installed(event.view, event.left)
        self.active = False
        attachments: dict[NodeIncarnation, Attachment] = {}
        for member, data in event.attachments:
            try:
                attachments[member] = ATTACHMENT_CODEC.decode(data)
            except PeerError:
                self.event_log.add(logged.BadAttachment(member.node))
        corralds = tuple(
            member.corrald() for member in sorted(attachments) if attachments[member].services & GROUP_SERVICE
        )
        self._unclean = event.unclean
        self.publisher = corralds[0].node if corralds else None
        self.event_log.add(logged.NewMembers(event.view.id, event.view.nodes, event.view.quorate))
        self._rounds.driver.feed(
            NewView(
                event.view,
                attachments,
                event.accepted,
                first=event.active.epoch == 0,
                left=event.left,
                unclean=event.unclean,
            )
        )
        self.fence_changes.installed(event.view, attachments)
        self.control.view_changed(ViewNow(event.view, False))
        self.groups.feed(ViewInstalled(event.view.id, corralds, event.record, event.view.quorate))
        self.programs.installed(event.view)
        self.claim.installed(event.view, self.agreement.membership.newest)

    def _left(self, event: Left) -> None:
        if not event.clean:
            self.end("this node left without the agreement of a quorum: it counts as failed until it is fenced")
        elif self._returns_quiet:
            self.end("this node left the cluster", clean=True)
        else:
            wait = max(self.agreement.links.engine.echoes_end(), self.world.now())
            self.world.call_at(wait, self.agreement.services_stopped)

    # -- output of the recovery coordinator

    def _view_active(self, view: View) -> None:
        self.active = self._settled_view() == view  # On a slow disk a promise may have overtaken this event.
        self.recovery_times.finish(FENCE_GROUP, self.world.now())
        self.recovery_times.keep(self.recovery.groups)
        self.event_log.add(logged.ViewActivated(view.id, view.nodes))
        self.agreement.active(Active(view.id, services=not self.recovery.recovered))
        self.ports.view_active()
        self.control.view_changed(ViewNow(view, True))
        if self.active:
            self.fence_changes.activated()
        if self.keys is not None:
            self.keys.changed()

    # -- output of fencing

    def _fence_done(self, round_id: int) -> None:
        """All victims are fenced, so only the lease guard of this node remains."""
        if self.claim.done():
            return
        assert self.view is not None
        guard = self.agreement.links.engine.guard_until(self.view.members)
        done = LocalDone(self.me.corrald(), FENCE_GROUP, round_id)
        if guard <= self.world.now():
            self._rounds.driver.feed(done)
        else:
            self.world.call_at(guard, lambda: self._rounds.driver.feed(done))

    def _cut_off(self, victim: NodeIncarnation, proven: bool) -> None:
        self.agreement.fenced(victim, proven)
        self._rounds.driver.feed(Fenced(victim))

    def _expel(self, member: NodeIncarnation) -> None:
        self.agreement.expel(member)

    def _storage_users(self) -> set[NodeId]:
        return self._rounds.storage_users(self.view)

    # -- other events

    def _rejected(self, event: Rejected) -> None:
        self.event_log.add(logged.PeerRefused(event.node, event.kind, event.detail))


def _uuid_bytes(text: str) -> bytes:
    return bytes.fromhex(text.replace("-", ""))


__all__ = ["ConfigurationError", "Node", "NodeExit", "Paths"]
