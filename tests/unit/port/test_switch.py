"""The switches of three nodes, with small windows, sessions that break, and members that come and go."""

from collections import Counter, deque
from itertools import count, permutations
from random import Random

import pytest
from tests.support.plants.beside import caught_by

from corral.api.group import LEAVE
from corral.base.ids import NodeIncarnation
from corral.port import switch
from corral.port.events import Delivered, Joined, Left, Taken
from corral.port.switch import NAMESAKES_MAX, Switch
from corral.port.wire import CODEC, Closed, Data, Opened, Passed, cost_of

NODES = (1, 2, 3)
WINDOW, REPORTED = 1000, 300


class Member:
    def __init__(self):
        self.id = None
        self.peers = {}
        self.sent = Counter()
        self.received = Counter()
        self.untaken = 0


class Network:
    def __init__(self, patch):
        patch.setattr(switch, "LINK_WINDOW", WINDOW)
        patch.setattr(switch, "REPORTED_MIN", REPORTED)
        self.switches = {node: Switch(NodeIncarnation(node, 1)) for node in NODES}
        self.members = {}
        self.closed = {}  # by member: how many packets it has sent to each other one in their last sessions
        self.wires = {}
        self.numbers = count(1)
        for one, other in ((1, 2), (1, 3), (2, 3)):
            self.connect(one, other)

    def connect(self, one, other):
        for source, target in ((one, other), (other, one)):
            self.wires[source, target] = deque()
            self.switches[source].node_up(NodeIncarnation(target, 1).corrald())
        self.act()

    def open(self, node, name="port"):
        number = next(self.numbers)
        self.members[node, number] = Member()
        self.switches[node].open(number, number, name, 0)
        self.act()
        return node, number

    def close(self, key):
        member = self.members.pop(key)
        self.closed[member.id] = {peer: member.sent[session] for session, peer in member.peers.items()}
        self.switches[key[0]].close(key[1], clean=True)
        self.act()

    def send(self, key, sessions, size=100):
        member = self.members[key]
        body = repr({tuple(member.peers[each]): member.sent[each] for each in sessions}).encode().ljust(size)
        member.sent.update(sessions)
        member.untaken += cost_of(len(body), len(sessions))
        self.switches[key[0]].send(key[1], sessions, True, body)
        self.act()

    def carry(self, source, target):
        if self.wires[source, target]:
            message = CODEC.decode(CODEC.encode(self.wires[source, target].popleft()))
            self.switches[target].received(NodeIncarnation(source, 1).corrald(), message)
            self.act()

    def settle(self):
        while any(self.wires.values()):
            for pair in list(self.wires):
                self.carry(*pair)

    def act(self):
        for node, each in self.switches.items():
            for peer, message in each.to_nodes:
                wire = self.wires[node, peer.node]
                ahead = sum(cost_of(len(data.body), len(data.targets)) for data in wire if isinstance(data, Data))
                assert ahead < WINDOW or not isinstance(message, Data), "PORT-3"
                wire.append(message)
            for number, event in each.to_members:
                if (node, number) in self.members:
                    self.take(self.members[node, number], event)
            each.to_nodes, each.to_members = [], []

    def take(self, member, event):
        if isinstance(event, Taken):
            member.untaken -= event.cost
            return
        assert (event.session in member.peers) != isinstance(event, Joined), "PORT-2"
        if isinstance(event, Joined):
            member.id = member.id or event.member
            member.peers[event.session] = event.member
        elif isinstance(event, Left):
            peer = member.peers.pop(event.session)
            if event.reason == LEAVE:
                assert member.received[event.session] == self.closed[peer].get(member.id, 0), "PORT-2"
        else:
            assert f"{tuple(member.id)}: {member.received[event.session]}".encode() in event.body, "PORT-1"
            member.received[event.session] += 1


@pytest.mark.slow
@pytest.mark.interpreted
def test_sessions_keep_their_promises():
    for seed in range(8):
        with pytest.MonkeyPatch.context() as patch:
            run(Network(patch), Random(seed))


