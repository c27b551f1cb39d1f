"""The state of a process, as /proc reports it. The guardian of a mount uses this module too, so it loads nothing
else of corral."""

import signal
from pathlib import Path
from typing import Final, Literal

PF_EXITING: Final = 0x4  # among the flags of a thread


def fields_of(pid: int | Literal["self"]) -> list[bytes]:
    """The fields of /proc/PID/stat from the state on; empty if there is no such process."""
    return fields_in(f"/proc/{pid}")


def fields_in(directory: str) -> list[bytes]:
    """Returns the same fields for the directory of a process in /proc."""
    try:
        content = Path(directory, "stat").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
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
