"""The facts of one scrape: the snapshot of the cluster, the busiest files of all nodes, and the counters of this node.

All questions are sent at the same time, so a stopped node or mount delays a scrape once.
"""

import asyncio
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from corral.api.images import Inventory
from corral.asking import Corrald
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.ipc import answers
from corral.ipc.answers import MountUses, ParticipantFigures
from corral.ipc.condition import MountState
from corral.monitor.datastores import ask_inventories
from corral.monitor.health import verdict_of
from corral.monitor.ownmounts import mounts_of
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import LIMIT_S, NotKnown, Snapshot, ask_nodes, take_snapshot
from corral.monitor.verdict import Verdict

CONNECT_S: Final = 1.5
INVENTORY_AGE_S: Final = 300
FILES_MAX: Final = 3  # of each node


class Scrape(NamedTuple):
    """A part is None without an answer in time. `mounts` has the path of each mount of this node, and whether a process
    serves it."""

    verdict: Verdict
    mounts: list[tuple[str, bool]]
    snapshot: Snapshot | None = None
    statistics: dict[str, Any] | None = None
    figures: list[ParticipantFigures] | None = None
    files: dict[NodeId, list[MountUses] | NotKnown] | None = None
    images: list[MountUses] | None = None
    inventories: Mapping[str, Inventory] = {}


async def scrape(socket: str) -> Scrape:
    corrald = Corrald(socket, limit_s=CONNECT_S)
    try:
        client = await corrald.client()
        counters = asyncio.gather(
            _optional(answers.STATISTICS.ask(client)),
            _optional(answers.FIGURES.ask(client)),
            _optional(ask_nodes(client, answers.FILE_USES, limit=FILES_MAX, public=True)),
            _optional(answers.FILE_USES.ask(client, limit=0, images=True, public=True)),
        )
        try:
            snapshot = await take_snapshot(client)
            inventories = await ask_inventories(client, snapshot, INVENTORY_AGE_S, public=True)
        finally:
            statistics, figures, files, images = await counters
        mounts = _mounts(snapshot)
        return Scrape(verdict_of(snapshot), mounts, snapshot, statistics, figures, files, images, inventories)
    except ClusterError as error:
        # The mount table stands in for a corrald that does not answer.
        return Scrape(unreachable(socket, error), [(mount["path"], mount["served"]) for mount in mounts_of(socket)])
    finally:
        await corrald.close()


async def _optional[T](answer: Awaitable[T]) -> T | None:
    with suppress(ClusterError, TimeoutError):
        return await asyncio.wait_for(answer, 2 * LIMIT_S)
    return None


def _mounts(snapshot: Snapshot) -> list[tuple[str, bool]]:
    absent = MountState.STARTING, MountState.MISSING, MountState.DETACHED
    mounts = snapshot.here.condition.mounts
    return [(each.mountpoint, each.served) for each in mounts if each.waiting or each.state not in absent]
