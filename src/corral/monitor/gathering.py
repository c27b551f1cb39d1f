"""Gathers the status of one node: its members, its links and its mounts."""

import asyncio
import os
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from corral.asking import ask
from corral.base.causes import unpacked
from corral.base.errors import ClusterError
from corral.fuse.mounting import is_dead
from corral.fuse.mounttable import SUBTYPE, mounts
from corral.localcluster.layout import Layout, NodeFiles
from corral.monitor.diskwaits import disk_waits
from corral.monitor.remedies import remedy_of
from corral.mount import servers


def collect(socket: str) -> dict[str, Any]:
    """The answer to `cman.status`, with the mounts of this node and the next step for the operator. Raises
    ClusterError."""
    answer: dict[str, Any] = asyncio.run(ask(socket, "cman.status"))
    pids = {participant["pid"] for participant in asyncio.run(ask(socket, "participants"))}
    mounted = mounts_of(socket, pids)
    remedy = remedy_of(unpacked(answer.get("cause"), answer["waits_for"]))
    return {**answer, "mounts": mounted, "remedy": remedy, **asyncio.run(waits_at(socket))}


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


async def waits_at(socket: str) -> dict[str, Any]:
    """The waits of programs that a status shows: one sentence for each deadlock, and the writes that wait for the disk.
    An earlier corrald does not know these questions."""
    deadlocks = []
    with suppress(ClusterError):
        deadlocks = [found["text"] for found in await ask(socket, "lock.deadlocks")]
    return {"deadlocks": deadlocks, "disk_waits": await disk_waits(partial(ask, socket))}
