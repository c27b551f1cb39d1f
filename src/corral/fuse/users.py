"""Finds the processes that keep a mount busy.

Their links in /proc are read and never followed, so this does not wait for a mount that hangs.
"""

import contextlib
import os
from collections.abc import Iterator
from typing import Final

NAMED_MAX: Final = 5  # processes that an error message names


def users_of(path: str) -> dict[int, str]:
    """Number and name of each process that has its working directory, its program or an open file at or below this
    absolute path, except umount(8). Not found are the processes of other users (unless root asks), of other mount
    namespaces, and those that only have a file mapped."""
    found: dict[int, str] = {}
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdecimal()):
        with contextlib.suppress(OSError):  # it has ended, or belongs to another user
            if any(os.path.commonpath((path, used)) == path for used in _places(pid)):
                with open(f"/proc/{pid}/comm", errors="replace") as comm:
                    found[pid] = comm.read().strip()
    return {pid: name for pid, name in found.items() if name != "umount"}


def _places(pid: int) -> Iterator[str]:
    links = [f"/proc/{pid}/{name}" for name in ("cwd", "root", "exe")]
    links += [entry.path for entry in os.scandir(f"/proc/{pid}/fd")]
    for link in links:
        with contextlib.suppress(OSError):  # closed meanwhile; a thread of the kernel has no program
            place = os.readlink(link)
            if place.startswith("/"):
                yield place


def named(users: dict[int, str]) -> str:
    """Returns a text such as "bash (123), vim (456) and 7 more"."""
    first = [f"{name} ({pid})" for pid, name in list(users.items())[:NAMED_MAX]]
    return ", ".join(first) + (f" and {len(users) - NAMED_MAX} more" if len(users) > NAMED_MAX else "")
