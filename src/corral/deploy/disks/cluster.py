"""Asks the corralds of a running cluster about a unit."""

import asyncio
from typing import Final, NamedTuple

from corral.asking import Corrald, is_served, silence
from corral.base.ids import NodeId
from corral.config.names import NodeNames
from corral.ipc import answers
from corral.ipc.answers import DiskOfNode
from corral.monitor.snapshot import NotKnown, ask_nodes, names_in

LIMIT_S: Final = 5.0  # Each node must answer within this time.


class ClusterView(NamedTuple):
    """The answers of all configured nodes about one unit. `here` is the node on this host."""

    name: str
    here: NodeId
    names: NodeNames
    nodes: dict[NodeId, DiskOfNode | NotKnown]
    disk_timeout_s: float | None


async def view_of(socket: str, unit: str) -> ClusterView | None:
    """Returns None if no corrald runs at that socket. Raises ClusterError if it runs, but does not answer."""
    corrald = Corrald(socket, limit_s=LIMIT_S)
    try:
        async with asyncio.timeout(3 * LIMIT_S):
            if not await is_served(socket):
                return None
            membership = await answers.MEMBERSHIP.ask(corrald)
            timers = {timer.name: timer.seconds for timer in await answers.TIMING.ask(corrald)}
            nodes = await ask_nodes(corrald, answers.UNIT, limit_s=LIMIT_S, name=unit)
    except TimeoutError:
        raise silence(3 * LIMIT_S) from None
    finally:
        await corrald.close()
    return ClusterView(membership.cluster, membership.node, names_in(membership), nodes, timers.get("disk_timeout"))
