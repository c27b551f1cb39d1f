"""Finds the guest or the directory that a command names."""

import asyncio
import math
import os
import re
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, Final

import click

import corral
from corral.base.errors import ClusterError
from corral.cli.operations import working_mounts
from corral.cli.output import print_result, tell
from corral.snapshots import operations
lazy from corral.guests.operations import protected_names
lazy from corral.ipc.waits import LISTED_MAX
lazy from corral.monitor.explain.openers import find_openers

OF_USER: Final = (
    "snapshots need a cluster that root has started, and an ordinary user has started this one; start another one "
    'with: sudo "$(command -v corral)" up --mount --dir NEW_DIRECTORY'  # sudo ignores the PATH of the user.
)
UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def with_slash(_context: click.Context, _argument: click.Parameter, name: str | None) -> str | None:
    """Appends a slash to "." and "..", because the commands recognize a directory by its slash."""
    return f"{name}/" if name in (".", "..") else name


subject_argument = click.argument("subject", callback=with_slash)


def mounts_at(socket: str) -> dict[str, str]:
    """Returns the mount points of the datastores. Raises ClusterError if the caller cannot use their snapshots."""
    is_of_user = os.path.exists(socket) and os.stat(socket).st_uid != 0
    if os.geteuid() != 0:
        raise ClusterError(OF_USER if is_of_user else "only root has access to snapshots; use sudo")
    mounts = working_mounts(socket)
    if is_of_user and not all(map(os.path.ismount, mounts.values())):
        raise ClusterError(OF_USER)
    if not mounts:
        tell("no datastore works on this host, so it sees no snapshots; use another host")
    return mounts


def _records(socket: str, mounts: dict[str, str]) -> dict[str, str]:
    return protected_names(socket, mounts)


def opened(
    socket: str, name: str, *, only_shows: bool = False, shown: str = ""
) -> AbstractContextManager[operations.Subject]:
    """Finds a directory by its path, or a guest by its UUID or name (snapshots/names.py)."""
    mounts = mounts_at(socket)
    return operations.opened(name, mounts, partial(_records, socket, mounts), only_shows=only_shows, shown=shown)


def protected_name(socket: str, name: str) -> str:
    """Returns the name for a request to the service, which finds a guest by the name in its record."""
    if not UUID.fullmatch(name):
        return name
    with opened(socket, name) as subject:
        known, uuid = _records(socket, dict(subject.mounts)), subject.key.removeprefix(operations.GUEST)
        if not known.get(uuid) and name in known.values():
            raise ClusterError("a guest without a record has this UUID; for the guest with this name, use its own UUID")
    return known.get(uuid) or name


def announce(socket: str, subject: operations.Subject) -> None:
    """Tells health and the dashboard what the snapshots on the datastores of a subject hold."""

    async def run() -> None:
        async with corral.connect(socket) as cluster:
            await operations.space.announce(cluster, subject.mounts, dict(subject.places()), asyncio.to_thread)

    try:
        asyncio.run(run())
    except (ClusterError, OSError) as error:
        tell(f"health and the dashboard may show an earlier space of the snapshots: {error}")


def recount(socket: str, subject: operations.Subject) -> None:
    """Counts the space after a command. The host of a guest keeps the comparison with its images up to date, but
    nothing else does so for a directory."""
    with suppress(ClusterError, OSError):  # The change is made, and the lists show its space as not known.
        is_guest = subject.key.startswith(operations.GUEST)
        operations.space.count(subject, math.inf if is_guest else operations.space.FRESH_S)
        announce(socket, subject)


def require_unused(socket: str, paths: Sequence[Path]) -> None:
    """Raises ClusterError if a program on any node has one of these files open, or may have. It asks the nodes about
    many files at once. Only if some of those may be open does it ask about each, so that the error can name one."""

    def may_be_used(some: Sequence[Path]) -> bool:
        found = [each.stat() for each in some]
        if len({each.st_dev for each in found}) > 1:
            return True
        return any(asyncio.run(find_openers(socket, str(some[0]), [each.st_ino for each in found])))

    for path in (each for some in batched(paths, LISTED_MAX, strict=False) if may_be_used(some) for each in some):
        openers, not_known = asyncio.run(find_openers(socket, str(path)))
        if openers:
            raise ClusterError(f"{openers[0].program} on node {openers[0].node} has {path} open; end it first")
        if not_known:
            raise ClusterError(f"a program may have {path} open: {not_known[0]}")


def writers_of(socket: str, subject: operations.Subject) -> str:
    """Returns a remark with the hosts on which programs have files of a directory open, or "" if none is known."""
    hosts = set[str]()
    with suppress(ClusterError, OSError):
        paths = [subject.original(each.path) for each in operations.directories.sources_of(subject)]
        for some in batched(paths, LISTED_MAX, strict=False):
            openers, _ = asyncio.run(find_openers(socket, str(some[0]), [each.stat().st_ino for each in some]))
            hosts |= {each.node_name for each in openers}
    return f" (the files are open on {', '.join(sorted(hosts))})" if hosts else ""


def resume(socket: str, subject: operations.Subject) -> None:
    """Ends an interrupted restore of a directory, because no service watches directories. If that fails, it prints the
    cause, and the command goes on."""
    try:
        operations.directory_restore.resume(subject, partial(require_unused, socket), tell)
    except (ClusterError, OSError) as error:
        tell(f"the interrupted restore cannot end: {error}")


def change(socket: str, name: str, as_json: bool, act: Callable[[operations.Subject], list[str]]) -> None:
    with opened(socket, name) as subject:
        resume(socket, subject)
        try:
            lines = act(subject)
        except ClusterError:
            # A nearly full datastore refuses each snapshot of a timer, and the figure matters most then.
            subject.unlock()
            recount(socket, subject)
            raise
        subject.unlock()
        print_result(as_json, {"result": "\n".join(lines)}, *lines)
        recount(socket, subject)


def consistency_of(described: dict[str, Any]) -> str:
    """Returns the cell of a table for a snapshot or a point, which also shows whether it lacks a disk."""
    return f"{described['consistency'] or '?'}{', partial' * bool(described['lacks'])}"


def local_time(seconds: float | None) -> str:
    return "?" if seconds is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))
