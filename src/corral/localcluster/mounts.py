"""The mounts of a local cluster: one for each node, in the node's directory."""

import os
from typing import final

from corral.base.hostmounts import NO_RETURN
from corral.base.ids import NodeId
from corral.base.world import ProcessId
from corral.fuse.mounting import abort_and_detach, abort_connection, is_dead
from corral.fuse.mounttable import MountEntry, mounted_at
from corral.fuse.users import named, users_of
from corral.localcluster.layout import Layout
from corral.mount import processes, servers
from corral.mount.control import (
    COMMIT_SECONDS,
    Progress,
    cluster_waits_for,
    end_left_behind,
    end_mounts,
    silent,
    start_mount,
)


@final
class Mounts:
    def __init__(self, layout: Layout, enter: processes.Enter = processes.here, progress: Progress = silent) -> None:
        self._layout = layout
        self._enter = enter
        self._progress = progress
        self.lost: list[str] = []  # a sentence for each ended mount that could not write everything

    def is_mounted(self, node: NodeId) -> bool:
        return mounted_at(str(self._layout.node(node).mount)) is not None

    def is_served(self, node: NodeId) -> bool:
        """Returns whether the process of its mount is alive. Without that process, the mount only returns errors."""
        return self.server(node) is not None or (
            self.is_mounted(node) and not is_dead(str(self._layout.node(node).mount))
        )

    def server(self, node: NodeId) -> ProcessId | None:
        """The process of its mount, or of a mount that is starting."""
        files = self._layout.node(node)
        mounted = mounted_at(str(files.mount))
        found = None if mounted is None else servers.server_of(mounted)
        return found or processes.read_pid_file(files.mount_pid)

    def were_there(self, node: NodeId) -> bool:
        """Returns whether this node has had a mount since the cluster was created."""
        if not self._layout.disk.exists():
            return False
        return self.is_mounted(node) or self._layout.node(node).mount.is_dir()

    def mount(self, node: NodeId) -> None:
        """Returns when it is mounted. Raises ClusterError with the last message of the mount's process."""
        files = self._layout.node(node)
        with processes.alone(files.mount_log):
            if self.is_mounted(node) and self.is_served(node):
                return
            self.release_dead(node)
            if not self.is_mounted(node):
                files.mount.mkdir(exist_ok=True)
            end_left_behind(str(files.socket), files.participants, self._layout.disk, self._progress)
            start_mount(
                str(files.socket), self._layout.disk, files.mount,
                log=files.mount_log, pid_file=files.mount_pid, enter=self._enter(node), progress=self._progress,
                options=NO_RETURN,  # only `corral node start --mount` mounts it again
            )  # fmt: skip

    def unmount(self, node: NodeId) -> None:
        """Unmounts cleanly if the process answers, and otherwise by force."""
        files = self._layout.node(node)
        disk = self._layout.disk
        earlier = servers.left_behind(str(files.socket), files.participants, disk) if disk.exists() else []
        server = self.server(node)
        waits_for = cluster_waits_for(str(files.socket), suspended=True)[0] if server or earlier else ""
        mounted = mounted_at(str(files.mount))
        users = users_of(mounted.path) if server is not None and mounted is not None else {}
        users.pop(os.getpid(), None)
        if users:
            self._progress(f"{files.mount} is in use by {named(users)}: these programs get I/O errors from now on")
        self.lost += end_mounts(
            {*earlier, server} if server is not None else set(earlier),
            self._progress,
            seconds=processes.END_SECONDS if waits_for else COMMIT_SECONDS,  # a suspended mount cannot write
            waits_for=waits_for,
        )
        self.clear_dead(node)

    def clear_dead(self, node: NodeId) -> None:
        """Detaches a mount whose process is gone. Requests that still wait in it return an error."""
        mounted = self._dead(node)
        if mounted is not None:
            abort_and_detach(mounted)

    def release_dead(self, node: NodeId) -> None:
        """Returns an error to requests that still wait in a mount whose process is gone. The mount stays until another
        one replaces it, because applications that continue must not write into the directory below it."""
        mounted = self._dead(node)
        if mounted is not None:
            abort_connection(mounted)

    def _dead(self, node: NodeId) -> MountEntry | None:
        return None if self.is_served(node) else mounted_at(str(self._layout.node(node).mount))
