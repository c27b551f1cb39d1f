"""The three nodes on which the guest runs: what the steps need of them, and a local cluster that provides it."""

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Protocol, final

from corral.base.ids import NodeId
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.reach import why_no_mounts
from corral.localcluster.demo.vm.qemu import Qemu
from corral.localcluster.layout import Layout, make

NODES: Final = 3
IMAGE: Final = "guest.qcow2"
DETECT_SECONDS: Final = 2.0  # as in an installed cluster, because an emulated guest competes for the processors
DISK_SIZE: Final = 3 << 30  # of a sparse file


class Hosts(Protocol):
    def start(self) -> None:
        """Returns when all nodes have mounted the filesystem."""

    def command(self, node: NodeId, argv: Sequence[str]) -> list[str]:
        """Returns the command that runs `argv` on that node, if it is started in the demo's directory."""

    def image(self, node: NodeId) -> str:
        """Returns the path of the image for such a command. It has no comma, which would divide an option of QEMU."""

    def migration(self, target: NodeId) -> str:
        """Returns the address at which QEMU on that node receives a guest."""

    def used(self, node: NodeId) -> int:
        """Returns the bytes that `df` shows as used on that node."""

    def kill(self, node: NodeId, qemu: Qemu) -> str:
        """Kills the mount of the node and then its QEMU, so that closing the image writes nothing. Returns a sentence
        about what it has done."""

    def rejoin(self, node: NodeId) -> None: ...

    def finish(self) -> str:
        """Returns the result of a check of the filesystem, or "" if that is left to the caller."""


@final
class LocalHosts:
    def __init__(self, directory: Path, tell: Callable[[str], None], over: str) -> None:
        self._directory: Final = directory
        self._layout: Final = Layout(directory / "cluster")
        self._tell = tell
        self._over: Final = over
        self._cluster: LocalCluster

    def start(self) -> None:
        if why := why_no_mounts(self._directory):
            raise Failed(f"a virtual machine needs a mount, and FUSE does not work here: {why}")
        config = make(self._layout, NODES, detect=DETECT_SECONDS, over=self._over)
        self._cluster = LocalCluster(self._layout, config, self._tell)
        self._cluster.up()
        self._cluster.mount_all(DISK_SIZE)

    def command(self, node: NodeId, argv: Sequence[str]) -> list[str]:
        return list(argv)

    def image(self, node: NodeId) -> str:
        return str(self._layout.node(node).mount.relative_to(self._directory) / IMAGE)

    def migration(self, target: NodeId) -> str:
        return "unix:migration.sock"

    def used(self, node: NodeId) -> int:
        return shutil.disk_usage(self._layout.node(node).mount).used

    def kill(self, node: NodeId, qemu: Qemu) -> str:
        if self._cluster.corrald(node) is None:
            raise Failed(f"corrald of node {node} ended before it was killed; its log has the cause")
        self._cluster.kill(node)
        qemu.process.kill()
        self._cluster.mounts.release_dead(node)
        return f"killed corrald, the mount and QEMU of node {node}"

    def rejoin(self, node: NodeId) -> None:
        self._cluster.start(node)
        self._cluster.wait_ready(range(1, NODES + 1))
        self._cluster.mounts.mount(node)

    def finish(self) -> str:
        for node in range(1, NODES + 1):
            self._cluster.mounts.unmount(node)
        result = self._cluster.fsck()
        self._cluster.down()
        return result
