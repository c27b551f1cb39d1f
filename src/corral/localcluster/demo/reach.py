"""Two ways for the demo's applications to use the shared files: system calls on a mount, or corral's library without
FUSE.

The steps and the applications are the same for both ways. This module has the differences: the preparations before the
applications of a node can work, their command-line arguments, and the processes that form the filesystem on a node.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol, final

from corral.base.ids import NodeId
from corral.base.world import ProcessId
from corral.fuse.mounting import why_not_here
from corral.fuse.obstacles import CHOOSE
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.mounts import Mounts
from corral.mount import images

NO_FUSE_OPTION: Final = "--no-fuse"
JOURNALS: Final = 12  # one for each process that has the filesystem open, also during the recovery of a dead one


class Reach(Protocol):
    """One way to use files on every node of a cluster."""

    @property
    def summary(self) -> str:
        """One line for the table."""

    def prepare(self, size: int) -> None:
        """Creates a new filesystem of `size` bytes that every node can use."""

    def join(self, node: NodeId) -> None:
        """Lets a node that has returned use it again."""

    def leave(self, node: NodeId) -> None:
        """Makes everything durable and stops the use on this node."""

    def arguments(self, node: NodeId) -> list[str]:
        """The arguments for an application on that node, which passes them to `open_files`."""

    def processes(self, node: NodeId, applications: list[ProcessId]) -> list[ProcessId]:
        """The processes that write to the disk on this node while these applications run on it."""


@final
class Mounted:
    """Reaches the files through the kernel: one mount per node, and applications that do not know corral."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    @property
    def summary(self) -> str:
        return f"{len(self._cluster.config.nodes)}, opened O_DIRECT"

    def prepare(self, size: int) -> None:
        self._cluster.mount_all(size)

    def join(self, node: NodeId) -> None:
        Mounts(self._cluster.layout).mount(node)  # It is silent, because it would report the kill as a failure.

    def leave(self, node: NodeId) -> None:
        self._cluster.mounts.unmount(node)

    def arguments(self, node: NodeId) -> list[str]:
        return ["mounted", str(self._cluster.layout.node(node).mount)]

    def processes(self, node: NodeId, applications: list[ProcessId]) -> list[ProcessId]:
        mount = self._cluster.mounts.server(node)
        return [mount] if mount is not None else []


@final
class Library:
    """Reaches the files through `corral.open_filesystem`: every application is a participant of the cluster."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    @property
    def summary(self) -> str:
        return "none: each application opens the image itself, O_DIRECT"

    def prepare(self, size: int) -> None:
        images.mkfs(
            self._cluster.layout.disk,
            size,
            cluster=self._cluster.config.name,
            name="home",
            journals=JOURNALS,
            tell=self._cluster.progress,
        )

    def join(self, node: NodeId) -> None:
        """Does nothing, because each application joins by itself."""

    def leave(self, node: NodeId) -> None:
        """Does nothing, because each application left when it ended."""

    def arguments(self, node: NodeId) -> list[str]:
        return ["library", str(self._cluster.layout.node(node).socket), str(self._cluster.layout.disk)]

    def processes(self, node: NodeId, applications: list[ProcessId]) -> list[ProcessId]:
        return applications


def why_no_mounts(directory: Path) -> str:
    """Returns the reason why a demo cannot mount in its directory, or ""."""
    return why_not_here(directory).replace(CHOOSE, "set TMPDIR to a directory")


def choose_reach(cluster: LocalCluster, directory: Path, row: Callable[[str, str], None], *, fuse: bool) -> Reach:
    """Uses the kernel's FUSE if it works here; otherwise reports the reason."""
    why = why_no_mounts(directory) if fuse else f"{NO_FUSE_OPTION} was given"
    if not why:
        return Mounted(cluster)
    row("without FUSE, through the library", why)
    return Library(cluster)
