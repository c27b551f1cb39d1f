"""The network of namespaces of the demo, with a second bridge, and with cuts of one direction or of some ports."""

from collections.abc import Iterable

from corral.localcluster import network
from corral.localcluster.network import CORRALD_PORT, missing

__all__ = ["Network", "missing"]


class Network(network.Network):
    def add_second(self) -> None:
        """Adds another bridge, on which node N has 10.0.1.N and fd00:1::N at eth1."""
        self.switch.run("ip", "link", "add", "second", "type", "bridge", "mcast_snooping", "0")
        self.switch.run("ip", "link", "set", "second", "up")
        for node, namespace in self.nodes.items():
            port = f"spare{node}"
            self.switch.run("ip", "link", "add", port, "type", "veth", "peer", "eth1", "netns", str(namespace.pid))
            self.switch.run("ip", "link", "set", port, "master", "second", "up")
            namespace.run("ip", "address", "add", f"10.0.1.{node}/24", "dev", "eth1")
            namespace.run("ip", "address", "add", f"fd00:1::{node}/64", "dev", "eth1", "nodad")
            namespace.run("ip", "link", "set", "eth1", "up")

    def run(self, node: int, *command: str) -> None:
        self.nodes[node].run(*command)

    def cut(self, sources: Iterable[int], target: int) -> None:
        """Nothing of the sources arrives at the target any more; the other direction stays as it is."""
        hosts = ", ".join(self.host(source) for source in sources)
        self.add_rule(target, f"ip saddr {{ {hosts} }} drop")

    def cut_participants(self, one: int, other: int) -> None:
        """Between these two only corrald still speaks to corrald."""
        for here, there in ((one, other), (other, one)):
            # Not one rule with both ports unequal: some versions of nft make of that one comparison of the pair.
            for rule in (
                f"tcp sport {CORRALD_PORT} accept",
                f"tcp dport {CORRALD_PORT} accept",
                "meta l4proto tcp drop",
            ):
                self.add_rule(here, f"ip saddr {self.host(there)} {rule}")

    def cut_sessions(self, one: int, other: int) -> None:
        """Between these two heartbeats still pass, and nothing else."""
        for here, there in ((one, other), (other, one)):
            self.add_rule(here, f"ip saddr {self.host(there)} meta l4proto tcp drop")

    def lose(self, interface: str, percent: int = 100) -> None:
        """Every node drops this part of the IPv4 packets that arrive at the interface."""
        chance = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        for node in self.nodes:
            self.add_rule(node, f"iifname {interface} {chance} drop")
