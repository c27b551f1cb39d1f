"""Nodes by name: commands accept the name of a node as well as its number, and print both."""

import asyncio
from collections.abc import Iterable
from typing import Final

import click

from corral.asking import answer_to, ask
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.words import yes
from corral.config.names import NodeNames, find
from corral.ipc.answers import MEMBERSHIP, ConfiguredNode, MembershipState
from corral.monitor.snapshot import named_nodes, names_in

__all__ = ["ask_for", "complete", "find", "matching", "names_at", "remark_on", "summary", "vote_lines"]

COMPLETE_SECONDS: Final = 1.0


def ask_for(socket: str, text: str) -> NodeId:
    """Finds the node in the configuration of the corrald at that socket."""
    return find(text, named_nodes(answer_to(MEMBERSHIP, socket)))


def complete(context: click.Context, _parameter: click.Parameter, beginning: str) -> list[str]:
    """Returns the nodes to which the shell can complete a word. The list is empty if corrald does not answer at
    once."""
    socket = context.find_root().params["socket"]
    try:
        status = MEMBERSHIP.read(asyncio.run(asyncio.wait_for(ask(socket, MEMBERSHIP.what), COMPLETE_SECONDS)))
    except (ClusterError, TimeoutError):
        return []
    return matching(named_nodes(status), beginning)


def matching(nodes: Iterable[tuple[NodeId, str]], beginning: str) -> list[str]:
    """Names, and numbers of nodes without a name, that begin in that way."""
    return [word for node, name in nodes if (word := name or str(node)).startswith(beginning)]


def names_at(socket: str) -> NodeNames:
    """The names in the configuration of the corrald at that socket."""
    return names_in(answer_to(MEMBERSHIP, socket))


def remark_on(node: ConfiguredNode, trouble: str) -> str:
    """Returns the last cell in the row of a node. The absence of a node on standby is no trouble."""
    return "; ".join(filter(None, (*node.remarks(), "" if node.standby and not node.member else trouble)))


def vote_lines(status: MembershipState) -> list[str]:
    """Returns the line about the votes, which an older corrald and a node without a quorum record cannot give."""
    return [] if status.votes is None else [status.votes.sentence(names_in(status).label)]


def summary(status: MembershipState) -> str:
    """The first line of a status: where it comes from, and the state of the cluster there."""
    return (
        f"cluster {status.cluster}, node {names_in(status).label(status.node)}: "
        f"view {status.epoch}.{status.coordinator}, quorate {yes(status.quorate)}, active {yes(status.active)}"
    )
