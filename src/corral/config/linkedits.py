"""Derives the configuration of a cluster that gains, loses or changes a link. The functions are pure, and raise
ConfigurationError."""

import ipaddress
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.base.text import quoted
from corral.config.names import NodeNames, find
from corral.config.schema import LINKS_MAX, ClusterConfig, NodeConfig, is_host


def hosts_in(config: ClusterConfig, words: Iterable[str]) -> dict[NodeId, str]:
    """Reads words of the form NODE=HOST. An empty HOST takes the node off the link."""
    found: dict[NodeId, str] = {}
    for word in words:
        name, equals, host = word.partition("=")
        if not equals:
            raise ConfigurationError(f"{quoted(word)} is not NODE=HOST; an example is alpha=192.0.2.1")
        try:
            node = find(name, ((entry.id, entry.name) for entry in config.nodes))
        except ClusterError as error:
            raise ConfigurationError(str(error)) from None
        if node in found:
            raise ConfigurationError(f"node {quoted(name)} is named twice; a node has one host on each link")
        found[node] = _host(host)
    return found


def _host(text: str) -> str:
    if not text or is_host(text):
        return text
    try:
        return f"[{ipaddress.IPv6Address(text)}]"
    except ValueError:
        raise ConfigurationError(
            f"{quoted(text)} is no host name or IP address; write it without a port, because all links of a node use "
            "the port of its `address`"
        ) from None


def link_count(config: ClusterConfig) -> int:
    return max(len(node.hosts) for node in config.nodes)


def with_link(config: ClusterConfig, hosts: Mapping[NodeId, str], priority: int) -> ClusterConfig:
    """Adds a link with the next number. Nodes without a host are not on it."""
    number = link_count(config)
    if number >= LINKS_MAX:
        raise ConfigurationError(f"the cluster has {LINKS_MAX} links, the maximum; `corral link remove` removes one")
    return _with_hosts(config, number, hosts, priority)


def with_changed_link(
    config: ClusterConfig, number: int, hosts: Mapping[NodeId, str], priority: int | None
) -> ClusterConfig:
    _require_link(config, number)
    if number == 0 and not all(hosts.values()):
        raise ConfigurationError("every node must be on link 0; give it another host, or remove link 0")
    return _with_hosts(config, number, hosts, config.priority_of(number) if priority is None else priority)


def without_link(config: ClusterConfig, number: int) -> ClusterConfig:
    """Removes a link. The later links move up by one number, with their priorities."""
    _require_link(config, number)
    if link_count(config) == 1:
        raise ConfigurationError("link 0 is the only link; add another one first with `corral link add`")
    nodes = []
    for node in config.nodes:
        hosts = [host for at, host in enumerate(node.hosts) if at != number]
        if not hosts or not hosts[0]:
            raise ConfigurationError(
                f"link 1 would become link 0, but node {NodeNames([(node.id, node.name)]).label(node.id)} is not on "
                f"it; put it there first with `corral link set 1 {node.name or node.id}=HOST`"
            )
        nodes.append(_at_hosts(node, hosts))
    priorities = [config.priority_of(at) for at in range(LINKS_MAX) if at != number]
    return replace(config, nodes=tuple(nodes), link_priorities=_priorities(priorities))


def _require_link(config: ClusterConfig, number: int) -> None:
    if not 0 <= number < link_count(config):
        raise ConfigurationError(f"there is no link {number}; `corral link list` lists the links")


def _with_hosts(config: ClusterConfig, number: int, hosts: Mapping[NodeId, str], priority: int) -> ClusterConfig:
    nodes = []
    for node in config.nodes:
        all_hosts = [*node.hosts, *[""] * LINKS_MAX]
        all_hosts[number] = hosts.get(node.id, all_hosts[number])
        nodes.append(_at_hosts(node, all_hosts))
    if sum(any(node.hosts[number : number + 1]) for node in nodes) < min(2, len(nodes)):
        raise ConfigurationError(f"link {number} needs a host on at least two nodes; name each as NODE=HOST")
    priorities = [priority if at == number else config.priority_of(at) for at in range(LINKS_MAX)]
    return replace(config, nodes=tuple(nodes), link_priorities=_priorities(priorities))


def _at_hosts(node: NodeConfig, hosts: Sequence[str]) -> NodeConfig:
    links = list(hosts[1:])
    while links and not links[-1]:
        links.pop()
    return replace(node, address=f"{hosts[0]}:{node.port}", links=links)


def _priorities(priorities: list[int]) -> list[int] | None:
    while priorities and not priorities[-1]:
        priorities.pop()
    return priorities or None
