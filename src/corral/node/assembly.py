"""Makes the parts of a node, connects and starts them, and records how each is closed."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from corral.base.errors import ClusterError
from corral.base.ids import NodeIncarnation
from corral.base.world import Connection, ConnectionHandler
from corral.comm.wire import FEATURE_OUTLAST, FEATURE_PORTS, FEATURE_PROBES, FEATURE_RELAY
from corral.fence.key import cluster_tag
from corral.ipc import log as logged
from corral.ipc.page import PAGE_SIZE, PageWriter
from corral.node.answers.condition import ConditionWatch
from corral.node.answers.metrics import Measuring
from corral.node.answers.permanent import PermanentStatuses, read_statuses
from corral.node.answers.relay import Relay
from corral.node.answers.status import Answers
from corral.node.control import ControlSocket
from corral.node.departure import Departure
from corral.node.events.service import EventService
from corral.node.fencing.changes import FenceChanges, names_of
from corral.node.fencing.checks import FenceChecks
from corral.node.fencing.host import FencingHost
from corral.node.fencing.keys.service import KeyService
from corral.node.fencing.service import Fencing, FencingSetup
from corral.node.fencing.watchdog import Feeder
from corral.node.groups.absences import read_members
from corral.node.groups.service import GroupService
from corral.node.membership.agreement import Agreement
from corral.node.membership.changes import Changes
from corral.node.membership.network import NodeNetwork
from corral.node.membership.voteclaim import VoteClaim
from corral.node.parts import NodeParts
from corral.node.ports.node import NodePorts
from corral.node.rounds import Rounds
from corral.node.supervision.disktimeout import DiskWatch
from corral.node.supervision.incarnations import LeftoverWriters, Stored, read_state
from corral.node.supervision.portcheck import PortTests
from corral.node.supervision.roles import Roles
from corral.node.supervision.settings import follow_settings
from corral.node.supervision.supervisor import Supervisor
from corral.node.views import Views
from corral.participant.comm import Limits, NativeComm
from corral.wire.frame import PORT_FENCE, PORT_GROUP, PORT_KEYS


class Closing(NamedTuple):
    """The stages in which a node ends after its participants: its sockets and engines stop at once, then its fence
    agents and its links end, and last whatever may wait for a disk."""

    disks: AsyncExitStack
    links: AsyncExitStack
    engines: AsyncExitStack


async def assemble(node: NodeParts, departure: Departure, answers: Answers, stack: AsyncExitStack) -> None:
    """Starts a node. `stack` closes all parts that were made, also if this raises ClusterError."""
    closing = Closing(*[await stack.enter_async_context(AsyncExitStack()) for _ in Closing._fields])
    world, log, machine = node.world, node.event_log, node.machine
    node.watchdog = Feeder(node, machine.control)
    closing.disks.callback(node.watchdog.close)
    node.fence_changes = FenceChanges(node)
    node.config.node(node.node)  # raises if the configuration lacks this node
    # This comes first, because it takes the lock that keeps a second corrald out of this directory.
    stored = await read_state(world, node.roster, partial(_state_hangs, node))
    members = await read_members(world, partial(log.note, "group"))
    statuses = await read_statuses(world)
    leftovers = LeftoverWriters(world, machine.control, log)
    await leftovers.end(node.config, node.paths.participants, node.paths.socket, has_memory=bool(stored.state.record))
    node.me = NodeIncarnation(node.node, stored.state.incarnation)
    # Before the page is replaced: if another corrald has this socket, its clients use the page beside it. Until the
    # next wait, when all parts are there, no connection is accepted.
    await _listen(node, closing, node.paths.socket, lambda connection: node.control.accept(connection))
    leftovers.note(())
    views = Views(node, departure)
    _make_links(node, closing, stored, departure)
    _make_supervision(node, closing, answers)
    node.permanent = PermanentStatuses(world, node.relay.ask, *statuses)
    closing.engines.callback(node.permanent.close)
    stack.push_async_callback(node.supervisor.end_all, "corrald ends")
    node.supervisor.writers_changed = leftovers.note
    _make_fencing(node, closing, stored, leftovers)
    _make_membership(node, closing, stored, leftovers, views, departure)
    _make_messaging(node, closing)
    stack.callback(node.ports.close)
    log.publish = views.publish
    node.groups.absences.restore(members)
    follow_settings(node)
    node.agreement.start()
    node.recovery_driver.start()
    node.fencing.watch.start()
    await _listen(node, closing, node.paths.group_socket, node.groups.accept)
    await _listen(node, closing, node.paths.event_socket, node.events.accept)
    await _listen(node, closing, node.paths.port_socket, node.ports.service.accept)
    await node.network.start()  # This comes last, so that no other node learns of a start that finds a socket in use.
    log.add(logged.NodeStarted(node.node, node.me.incarnation, node.config.name))


def _state_hangs(node: NodeParts, hangs: bool) -> None:
    node.event_log.add(logged.StateDisk(hangs, node.timing.disk_ns / 1e9))
    node.agreement.state_hangs(hangs)


async def _listen(
    node: NodeParts, closing: Closing, path: str, accept: Callable[[Connection], ConnectionHandler]
) -> None:
    try:
        if path:
            closing.engines.callback((await node.world.local.listen(path, accept)).close)
    except OSError as error:
        raise ClusterError(f"cannot listen at {path}: {error.strerror or error}") from None


def _make_links(node: NodeParts, closing: Closing, stored: Stored, departure: Departure) -> None:
    """Makes the shared page, the sessions to other nodes, and the rounds of recovery."""
    try:
        node.page = PageWriter(node.world.page(node.paths.page, PAGE_SIZE, create=True))
    except OSError as error:
        advice = "free space there, or choose another directory for the socket"
        raise ClusterError(f"{error.strerror or error}; {advice}") from None
    node.comm = NativeComm(
        node.world,
        node.me.corrald(),
        cluster=node.config.name,
        cluster_uuid=node.cluster_uuid,
        limits=Limits.for_detect(node.config.detect_ns, node.config.recover_ns),
        features=FEATURE_RELAY
        | FEATURE_PORTS
        | FEATURE_PROBES
        | (FEATURE_OUTLAST if node.machine.presence is None else 0),
        rejected=lambda event: node.event_log.add(logged.PeerRefused(event.node, event.kind, event.detail)),
        outdated=lambda known: node.agreement.outdated(known),
    )
    closing.links.callback(node.comm.close)
    rounds = Rounds(node, stored, departure.cannot_persist)
    node.recovery, node.recovery_driver = rounds.engine, rounds.driver
    closing.engines.callback(rounds.driver.stop)
    node.network = NodeNetwork(
        node.world, node.comm, node.roster, node, node.event_log.add, lambda: node.agreement.links.gaps,
        node.machine.datagram_max,
    )  # fmt: skip
    closing.links.callback(node.network.close)


def _make_supervision(node: NodeParts, closing: Closing, answers: Answers) -> None:
    """Makes the parts that watch participants, and those that carry questions."""
    world, log, machine = node.world, node.event_log.add, node.machine
    node.supervisor = supervisor = Supervisor(
        world, node.me, node.page, node.timing, lambda event: node.port_tests.request(event), log, node.end,
        node.fence_changes.admission.admit,
    )  # fmt: skip
    node.control = ControlSocket(world, machine.uid, supervisor, node, answers, node.event_log.note)
    node.roles = Roles(node.roster, node.node, supervisor, lambda: node.active)
    node.relay = Relay(world, node.comm, lambda: node.config.node_ids, answers)
    ask, inquiries = node.relay.ask, node.control.inquiries
    node.port_tests = PortTests(
        world, lambda: node.config, supervisor, node.recovery, node.recovery_driver.feed, ask, log
    )
    node.changes = Changes(node, ask, machine.config_file)
    node.disk_watch = DiskWatch(world, node.config, supervisor, ask, lambda: node.view.nodes if node.view else (), log)
    node.measuring = Measuring(world, supervisor, inquiries)
    for part in (node.relay, node.changes, node.port_tests, node.disk_watch, node.control):
        closing.engines.callback(part.close)
    if machine.mounts is not None:
        node.condition = ConditionWatch(
            world, node.roster, supervisor, inquiries, machine.mounts, machine.installation, machine.storages
        )
        closing.engines.callback(node.condition.close)


def _make_fencing(node: NodeParts, closing: Closing, stored: Stored, leftovers: LeftoverWriters) -> None:
    config, machine, host = node.config, node.machine, FencingHost(node, leftovers)
    if machine.units is not None:
        node.keys = KeyService(node.world, node.me, cluster_tag(config.uuid), node.timing, machine.units, host)
        closing.disks.push_async_callback(node.keys.close)
        node.comm.listen(PORT_KEYS, node.keys.rounds.deliver)
    setup = FencingSetup(
        config.fence, names_of(config), config.uuid, machine.id, bool(leftovers.left_behind), machine.files,
        node.watchdog.agent, node.keys,
    )  # fmt: skip
    node.fencing = Fencing(node.world, node.me, node.event_log, host, setup)
    closing.links.push_async_callback(node.fencing.close)
    node.comm.listen(PORT_FENCE, node.fencing.deliver)
    node.watchdog.take_over(leftovers.left_behind, has_memory=bool(stored.state.record))
    node.fence_changes.start()
    node.roster.check(
        FenceChecks(node, node.fence_changes, machine.units, machine.control, leftovers.not_gone).objection
    )


def _make_membership(
    node: NodeParts, closing: Closing, stored: Stored, leftovers: LeftoverWriters, views: Views, departure: Departure
) -> None:
    node.roster.agreeing = node.agreement = Agreement(
        node.world,
        node.comm,
        node.me,
        node.roster,
        stored.state,
        stored.cman,
        node.event_log,
        quiet=stored.quiet,
        stateful=bool(leftovers.left_behind),
        presence=node.machine.presence,
        report=views.decided,
        failed=departure.cannot_persist,
        unusable=node.end,
    )
    node.claim = VoteClaim(node, node.machine.control)
    closing.engines.callback(node.claim.stop)
    closing.engines.callback(node.agreement.stop)
    node.comm.watch(node.claim.session)


def _make_messaging(node: NodeParts, closing: Closing) -> None:
    """Makes the services for ordered messages, events and ports, which follow the views."""
    node.groups = GroupService(
        node.world,
        node.me,
        node.timing,
        transmit=lambda peer, payload: node.comm.send(peer, PORT_GROUP, 0, payload),
        end_session=node.comm.end_session,
        log=partial(node.event_log.note, "group"),
    )
    closing.disks.push_async_callback(node.groups.absences.stored)
    closing.engines.callback(node.groups.close)
    node.events = EventService(node.world, node.me, node.groups.connect, partial(node.event_log.note, "event"))
    closing.engines.callback(node.events.close)
    node.comm.listen(PORT_GROUP, node.groups.deliver)
    node.comm.watch(node.groups.session)
    node.ports = NodePorts(node.world, node, node.page, node.recovery_driver.feed)
