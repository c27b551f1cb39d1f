"""The checks of `corral health` for the links between the nodes: one that is down, loses packets, or drops large ones.

Each check covers all pairs of nodes on one link. If one node is in all of these pairs, the fault is probably there.
"""

from collections.abc import Collection, Iterator
from typing import Final

from corral.base.capabilities import Capability
from corral.base.ids import NodeId
from corral.base.packets import LOST
from corral.base.words import count
from corral.ipc.answers import NetworkLink
from corral.monitor.findings import HealthFinding
from corral.monitor.hostchecks import Failed
from corral.monitor.snapshot import Snapshot
from corral.monitor.steps import NextStep, Site
from corral.monitor.verdict import CheckCode

PAIRS_SHOWN: Final = 3
HINT_SHARE: Final = 1 / 3  # A pair without a warning helps to find the host if it has this part of the worst loss.

Pair = tuple[NodeId, NodeId]
Reports = list[tuple[Pair, NetworkLink]]  # Both ends of a pair report.


def check_links(snapshot: Snapshot) -> Failed:
    yield from _down(snapshot)
    links: dict[int, Reports] = {}
    for node, state in snapshot.known.items():
        for peer in state.membership.nodes:
            for link in peer.links:
                links.setdefault(link.link, []).append((_pair(node, peer.id), link))
    for number, reports in sorted(links.items()):
        yield from _loss(number, reports)
        if narrow := {pair: link.large_size or 0 for pair, link in reports if link.large_packets == LOST}:
            finding = NarrowLink(number, sorted(narrow), min(narrow.values()))
            yield CheckCode.LINK_DROPS_LARGE_PACKETS, _common(narrow), finding


def unwatched(snapshot: Snapshot, site: Site) -> Iterator[str]:
    """Yields a sentence about the nodes whose version does not watch its links."""
    nodes = [
        node
        for node, state in snapshot.known.items()
        if any(not link.small_packets for peer in state.membership.nodes for link in peer.links)
    ]
    if nodes:
        yield (
            f"it is not known whether the links of {site.nodes(sorted(nodes))} lose packets or drop large ones, "
            f"because corrald has {Capability.BAD_LINKS.lacking} there"
        )


def _pair(one: NodeId, other: NodeId) -> Pair:
    return min(one, other), max(one, other)


def _common(pairs: Collection[Pair]) -> NodeId:
    """Returns the only node that is in all pairs, or 0."""
    common = set.intersection(*map(set, pairs))
    return common.pop() if len(common) == 1 else 0


def _down(snapshot: Snapshot) -> Failed:
    """Yields the links that are down between nodes which still reach each other."""
    down: dict[int, set[Pair]] = {}
    errors: dict[int, tuple[NodeId, str]] = {}
    for node, state in snapshot.known.items():
        for peer in state.membership.nodes:
            if any(link.state == "up" for link in peer.links):
                for link in peer.links:
                    if link.state == "down":
                        down.setdefault(link.link, set()).add(_pair(node, peer.id))
                        if link.error:
                            errors.setdefault(link.link, (node, link.error))
    for number, pairs in sorted(down.items()):
        node, error = errors.get(number, (_common(pairs), ""))
        yield CheckCode.LINK_DOWN, node, LinkFault(number, sorted(pairs), error)


def _loss(number: int, reports: Reports) -> Failed:
    """The warnings of the pairs of one bad port begin and end at different times. The other pairs with a similar loss
    keep the check on that host meanwhile."""
    lossy = [(pair, link.recent_loss or 0) for pair, link in reports if link.small_packets == LOST]
    if lossy:
        pairs, worst = {pair for pair, _ in lossy}, max(loss for _, loss in lossy)
        similar = pairs | {pair for pair, link in reports if (link.recent_loss or 0) > HINT_SHARE * worst}
        pairs = similar if _common(similar) else pairs
        yield CheckCode.LINK_LOSES_PACKETS, _common(pairs), LossyLink(number, sorted(pairs), worst)


class _OfPairs(HealthFinding, frozen=True):
    link: int
    pairs: list[Pair]

    def between(self, site: Site) -> str:
        label = site.names.label
        pairs = ", ".join(f"{label(one)} and {label(other)}" for one, other in self.pairs[:PAIRS_SHOWN])
        more = f", and {count(len(self.pairs) - PAIRS_SHOWN, 'more pair')}" if len(self.pairs) > PAIRS_SHOWN else ""
        return f"between the nodes {pairs}{more}"

    def subject(self, site: Site, node: NodeId) -> str:
        return f"link {self.link} of {site.node(node)}" if node else f"link {self.link}"

    def place(self, site: Site, node: NodeId) -> str:
        if node or len(self.pairs) > 1:
            return site.node(node) if node else "that network"
        return " and ".join(site.node(each) for each in self.pairs[0])

    def listed(self, site: Site, text: str) -> NextStep:
        return NextStep(f"{text}; this shows all links", site.corral(site.asked, "link", "list"))


class LinkFault(_OfPairs, frozen=True):
    """`error` is the cause for which the node does not listen on that link."""

    error: str = ""

    def cause(self, site: Site, node: NodeId) -> str:
        error = f"; {site.node(node)} reports: {self.error}" if self.error else ""
        return f"link {self.link} is down {self.between(site)}, so they depend on another link{error}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return self.listed(site, f"check the cables, addresses and firewall rules of {self.place(site, node)}")


class LossyLink(_OfPairs, frozen=True):
    """`loss` is the lost part of the packets of the worst pair."""

    loss: float

    def cause(self, site: Site, node: NodeId) -> str:
        return (
            f"{self.subject(site, node)} has lost up to {100 * self.loss:.1f} % of its packets in the last minutes, "
            f"{self.between(site)}; locks can be slow, and more loss can get a node fenced"
        )

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        text = f"check the cables, the switch ports and the load of {self.place(site, node)}"
        return self.listed(site, text + ", and move the guests away before you unplug anything" * bool(node))


class NarrowLink(_OfPairs, frozen=True):
    """`size` is that of the smallest dropped datagram, without the headers of IP and UDP."""

    size: int

    def cause(self, site: Site, node: NodeId) -> str:
        return (
            f"{self.subject(site, node)} drops packets with {self.size} bytes of data {self.between(site)}, while "
            "small ones arrive; mounts and locks can hang"
        )

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return self.listed(site, f"give the switch ports of {self.place(site, node)} at least the MTU of the hosts")
