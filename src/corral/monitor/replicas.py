"""Stores the results of the commands for replicas, where health, the metrics and the dashboard find them."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import msgspec

from corral.asking import Corrald, silence
from corral.base.errors import ClusterError
from corral.client.host import set_status, statuses
from corral.guests import NAME, Overview, overview
from corral.ipc.answers import PERMANENT_STATUSES
from corral.ipc.condition import newest_data
from corral.snapshots import Replica, Result, fitted, results_in, sendable, status_name, surplus, updated
from corral.snapshots.operations import GUEST, Subject

WAIT_S: Final = 30


@asynccontextmanager
async def _asking(socket: str) -> AsyncIterator[Corrald]:
    corrald = Corrald(socket, limit_s=WAIT_S)
    try:
        async with asyncio.timeout(WAIT_S):
            yield corrald
    except TimeoutError:
        raise silence(WAIT_S) from None
    finally:
        await corrald.close()


async def _results(corrald: Corrald) -> dict[str, Result]:
    return results_in(newest_data(await PERMANENT_STATUSES.ask(corrald)))


async def _record_for_directory(socket: str, directory: Subject, replica: Replica) -> None:
    name = status_name(" ".join((*directory.mounts, directory.key)), replica.target)
    async with _asking(socket) as corrald:
        copies = [results_in({name: each.data}) for each in (await statuses(corrald, name)).values()]
        if new := updated([each[name].replica for each in copies if each], replica):
            results = await _results(corrald)
            result = Result(sendable(str(directory.original())), fitted(results, new))
            await set_status(corrald, name, msgspec.json.encode(result), None)
            for old in set(surplus(results)) - {name}:
                await set_status(corrald, old, None, None)


async def _record_for_guest(socket: str, guest: Subject, replica: Replica) -> None:
    from corral.guests.operations import connected

    async with connected(socket, lambda _: None) as operations:
        await operations.note_replica(guest.key.removeprefix(GUEST), replica)


def record(socket: str, subject: Subject, replica: Replica, tell: Callable[[str], None]) -> None:
    """A replica without a time and without an error announces the transfer of a directory."""
    store = _record_for_guest if subject.key.startswith(GUEST) else _record_for_directory
    try:
        asyncio.run(store(socket, subject, replica))
    except (ClusterError, OSError) as error:
        tell(f"health and the dashboard may not show this transfer: {error}; see `corral health`")


def was_sent(socket: str, subject: Subject, target: str) -> bool:
    """Returns whether the services report a point of a protected guest in a target. A transfer needs no service."""

    async def ask() -> Overview:
        async with _asking(socket) as corrald:
            return overview(await statuses(corrald, NAME))

    if subject.key.startswith(GUEST):
        from corral.guests.operations import protected_names

        with suppress(ClusterError):
            name = protected_names(socket, subject.mounts).get(subject.key.removeprefix(GUEST))
            replicas = (each for guest in asyncio.run(ask()).guests if guest.name == name for each in guest.replicas)
            return any(each.target == target and each.time for each in replicas)
    return False


async def forget(socket: str, path: str) -> str:
    """Forgets the replicas of a directory, which need not exist any more. Nor does its datastore."""
    async with _asking(socket) as corrald:
        results = await _results(corrald)
        for resolve in (os.path.abspath, os.path.realpath):
            found = sendable(resolve(path))
            if names := [name for name, each in results.items() if each.path == found]:
                for name in names:
                    await set_status(corrald, name, None, None)
                return f"health and the metrics no longer show the replicas of {found}; its snapshots and points stay"
    raise ClusterError(f"no replica of {path} is known; use the path that `corral health` shows")
