"""The next step for a wait that status reports, if the reported cause does not include it."""

from typing import Final

REMEDIES: Final = (
    ("the first view", "start corrald on the other nodes; `corral cman status` shows why links are down"),
    (
        "quorum: nodes that have just started",
        "wait a moment; if it lasts, too few nodes still have their earlier state",
    ),
    ("quorum", "start the missing nodes, or repair the network"),
    ("the lease", "wait; if it lasts, this node was stalled or its network is broken: see the log of corrald"),
    ("a fence: node", "start the missing node, or confirm that it is off: corral fence ack NODE"),
    ("killed process", "repair the disk or mount for which that process waits"),
)


def remedy_of(waits_for: str) -> str:
    """The next step for the operator; empty if the operator can only wait."""
    for beginning, remedy in REMEDIES:
        if waits_for.startswith(beginning):
            return remedy
    return ""
