"""The first state of the nodes of a new cluster."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from corral.base.ids import NO_VIEW, NodeId
from corral.base.view import QuorumRecord
from corral.cman.state import first_state
from corral.cman.timing import Timing
from corral.cman.wire import RECORDS
from corral.node.config import ClusterConfig
from corral.real.world import RealWorld


def first_states(config: ClusterConfig, directory_of: Callable[[NodeId], Path]) -> None:
    """Creates the state directory of each node: the state has the voters and no promises. Do this only once in the life
    of a cluster. A node that receives its first state again has forgotten its promises, which no other node can
    detect."""
    timing = Timing(config.detect_ns, config.recover_ns)
    record = QuorumRecord(NO_VIEW, tuple((node, 1) for node in config.node_ids), len(config.nodes), timing.lease_ns)
    records = [RECORDS.encode(first) for first in first_state(record)]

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