def run(network, rng):
    for _ in range(1500):
        choice, keys = rng.random(), sorted(network.members)
        if choice < 0.02 or len(keys) < 4:
            network.open(rng.choice(NODES), rng.choice(("port", "port", "other")))
        elif choice < 0.04:
            network.close(rng.choice(keys))
        elif choice < 0.045:
            network.connect(*rng.sample(NODES, 2))
        elif choice < 0.5:
            peers = sorted(network.members[key := rng.choice(keys)].peers)
            network.send(key, rng.sample(peers, rng.randint(1, len(peers))), rng.choice((100, 100, 900)))
        else:
            network.carry(*rng.choice(list(permutations(NODES, 2))))
    network.settle()
    by_id = {member.id: member for member in network.members.values()}
    for member in by_id.values():
        assert member.untaken < REPORTED
        for session, peer in member.peers.items():
            (back,) = [each for each, found in by_id[peer].peers.items() if found == member.id]
            assert member.sent[session] == by_id[peer].received[back], "PORT-1"
    assert [(each.queued, each.dropped, each._closing) for each in network.switches.values()] == [(0, 0, set())] * 3


@pytest.mark.interpreted
def test_a_greedy_member_takes_turns_with_another_one():
    with pytest.MonkeyPatch.context() as patch:
        network = Network(patch)
        greedy, modest, receiver = network.open(1), network.open(1), network.open(2)
        network.settle()
        target = [session for session, peer in network.members[greedy].peers.items() if peer.node == 2]
        for _ in range(100):
            network.send(greedy, target, 500)
        network.send(modest, target, 500)
        for _ in range(5):
            network.carry(1, 2)
            network.carry(2, 1)
        assert sorted(network.members[receiver].received.values()) == [1, 4], "PORT-3"


def test_wrong_messages_of_a_node_are_counted_and_reach_no_member():
    one, peer = Switch(NodeIncarnation(1, 1)), NodeIncarnation(2, 1).corrald()
    one.open(1, 1, "port", 0)
    one.received(peer, Opened(1, 1, "port", 0))  # There is no session yet.
    one.node_up(peer)
    for message in (Data(7, [1], True, b"unknown"), Opened(1, 1, "other", 0), Opened(1, 1, "port", 0)):
        one.received(peer, message)
    for message in (Data(1, [1], True, b"another port"), Data(1, [1] * 999, True, b"many"), Closed(9, True), Passed(9)):
        one.received(peer, message)
    assert one.dropped == 4
    assert not [event for _, event in one.to_members if isinstance(event, Delivered)]


def test_one_port_cannot_take_all_members_of_a_node():
    one = Switch(NodeIncarnation(1, 1))
    for number in range(1, NAMESAKES_MAX + 1):
        one.open(number, number, "port", 0)
    assert (bool(one.refusal("port")), one.refusal("other")) == (True, "")


@caught_by("PORT-1", test_sessions_keep_their_promises)
def test_plant_the_newest_packet_leaves_first(patch):
    right = Switch._forward

    def forward(self, link, member, data, packet):
        right(self, link, member, data, packet)
        if member in link.queues:
            link.queues[member].rotate()

    patch.setattr(Switch, "_forward", forward)


@caught_by("PORT-2", test_sessions_keep_their_promises)
def test_plant_a_close_overtakes_the_last_packets(patch):
    right = Switch.close

    def close(self, number, *, clean):
        self.to_nodes += [(link.peer, Closed(number, clean)) for link in self._links.values()]
        right(self, number, clean=clean)

    patch.setattr(Switch, "close", close)


@caught_by("PORT-3", test_a_greedy_member_takes_turns_with_another_one)
def test_plant_the_first_member_keeps_its_turn(patch):
    def take_turns(self, link):
        for queue in link.queues.values():
            while queue and link.in_transit < WINDOW:
                self._transmit(link, queue.popleft()[0])

    patch.setattr(Switch, "_take_turns", take_turns)
