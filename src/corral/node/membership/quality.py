"""Watches whether the links to the other nodes lose packets or drop large ones.

Heartbeats travel on all links at once. So their gaps (cman/loss.py) describe a link only while no other one works, and
otherwise its pings do (comm/links.py). With the membership of another cluster there are only pings.
"""

from collections.abc import Callable
from typing import Final, final

from corral.base.endpoints import host_of
from corral.base.ids import MemberId, NodeId
from corral.base.packets import LOST
from corral.base.time import Instant
from corral.base.world import Timer, World
from corral.cman.loss import LOOK_NS, HeartbeatGaps, LossWatch
from corral.comm import seal
from corral.comm.contact import Route
from corral.comm.links import DOWN, LinkMonitor, LinkPlan
from corral.comm.probes import ANSWER, PROBE, SizeProbe
from corral.ipc import log
from corral.participant.comm import NativeComm

DatagramMax = Callable[[str, str], int]  # It returns the largest datagram from an own host to another one, or 0.


@final
class WatchedLink:
    def __init__(self, now: Instant, plan: LinkPlan, phase: int) -> None:
        self.plan = plan
        self.small: Final = LossWatch()
        self.large: Final = SizeProbe(now, phase)
        self.padded = 0  # the round of the last padded probe that has arrived


@final
class LinkQuality:
    """`sessions` has the corralds with which this one has a session. `gaps` returns None without heartbeats."""

    def __init__(
        self,
        world: World,
        comm: NativeComm,
        monitor: LinkMonitor,
        sessions: dict[NodeId, MemberId],
        gaps: Callable[[], HeartbeatGaps | None],
        datagram_max: DatagramMax | None,
        note: Callable[[log.LogEvent], None],
        report_narrow: Callable[[frozenset[NodeId]], None],
    ) -> None:
        self.links: Final[dict[NodeId, dict[Route, WatchedLink]]] = {}
        self._world: Final = world
        self._comm: Final = comm
        self._monitor: Final = monitor
        self._sessions: Final = sessions
        self._gaps: Final = gaps
        self._datagram_max: Final = datagram_max
        self._note: Final = note
        self._report_narrow: Final = report_narrow
        self._narrow: frozenset[NodeId] = frozenset()
        self._look_at: Instant = world.now() + LOOK_NS
        self._timer: Timer | None = None
        self._timer_at: Instant = 0
        self._is_closed = False
        comm.listen_probes(self._received)

    def configure(self, plans: dict[NodeId, tuple[LinkPlan, ...]]) -> None:
        """Sets the links to all nodes. A link keeps its history under another number."""
        now, former = self._world.now(), dict(self.links)
        self.links.clear()
        for node, each in plans.items():
            links = self.links[node] = {}
            for plan in each:
                link = former.get(node, {}).get(plan.route) or WatchedLink(now, plan, node + self._comm.me.node)
                link.plan, links[plan.route] = plan, link
        self._arm()

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        rounds = [link.large.deadline for links in self.links.values() for link in links.values()]
        self._timer_at = min([self._look_at, *rounds])
        self._timer = self._world.call_at(self._timer_at, self._tick)

    def _tick(self) -> None:
        now = self._world.now()
        if now >= self._look_at:
            self._look_at = now + LOOK_NS
            for node in self.links:
                self._look(now, node)
            self._look_for_narrow()
        for node, links in self.links.items():
            for link in links.values():
                if now >= link.large.deadline:
                    self._probe(now, node, link)
        self._arm()

    # -- loss

    def _look(self, now: Instant, node: NodeId) -> None:
        packets, gaps = self._monitor.take_packets(node), self._gaps()
        if gaps is not None:
            heartbeats, links = gaps.take(node), self._monitor.figures(node)
            working = [each for each in links if each.state != DOWN or len(links) == 1]
            if len(working) == 1:
                packets[working[0].plan.route] = heartbeats
        for route, link in self.links[node].items():
            watch, before = link.small, link.small.state
            watch.add(now, packets[route])
            if (before == LOST) != (watch.state == LOST):
                self._note(log.PacketLoss(node, link.plan.number, route.address, watch.state, watch.loss))

    # -- large packets

    def _look_for_narrow(self) -> None:
        states = {node: {link.large.state for link in links.values()} for node, links in self.links.items()}
        narrow = frozenset(node for node in states if states[node] == {LOST})
        if narrow != self._narrow:
            self._narrow = narrow
            self._report_narrow(narrow)

    def _probe(self, now: Instant, node: NodeId, link: WatchedLink) -> None:
        before, route = link.large.state, link.plan.route
        probe = PROBE.pack(link.large.begin(now))
        if (peer := self._sessions.get(node)) is not None:
            if link.large.size:
                self._comm.probe(peer, route, seal.PROBE, probe.ljust(link.large.size - seal.OVERHEAD, b"\0"))
            self._comm.probe(peer, route, seal.PROBE, probe)
        self._report(node, link, before)

    def _received(self, peer: MemberId, back: Route, kind: int, payload: bytes) -> None:
        """`back` leads from the address at which the datagram has arrived to its sender."""
        node = peer.node
        if self._is_closed or node not in self.links or len(payload) < PROBE.size:
            return
        link = next((each for route, each in self.links[node].items() if route.source == back.source), None)
        if link is None:
            return
        if kind == seal.PROBE and len(payload) > PROBE.size:
            (link.padded,) = PROBE.unpack_from(payload)
        elif kind == seal.PROBE:
            answer = ANSWER.pack(*PROBE.unpack(payload), link.padded, self._size(back), link.large.outward == LOST)
            self._comm.probe(peer, back, seal.PROBED, answer)
        elif len(payload) == ANSWER.size:
            number, received, size, is_lost = ANSWER.unpack(payload)
            before = link.large.state
            link.large.answered(self._world.now(), number, received, min(size, self._size(back)), is_lost)
            self._report(node, link, before)
            if link.large.deadline < self._timer_at:
                self._arm()

    def _size(self, route: Route) -> int:
        if self._datagram_max is None:
            return 0
        return min(self._datagram_max(host_of(route.source), host_of(route.address)), seal.PROBE_MAX)

    def _report(self, node: NodeId, link: WatchedLink, before: str) -> None:
        probe, plan = link.large, link.plan
        if (before == LOST) != (probe.state == LOST):
            self._note(log.LargePackets(node, plan.number, plan.route.address, probe.state, probe.size))
