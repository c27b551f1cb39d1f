"""Finds the open files and the processes that may have lost data or a lock in the failure of a mount.

The search reads /proc and the kernel's cached attributes, so it sends no request to any filesystem.
"""

import ctypes
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from corral.api.gfs import INO_MASK
from corral.fuse.kernelusers import is_nfs_server, nfs_files
from corral.fuse.restart.ledger import DEAD, FLOCKED, RECORD_LOCKED, RETIRED, Ledger
from corral.real.proc.tree import Process, all_processes

_AT_FDCWD: Final = -100
_DONT_SYNC: Final = 0x4000
_STATX_INO: Final = 0x100
_STATX: Final = struct.Struct("=32xQ96xII")  # These are the inode number, and the two parts of the device.
_STATX_LENGTH: Final = 256

_libc: Final = ctypes.CDLL(None, use_errno=True)


class Losses(NamedTuple):
    """These are the inode numbers of the files that were open for writing, and of those with a lock."""

    written: set[int]
    locked: set[int]


class Victims(NamedTuple):
    """`holders` have one of the lost files open or mapped, and `mapped` has the inode numbers of the mapped ones.
    `processes` has all processes of the machine."""

    holders: set[int]
    mapped: set[int]
    processes: dict[int, Process]


def mark_losses(ledger: Ledger) -> Losses:
    """Marks the open files through which programs could write, or had a lock.

    A program can still change the cached pages of a file that it may map. So the node id of such a file is retired, and
    other programs get a new inode of the kernel for it."""
    losses = Losses(set(), set())
    for handle, node, flags in ledger.handles.rows():
        access, is_locked = flags & os.O_ACCMODE, flags & (FLOCKED | RECORD_LOCKED)
        if flags & DEAD or (access == os.O_RDONLY and not is_locked):
            continue
        if is_locked:
            losses.locked.add(node & INO_MASK)
        if access != os.O_RDONLY:
            losses.written.add(node & INO_MASK)
        if access == os.O_RDWR and (known := ledger.nodes.get(node)) is not None:
            ledger.nodes.put(node, RETIRED, known[1])
        ledger.mark(handle, DEAD)
    return losses


def find_victims(connection: int, losses: Losses) -> Victims:
    """Finds the processes that have one of these files open for writing, mapped shared, or open with a lock on it.
    The kernel does not show which open file has a lock. It blocks, so call it in a thread."""
    victims = Victims(set(), set(), all_processes())
    for pid in victims.processes if any(losses) else ():
        with suppress(OSError):  # The process has ended, or belongs to another user.
            mapped = losses.written.intersection(_mapped(pid, connection))
            victims.mapped.update(mapped)
            if mapped or _has_open(pid, connection, losses):
                victims.holders.add(pid)
    if not (losses.written | losses.locked).isdisjoint(nfs_files(connection)):
        victims.holders.update(pid for pid, process in victims.processes.items() if is_nfs_server(process))
    return victims


def _has_open(pid: int, connection: int, losses: Losses) -> bool:
    buffer = ctypes.create_string_buffer(_STATX_LENGTH)
    for name in os.listdir(f"/proc/{pid}/fd") if hasattr(_libc, "statx") else ():
        link = f"/proc/{pid}/fd/{name}"
        if _libc.statx(_AT_FDCWD, link.encode(), _DONT_SYNC, _STATX_INO, buffer) != 0:
            continue
        number, major, minor = _STATX.unpack_from(buffer)
        if (major, minor) == (0, connection):
            with suppress(FileNotFoundError):
                if number in losses.locked or (number in losses.written and os.lstat(link).st_mode & stat.S_IWUSR):
                    return True
    return False


def _mapped(pid: int, connection: int) -> Iterator[int]:
    """Yields the inode number of each shared mapping that can be written."""
    device = b"00:%02x" % connection
    with open(f"/proc/{pid}/maps", "rb") as maps:
        for line in maps:
            if device in line:
                _, rights, _, mapped, number, *_ = line.split()
                if mapped == device and rights[1:2] == b"w" and rights.endswith(b"s"):
                    yield int(number)
