"""The view that this node would choose now: the best set of nodes with links to it, and the coordinator of that set."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.view import QuorumRecord
from corral.cman.agreement import voters
from corral.cman.choice import best_set
from corral.cman.events import Row
from corral.cman.wire import FORGOTTEN, HANGING, WILLING

NO_QUORUM: Final = 1 << 30  # a quorum that no set of votes reaches, for a node without a quorum record


class WantedView(NamedTuple):
    """The view that a node would choose. `coordinator` is the lowest id with a memory."""

    members: tuple[NodeIncarnation, ...]
    coordinator: NodeId
    quorate: bool


def is_well(rows: Mapping[NodeId, Row], member: NodeIncarnation) -> bool:
    """Returns whether this member of a view is connected, willing, and has a working state disk."""
    row = rows.get(member.node)
    return row is not None and row.incarnation == member.incarnation and row.flags & (WILLING | HANGING) == WILLING


def target_of(
    rows: Mapping[NodeId, Row],
    record: QuorumRecord | None,
    kept: frozenset[NodeId],
    extra_voters: frozenset[NodeId] = frozenset(),
) -> WantedView | None:
    """Chooses from `rows`, the candidates with their links. `kept`: the members of the newest quorate view that have a
    link to this node. `extra_voters`: see `secondvote.py`. None if no node of the best set has a memory."""
    answering = {node: row for node, row in rows.items() if not row.flags & HANGING}
    if len(answering) < len(rows):
        without = _best(answering, record, kept, extra_voters)
        if without is not None and without.quorate:
            return without
    return _best(rows, record, kept, extra_voters)


def _best(
    rows: Mapping[NodeId, Row], record: QuorumRecord | None, kept: frozenset[NodeId], extra_voters: frozenset[NodeId]
) -> WantedView | None:
    can_vote = voters({node: row.flags for node, row in rows.items()}) | (extra_voters & rows.keys())
    votes = {} if record is None else {node: count for node, count in record.voters if node in can_vote}
    quorum = NO_QUORUM if record is None else record.quorum - record.votes_of(extra_voters - rows.keys())
    nodes = best_set({node: row.up for node, row in rows.items()}, votes, quorum, kept)
    remembering = [node for node in nodes if not rows[node].flags & FORGOTTEN]
    if not remembering:
        return None
    members = tuple(NodeIncarnation(node, rows[node].incarnation) for node in nodes)
    return WantedView(members, remembering[0], sum(votes.get(node, 0) for node in nodes) >= quorum)
