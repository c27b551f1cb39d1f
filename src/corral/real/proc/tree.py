"""Reads the tree of processes from /proc. No function here sends a request to a filesystem."""

import os
import time
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from corral.real.proc import procfs
from corral.real.proc.procfs import PF_EXITING, fields_of
from corral.real.proc.procstates import pid_of

ANCESTORS_MAX: Final = 64
PF_WQ_WORKER: Final = 0x20
PF_KTHREAD: Final = 0x200000
TICKS: Final = os.sysconf("SC_CLK_TCK")


class Process(NamedTuple):
    pid: int
    parent: int
    session: int
    start: int  # This is in clock ticks since the boot.
    flags: int
    threads: int

    @property
    def has_ended(self) -> bool:
        return bool(self.flags & PF_EXITING) and self.threads <= 1

    @property
    def is_of_kernel(self) -> bool:
        return bool(self.flags & PF_KTHREAD)

    @property
    def is_kernel_worker(self) -> bool:
        return bool(self.flags & PF_WQ_WORKER)


def read_process(pid: int) -> Process | None:
    """Returns None if there is no such process, or if /proc hides it."""
    try:
        fields = fields_of(pid) if pid else None
    except PermissionError:
        return None
    return Process(pid, *(int(fields[index]) for index in (1, 3, 19, 6, 17))) if fields else None


def process_of(thread: int) -> Process | None:
    """Returns the process to which a thread belongs, or None if the thread has ended."""
    return read_process(pid_of(thread)) if thread else None


def all_processes() -> dict[int, Process]:
    """Returns all processes by their pids."""
    found = map(read_process, procfs.pids())
    return {process.pid: process for process in found if process is not None}


def with_descendants(
    roots: Iterable[int], processes: dict[int, Process], is_left_out: Callable[[Process], bool]
) -> list[Process]:
    """Returns these processes and their descendants, parents first. The search ends at a process that is left out."""
    children: dict[int, list[int]] = {}
    for process in processes.values():
        children.setdefault(process.parent, []).append(process.pid)
    found: dict[int, Process] = {}
    waiting = sorted(roots)
    for pid in waiting:
        if pid in processes and pid not in found and not is_left_out(processes[pid]):
            found[pid] = processes[pid]
            waiting += children.get(pid, [])
    return list(found.values())


def ticks_now() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) * TICKS // 1_000_000_000
