"""`corral status` on a node of a cluster of machines: its members, its links and its mounts in one view."""

import asyncio
import os
import shlex
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from corral.base.errors import ClusterError
from corral.base.words import yes
from corral.cli import nodes, servers
from corral.cli.asking import ask
from corral.cli.diskwaits import disk_waits
from corral.cli.fencesetup import warnings_of
from corral.cli.layout import Layout, NodeFiles
from corral.cli.output import print_json, print_lines, print_table
from corral.cli.remedies import remedy_of
from corral.fuse.mounting import is_dead
from corral.fuse.mounttable import SUBTYPE, mounts


def collect(socket: str) -> dict[str, Any]:
    """The answer to `cman.status`, with the mounts of this node and the next step for the operator. Raises
    ClusterError."""
    answer: dict[str, Any] = asyncio.run(ask(socket, "cman.status"))
    pids = {participant["pid"] for participant in asyncio.run(ask(socket, "participants"))}
    mounted = mounts_of(socket, pids)
    return {**answer, "mounts": mounted, "remedy": remedy_of(answer["waits_for"]), **asyncio.run(waits_at(socket))}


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


def show(socket: str, *, as_json: bool) -> None:
    """Exits with status 1 when this node is not in an active view."""
    answer = collect(socket)
    if as_json:
        print_json(answer)
    else:
        _print(answer)
    if not answer["active"]:
        raise SystemExit(1)


def _mount_again(device: str, path: str, fstab: Path = Path("/etc/fstab")) -> str:
    """The command for a mount whose process is gone. The new mount replaces the old one, so `umount` is not needed."""
    try:
        lines = [line.split() for line in fstab.read_text(errors="surrogateescape").splitlines()]
    except OSError:
        lines = []
    if any(fields[1:2] == [path] and not fields[0].startswith("#") for fields in lines):
        return f"mount it again with: mount {shlex.quote(path)}"
    return f"mount it again with: corral gfs mount {shlex.quote(device)} {shlex.quote(path)}"


def _print(answer: dict[str, Any]) -> None:
    print_table(
        nodes.summary(answer),
        ("node", "name", "member", "link", ""),
        [(node["id"], node["name"], yes(node["member"]), node["link"], node["why"]) for node in answer["nodes"]],
    )
    for mounted in answer["mounts"]:
        state = "mounted" if mounted["served"] else f"dead; {_mount_again(mounted['device'], mounted['path'])}"
        print_lines(f"{mounted['device']} on {mounted['path']}: {state}")
    if answer["waits_for"]:
        print_lines(f"waiting for {answer['waits_for']}")
    print_lines(*warnings_of(answer))
    print_lines(*answer["deadlocks"], *(wait["text"] for wait in answer["disk_waits"]))
    if answer["remedy"]:
        print_lines(f"what to do: {answer['remedy']}")
