"""The functions of the C library that corral needs, and that Python lacks. No other module declares one.

Some of them exist in a Python that was built for newer systems, but not in those of conda and uv. Each function raises
OSError, and repeats a call that a signal has interrupted. All descriptors are closed on exec.
"""

import ctypes
import errno
import os
from typing import Final

AT_FDCWD: Final = -100
AT_SYMLINK_NOFOLLOW: Final = 0x100
AT_EMPTY_PATH: Final = 0x1000

# The C library has functions for these only from glibc 2.36 on. The numbers are the same on x86, Arm and RISC-V.
_PIDFD_SEND_SIGNAL: Final = 424
_OPEN_TREE: Final = 428
_MOVE_MOUNT: Final = 429
_FSOPEN: Final = 430
_FSCONFIG: Final = 431
_FSMOUNT: Final = 432
_PIDFD_OPEN: Final = 434

_MFD_CLOEXEC: Final = 1
_FS_CLOEXEC: Final = 1
_FSCONFIG_SET_STRING: Final = 1
_FSCONFIG_CMD_CREATE: Final = 6
_OPEN_TREE_CLONE: Final = 1
_MOVE_MOUNT_F_EMPTY_PATH: Final = 0x4
_MOVE_MOUNT_BENEATH: Final = 0x200
_RENAME_NOREPLACE: Final = 1
_PUNCH_HOLE: Final = 0x3
_STATX_LENGTH: Final = 256

_libc: Final = ctypes.CDLL(None, use_errno=True)
_libc.copy_file_range.restype = ctypes.c_ssize_t
_libc.fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64

unchecked_syscall: Final = _libc.syscall  # For the busiest paths. It returns -1, and sets `ctypes.get_errno`.


def _call(name: str, *arguments: object) -> int:
    function = getattr(_libc, name)
    while (result := int(function(*arguments))) < 0:
        if (number := ctypes.get_errno()) != errno.EINTR:
            raise OSError(number, os.strerror(number))  # OSError chooses the subclass, such as ProcessLookupError.
    return result


def _int(value: int) -> ctypes.c_long:
    """Linux ignores the upper bits of an int, so a huge pid would name another process."""
    if ctypes.c_int(value).value != value:
        raise OverflowError(f"{value} is too large for an int")
    return ctypes.c_long(value)


def syscall(number: int, *arguments: int | bytes | None) -> int:
    return _call("syscall", *(_int(each) if isinstance(each, int) else each for each in (number, *arguments)))


# --- processes -------------------------------------------------------------------------------------------------------


def pidfd_open(pid: int) -> int:
    return syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    syscall(_PIDFD_SEND_SIGNAL, pidfd, number, None, 0)


def tgkill(pid: int, thread: int, number: int) -> None:
    _call("tgkill", pid, thread, number)


def prctl(option: int, value: int | bytes | ctypes.Array[ctypes.c_char]) -> None:
    _call("prctl", option, _int(value) if isinstance(value, int) else value, *map(_int, (0, 0, 0)))


def reboot(command: int) -> None:
    _call("reboot", command)


# --- memory ----------------------------------------------------------------------------------------------------------


def memfd_create(name: str) -> int:
    return _call("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def mlockall(flags: int) -> None:
    _call("mlockall", flags)


def mlock(address: int, length: int, flags: int) -> None:
    _call("mlock2", ctypes.c_void_p(address), ctypes.c_size_t(length), flags)


def munlock(address: int, length: int) -> None:
    _call("munlock", ctypes.c_void_p(address), ctypes.c_size_t(length))


# --- files -----------------------------------------------------------------------------------------------------------


def copy_file_range(source: int, target: int, count: int, source_offset: int, target_offset: int) -> int:
    read_at, write_at = (ctypes.byref(ctypes.c_int64(each)) for each in (source_offset, target_offset))
    return _call("copy_file_range", source, read_at, target, write_at, ctypes.c_size_t(count), 0)


def punch_hole(file: int, offset: int, length: int) -> None:
    _call("fallocate", file, _PUNCH_HOLE, offset, length)


def rename_exclusively(old: bytes, new: bytes) -> None:
    _call("renameat2", AT_FDCWD, old, AT_FDCWD, new, _RENAME_NOREPLACE)


def statx(directory: int, path: bytes, flags: int, mask: int) -> bytes:
    """Returns a struct statx."""
    found = ctypes.create_string_buffer(_STATX_LENGTH)
    _call("statx", directory, path, flags, mask, found)
    return found.raw


def filesystem_type(file: int) -> int:
    """Returns f_type, the first member of struct statfs."""
    found = (ctypes.c_long * 32)()
    _call("fstatfs", file, found)
    return int(found[0]) & 0xFFFFFFFF


def handle_of(file: int, empty: bytes) -> bytes:
    """Returns the struct file_handle of an open file. `empty` is such a struct that states the room which it has."""
    handle = ctypes.create_string_buffer(empty, len(empty))
    _call("name_to_handle_at", file, b"", handle, ctypes.byref(ctypes.c_int()), AT_EMPTY_PATH)
    return handle.raw


def open_by_handle(directory: int, handle: bytes, flags: int) -> int:
    return _call("open_by_handle_at", directory, handle, flags | os.O_CLOEXEC)


# --- mounts ----------------------------------------------------------------------------------------------------------


def mount(source: str | None, path: str, kind: str | None, flags: int, data: str | None = None) -> None:
    texts = [None if each is None else os.fsencode(each) for each in (source, path, kind, data)]
    _call("mount", *texts[:3], ctypes.c_ulong(flags), texts[3])


def unmount(path: str, flags: int) -> None:
    _call("umount2", os.fsencode(path), flags)


def mount_hidden(kind: bytes, **settings: int | str) -> int:
    """Returns the root of a new mount that is in no table, and that ends with its last descriptor."""
    context = syscall(_FSOPEN, kind, _FS_CLOEXEC)
    try:
        for key, value in settings.items():
            syscall(_FSCONFIG, context, _FSCONFIG_SET_STRING, key.encode(), str(value).encode(), 0)
        syscall(_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        return syscall(_FSMOUNT, context, _FS_CLOEXEC, 0)
    finally:
        os.close(context)


def clone_mount(path: str) -> int:
    """Returns a copy of the mount at a path that is in no table, and has no submounts."""
    return syscall(_OPEN_TREE, AT_FDCWD, os.fsencode(path), _OPEN_TREE_CLONE | os.O_CLOEXEC)


def move_mount_beneath(clone: int, path: str) -> None:
    """Puts the result of `clone_mount` beneath the mount at a path. That needs Linux 6.5."""
    syscall(_MOVE_MOUNT, clone, b"", AT_FDCWD, os.fsencode(path), _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_BENEATH)


# --- the network -----------------------------------------------------------------------------------------------------


def getifaddrs() -> int | None:
    """Returns the address of the first struct ifaddrs, for `freeifaddrs`."""
    first = ctypes.c_void_p()
    _call("getifaddrs", ctypes.byref(first))
    return first.value


def freeifaddrs(first: int | None) -> None:
    _libc.freeifaddrs(ctypes.c_void_p(first))
