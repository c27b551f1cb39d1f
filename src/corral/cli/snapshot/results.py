"""Stores the results of the commands for replicas, where health, the metrics and the dashboard find them."""

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import corral
from corral.base.errors import ClusterError
from corral.cli.output import tell
from corral.guests.records import Replica, sendable
from corral.guests.replicas import directories
from corral.guests.replicas.directories import Result, Results
from corral.guests.snapshots.subject import GUEST, Subject, try_lock

WAIT_S: Final = 60


def _change(socket: str, change: Callable[[Results], Results]) -> bool:
    """Changes the results of directories, and returns False if they stay as they are."""

    async def run() -> bool:
        async with asyncio.timeout(WAIT_S), corral.connect(socket) as cluster:
            old = directories.merged((await cluster.statuses(directories.NAME)).values())
            if (new := change(old)) != old:
                await cluster.set_status(directories.NAME, directories.pack(new), valid=None)
        return new != old

    path = Path(socket).with_name("replicas.lock")
    with open(os.open(path, os.O_CREAT | os.O_NOFOLLOW, 0o600), "rb") as lock, suppress(TimeoutError):
        if try_lock(lock.fileno(), WAIT_S):
            return asyncio.run(run())
    raise ClusterError("corrald or another `corral snapshot` on this host hangs; see `corral health`")


def _name_of(directory: Subject) -> str:
    return " ".join((*directory.mounts, directory.key))


async def _record_for_guest(socket: str, uuid: str, replica: Replica) -> None:
    from corral.guests.operations import connected

    async with connected(socket, tell) as operations:
        await operations.note_replica(uuid, replica)


def record(socket: str, subject: Subject, replica: Replica) -> None:
    """A replica without a time and without an error announces the transfer of a directory."""
    try:
        if subject.key.startswith(GUEST):
            asyncio.run(_record_for_guest(socket, subject.key.removeprefix(GUEST), replica))
        else:
            result = Result(_name_of(subject), sendable(str(subject.original())), replica, int(time.time()))
            add = directories.sent if replica.time or replica.error else directories.expected
            _change(socket, lambda results: add(results, result))
    except (ClusterError, OSError) as error:
        tell(f"health and the dashboard will not show this transfer: {error}; is this node up, and upgraded?")


def forget(socket: str, path: str) -> str:
    """Forgets the replicas of a directory, which need not exist any more. Nor does its datastore."""
    for each in map(sendable, (os.path.abspath(path), os.path.realpath(path))):
        if _change(socket, partial(directories.forgotten, path=each, now=int(time.time()))):
            return f"health and the metrics no longer show the replicas of {each}; its snapshots and points stay"
    raise ClusterError(f"no replica of {path} is known; use the path that `corral health` shows")
