"""Finds the users of a mount that are not processes: loop devices, and the kernel's NFS server.

The search reads /sys and /proc only, so it never waits for the mount.

  FUSE-46  A change of a name or an attribute by an NFS server is durable before its reply.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from corral.fuse.mounttable import device_number, mount_of, mounts, path_inside
from corral.fuse.restart.ledger import Ledger
from corral.real.proc.procfs import name_of
from corral.real.proc.tree import Process

BLOCK_DEVICES: Final = Path("/sys/block")
NFS_CLIENTS: Final = Path("/proc/fs/nfsd/clients")
NFSD: Final = "nfsd"
GANESHA: Final = b"ganesha.nfsd"
_NFS_STATE: Final = re.compile(rb'superblock: "([0-9a-f]+):([0-9a-f]+):(\d+)"')


class LoopDevice(NamedTuple):
    number: int
    attachment: int  # This changes each time the device gets a file.
    file: str  # This is the path in this mount namespace.
    inside: str  # This is the path from the root of the filesystem.
    is_writable: bool

    @property
    def name(self) -> str:
        return f"/dev/loop{self.number}"


def loop_devices(connection: int) -> list[LoopDevice]:
    """Returns the loop devices whose files are in the mount with this connection. The kernel shows only the path of a
    file without a request. So a device is missed if its file has another path in this mount namespace."""
    attached = [each for each in BLOCK_DEVICES.glob("loop*/loop") if each.parent.name[4:].isdecimal()]
    table = mounts() if attached else []
    found = []
    for directory in attached:
        with suppress(OSError):  # The device has been detached.
            file = os.fsdecode((directory / "backing_file").read_bytes()).removesuffix("\n").removesuffix(" (deleted)")
            mount = mount_of(file, table)
            if mount is not None and mount.device == connection:
                inside = path_inside(mount, file)
                is_writable = (directory.parent / "ro").read_text().strip() == "0"
                found.append(
                    LoopDevice(int(directory.parent.name[4:]), directory.stat().st_ino, file, inside, is_writable)
                )
    return sorted(found)


def block_devices(loop: LoopDevice) -> Iterator[int]:
    """Yields the numbers of a loop device and of its partitions."""
    directory = BLOCK_DEVICES / f"loop{loop.number}"
    with suppress(OSError):  # The device has been removed.
        for each in (directory, *directory.glob(f"{directory.name}p*")):
            yield device_number(*map(int, (each / "dev").read_text().split(":")))


def remember_loops(ledger: Ledger, connection: int) -> None:
    """Records the loop devices that a failure has left dead, which are all that could write."""
    ledger.loops.clear()
    for loop in loop_devices(connection):
        if loop.is_writable:
            ledger.loops.put(loop.number + 1, loop.attachment, 0)


def dead_loops(ledger: Ledger, connection: int) -> list[LoopDevice]:
    """Returns the recorded loop devices that have not been detached since, and forgets the others."""
    attached = loop_devices(connection) if ledger.loops.at else []
    dead = [loop for loop in attached if ledger.loops.get(loop.number + 1) == (loop.attachment, 0)]
    for key in set(ledger.loops.at) - {loop.number + 1 for loop in dead}:
        ledger.loops.remove(key)
    return dead


def nfs_files(connection: int) -> Iterator[int]:
    """Yields the inode numbers of the files that NFSv4 clients have open. NFSv3 has no open files."""
    with suppress(OSError):  # Only root may read this.
        for client in NFS_CLIENTS.iterdir():
            with suppress(OSError):  # The client has gone.
                states = _NFS_STATE.findall((client / "states").read_bytes())
                for major, minor, number in states:
                    if device_number(int(major, 16), int(minor, 16)) == connection:
                        yield int(number)


def kernel_users(connection: int, paths: dict[int, bytes]) -> dict[int, list[str]]:
    """Returns the names of the users of some files. `paths` has the path of each from the root of the filesystem, by
    its inode number."""
    loops, exported = loop_devices(connection), set(nfs_files(connection))
    return {
        number: [loop.name for loop in loops if os.fsencode(loop.inside) == path] + [NFSD] * (number in exported)
        for number, path in paths.items()
    }


def is_nfs_server(process: Process) -> bool:
    return process.is_of_kernel and name_of(process.pid) in (b"nfsd", b"lockd")


def confirms_changes(thread: int) -> bool:
    """Returns whether a thread belongs to an NFS server. Such a server confirms a change to its client without a call
    that reaches a FUSE filesystem. A thread outside the mount's namespace of pids has the number 0, and may be one."""
    return not thread or _is_named_like_a_server(thread, int(time.monotonic()))


@lru_cache(maxsize=256)
def _is_named_like_a_server(thread: int, _second: int) -> bool:
    """The daemon gives its threads other names, and its main thread is listed first. The result is kept for a second at
    most, because a pid is used again."""
    with suppress(OSError), os.scandir(f"/proc/{thread}/task") as threads:  # The caller may have been killed.
        return any(name_of(int(main.name)) in (NFSD.encode(), GANESHA) for main in islice(threads, 1))
    return False
