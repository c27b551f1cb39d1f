"""Nodes by name: commands accept the name of a node as well as its number, and print both."""

from corral.asking import answer_to
from corral.base.ids import NodeId
from corral.base.words import yes
from corral.config.names import NodeNames, find
from corral.ipc.answers import MEMBERSHIP, ConfiguredNode, MembershipState
from corral.monitor.snapshot import named_nodes, names_in

__all__ = ["ask_for", "find", "names_at", "quorum_lines", "remark_on", "summary"]


def ask_for(socket: str, text: str) -> NodeId:
    """Finds the node in the configuration of the corrald at that socket."""
    return find(text, named_nodes(answer_to(MEMBERSHIP, socket)))


def names_at(socket: str) -> NodeNames:
    """The names in the configuration of the corrald at that socket."""
    return names_in(answer_to(MEMBERSHIP, socket))


def remark_on(node: ConfiguredNode, trouble: str) -> str:
    """Returns the last cell in the row of a node. The absence of a node on standby is no trouble."""
    return "; ".join(filter(None, (*node.remarks(), "" if node.standby and not node.member else trouble)))


def quorum_lines(status: MembershipState) -> list[str]:
    """Returns the lines about the votes and about the suspect, as far as that node knows them."""
    return [each.sentence(names_in(status).label) for each in (status.votes, status.suspect) if each is not None]


def summary(status: MembershipState) -> str:
    """The first line of a status: where it comes from, and the state of the cluster there."""
    return (
        f"cluster {status.cluster}, node {names_in(status).label(status.node)}: "
        f"view {status.epoch}.{status.coordinator}, quorate {yes(status.quorate)}, active {yes(status.active)}"
    )
