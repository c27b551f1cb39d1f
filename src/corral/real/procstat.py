"""The state of a process, as /proc reports it. The guardian of a mount uses this module too, so it loads nothing
else of corral."""

from pathlib import Path
from typing import Literal


def fields_of(pid: int | Literal["self"]) -> list[bytes]:
    """The fields of /proc/PID/stat from the state on; empty if there is no such process."""
    try:
        content = Path(f"/proc/{pid}/stat").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return []
    # The command name before them may contain any character, also spaces and parentheses.
    return content[content.rindex(b")") + 2 :].split()


def has_died(pid: int) -> bool:
    """Returns whether a process has died, also if its parent has not learnt it yet, or if other threads than the first
    one still exist."""
    fields = fields_of(pid)
    return not fields or fields[0] in (b"Z", b"X")
