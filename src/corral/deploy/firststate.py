"""The first state of the nodes of a new cluster."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from corral.base.ids import NodeId
from corral.cman.state import first_state
from corral.cman.wire import RECORDS
from corral.config.schema import ClusterConfig
from corral.node.membership.record import record_of
from corral.real.world import RealWorld


def first_states(config: ClusterConfig, directory_of: Callable[[NodeId], Path]) -> None:
    """Creates the state directory of each node: the state has the voters and no promises. Do this only once in the life
    of a cluster. A node that receives its first state again has forgotten its promises, which no other node can
    detect."""
    records = [RECORDS.encode(first) for first in first_state(record_of(config))]

    async def store_all() -> None:
        for node in config.node_ids:
            directory = directory_of(node)
            directory.mkdir(mode=0o700)
            world = RealWorld(str(directory))
            try:
                await world.store("cman").replace(records)
            finally:
                await world.close()

    asyncio.run(store_all())
