"""Finds the mounts of one node in the mount table."""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from corral.fuse.mounting import is_dead
from corral.fuse.mounttable import SUBTYPE, mounts
from corral.localcluster.layout import Layout, NodeFiles
from corral.mount import servers


def mounts_of(socket: str, pids: Collection[int]) -> list[dict[str, Any]]:
    """The mounts that these participants of a corrald serve, and those without a process. The latter may have belonged
    to any corrald of this machine, except that each node of a local cluster has a place for its own."""
    found = []
    mounted = [each for each in mounts() if each.type == SUBTYPE]
    serving = servers.servers() if mounted else {}
    for each in mounted:
        server = serving.get(each.device)
        if server.pid in pids if server is not None else not _is_of_another_node(Path(each.path), Path(socket)):
            served = server is not None or not is_dead(each.path, hidden=True)
            found.append({"path": each.path, "device": each.source, "served": served})
    return found


def _is_of_another_node(mountpoint: Path, socket: Path) -> bool:
    files = NodeFiles(mountpoint.parent)
    is_local = files.mount == mountpoint and Layout(files.root.parent).config.exists()
    return is_local and files.root != Path(os.path.realpath(socket)).parent
