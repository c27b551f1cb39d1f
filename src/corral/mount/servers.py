"""Finds the process that serves a mount.

Each such process is named after its FUSE connection. So the kernel's tables of mounts and processes have the answer for
every mount, no matter which command started it, and a crash leaves no wrong records.

A mount can be missing in this mount namespace and still be in use: a container has a copy of it, or files were open
when it was unmounted with `umount -l`. Its process continues and keeps its journal.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path

from corral.base.world import ProcessId
from corral.fuse import servername
from corral.fuse.mounttable import MountEntry, mounts
from corral.mount import processes
from corral.real.process import boot_id, start_time


def connection_of(process: ProcessId) -> int | None:
    """The connection of a process that serves a mount, or NO_CONNECTION if it only writes what is left."""
    connection = servername.connection_of(f"/proc/{process.pid}")
    return connection if connection is not None and processes.is_alive(process) else None


def servers() -> dict[int, ProcessId]:
    """The living processes that serve mounts, by connection. It reads one small file of every process."""
    found = {}
    for entry in os.listdir("/proc"):
        connection = servername.connection_of(f"/proc/{entry}") if entry.isdecimal() else None
        if connection and (start := start_time(int(entry))) is not None:
            process = ProcessId(int(entry), start, boot_id())
            if processes.is_alive(process):
                found[connection] = process
    return found


def server_of(mounted: MountEntry) -> ProcessId | None:
    """The living process that answers requests to this mount."""
    return servers().get(mounted.device)


def left_behind(participants: Path, device: Path) -> list[ProcessId]:
    """Participants of one corrald that serve the filesystem on `device`, although it is no longer mounted here."""
    here = {mounted.device for mounted in mounts()}
    return [
        process
        for process in processes.read_participants(participants)
        if (connection := connection_of(process)) is not None and connection not in here and _has_open(process, device)
    ]


def _has_open(process: ProcessId, device: Path) -> bool:
    wanted = device.stat()
    for descriptor in descriptors(process):
        with contextlib.suppress(OSError):
            found = descriptor.stat()
            if os.path.samestat(found, wanted) or (wanted.st_rdev and found.st_rdev == wanted.st_rdev):
                return True
    return False


def descriptors(process: ProcessId) -> Iterable[Path]:
    try:
        return list(Path(f"/proc/{process.pid}/fd").iterdir())
    except OSError:
        return []
