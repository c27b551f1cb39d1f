"""What the reports of all nodes say together. One bad link does not show which of its ends is at fault, but two bad
links at one node do."""

from collections.abc import Iterable, Mapping

from corral.base.ids import NodeId
from corral.cman.events import Row, Suspect
from corral.cman.wire import SUSPECTS


def all_report(rows: Mapping[NodeId, Row]) -> bool:
    """Returns whether all nodes with a link report bad links (Capability.SUSPECTS). If only some followed the reports,
    they would want another view than the rest, and one side would pass over the coordinator of the other."""
    return all(row.flags & SUSPECTS for row in rows.values())


def suspect_of(rows: Mapping[NodeId, Row]) -> Suspect | None:
    """Returns the node with more bad links than any other, and at least two. If there is none, only the silent links
    count, because one old mark would hide the suspect among three nodes. A node that nobody hears has no bad links."""
    if not any(row.silent or row.shaky for row in rows.values()) or not all_report(rows):
        return None
    heard = frozenset(rows).union(*(row.up for row in rows.values()))
    by_all = _most_often({node: (row.silent | row.shaky) & heard for node, row in rows.items()})
    return by_all or _most_often({node: row.silent & heard for node, row in rows.items()})


def _most_often(bad: Mapping[NodeId, frozenset[NodeId]]) -> Suspect | None:
    ends: dict[NodeId, set[NodeId]] = {}
    for node, others in bad.items():
        for other in others - {node}:
            ends.setdefault(node, set()).add(other)
            ends.setdefault(other, set()).add(node)
    ranked = sorted(ends, key=lambda node: len(ends[node]), reverse=True)
    if not ranked or len(ends[ranked[0]]) == len(ends[ranked[1]]):
        return None
    return Suspect(ranked[0], tuple(sorted(ends[ranked[0]])))


def heard_well(rows: Mapping[NodeId, Row], witnesses: Iterable[NodeId]) -> set[NodeId]:
    """Returns the nodes whose heartbeats arrive in time at one of the witnesses, as far as their rows tell."""
    return {other for node in witnesses for other in rows[node].up - rows[node].silent}
