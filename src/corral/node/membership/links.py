"""The links to the other nodes and the lease of this one, behind one interface: `Agreement` does not know from where
they come.

    HeartbeatLinks   corral's own heartbeats, as datagrams
    ProvidedLinks    the membership of another cluster (`api.cman.PresenceProvider`); corralds exchange state and probes
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol, final

from corral.api.cman import Presence, PresenceProvider
from corral.base import causes
from corral.base.engine import Received
from corral.base.errors import PeerError
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.base.time import SECOND, Instant, Nanoseconds
from corral.base.view import QuorumRecord
from corral.base.world import World
from corral.cman.events import MessageWaits, Proved
from corral.cman.heartbeat import HeartbeatEngine
from corral.cman.loss import HeartbeatGaps
from corral.cman.presence import LeaseEnds, Leaving, PresenceEngine
from corral.cman.timing import Timing
from corral.cman.wire import HEARTBEATS, NODE_STATES
from corral.driver import Driver, each
from corral.ipc.answers import Suspicion
from corral.participant.comm import NativeComm
from corral.wire.frame import PORT_PRESENCE

Emit = Callable[[Any], None]


class LinkEngine(Protocol):
    """The questions that both engines answer directly."""

    dropped: int  # invalid messages

    @property
    def lease_until(self) -> Instant: ...

    @property
    def up(self) -> tuple[NodeId, ...]: ...

    def round_trip_ns(self, node: NodeId) -> Nanoseconds:
        """The average time of the last messages to that node and back; 0: not known."""

    def guard_until(self, members: tuple[NodeIncarnation, ...]) -> Instant:
        """The earliest instant at which services of a view of `members` may start on this node."""

    def echoes_end(self) -> Instant:
        """Returns the instant from which this node can extend no lease any more, so that it may stop cleanly."""


class Links(Protocol):
    """The links of this node to the others. `undecodable`: messages of other nodes that could not be read. `states`:
    the provider's own words for nodes. `trouble`: why no node can be seen at all."""

    undecodable: int
    states: Mapping[NodeId, str]

    @property
    def engine(self) -> LinkEngine: ...

    @property
    def gaps(self) -> HeartbeatGaps | None:
        """The lost heartbeats, or None if the links have no heartbeats."""

    @property
    def trouble(self) -> str: ...

    @property
    def no_lease(self) -> causes.NoLease:
        """The usual cause for which the lease has lapsed."""

    @property
    def suspicion(self) -> Suspicion | None: ...

    @property
    def wait_until(self) -> Instant:
        """The time until which the members ask this node not to join, because it is the suspect."""

    def why_down(self, node: NodeId) -> causes.LinkCause:
        """The cause for which the link to that node is down; a guess if only the network can know."""

    def start(self, emit: Emit) -> None: ...

    def stop(self) -> None: ...

    def feed(self, event: Any) -> None: ...

    def leaving(self) -> None:
        """Notes that this node is about to leave the cluster."""

    def fenced(self, victim: NodeIncarnation, proven: bool) -> None:
        """Notes that a node was fenced. `proven`: neither that incarnation nor a client of it can act any more."""


