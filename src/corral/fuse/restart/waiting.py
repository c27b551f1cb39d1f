"""The state that a guardian shows while it keeps a mount alone.

The guardian then has the name of the mount's process (servername.py). Its state is a file in memory, which corrald and
the commands find in /proc, also while the mount does not answer.
"""

import contextlib
import os
from typing import Final, final

import msgspec

from corral.fuse.servername import connection_of
from corral.ipc.restart import WaitingMount
from corral.real import syscalls
from corral.real.proc import procfs

NAME: Final = "corral-waiting"
SIZE: Final = 1 << 15


@final
class ShownWait:
    """The file of the calling guardian."""

    def __init__(self) -> None:
        self._file: Final = syscalls.memfd_create(NAME)

    def show(self, waiting: WaitingMount) -> None:
        os.pwrite(self._file, msgspec.json.encode(waiting).ljust(SIZE), 0)


def waiting_of(pid: int) -> WaitingMount | None:
    """Returns None if the process is no guardian that keeps a mount alone, or cannot be examined."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        if (shown := procfs.memory_file_of(pid, NAME)) is not None:
            return msgspec.json.decode(shown[0].read_bytes(), type=WaitingMount)
    return None


def waiting_mounts() -> dict[int, WaitingMount]:
    """Returns the waiting mounts of this machine, by the pids of their guardians."""
    named = filter(connection_of, procfs.pids())
    return {pid: waiting for pid in named if (waiting := waiting_of(pid)) is not None}


def waits_at(waiting: WaitingMount, socket: str) -> bool:
    """Returns whether the mount belongs to the corrald with this socket."""
    return bool(socket and waiting.socket) and os.path.realpath(waiting.socket) == os.path.realpath(socket)
