"""`corral status` on a node of a cluster of machines: its members, its links and its mounts in one view."""

import shlex
from pathlib import Path
from typing import Any

from corral.base.words import yes
from corral.cli import nodes
from corral.cli.output import print_json, print_lines, print_table
from corral.ipc.answers import MEMBERSHIP
from corral.monitor.fencesetup import warnings_of
from corral.monitor.gathering import collect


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
        nodes.summary(MEMBERSHIP.read(answer)),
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
