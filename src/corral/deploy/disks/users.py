"""Detects from the content of a unit whether another host uses it. Nothing here writes."""

import asyncio
from collections.abc import Callable
from contextlib import closing

from corral.base.time import SECOND
from corral.gfs.disk.device import Device
from corral.gfs.disk.superblock import MountRefused, Superblock
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.tools.claim import WATCH
from corral.gfs.tools.inuse import Signs, read_signs, watch
from corral.real.disk.blockdevices import devices_above
from corral.real.disk.reservations import RealUnit
from corral.real.world import RealWorld


async def _volumes(unit: RealUnit) -> list[str]:
    """Returns the devices that may hold a filesystem: the unit itself, or its partitions and logical volumes."""
    tops = {each.name for disk in await unit.disks() for each, top in devices_above(disk).items() if top}
    return [f"/dev/{name}" for name in sorted(tops)]


async def _signs(device: Device) -> tuple[Superblock, Signs] | None:
    """Returns the superblock and the signs of use, or None if the device has no corral filesystem."""
    try:
        superblock, _ = await read_superblock(device, repair=True)
    except MountRefused:
        return None
    return superblock, await read_signs(device, superblock)


async def written_volumes(unit: RealUnit, tell: Callable[[str], None]) -> list[str]:
    """Returns the devices on the unit that have a corral filesystem to which a mount or a command writes now."""
    world = RealWorld("/nonexistent")  # no state is kept

    async def is_written(path: str) -> bool:
        with closing(await world.disk(path, read_only=True)) as disk:
            device = Device(world, disk)
            found = await _signs(device)
            if found is None or not (found[1].is_open or found[1].claim):
                return False
            tell(f"{path} was not unmounted: watching for {WATCH // SECOND} s whether a node still writes to it")
            return bool(await watch(device, *found))

    try:
        paths = await _volumes(unit)
        written = await asyncio.gather(*map(is_written, paths))
        return [path for path, each in zip(paths, written, strict=True) if each]
    finally:
        await world.close()


async def possible_user(unit: RealUnit) -> str:
    """Returns why another host may use the unit, or "" if each volume is empty or a closed corral filesystem."""
    world = RealWorld("/nonexistent")
    try:
        for path in await _volumes(unit):
            with closing(await world.disk(path, read_only=True)) as disk:
                found = await _signs(Device(world, disk))
                if found is None and any(await disk.read(0, min(disk.size, 1 << 20))):
                    return f"{path} holds data of another kind, which another host may use"
                if found is not None and (found[1].is_open or found[1].claim):
                    return f"{path} is mounted on another host, or was not unmounted"
        return ""
    finally:
        await world.close()
