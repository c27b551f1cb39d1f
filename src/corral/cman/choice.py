"""The choice of the nodes for the next view: the best set of nodes with links between all of them.

The best set is, in this order: quorate before inquorate; the one with the most members of the newest quorate view, so
that a newcomer with bad links never displaces a member; the largest; the one with the lowest id. This is a maximum
clique of at most 32 nodes. Bron and Kerbosch's algorithm with pivot (CACM 1973) searches it on bit masks and skips
branches that cannot beat the best set so far. A budget of steps limits the search in the worst matrices to a few
milliseconds. When it is used up, the best set so far is taken, which is the same on every run.
"""

from collections.abc import Mapping, Sequence
from typing import Final, final

from corral.base.ids import NodeId
from corral.base.view import Tally

BUDGET: Final = 3_000  # expansions; matrices of real faults need fewer than a hundred


@final
class ViewSearch:
    """One search in one matrix. Node number i of the sorted list is bit i."""

    def __init__(self, adjacent: list[int], tallies: list[tuple[list[tuple[int, int]], int]], kept: int) -> None:
        """A tally has each weight with the nodes that have it, and the weight that is needed."""
        self._adjacent: Final = adjacent
        self._tallies: Final = tallies
        self._kept: Final = kept
        self._best = 0
        self._best_score = (False, -1, -1)
        self._budget = BUDGET

    def run(self, candidates: int) -> int:
        self._expand(0, candidates, 0)
        return self._best

    def _score(self, nodes: int) -> tuple[bool, int, int]:
        return self._quorate(nodes), (nodes & self._kept).bit_count(), nodes.bit_count()

    def _quorate(self, nodes: int) -> bool:
        for weights, needed in self._tallies:
            total = 0
            for weight, voters in weights:
                total += weight * (nodes & voters).bit_count()
            if total < needed:
                return False
        return True

    def _expand(self, chosen: int, open_: int, closed: int) -> None:
        if not open_ and not closed:
            self._offer(chosen)
            return
        self._budget -= 1
        if self._budget < 0:
            self._offer(chosen)
            return
        if self._score(chosen | open_) < self._best_score:
            return
        branches = open_ & ~self._adjacent[self._pivot(open_, closed)]
        while branches:
            low = branches & -branches
            branches ^= low
            near = self._adjacent[low.bit_length() - 1]
            self._expand(chosen | low, open_ & near, closed & near)
            open_ ^= low
            closed |= low

    def _pivot(self, open_: int, closed: int) -> int:
        """The node that leaves the fewest branches; among equals the lowest."""
        best, most = 0, -1
        rest = open_ | closed
        while rest:
            low = rest & -rest
            rest ^= low
            node = low.bit_length() - 1
            covered = (open_ & self._adjacent[node]).bit_count()
            if covered > most:
                best, most = node, covered
        return best

    def _offer(self, nodes: int) -> None:
        score = self._score(nodes)
        differ = nodes ^ self._best
        if score > self._best_score or (score == self._best_score and differ & -differ & nodes):
            self._best, self._best_score = nodes, score


def _by_weight(nodes: Sequence[NodeId], weights: Mapping[NodeId, int]) -> list[tuple[int, int]]:
    masks: dict[int, int] = {}
    for i, node in enumerate(nodes):
        weight = weights.get(node, 0)
        masks[weight] = masks.get(weight, 0) | 1 << i
    return list(masks.items())


def best_set(
    links: Mapping[NodeId, frozenset[NodeId]],
    tallies: Sequence[Tally],
    kept: frozenset[NodeId],
) -> tuple[NodeId, ...]:
    """Chooses the best set of nodes that are all connected. `links`: the nodes from which each candidate receives
    heartbeats. Two nodes are connected when each receives the heartbeats of the other. `tallies` have the weights of
    the nodes that may vote. The result is sorted; it is empty without candidates."""
    nodes = sorted(links)
    index = {node: i for i, node in enumerate(nodes)}
    adjacent = []
    for node in nodes:
        mask = 0
        for other in links[node]:
            if other != node and other in index and node in links[other]:
                mask |= 1 << index[other]
        adjacent.append(mask)
    kept_mask = sum(1 << index[node] for node in nodes if node in kept)
    search = ViewSearch(adjacent, [(_by_weight(nodes, weights), needed) for weights, needed in tallies], kept_mask)
    best = search.run((1 << len(nodes)) - 1) if nodes else 0
    return tuple(node for i, node in enumerate(nodes) if best >> i & 1)
