"""Aborts the FUSE connection of a killed mount that cannot end without that.

A thread of a mount's process can wait in the kernel for an answer of that same process. If the process is killed, the
thread stays and keeps the connection open. The guardian frees it, unless the guardian was killed too.

  FUSE-19  A killed mount without a guardian ends, and its programs get errors. Otherwise it would count as a writer for
           ever, and the recovery would wait for it.
"""

import asyncio
import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from corral.fuse.mounting import abort_connection
from corral.fuse.mounttable import mounts, own_entry
from corral.fuse.servername import connection_of, servers_among
from corral.real.proc import procfs
from corral.real.proc.participants import parse_lines
from corral.real.proc.procfs import has_died
from corral.real.workers import Workers

LOOK_S: Final = 2.0  # A guardian has taken the name of its connection long before the second look.

log = logging.getLogger("corral")


async def abort_stuck(participants: Path) -> None:
    """Watches the processes of a participants file until it is cancelled."""
    workers = Workers(asyncio.get_running_loop(), "stuck mounts", 1)
    stuck: dict[int, int] = {}
    try:
        while True:
            await asyncio.sleep(LOOK_S)
            with suppress(OSError):  # The file may not exist yet, and there may be no thread at the moment.
                stuck = await workers.submit(_look, participants, stuck)
    finally:
        workers.close()


def _look(participants: Path, before: dict[int, int]) -> dict[int, int]:
    """Returns the connection of each stuck process, and aborts those that were stuck at the look before too."""
    pids = (process.pid for process in parse_lines(participants.read_bytes()))
    stuck = {pid: connection for pid in pids if (connection := connection_of(pid)) and _is_stuck(pid)}
    if lasting := {connection for pid, connection in stuck.items() if before.get(pid) == connection}:
        lasting -= servers_among(procfs.pids()).keys()
        # A detached fuseblk counts too, because its unmount would hold every sync(2) of the host.
        detached = (own_entry(connection, "a detached mount", "") for connection in lasting)
        known = {each.device: each for each in (*(it for it in detached if it.has_device), *mounts())}
        for entry in known.values():
            if entry.device in lasting and entry.is_corral and abort_connection(entry):
                log.warning("%s is aborted, because its process was killed and cannot end", entry.path)
    return stuck


def _is_stuck(pid: int) -> bool:
    return has_died(pid) and len(os.listdir(f"/proc/{pid}/task")) > 1
