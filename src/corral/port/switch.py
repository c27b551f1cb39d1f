"""Passes the packets of ports between the programs of this node and the other corralds
(docs/internals/design/ports.md).

The switch knows the members of all nodes with which it has a session. Between nodes, a member has the
number that its own node has given it. The programs here address it by a session, which is new after each lost
connection to that node.

Invariants:
  PORT-1  A member receives a beginning of what a peer has sent to it in their session: in order, and each packet once.
  PORT-2  Joined precedes the packets of a session, and none follows its Left.
  PORT-3  At most LINK_WINDOW and one packet are on their way to a node, and waiting members take turns.
"""

from collections import deque
from typing import Final, final

from corral.api.group import LEAVE, NODE_DOWN, PROCESS_DOWN
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.port.events import Delivered, Joined, Left, PortEvent, Taken
from corral.port.wire import Closed, Data, Opened, Passed, PortWire, cost_of

MEMBERS_MAX: Final = 1024  # of one node
NAMESAKES_MAX: Final = 128  # of one port on one node
LINK_WINDOW: Final = 2 << 20  # The messages of the cluster itself wait behind this many bytes at most.
REPORTED_MIN: Final = 256 << 10  # Passed and Taken are sent for this much.


@final
class Member:
    """A member of a port, on any node. `queued` is the cost of its packets that wait on this node. `taken` is the cost
    of those that have left since the last report to the member."""

    __slots__ = ("id", "is_open", "name", "number", "pid", "queued", "queues", "session", "taken")

    def __init__(self, number: int, id: MemberId, name: str, pid: int, session: int) -> None:
        self.number: Final = number
        self.id: Final = id
        self.name: Final = name
        self.pid: Final = pid
        self.session: Final = session
        self.is_open = True
        self.queued = 0
        self.queues = 0  # So many links have a queue of this member.
        self.taken = 0


@final
class Packet:
    """The cost of one packet, which ends when it waits for no link any more."""

    __slots__ = ("cost", "links")

    def __init__(self, cost: int) -> None:
        self.cost: Final = cost
        self.links = 1


@final
class NodeLink:
    """The session with another corrald. `queues` has the members whose packets wait, in the order of their turns."""

    __slots__ = ("in_transit", "members", "passed", "peer", "queues")

    def __init__(self, peer: MemberId) -> None:
        self.peer: Final = peer
        self.members: Final[dict[int, Member]] = {}
        self.queues: Final[dict[Member, deque[tuple[Data | Closed, Packet]]]] = {}
        self.in_transit = 0
        self.passed = 0


