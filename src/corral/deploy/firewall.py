"""Chooses, describes and tests the ports that the firewalls of a cluster must admit (docs/install/firewall.md)."""

import json
import shlex
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec

from corral.api.transport import uses_ip
from corral.base.endpoints import PORT_MAX, bare, host_of
from corral.base.ids import NodeId
from corral.config.schema import ClusterConfig, NodeConfig, least_ports
from corral.deploy.adapters import reachability
from corral.deploy.adapters.reachability import Port
from corral.deploy.adapters.shell import Failed, Shell, last_line
from corral.real.net.address import is_loopback, is_numeric

PORTS: Final = 16
CALL_SECONDS: Final = 3.0
START_SECONDS: Final = 6.0  # The test may begin so much later on one machine than on another.
SCRIPT_SECONDS: Final = 120.0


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


# --- the test for a new node -----------------------------------------------------------------------------------------


def ports_of(config: ClusterConfig, node: NodeId, caller: NodeId, *, is_member: bool = False) -> list[Port]:
    """Returns the ports that stand for all that a node must admit, on each link that it shares with the caller. A
    member answers no datagram of a stranger, and its first participants are left alone. Local clusters need no test."""
    entry, found = config.node(node), []
    if not uses_ip(config.comm.provider) or (is_numeric(host := bare(entry.host)) and is_loopback(host)):
        return []
    last = min(entry.port + (config.ports or PORTS), PORT_MAX)
    for there, here in zip(entry.addresses, config.node(caller).addresses, strict=False):
        if there and here:
            own = Port("TCP", bare(host_of(there)), entry.port, bare(host_of(here)))
            numbers = [last] if is_member else sorted({min(entry.port + 1, last), last})
            found += [own, *(own._replace(number=each, is_idle=is_member) for each in numbers)]
            found += [own._replace(protocol="UDP")] * (not is_member)
    return found


def closed_at_members(shell: Shell, config: ClusterConfig, node: NodeId, members: Iterable[NodeId]) -> list[str]:
    """Lets the machine of a new node call the members, and returns a sentence for each one with a closed port."""
    others = sorted(set(members) & set(config.node_ids) - {node})
    ports = {each: ports_of(config, each, node, is_member=True) for each in others}
    return _closed(shell, config, node, ports, CALL_SECONDS)


def closed_at_new_node(
    shell: Shell, config: ClusterConfig, member: NodeId, node: NodeId, new: Shell | None = None
) -> list[str]:
    """Lets the machine of a member call a new node, and returns a sentence if a port is closed. `new` is the machine
    of that node, unless it listens already. Raises Failed."""
    ports = ports_of(config, node, member)
    if new is None or not ports:
        return _closed(shell, config, member, {node: ports}, CALL_SECONDS)
    with ThreadPoolExecutor(1) as threads:
        listener = threads.submit(_run, new, "listen", CALL_SECONDS + 2 * START_SECONDS, ports)
        found = _closed(shell, config, member, {node: ports}, CALL_SECONDS + START_SECONDS)
    listener.result()
    return found


def _run(shell: Shell, action: str, seconds: float, ports: Sequence[Port]) -> str:
    command = shlex.join(["exec", shell.python, "-I", "-", action, str(seconds), json.dumps(ports)])
    return last_line(shell.run(command, given=Path(reachability.__file__), seconds=SCRIPT_SECONDS))


def _closed(
    shell: Shell, config: ClusterConfig, caller: NodeId, ports: dict[NodeId, list[Port]], seconds: float
) -> list[str]:
    if not (every := [port for each in ports.values() for port in each]):
        return []
    try:
        reasons = dict(
            zip(every, msgspec.json.decode(_run(shell, "call", seconds, every), type=list[str]), strict=True)
        )
    except (msgspec.DecodeError, ValueError):
        raise Failed(f"{shell.name}: its test of the ports has no result; run the same command again") from None
    names, found = {entry.id: entry.name or f"node {entry.id}" for entry in config.nodes}, []
    for node, own in ports.items():
        closed = (f"{it.protocol} port {it.number} of {it.host} ({reasons[it]})" for it in own if reasons[it])
        if listed := ", ".join(closed):
            found.append(
                f"{names[caller]} does not reach {names[node]} at {listed}. Check that network, and let the firewall "
                f"of {names[node]} admit {config.open_ports(node)} from all nodes. For firewalld: "
                f"{firewalld_command(config, node)}"
            )
    return found
