"""The kernel's control files of a connection (Documentation/filesystems/fuse.rst, "Control filesystem")."""

import ctypes
import os
from typing import Final

CONNECTIONS: Final = "/sys/fs/fuse/connections"

# System calls that the C library may not have, by their numbers, which are the same on every architecture.
_FSOPEN: Final = 430
_FSCONFIG: Final = 431
_FSMOUNT: Final = 432
_CLOEXEC: Final = 1
_CREATE: Final = 6

_libc: Final = ctypes.CDLL(None, use_errno=True)


def open_control(connection: int, name: str) -> int | None:
    """Returns a descriptor for writing, or None if this process cannot reach the file. In most containers the control
    files are not mounted. Root then mounts them without a mount point, so that no other process sees them."""
    found = _open(f"{CONNECTIONS}/{connection}/{name}", None)
    if found is not None:
        return found
    context = _libc.syscall(_FSOPEN, b"fusectl", _CLOEXEC)
    if context < 0:
        return None
    created = _libc.syscall(_FSCONFIG, context, _CREATE, None, None, 0) == 0
    top = _libc.syscall(_FSMOUNT, context, _CLOEXEC, 0) if created else -1
    os.close(context)
    if top < 0:
        return None
    found = _open(f"{connection}/{name}", top)
    os.close(top)
    return found


def write_control(control: int, value: int) -> bool:
    """Returns whether the kernel has taken the value."""
    try:
        return os.write(control, b"%d" % value) > 0
    except OSError:
        return False


def _open(path: str, directory: int | None) -> int | None:
    try:
        return os.open(path, os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory)
    except OSError:
        return None
