"""The measuring and choosing of links (COMM-12), and a session with several routes (COMM-11)."""

import pytest

from corral.api.comm import PeerDown, PeerUp
from corral.base.ids import MemberId
from corral.base.time import MILLISECOND, SECOND
from corral.comm import links, wire
from corral.comm.actions import Stuck
from corral.comm.contact import Contact, Route, participant_contact
from corral.comm.detours import HOLD_MIN, Detours
from corral.comm.links import LinkChanged, LinkMonitor, LinkPlan, Ping
from tests.support.engines.comm_rig import DETECT, Rig
from tests.support.plants.beside import caught_by

A, B = Route("a1:1", "a2:1"), Route("b1:1", "b2:1")


class Measured:
    """A monitor with two links to node 2."""

    def __init__(self, *priorities: int) -> None:
        self.monitor = LinkMonitor(SECOND)
        self.changes = []
        plans = tuple(LinkPlan(route, number, priorities[number]) for number, route in enumerate((A, B)))
        self.monitor.configure(0, 2, plans, SECOND)
        self.monitor.session(0, 2, True)
        self.run(20)

    def run(self, pings, passes=lambda ping: True):
        """Returns the route in use after these pings."""
        for _ in range(pings):
            now = self.monitor.deadline
            self.monitor.tick(now)
            for action in self.monitor.out:
                if isinstance(action, Ping) and passes(action):
                    self.monitor.answered(now + MILLISECOND, 2, action.link, action.number)
                elif isinstance(action, LinkChanged):
                    self.changes.append((action.plan.number, action.up))
            self.monitor.out.clear()
        return self.monitor.routes_to(2)[0]


def test_the_highest_priority_wins_and_then_the_lowest_number() -> None:
    assert [Measured(*priorities).run(1) for priorities in ((0, 0), (0, 1), (2, 1))] == [A, B, A]


def test_silence_on_all_links_moves_nothing_and_is_shown() -> None:
    measured = Measured(0, 0)
    assert measured.run(50, lambda ping: False) == A
    assert [each.state for each in measured.monitor.figures(2)] == [links.DOWN, links.DOWN]
    assert measured.run(10) == A
    assert measured.changes == []


def test_each_failure_doubles_the_time_until_traffic_returns() -> None:
    measured = Measured(0, 0)
    for hold in (links.WINDOW, 2 * links.WINDOW, 4 * links.WINDOW):
        assert measured.run(links.MISSES + 2, lambda ping: ping.route == B) == B
        assert measured.run(hold) == B
        assert measured.run(10) == A
    assert measured.changes == [(0, False), (0, True)] * 3


def test_traffic_leaves_a_lossy_link_only_for_a_good_one() -> None:
    assert Measured(0, 0).run(150, lambda ping: ping.number % 10) == A
    measured = Measured(0, 0)
    assert measured.run(150, lambda ping: ping.route == B or ping.number % 10) == B
    first, second = measured.monitor.figures(2)
    assert (round(first.loss, 1), second.loss, second.round_trip_ns) == (0.1, 0, MILLISECOND)


def test_lost_pings_are_counted_but_neither_an_outage_nor_a_stalled_peer() -> None:
    def lost(passes):
        measured = Measured(0, 0)
        measured.run(100, passes)
        measured.run(40)
        return [each.lost for each in measured.monitor.take_packets(2).values()]

    assert lost(lambda ping: ping.route == B or ping.number % 10) == [10, 0]
    assert lost(lambda ping: ping.route == B) == lost(lambda ping: ping.number % 10) == [0, 0]


def test_an_answer_to_no_ping_is_ignored() -> None:
    measured = Measured(0, 0)
    before = measured.monitor.figures(2)
    for node, link, number in ((2, 1, 1 << 63), (2, 1, 0), (2, 9, 20), (3, 1, 20)):
        measured.monitor.answered(9 * SECOND, node, link, number)
    assert measured.monitor.figures(2) == before


def test_the_announced_address_of_a_participant_stays_a_route() -> None:
    contact = participant_contact("old:9", b"T", 8, (("b1", "b2"),))
    assert contact == Contact((Route("b1:8", "b2:9"), Route("", "old:9")), b"T")