@final
class HeartbeatLinks:
    def __init__(self, world: World, comm: NativeComm, engine: HeartbeatEngine) -> None:
        self._world = world
        self._comm = comm
        self.engine: Final = engine
        self._driver: Driver[Any]
        self.undecodable = 0
        self.states: Mapping[NodeId, str] = {}
        self.gaps: Final = engine.gaps
        self.trouble: Final = ""
        self.no_lease: Final = causes.NoLease()

    @property
    def suspicion(self) -> Suspicion | None:
        returns, now = self.engine.returns, self._world.now()
        if returns.named is None:
            return None
        node, peers = returns.named
        wait_ns = max(0, self.wait_until - now) if node == self.engine.me.node else returns.wait_ns(now, node)
        return Suspicion(node, list(peers), returns.exclusions(node), wait_ns / SECOND)

    @property
    def wait_until(self) -> Instant:
        return self.engine.wait_until

    def why_down(self, node: NodeId) -> causes.LinkCause:
        error = self._comm.why_down(node)
        if self._comm.reports_removal(node):
            return causes.RemovedNode(error)
        return causes.NoConnection(error) if error else causes.NoHeartbeats()

    def start(self, emit: Emit) -> None:
        comm = self._comm
        transmit = each(lambda peer, message: comm.datagram(peer, HEARTBEATS.encode(message)))
        self._driver = Driver(self._world, self.engine, "heartbeat", transmit=transmit, emit=emit)
        comm.listen_datagrams(self._datagram)
        self._driver.start()

    def stop(self) -> None:
        self._driver.stop()

    def feed(self, event: Any) -> None:
        self._driver.feed(event)

    def leaving(self) -> None:
        """The others decide when the lease of this node ends: they stop echoing it."""

    def fenced(self, victim: NodeIncarnation, proven: bool) -> None:
        if proven:
            self.feed(Proved(victim.node, victim.incarnation))

    def _datagram(self, peer: MemberId, payload: bytes) -> None:
        try:
            message = HEARTBEATS.decode(payload)
        except PeerError:
            self.undecodable += 1
            return
        self.feed(Received(peer, message))
        if number := self._comm.oldest_queued(peer):
            self.feed(MessageWaits(peer.node, number))


@final
class ProvidedLinks:
    def __init__(self, world: World, comm: NativeComm, engine: PresenceEngine, provider: PresenceProvider) -> None:
        self._world = world
        self._comm = comm
        self.engine: Final = engine
        self._provider: Final = provider
        self._driver: Driver[Any]
        self.undecodable = 0
        self.states: Mapping[NodeId, str] = {}
        self.gaps: Final = None
        self.no_lease: Final = causes.NoLease(provider.name)
        self.suspicion: Final = None
        self.wait_until: Final = 0

    @property
    def trouble(self) -> str:
        return self._provider.trouble

    def why_down(self, node: NodeId) -> causes.LinkCause:
        name, present = self._provider.name, node in self.engine.reported.nodes
        if error := self._comm.why_down(node):
            if self._comm.reports_removal(node):
                return causes.RemovedNode(error)
            return causes.NoConnection(error, name if present else "")
        if present and (overdue := self.engine.overdue_ns(node)):
            return causes.NoAnswer(name, overdue / SECOND, self.engine.timing.recover_ns / SECOND)
        return causes.NoState(name) if present else causes.NotReported(name)

    def start(self, emit: Emit) -> None:
        comm = self._comm
        transmit = each(lambda peer, message: comm.send(peer, PORT_PRESENCE, 0, NODE_STATES.encode(message)))
        self._driver = Driver(self._world, self.engine, "presence", transmit=transmit, emit=emit)
        comm.listen(PORT_PRESENCE, self._messages)
        self._driver.start()
        self._provider.start(self._reported)

    def stop(self) -> None:
        self._driver.stop()

    def feed(self, event: Any) -> None:
        self._driver.feed(event)

    def leaving(self) -> None:
        self.feed(Leaving())

    def fenced(self, victim: NodeIncarnation, proven: bool) -> None:
        self.feed(Proved(victim.node, victim.incarnation) if proven else LeaseEnds(victim))

    def _reported(self, presence: Presence) -> None:
        self.states = dict(presence.states)
        self.feed(presence)

    def _messages(self, peer: MemberId, _round_id: int, payloads: list[bytes]) -> None:
        messages, undecodable = NODE_STATES.received(peer, payloads)
        self.undecodable += undecodable
        for message in messages:
            self.feed(message)


Known = tuple[NodeIncarnation, tuple[NodeId, ...], Timing, QuorumRecord | None, Instant]


def links_of(
    world: World, comm: NativeComm, known: Known, provider: PresenceProvider | None, *, quiet: bool, flags: int
) -> Links:
    """Creates the links of a node. `provider`: the membership of another cluster; without it, heartbeats make the
    links. `known`, `quiet`, `flags`: for the engine."""
    if provider is None:
        return HeartbeatLinks(world, comm, HeartbeatEngine(*known, quiet=quiet, flags=flags))
    return ProvidedLinks(world, comm, PresenceEngine(*known, quiet=quiet, flags=flags), provider)
