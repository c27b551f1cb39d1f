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
from corral.real.proc import procfs

THREADS_MAX: Final = 32  # of one process
ORDER: Final = "TtDRS"  # a process has the first of these states that one of its threads has
FUSE_WAITS: Final = ("request_wait_answer", "fuse_", "__fuse_")  # beginnings of functions of the kernel


def pid_of(thread: int) -> int:
    """Returns the pid of the process to which a thread belongs, or 0 if the thread has ended."""
    return int(procfs.status_of(thread).get("Tgid", [0])[0])


def states_of(ids: Sequence[int]) -> dict[int, ProcessState]:
    """Implements `Processes.states_of`. It blocks, so call it in a thread."""
    found = {}
    for asked in ids:
        with suppress(OSError):  # the process has ended
            if (pid := pid_of(asked)) and (state := _state_of(pid)).state:
                found[asked] = state
    return found


def _state_of(pid: int) -> ProcessState:
    states, in_fuse = set(), False
    with os.scandir(f"/proc/{pid}/task") as threads:
        for thread in islice(threads, THREADS_MAX):
            states.add(procfs.state_of(int(thread.name)))
            with suppress(OSError):
                in_fuse = in_fuse or Path(thread, "wchan").read_text().startswith(FUSE_WAITS)
    state = next((each for each in ORDER if each in states), min(states - {"Z", "X", ""}, default=""))
    parent = int(procfs.status_of(pid).get("PPid", [0])[0])
    return ProcessState(pid, procfs.name_of(pid).decode(errors="backslashreplace"), state, parent, in_fuse)