@final
class Switch:
    """The owner takes `to_nodes` and `to_members` after each call. The latter has the numbers of local members."""

    def __init__(self, me: NodeIncarnation) -> None:
        self.to_nodes: list[tuple[MemberId, PortWire]] = []
        self.to_members: list[tuple[int, PortEvent]] = []
        self.queued = 0  # This is the sum for all members.
        self.dropped = 0  # These are invalid messages of other nodes.
        self._me: Final = me
        self._locals: Final[dict[int, Member]] = {}
        self._closing: Final[set[int]] = set()  # These members have left, and their last packets wait.
        self._ports: Final[dict[str, dict[int, Member]]] = {}  # by name and session
        self._links: Final[dict[NodeId, NodeLink]] = {}
        self._sessions = me.incarnation % (1 << 24) << 36  # A program may still have sessions of an earlier corrald.

    def nodes_with_members(self) -> list[MemberId]:
        return [link.peer for link in self._links.values() if link.members]

    def pids(self, name: str) -> dict[MemberId, int]:
        return {member.id: member.pid for member in self._ports.get(name, {}).values()}

    # --- members on this node ----------------------------------------------------------------------------------------

    def refusal(self, name: str) -> str:
        """Returns the reason why this node takes no further member of a port, or an empty text."""
        if len(self._locals) + len(self._closing) >= MEMBERS_MAX:
            return f"the programs of this node have {MEMBERS_MAX} ports and services open; close one first"
        if len(self._here(name)) >= NAMESAKES_MAX:
            return f"this node has {NAMESAKES_MAX} members of {name} already; close one first"
        return ""

    def open(self, number: int, serial: int, name: str, pid: int) -> None:
        others = list(self._ports.get(name, {}).values())
        member = self._add(number, MemberId(self._me.node, self._me.incarnation, serial), name, pid)
        self._locals[number] = member
        self.to_members += [(number, Joined(each.session, each.id, each.pid)) for each in (member, *others)]
        self.to_nodes += [(link.peer, Opened(number, serial, name, pid)) for link in self._links.values()]

    def close(self, number: int, *, clean: bool) -> None:
        member = self._locals.pop(number)
        self._remove(member, LEAVE if clean else PROCESS_DOWN)
        for link in self._links.values():
            if member in link.queues:
                link.queues[member].append((Closed(number, clean), Packet(0)))
                self._closing.add(number)
            else:
                self.to_nodes.append((link.peer, Closed(number, clean)))

    def send(self, number: int, sessions: list[int], quorate: bool, body: bytes) -> int:
        """Returns the cost of the member's packets that wait now. Sessions that have ended are left out."""
        member = self._locals[number]
        port = self._ports[member.name]
        by_node: dict[NodeId, list[int]] = {}
        for session in sessions if len(sessions) == 1 else dict.fromkeys(sessions):
            target = port.get(session)
            if target is not None:
                by_node.setdefault(target.id.node, []).append(target.number)
        packet = Packet(cost_of(len(body), len(sessions)))
        member.queued += packet.cost
        self.queued += packet.cost
        for node, targets in by_node.items():
            if node == self._me.node:
                self._deliver(member, targets, quorate, body)
            else:
                self._forward(self._links[node], member, Data(number, targets, quorate, body), packet)
        self._release(member, packet)
        return member.queued

    # --- other nodes -------------------------------------------------------------------------------------------------

    def node_up(self, peer: MemberId) -> None:
        self.node_down(peer.node)
        self._links[peer.node] = NodeLink(peer)
        self.to_nodes += [
            (peer, Opened(each.number, each.id.serial, each.name, each.pid)) for each in self._locals.values()
        ]

    def node_down(self, node: NodeId) -> None:
        link = self._links.pop(node, None)
        if link is None:
            return
        for member in link.members.values():
            self._remove(member, NODE_DOWN)
        for member, queue in link.queues.items():
            for _, packet in queue:
                self._release(member, packet)
            self._queue_ended(member)

    def received(self, peer: MemberId, message: PortWire) -> None:
        link = self._links.get(peer.node)
        if link is None or link.peer != peer:
            self.dropped += 1
        elif isinstance(message, Data):
            self._arrived(link, message)
        elif isinstance(message, Passed):
            link.in_transit = max(0, link.in_transit - message.cost)
            self._take_turns(link)
        elif isinstance(message, Closed):
            member = link.members.pop(message.number, None)
            if member is not None:
                self._remove(member, LEAVE if message.clean else PROCESS_DOWN)
        elif message.number in link.members or len(link.members) >= MEMBERS_MAX:
            self.dropped += 1
        else:
            id = MemberId(peer.node, peer.incarnation, message.serial)
            link.members[message.number] = self._add(message.number, id, message.name, message.pid)

    def _arrived(self, link: NodeLink, data: Data) -> None:
        sender = link.members.get(data.number)
        if sender is None or len(data.targets) > NAMESAKES_MAX:
            self.dropped += 1
        else:
            self._deliver(sender, data.targets, data.quorate, data.body)
        link.passed += cost_of(len(data.body), len(data.targets))
        if link.passed >= REPORTED_MIN:
            self.to_nodes.append((link.peer, Passed(link.passed)))
            link.passed = 0

    # --- packets -----------------------------------------------------------------------------------------------------

    def _deliver(self, sender: Member, targets: list[int], quorate: bool, body: bytes) -> None:
        delivered = Delivered(sender.session, quorate, body)
        for number in targets:
            target = self._locals.get(number)
            if target is not None and target.name == sender.name:
                self.to_members.append((number, delivered))

    def _forward(self, link: NodeLink, member: Member, data: Data, packet: Packet) -> None:
        if not link.queues and link.in_transit < LINK_WINDOW:
            self._transmit(link, data)
            return
        if member not in link.queues:
            link.queues[member] = deque()
            member.queues += 1
        link.queues[member].append((data, packet))
        packet.links += 1

    def _transmit(self, link: NodeLink, message: Data | Closed) -> None:
        if isinstance(message, Data):
            assert link.in_transit < LINK_WINDOW, "PORT-3"
            link.in_transit += cost_of(len(message.body), len(message.targets))
        self.to_nodes.append((link.peer, message))

    def _take_turns(self, link: NodeLink) -> None:
        while link.queues and link.in_transit < LINK_WINDOW:
            member = next(iter(link.queues))
            queue = link.queues.pop(member)
            message, packet = queue.popleft()
            self._transmit(link, message)
            self._release(member, packet)
            if queue:
                link.queues[member] = queue
            else:
                self._queue_ended(member)

    def _queue_ended(self, member: Member) -> None:
        member.queues -= 1
        if not member.queues:
            self._closing.discard(member.number)

    def _release(self, member: Member, packet: Packet) -> None:
        packet.links -= 1
        if packet.links:
            return
        member.queued -= packet.cost
        self.queued -= packet.cost
        member.taken += packet.cost
        if member.taken >= REPORTED_MIN and member.is_open:
            self.to_members.append((member.number, Taken(member.taken)))
            member.taken = 0

    # --- the members of a port ---------------------------------------------------------------------------------------

    def _here(self, name: str) -> list[Member]:
        return [each for each in self._ports.get(name, {}).values() if each.id.node == self._me.node]

    def _add(self, number: int, id: MemberId, name: str, pid: int) -> Member:
        self._sessions += 1
        member = Member(number, id, name, pid, self._sessions)
        self.to_members += [(each.number, Joined(member.session, id, pid)) for each in self._here(name)]
        self._ports.setdefault(name, {})[member.session] = member
        return member

    def _remove(self, member: Member, reason: str) -> None:
        member.is_open = False
        port = self._ports[member.name]
        del port[member.session]
        self.to_members += [(each.number, Left(member.session, reason)) for each in self._here(member.name)]
        if not port:
            del self._ports[member.name]
