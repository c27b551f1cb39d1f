"""Asks corrald for everything that the metrics need. A corrald in trouble may answer late or only in part, so this
returns after LIMIT_S with the answers that have arrived."""

import asyncio
from contextlib import suppress
from typing import Any, Final, NamedTuple

from corral.asking import ask_all, connected
from corral.base.errors import ClusterError
from corral.monitor.gathering import mounts_of

LIMIT_S: Final = 1.5  # corrald itself waits for up to 0.5 s for its participants
QUESTIONS: Final = ("cman.status", "fence.status", "statistics", "figures")


class Answers(NamedTuple):
    """`corrald`: its answers by question, without those that are missing."""

    corrald: dict[str, Any]
    mounts: list[dict[str, Any]]


def collect(socket: str) -> Answers:
    corrald = asyncio.run(_ask(socket))
    pids = {participant["pid"] for participant in corrald.get("figures", ())}
    return Answers(corrald, mounts_of(socket, pids))


async def _ask(socket: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    with suppress(ClusterError, TimeoutError):
        async with asyncio.timeout(LIMIT_S), connected(socket) as client:
            await ask_all(client, {what: {} for what in QUESTIONS}, found)
    return found
