"""Four system calls that a Python lacks if it was built for older systems, as those of conda and uv are.

Each name is Python's own function if there is one. Otherwise it calls the C library, and raises the same errors. All
descriptors are closed on exec.
"""

import ctypes
import errno
import os
import signal
from collections.abc import Callable
from typing import Final

# The C library has functions for these two only from glibc 2.36 on. The numbers are the same on x86, Arm and RISC-V.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_MFD_CLOEXEC: Final = 1

_libc: Final = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: object) -> int:
    function = _libc[name]
    function.restype = ctypes.c_int if name == "memfd_create" else ctypes.c_long
    while (result := int(function(*arguments))) < 0:
        if (number := ctypes.get_errno()) != errno.EINTR:
            raise OSError(number, os.strerror(number))  # OSError chooses the subclass, such as ProcessLookupError.
    return result


def _int(value: int) -> ctypes.c_long:
    """Linux ignores the upper bits of an int, so a huge pid would name another process."""
    if ctypes.c_int(value).value != value:
        raise OverflowError(f"{value} is too large for an int")
    return ctypes.c_long(value)


def _pidfd_open(pid: int) -> int:
    return _call("syscall", *map(_int, (_PIDFD_OPEN, pid, 0)))


def _pidfd_send_signal(pidfd: int, number: int) -> None:
    _call("syscall", *map(_int, (_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)))


def _memfd_create(name: str) -> int:
    return _call("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def _copy_file_range(source: int, target: int, count: int, source_offset: int, target_offset: int) -> int:
    read_at, write_at = (ctypes.byref(ctypes.c_int64(each)) for each in (source_offset, target_offset))
    return _call("copy_file_range", source, read_at, target, write_at, ctypes.c_size_t(count), 0)


pidfd_open: Callable[[int], int] = getattr(os, "pidfd_open", _pidfd_open)
pidfd_send_signal: Callable[[int, int], None] = getattr(signal, "pidfd_send_signal", _pidfd_send_signal)
memfd_create: Callable[[str], int] = getattr(os, "memfd_create", _memfd_create)
copy_file_range: Callable[[int, int, int, int, int], int] = getattr(os, "copy_file_range", _copy_file_range)