def test_a_better_route_that_refuses_or_has_another_process_does_not_end_the_session() -> None:
    rig = Rig()
    one, two, _other = (rig.host(node, serial=n, features=wire.FEATURE_LINKS) for node, n in ((1, 1), (2, 1), (2, 2)))
    for host, peer in ((one, two), (two, one)):
        host.engine.set_peer(rig.now, peer.member, peer.address, b"")
        rig.act(host)
    rig.run(SECOND)
    routes = tuple(Route("", address) for address in ("closed", "n2.2", two.address))
    one.engine.set_contact(rig.now, MemberId(2, 1, 1), Contact(routes))
    rig.act(one)
    for number in range(100):
        one.send(two.member, 64, 1, b"%d" % number)
        rig.run(MILLISECOND)
    rig.run(SECOND)
    assert two.messages() == [b"%d" % number for number in range(100)]
    assert [type(change) for change in one.changes() + two.changes()] == [PeerUp, PeerUp]
    rig.kill(two)
    rig.run(SECOND)
    assert isinstance(one.changes()[1], PeerDown)
    assert one.changes()[1].refused


def test_a_late_welcome_to_a_new_session_causes_no_second_one() -> None:
    rig = Rig()
    rig.delay = lambda: DETECT // 2 if two.engine.session_of(one.member) and not two.changes() else MILLISECOND
    one, two = hosts = [rig.host(node, serial=1, features=wire.FEATURE_LINKS) for node in (1, 2)]
    for host, peer in (hosts, hosts[::-1]):
        routes = tuple(Route(f"{host.address}/{link}", f"{peer.address}/{link}") for link in "ab")
        host.engine.set_contact(rig.now, peer.member, Contact(routes))
        rig.act(host)
    rig.run(SECOND)
    assert [type(change) for change in one.changes() + two.changes()] == [PeerUp, PeerUp]


def on_two_links():
    """Returns a rig with two participants that use link a, and have link b too. The first one is the caller."""
    rig = Rig()
    hosts = [rig.host(node, serial=1, features=wire.FEATURE_LINKS) for node in (1, 2)]
    for host, peer in (hosts, hosts[::-1]):
        routes = tuple(Route(f"{host.address}/{link}", f"{peer.address}/{link}") for link in "ab")
        host.engine.set_contact(rig.now, peer.member, Contact(routes))
        rig.act(host)
    rig.run(SECOND)
    assert link_of(hosts[0]) == "a"
    return rig, hosts


def link_of(host):
    (end,) = host.ends.values()
    return end.link


def test_stuck_messages_take_another_link_for_a_time_that_doubles() -> None:
    for sender in (0, 1):
        rig, hosts = on_two_links()
        source, target = hosts[sender], hosts[1 - sender]
        for number, hold in enumerate((HOLD_MIN, 2 * HOLD_MIN)):
            rig.silent.add("a")
            source.send(target.member, 64, 1, b"%d" % number)
            rig.run(DETECT)
            assert target.messages() == [b"0", b"1"][: number + 1], "COMM-14"
            rig.silent.clear()
            rig.run(hold - SECOND)
            assert link_of(hosts[0]) == "b"
            rig.run(2 * SECOND)
            assert link_of(hosts[0]) == "a"
        assert [type(change) for change in source.changes() + target.changes()] == [PeerUp, PeerUp]
        assert source.log.count(Stuck(target.member.node, f"{target.address}/a")) == 2


@caught_by("COMM-14", test_stuck_messages_take_another_link_for_a_time_that_doubles)
def test_plant_stuck_messages_are_not_noticed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Detours, "searching", property(lambda self: False))


def test_a_stalled_peer_moves_no_session() -> None:
    for stall in range(0, 2 * DETECT, DETECT // 10):
        rig, (one, two) = on_two_links()
        wakes = rig.now + stall
        rig.delay = lambda rig=rig, wakes=wakes: max(MILLISECOND, wakes - rig.now)
        one.send(two.member, 64, 1, b"late")
        rig.run(2 * SECOND)
        assert (link_of(one), two.messages(), one.engine.statistics().resends) == ("a", [b"late"], 0)
