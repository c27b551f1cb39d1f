"""Finds the processes that keep a mount busy.

Their links in /proc are read and never followed, so this does not wait for a mount that hangs.
"""

import contextlib
import os
from typing import Final

from corral.real.proc import procfs

NAMED_MAX: Final = 5  # processes that an error message names


def users_of(path: str) -> dict[int, str]:
    """Number and name of each process that has its working directory, its program or an open file at or below this
    absolute path, except umount(8). Not found are the processes of other users (unless root asks), of other mount
    namespaces, and those that only have a file mapped."""
    found = {pid: procfs.name_of(pid).decode(errors="replace") for pid in procfs.pids() if _uses(pid, path)}
    return {pid: name for pid, name in found.items() if name != "umount"}


def _uses(pid: int, path: str) -> bool:
    places = [target for _, target in procfs.descriptors_of(pid)]
    for name in ("cwd", "root", "exe"):
        with contextlib.suppress(OSError):  # A thread of the kernel has no program.
            places.append(os.readlink(f"/proc/{pid}/{name}"))
    return any(place.startswith("/") and os.path.commonpath((path, place)) == path for place in places)


def named(users: dict[int, str]) -> str:
    """Returns a text such as "bash (123), vim (456) and 7 more"."""
    first = [f"{name} ({pid})" for pid, name in list(users.items())[:NAMED_MAX]]
    return ", ".join(first) + (f" and {len(users) - NAMED_MAX} more" if len(users) > NAMED_MAX else "")
