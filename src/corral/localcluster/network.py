"""A network of namespaces, one for each node, whose switch ports can be given faults.

    node 1 --veth--+
    node 2 --veth--+-- bridge, in a namespace of its own
    node 3 --veth--+

Each namespace is held by a process that reads from a pipe of this one. So however this process ends, the namespaces go
with the last process in them, and so does every interface and every rule. Nothing has a name outside, and the machine's
own network is not touched. Packets are dropped where they arrive, so that their sender gets no error.
"""

import os
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import Final, final

from corral.base.errors import ClusterError
from corral.base.ids import NodeId

CORRALD_PORT: Final = 7400  # Every corrald listens here, and participants at other ports.
PROGRAMS: Final = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux", "unshare": "util-linux"}


def missing() -> str:
    """Returns what such a network needs and this process lacks, or ""."""
    if os.geteuid() != 0:
        return "needs root"
    for program, package in PROGRAMS.items():
        if shutil.which(program) is None:
            return f"needs {program}; install the package {package}"
    return ""


def why_not_here() -> str:
    """Tries a network, because a container or a kernel may refuse it to root too. Returns the obstacle, or ""."""
    if why := missing():
        return why
    try:
        with closing(Network(1)) as network:
            network.lose_at_port(1, 1)
    except ClusterError as error:
        return f"needs network namespaces with veth, a bridge and nftables, but {error}; use a machine that has them"
    return ""


@final
class Namespace:
    """The constructor and `run` raise ClusterError with the words of the command that has failed."""

    def __init__(self) -> None:
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        self._holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        assert self._holder.stdout is not None
        if not self._holder.stdout.read(1):  # The line comes from inside.
            raise ClusterError(f"`unshare --net` failed: {self._holder.communicate()[1].decode().strip()}")

    @property
    def pid(self) -> int:
        return self._holder.pid

    def enter(self) -> Sequence[str]:
        """Returns the beginning of a command that runs inside. Its mounts stay those of the machine."""
        return ("nsenter", f"--net=/proc/{self.pid}/ns/net")

    def run(self, *command: str) -> None:
        done = subprocess.run([*self.enter(), *command], capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterError(f"`{' '.join(command)}` failed: {' '.join(done.stderr.split())}")

    def close(self) -> None:
        self._holder.communicate()


class Network:
    """Connects the nodes 1 to `count`, at first without faults."""

    def __init__(self, count: int, mtu: int = 1500) -> None:
        self.nodes: Final[dict[NodeId, Namespace]] = {}
        with ExitStack() as stack:
            self.switch: Final = stack.enter_context(closing(Namespace()))
            self.switch.run("ip", "link", "add", "bridge", "type", "bridge")
            self.switch.run("ip", "link", "set", "bridge", "up")
            for node in range(1, count + 1):
                self.nodes[node] = stack.enter_context(closing(Namespace()))
                self._connect(node, mtu)
            self._stack = stack.pop_all()

    def _connect(self, node: NodeId, mtu: int) -> None:
        inside = self.nodes[node]
        self.switch.run("ip", "link", "add", f"node{node}", "type", "veth", "peer", "eth0", "netns", str(inside.pid))
        self.switch.run("ip", "link", "set", f"node{node}", "master", "bridge", "mtu", str(mtu), "up")
        inside.run("ip", "link", "set", "lo", "up")
        inside.run("ip", "address", "add", f"{self.host(node)}/24", "dev", "eth0")
        # Otherwise veth carries many segments of TCP as one packet, which passes any MTU and is lost as a whole.
        inside.run("ip", "link", "set", "eth0", "mtu", str(mtu), "gso_max_segs", "1", "up")
        inside.run("nft", "add table ip faults; add chain ip faults arrive { type filter hook input priority 0; }")

    def close(self) -> None:
        self._stack.close()

    # -- where nodes are

    @staticmethod
    def host(node: NodeId) -> str:
        return f"10.0.0.{node}"

    def address(self, node: NodeId) -> str:
        return f"{self.host(node)}:{CORRALD_PORT}"

    def enter(self, node: NodeId) -> Sequence[str]:
        return self.nodes[node].enter()

    # -- faults

    def add_rule(self, node: NodeId, rule: str) -> None:
        """Applies a rule of nftables to the IPv4 packets that arrive at the node."""
        self.nodes[node].run("nft", "add", "rule", "ip", "faults", "arrive", rule)

    def lose_at_port(self, node: NodeId, percent: int) -> None:
        """Drops this part of the packets from and to the node, until `heal`."""
        self._drop_at_port(node, f"numgen random mod 100 < {percent}")

    def narrow_port(self, node: NodeId, mtu: int) -> None:
        """Drops the larger packets from and to the node, until `heal`. An MTU of veth would warn their sender."""
        self._drop_at_port(node, f"meta length > {mtu}")

    def _drop_at_port(self, node: NodeId, condition: str) -> None:
        for each in self.nodes:
            source = "" if each == node else f"ip saddr {self.host(node)}"
            self.add_rule(each, f"iifname eth0 {source} {condition} drop")

    def heal(self) -> None:
        """Removes all rules."""
        for namespace in self.nodes.values():
            namespace.run("nft", "flush", "chain", "ip", "faults", "arrive")

    def set_port(self, node: NodeId, *, is_up: bool) -> None:
        """Gives or takes the carrier of the node's port."""
        self.switch.run("ip", "link", "set", f"node{node}", "up" if is_up else "down")
