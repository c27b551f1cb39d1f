"""Answers the question `unit`, with which tools compare the disks of all nodes. It sends no command to a unit."""

from typing import Any

from corral.base.errors import ClusterError
from corral.base.reservations import Units
from corral.fence.key import cluster_tag
from corral.ipc.answers import DiskOfNode
from corral.node.fencing.keys.service import KeyService


async def describe_unit(units: Units, keys: KeyService | None, uuid: str, arguments: dict[str, Any]) -> DiskOfNode:
    """`uuid` is that of the cluster."""
    name = arguments.get("name")
    if not isinstance(name, str):
        raise ClusterError("the question needs the name of a unit")
    try:
        unit = await units.named(name)
        paths = [] if unit is None else list(await unit.paths())
    except OSError as error:
        raise ClusterError(f"the disks of this node cannot be listed: {error}") from None
    keeps = keys is not None and (name in keys.table.watches or name in keys.table.named)
    return DiskOfNode(paths, keeps, cluster_tag(uuid))


def without_units(_arguments: dict[str, Any]) -> DiskOfNode:
    raise ClusterError("this node does not know its disks")
