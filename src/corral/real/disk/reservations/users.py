"""Detects whether this machine uses a unit. Use by other hosts cannot be seen here."""

import asyncio
import os
import stat
from collections.abc import Container, Sequence
from contextlib import suppress
from errno import EBUSY
from pathlib import Path
from typing import Final

from corral.real.disk.blockdevices import devices_above

PROC: Final = "/proc"
AGAIN_S: Final = 0.5  # udev claims a disk for a moment when it reads the partition table


async def used_devices(disks: Sequence[Path]) -> list[str]:
    """Returns the devices on these disks that are mounted, claimed in another way, or open for writing."""
    if not await asyncio.to_thread(_used_now, disks):
        return []
    await asyncio.sleep(AGAIN_S)
    return await asyncio.to_thread(_used_now, disks)


def _used_now(disks: Sequence[Path]) -> list[str]:
    devices = {f"/dev/{each.name}": top for disk in disks for each, top in devices_above(disk).items()}
    written = _open_for_writing(devices)
    # A lower device is always claimed, by the mapping above it.
    return sorted(path for path, top in devices.items() if path in written or (top and _is_claimed(path)))


def _is_claimed(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except OSError as error:
        return error.errno == EBUSY
    return False


def _open_for_writing(paths: Container[str]) -> set[str]:
    """Returns the paths that a process has open for writing, because a virtual machine does not claim its disk. It
    reads only the links in /proc, because an open file may lie on a mount that hangs."""
    found = set()
    for process in filter(str.isdigit, os.listdir(PROC)):
        with suppress(OSError), os.scandir(f"{PROC}/{process}/fd") as links:
            for link in links:
                with suppress(OSError):
                    if (path := os.readlink(link)) in paths and link.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                        found.add(path)
    return found
