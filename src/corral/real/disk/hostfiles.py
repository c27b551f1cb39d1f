"""Answers the questions of fencing about programs and block devices (`base/hostfiles.py`)."""

import asyncio
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import final

from corral.base.hostfiles import MountedDisk
from corral.real.disk.blockdevices import SYSFS, attribute, device_at, device_number, disks_below, multipath_uuid
from corral.real.workers import Workers


def mounted_disk(path: str) -> MountedDisk:
    """The disk of a filesystem, as a participant reports it to corrald."""
    return MountedDisk(os.fsencode(path).decode(errors="replace"), device_number(path))


@final
class RealHostFiles:
    """Implements `HostFiles`. It asks in threads, because a path may lead to a filesystem that hangs. These
    threads end with the process."""

    def __init__(self, sysfs: Path = SYSFS) -> None:
        self._sysfs = sysfs
        self._workers = Workers(asyncio.get_running_loop(), "host files", 2)

    async def stamps(self, programs: Sequence[str]) -> object:
        return await self._workers.submit(lambda: [_stamp(program) for program in programs])

    async def device_number(self, path: str) -> int:
        number: int = await self._workers.submit(device_number, path)
        return number

    async def units(self, device_number: int) -> frozenset[str]:
        units: frozenset[str] = await self._workers.submit(self._units, device_number)
        return units

    def _units(self, number: int) -> frozenset[str]:
        disks = disks_below(self._sysfs, device_at(self._sysfs, number))
        return frozenset(multipath_uuid(disk) or attribute(disk / "dev") or disk.name for disk in disks)


def _stamp(program: str) -> tuple[int, ...] | None:
    try:
        found = os.stat(program if "/" in program else shutil.which(program) or "")
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_mode, found.st_size, found.st_ctime_ns
