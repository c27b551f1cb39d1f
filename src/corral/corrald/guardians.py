"""Ends the guardians whose mounts wait for this corrald, because a stop of corrald unmounts."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from corral.base.world import ProcessId
from corral.fuse.restart.waiting import waiting_mounts, waits_at
from corral.real.proc.process import boot_id, start_time

END_SECONDS: Final = 5.0
LOOK_SECONDS: Final = 0.05

log = logging.getLogger("corral")


async def unmount_waiting(socket: str, ask_to_end: Callable[[ProcessId], None]) -> None:
    """Asks the guardian of each mount that waits for the corrald at `socket` to end, which unmounts it. Returns when
    all have ended, or after END_SECONDS."""
    asked: set[ProcessId] = set()
    deadline = asyncio.get_running_loop().time() + END_SECONDS
    while left := _guardians(socket):
        for guardian in left.keys() - asked:
            log.info("%s waits for its next process, and is unmounted because corrald stops", left[guardian])
            ask_to_end(guardian)
        asked |= left.keys()
        if asyncio.get_running_loop().time() > deadline:
            for guardian, path in left.items():
                log.warning("%s stays mounted, because its guardian (pid %d) does not end", path, guardian.pid)
            return
        await asyncio.sleep(LOOK_SECONDS)


def _guardians(socket: str) -> dict[ProcessId, str]:
    """Returns the guardians that wait for the corrald at `socket`, each with its mount point."""
    return {
        ProcessId(pid, start, boot_id()): waiting.mountpoint
        for pid, waiting in waiting_mounts().items()
        if waits_at(waiting, socket) and (start := start_time(pid)) is not None
    }
