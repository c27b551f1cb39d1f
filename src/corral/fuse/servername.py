"""The name of a process that serves a mount: `corral:` and the number of its FUSE connection.

The kernel shows it in /proc/PID/comm, also when the main thread has died and other threads still wait in the kernel.
"""

import ctypes
from typing import Final

NAME: Final = "corral:"  # the kernel keeps 15 characters
GUARDIAN: Final = "corral-guard"  # A guardian has this name while another process serves.
NO_CONNECTION: Final = 0  # the kernel gives this number to no mount
_PR_SET_NAME: Final = 15


def take_name(connection: int) -> None:
    """Names the calling process after the connection that it serves. NO_CONNECTION: the connection has ended, so the
    next mount can get its number."""
    ctypes.CDLL(None).prctl(_PR_SET_NAME, f"{NAME}{connection}".encode(), 0, 0, 0)


def take_guardian_name() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_NAME, GUARDIAN.encode(), 0, 0, 0)


def connection_of(process: str) -> int | None:
    """The number in the name of a process. `process`: its directory in /proc."""
    try:
        with open(f"{process}/comm", "rb") as file:
            name = file.read().strip().decode("ascii", "replace")
    except OSError:
        return None
    number = name.removeprefix(NAME)
    return int(number) if name.startswith(NAME) and number.isdecimal() else None
