"""Small configurations for tests."""

from uuid import UUID

from corral.api.fence import Device, FenceConfig, Method, NodeFencing
from corral.base.time import SECOND
from corral.config.schema import ClusterConfig, NodeConfig
from corral.config.text import checked, stamped


def config_of(version, detect=2, nodes=(1, 2)):
    entries = tuple(NodeConfig(node, f"n{node}:1") for node in nodes)
    fence = FenceConfig([Device("hand", "manual")], {node: NodeFencing([Method("m", ["hand"])]) for node in nodes})
    config = checked(ClusterConfig("c", str(UUID(int=1)), detect * SECOND, 5 * detect * SECOND, entries, fence))
    return stamped(config, version) if version else config
