"""Answers the questions of fencing about programs and block devices (`base/hostfiles.py`).

A reservation covers a whole logical unit. sysfs shows the way down to it: a partition is a subdirectory of its disk, a
mapped device (LVM, multipath, dm-crypt, md) lists the devices below it in `slaves`, and each path to a unit lists its
multipath device in `holders`.
"""

import asyncio
import os
import shutil
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from corral.base.hostfiles import MountedDisk
from corral.real.workers import Workers

MULTIPATH: Final = "mpath-"  # the beginning of the uuid of a multipath device


def device_number(path: str) -> int:
    """The number of the block device at that path; 0 if there is none."""
    try:
        found = os.stat(path)
    except OSError:
        return 0
    return found.st_rdev if stat.S_ISBLK(found.st_mode) else 0


def mounted_disk(path: str) -> MountedDisk:
    """The disk of a filesystem, as a participant reports it to corrald."""
    return MountedDisk(os.fsencode(path).decode(errors="replace"), device_number(path))


@final
class RealHostFiles:
    """Implements `HostFiles`. It asks in threads, because a path may lead to a filesystem that hangs. These
    threads end with the process."""

    def __init__(self, sysfs: Path = Path("/sys")) -> None:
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
        name = f"{os.major(number)}:{os.minor(number)}"
        entry = self._sysfs / "dev" / "block" / name
        return self._units_at(entry.resolve()) if entry.exists() else frozenset((name,))

    def _units_at(self, device: Path) -> frozenset[str]:
        if (device / "partition").exists():
            return self._units_at(device.parent)
        for each in (device, *device.glob("holders/*")):
            uuid = _text(each / "dm" / "uuid")
            if uuid.startswith(MULTIPATH):
                return frozenset((uuid,))
        below = [self._units_at(slave.resolve()) for slave in device.glob("slaves/*")]
        if backing := device_number(_text(device / "loop" / "backing_file")):
            below.append(self._units(backing))
        return frozenset().union(*below) or frozenset(((device / "dev").read_text().strip(),))


def _text(attribute: Path) -> str:
    with suppress(FileNotFoundError):
        return os.fsdecode(attribute.read_bytes()).strip()
    return ""


def _stamp(program: str) -> tuple[int, ...] | None:
    try:
        found = os.stat(program if "/" in program else shutil.which(program) or "")
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_mode, found.st_size, found.st_ctime_ns
