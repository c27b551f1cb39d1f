"""Nodes by name: commands accept the name of a node as well as its number, and print both."""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

import click

from corral.asking import ask
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.words import yes
from corral.node.names import NodeNames, find

__all__ = ["ask_for", "complete", "find", "matching", "names_at", "names_in", "summary"]

COMPLETE_SECONDS: Final = 1.0


def ask_for(socket: str, text: str) -> NodeId:
    """Finds the node in the configuration of the corrald at that socket."""
    return find(text, ((node["id"], node["name"]) for node in asyncio.run(ask(socket, "cman.status"))["nodes"]))


def complete(context: click.Context, _parameter: click.Parameter, beginning: str) -> list[str]:
    """For the shell: the nodes that a word can become. None if corrald does not answer at once."""
    socket = context.find_root().params["socket"]
    try:
        status = asyncio.run(asyncio.wait_for(ask(socket, "cman.status"), COMPLETE_SECONDS))
    except (ClusterError, TimeoutError):
        return []
    return matching(((node["id"], node["name"]) for node in status["nodes"]), beginning)


def matching(nodes: Iterable[tuple[NodeId, str]], beginning: str) -> list[str]:
    """Names, and numbers of nodes without a name, that begin in that way."""
    return [word for node, name in nodes if (word := name or str(node)).startswith(beginning)]


def names_at(socket: str) -> NodeNames:
    """The names in the configuration of the corrald at that socket."""
    return names_in(asyncio.run(ask(socket, "cman.status")))


def names_in(status: dict[str, Any]) -> NodeNames:
    """The names in an answer to `cman.status`."""
    return NodeNames((node["id"], node["name"]) for node in status["nodes"])


def summary(status: dict[str, Any]) -> str:
    """The first line of a status: where it comes from, and the state of the cluster there."""
    return names_in(status).explain(
        f"cluster {status['cluster']}, node {status['node']}: view {status['epoch']}.{status['coordinator']}, "
        f"quorate {yes(status['quorate'])}, active {yes(status['active'])}"
    )
