"""Walks through the block devices of this machine, as sysfs shows them. Each device is its directory there.

A partition is a subdirectory of its disk. A mapped device (LVM, multipath, dm-crypt, md) lists the devices below it in
`slaves`, and each of these lists the mapped device in `holders`.
"""

import os
import stat
from contextlib import suppress
from errno import EINVAL, ENODEV, ENOENT, ENOTDIR, ENXIO
from pathlib import Path
from typing import Final

SYSFS: Final = Path("/sys")
_MULTIPATH: Final = "mpath-"  # the beginning of the uuid of a multipath device
_ABSENT: Final = frozenset((ENOENT, ENOTDIR, ENODEV, ENXIO, EINVAL))


def device_number(path: str) -> int:
    """Returns the number of the block device at that path, or 0 if there is none."""
    with suppress(OSError):
        found = os.stat(path)
        if stat.S_ISBLK(found.st_mode):
            return found.st_rdev
    return 0


def attribute(file: Path) -> str:
    """Returns the text of an attribute, or "" if the device lacks the attribute or has just been removed."""
    try:
        return os.fsdecode(file.read_bytes()).strip()
    except OSError as error:
        if error.errno in _ABSENT:
            return ""
        raise


def device_at(sysfs: Path, number: int) -> Path:
    """Returns the directory of a device. The directory does not exist if there is no such device."""
    return (sysfs / "dev" / "block" / f"{os.major(number)}:{os.minor(number)}").resolve()


def multipath_uuid(device: Path) -> str:
    """Returns the uuid of a multipath device, or "" for any other device."""
    uuid = attribute(device / "dm" / "uuid")
    return uuid if uuid.startswith(_MULTIPATH) else ""


def disks_below(sysfs: Path, device: Path) -> frozenset[Path]:
    """Returns the whole disks on which a device keeps its data. A multipath device stands for its paths."""
    if (device / "partition").exists():
        return disks_below(sysfs, device.parent)
    for each in (device, *device.glob("holders/*")):
        if multipath_uuid(each):
            return frozenset((each.resolve(),))
    below = [slave.resolve() for slave in device.glob("slaves/*")]
    if backing := device_number(attribute(device / "loop" / "backing_file")):
        below.append(device_at(sysfs, backing))
    return frozenset(disk for each in below for disk in disks_below(sysfs, each)) or frozenset((device,))


def path_states(sysfs: Path, device: Path) -> dict[str, bool]:
    """Returns the SCSI paths and NVMe controllers below a device, and whether each is connected."""
    states = {}
    for disk in disks_below(sysfs, device):
        for path in disk.glob("slaves/*") if multipath_uuid(disk) else (disk,):
            # An NVMe namespace with several paths belongs to a subsystem, which has the controllers.
            for file in (path / "device" / "state", *path.glob("device/nvme*/state")):
                if state := attribute(file):
                    name = path.name if file.parent.name == "device" else file.parent.name
                    states[name] = state in ("running", "live")
    return states


def devices_above(device: Path) -> dict[Path, bool]:
    """Returns a device, its partitions and all devices mapped onto them. The value is True for a topmost device."""
    above = [*(each.parent for each in device.glob("*/partition")), *device.glob("holders/*")]
    found = {device: not above}
    for each in above:
        found |= devices_above(each.resolve())
    return found
