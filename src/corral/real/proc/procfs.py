"""The one reader of the processes in /proc. It follows no link, so it sends no request to a mount. But `stat` and
`status` can wait for one (lookout.py). The guardian of a mount uses this module too, so it loads nothing else of
corral."""

import os
import signal
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

PF_EXITING: Final = 0x4  # among the flags of a thread


def pids() -> list[int]:
    return sorted(int(name) for name in os.listdir("/proc") if name.isdecimal())


def name_of(thread: int) -> bytes:
    """Returns the name that `ps` shows, or b"" if the thread has ended. Searches call this for every process, so it
    makes no file object."""
    try:
        fd = os.open(f"/proc/{thread}/comm", os.O_RDONLY)
        try:
            return os.read(fd, 256).removesuffix(b"\n")
        finally:
            os.close(fd)
    except OSError:
        return b""


def command_of(pid: int) -> list[bytes]:
    """Returns the words of a command line, or none if the process has ended. This waits while its disk hangs."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().removesuffix(b"\0").split(b"\0")
    return []


def status_of(thread: int) -> dict[str, list[str]]:
    """Returns the words of each line of `status`, or nothing if /proc does not show the thread."""
    with suppress(OSError):
        # The kernel escapes line feeds in the name of the program, but no other line breaks.
        lines = Path(f"/proc/{thread}/status").read_bytes().decode(errors="replace").split("\n")
        return {key: value.split() for key, _, value in (line.partition(":") for line in lines)}
    return {}


def state_of(thread: int) -> str:
    """Returns the letter that `ps` shows, or "" if /proc does not show the thread."""
    return status_of(thread).get("State", [""])[0]


def descriptors_of(pid: int) -> Iterator[tuple[Path, str]]:
    """Yields the link in /proc of each open file, with its target. It yields none for a process of another user."""
    with suppress(OSError):
        for link in list(Path(f"/proc/{pid}/fd").iterdir()):
            with suppress(OSError):  # It has been closed.
                yield link, os.readlink(link)


def error_output_of(pid: int) -> str:
    """Returns the target of the standard error of a process, or "" if it has ended or belongs to another user."""
    with suppress(OSError):
        return os.readlink(f"/proc/{pid}/fd/2")
    return ""


def own_log() -> str:
    """Returns the path of the file to which this process logs, or "" if its standard error is something else."""
    with suppress(OSError):
        if stat.S_ISREG(os.fstat(2).st_mode):
            return os.readlink("/proc/self/fd/2")
    return ""


def memory_file_of(pid: int, name: str) -> tuple[Path, str] | None:
    """Returns the link and the target of the first file of memfd_create(2) whose name begins in this way."""
    return next((each for each in descriptors_of(pid) if each[1].startswith(f"/memfd:{name}")), None)


def fields_of(pid: int | Literal["self"]) -> list[bytes]:
    """Returns the fields of /proc/PID/stat from the state on, or none if there is no such process."""
    try:
        content = Path(f"/proc/{pid}/stat").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return []
    # The command name before them may contain any character, also spaces and parentheses.
    return content[content.rindex(b")") + 2 :].split()


def has_died(pid: int) -> bool:
    """Returns whether a process has died, also if its parent has not learnt it yet, or if other threads than the first
    one still exist."""
    fields = fields_of(pid)
    return not fields or fields[0] in (b"Z", b"X")


def shows_end(fields: list[bytes]) -> bool:
    """Returns whether these fields are those of a process that has ended or is about to. Its first thread has then
    begun to exit, or it waits in the kernel with SIGKILL pending. The kernel sends that signal to every thread after
    any fatal signal, and after the exit of another thread."""
    return not fields or bool(int(fields[6]) & PF_EXITING or int(fields[28]) >> signal.SIGKILL - 1 & 1)
