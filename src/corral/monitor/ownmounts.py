"""Finds the mounts of one node in the mount table, when its corrald is down or too old to report them."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

from corral.fuse.mounting import is_dead
from corral.fuse.mounttable import SUBTYPE, mounts
from corral.mount import servers
from corral.real.installation import local_node_of


def mounts_of(socket: str, pids: Collection[int]) -> list[dict[str, Any]]:
    """The mounts that these participants of a corrald serve, and those without a process. The latter may have belonged
    to any corrald of this machine, except that each node of a local cluster has a place for its own."""
    found = []
    mounted = [each for each in mounts() if each.type == SUBTYPE]
    serving = servers.servers() if mounted else {}
    for each in mounted:
        server = serving.get(each.device)
        if server.pid in pids if server is not None else not _is_of_another_node(Path(each.path), socket):
            served = server is not None or not is_dead(each.path, hidden=True)
            found.append({"path": each.path, "device": each.source, "served": served})
    return found


def _is_of_another_node(mountpoint: Path, socket: str) -> bool:
    owner = local_node_of(str(mountpoint.parent / "corrald.sock"))
    return owner is not None and owner.mountpoint == mountpoint and owner != local_node_of(socket)
