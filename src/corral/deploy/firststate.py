"""The first state of the nodes of a new cluster."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from corral.base.ids import NodeId
from corral.cman.recovery_wire import STATE_CODEC, RecoveryState
from corral.cman.state import first_state
from corral.cman.wire import RECORDS
from corral.config.schema import ClusterConfig
from corral.node.membership.record import record_of
from corral.node.supervision.incarnations import RECOVERY_STORE
from corral.real.store import parse
from corral.real.world import RealWorld


def first_states(config: ClusterConfig, directory_of: Callable[[NodeId], Path], round: int = 0) -> None:
    """Creates the state directory of each node: the state has the voters and no promises. Do this only once in the life
    of a cluster. A node that receives its first state again has forgotten its promises, which no other node can
    detect. The rounds of the cluster begin above `round`, and so do the tokens of its locks."""
    records = [RECORDS.encode(first) for first in first_state(record_of(config))]

    async def store_all() -> None:
        for node in config.node_ids:
            directory = directory_of(node)
            directory.mkdir(mode=0o700)
            world = RealWorld(str(directory))
            try:
                await world.store("cman").replace(records)
                if round:
                    await world.store(RECOVERY_STORE).replace([STATE_CODEC.encode(RecoveryState(round=round))])
            finally:
                await world.close()

    asyncio.run(store_all())


def highest_round(content: bytes, path: str) -> int:
    """Returns the highest round in the content of a recovery store. Raises StoreDamaged and PeerError."""
    records = parse(content, path)[0]
    return STATE_CODEC.decode(records[-1]).round if records else 0
