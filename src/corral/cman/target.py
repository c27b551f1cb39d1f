"""The view that this node would choose now: the best set of nodes with links to it, and the coordinator of that set."""

from collections import deque
from collections.abc import Mapping
from typing import Final, NamedTuple, final

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.view import QuorumRecord, Tally
from corral.cman.agreement import voters
from corral.cman.choice import best_set
from corral.cman.events import Row
from corral.cman.wire import FORGOTTEN, HANGING, WILLING

NO_QUORUM: Final = Tally({}, 1)  # No set is quorate for a node without a quorum record.
SEARCHES_KEPT: Final = 4  # Each choice searches with and without the suspect, and the nodes that are being fenced.


class WantedView(NamedTuple):
    """The view that a node would choose. `coordinator` is the lowest id with a memory."""

    members: tuple[NodeIncarnation, ...]
    coordinator: NodeId
    quorate: bool


def is_well(rows: Mapping[NodeId, Row], member: NodeIncarnation) -> bool:
    """Returns whether this member of a view is connected, willing, and has a working state disk."""
    row = rows.get(member.node)
    return row is not None and row.incarnation == member.incarnation and row.flags & (WILLING | HANGING) == WILLING


def target_of(rows: Mapping[NodeId, Row], record: QuorumRecord | None, kept: frozenset[NodeId]) -> WantedView | None:
    """Chooses from `rows`, the candidates with their links. `kept`: the members of the newest quorate view that have a
    link to this node. None if no node of the best set has a memory."""
    answering = {node: row for node, row in rows.items() if not row.flags & HANGING}
    if len(answering) < len(rows):
        without = _best(answering, record, kept)
        if without is not None and without.quorate:
            return without
    return _best(rows, record, kept)


@final
class LastTargets:
    """Saves the search while its input stays the same, which is so after most events."""

    def __init__(self) -> None:
        self._found: Final[deque[tuple[object, WantedView | None]]] = deque(maxlen=SEARCHES_KEPT)

    def of(self, rows: Mapping[NodeId, Row], record: QuorumRecord | None, kept: frozenset[NodeId]) -> WantedView | None:
        given = rows, record, kept
        for earlier, target in self._found:
            if earlier == given:
                return target
        target = target_of(rows, record, kept)
        self._found.appendleft((given, target))
        return target


def _best(rows: Mapping[NodeId, Row], record: QuorumRecord | None, kept: frozenset[NodeId]) -> WantedView | None:
    can_vote = voters({node: row.flags for node, row in rows.items()})
    tallies = [
        Tally({node: weight for node, weight in weights.items() if node in can_vote}, needed)
        for weights, needed in ((NO_QUORUM,) if record is None else record.tallies())
    ]
    nodes = best_set({node: row.up for node, row in rows.items()}, tallies, kept)
    remembering = [node for node in nodes if not rows[node].flags & FORGOTTEN]
    if not remembering:
        return None
    members = tuple(NodeIncarnation(node, rows[node].incarnation) for node in nodes)
    return WantedView(members, remembering[0], record is not None and record.quorate(can_vote.intersection(nodes)))
