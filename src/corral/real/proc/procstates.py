"""Reads what processes do now, for `corral explain`, and to which process a thread belongs.

It reads `status` and not `stat`, because the kernel blocks readers of `stat` while the process waits within exec().
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from corral.base.world import ProcessState

THREADS_MAX: Final = 32  # of one process
ORDER: Final = "TtDRS"  # a process has the first of these states that one of its threads has
FUSE_WAITS: Final = ("request_wait_answer", "fuse_", "__fuse_")  # beginnings of functions of the kernel


def pid_of(thread: int) -> int:
    """Returns the pid of the process to which a thread belongs, or 0 if the thread has ended."""
    with suppress(OSError, ValueError), open(f"/proc/{thread}/status", "rb") as status:
        return next((int(line.split()[1]) for line in status if line.startswith(b"Tgid:")), 0)
    return 0


def states_of(ids: Sequence[int]) -> dict[int, ProcessState]:
    """Implements `Processes.states_of`. It blocks, so call it in a thread."""
    found = {}
    for asked in ids:
        with suppress(OSError):  # the process has ended
            if (pid := pid_of(asked)) and (state := _state_of(pid)).state:
                found[asked] = state
    return found


def _state_of(pid: int) -> ProcessState:
    process = Path(f"/proc/{pid}")
    states, in_fuse = set(), False
    with os.scandir(process / "task") as threads:
        for thread in islice(threads, THREADS_MAX):
            with suppress(OSError):
                states.add(_status(Path(thread))["State"][0])
                in_fuse = in_fuse or Path(thread, "wchan").read_text().startswith(FUSE_WAITS)
    state = next((each for each in ORDER if each in states), min(states - {"Z", "X"}, default=""))
    name = (process / "comm").read_bytes().removesuffix(b"\n").decode(errors="backslashreplace")
    return ProcessState(pid, name, state, int(_status(process)["PPid"]), in_fuse)


def _status(directory: Path) -> dict[str, str]:
    """The kernel escapes line feeds in the name of the program, but no other line breaks."""
    lines = (directory / "status").read_bytes().decode(errors="replace").split("\n")
    return {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}
