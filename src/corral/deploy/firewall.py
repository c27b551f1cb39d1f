"""Chooses and describes the ports that the firewalls of a cluster must admit (docs/install/firewall.md)."""

from collections.abc import Sequence
from typing import Final

from corral.api.transport import uses_ip
from corral.base.ids import NodeId
from corral.config.schema import ClusterConfig, NodeConfig, least_ports

PORTS: Final = 16


def default_ports(nodes: Sequence[NodeConfig]) -> int:
    """Returns `ports` for a new cluster of machines."""
    return max([PORTS, *(least_ports(node, nodes) for node in nodes)])


def firewall_lines(config: ClusterConfig) -> list[str]:
    """Returns one line for all nodes that use the same ports."""
    if not uses_ip(config.comm.provider):
        return [f"The transport {config.comm.provider} must connect all nodes before corrald starts."]
    nodes: dict[str, list[str]] = {}
    for entry in config.nodes:
        nodes.setdefault(config.open_ports(entry.id), []).append(entry.name or f"node {entry.id}")
    return [
        f"A firewall on {'each node' if len(nodes) == 1 else ', '.join(names)} must admit {ports} from all nodes."
        for ports, names in nodes.items()
    ]


def firewalld_command(config: ClusterConfig, node: NodeId) -> str:
    """Returns the command that opens the ports of a node in the default zone of its firewalld."""
    port = config.node(node).port
    tcp = f"{port}-{port + config.ports}" if config.ports else "1024-65535"
    return f"firewall-cmd --permanent --add-port={tcp}/tcp --add-port={port}/udp && firewall-cmd --reload"
