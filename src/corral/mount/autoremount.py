"""Replaces a dead mount for corrald (node/supervision/autoremount.py).

    python -m corral.mount.autoremount SOCKET DEVICE MOUNTPOINT OPTIONS FILESYSTEM

The exit status is 0 if the filesystem is mounted. Otherwise the last line of the standard error has the reason.
"""

import asyncio
import contextlib
import os
import sys
from pathlib import Path
from typing import Final

from corral.asking import answer_to
from corral.base.errors import ClusterError
from corral.fuse.mounttable import MountEntry, flags_at, mounted_at, mounts, unescape
from corral.gfs.disk.device import Device
from corral.gfs.disk.superblock import MountRefused, read
from corral.ipc.answers import SETTINGS
from corral.mount import control, servers
from corral.mount.options import MountOptions, parse
from corral.real.proc.users import leave_group
from corral.real.world import RealWorld

UTAB: Final = Path("/run/mount/utab")  # the options that mount(8) keeps itself, such as _netdev


def mount_again(socket: str, device: str, mountpoint: str, options: MountOptions, filesystem: str) -> None:
    """Replaces the dead mount on `mountpoint` by a new one. Raises ClusterError."""
    dead = _dead_mount(mountpoint)
    _check_disk(device, filesystem)
    options, noted = narrowed(options, flags_at(mountpoint)), _noted_options(mountpoint)
    # The device keeps its name in the kernel's mount table, unless that name now refers to another disk.
    source = Path(dead.source if os.path.realpath(dead.source) == os.path.realpath(device) else device)
    participants = Path(answer_to(SETTINGS, socket).participants)
    control.mount_in_background(
        socket, source, Path(mountpoint), participants, str(options), control.silent, name=device, replaces=dead.device
    )
    control.record(source, Path(mountpoint), ",".join([options.flags, *noted]))


def narrowed(options: MountOptions, flags: list[str]) -> MountOptions:
    """Removes the rights that a remount has taken from the dead mount. `flags` are those in the kernel's table."""
    return options._replace(
        read_only=options.read_only or "ro" in flags,
        suid=options.suid and "nosuid" not in flags,
        devices=options.devices and "nodev" not in flags,
        executable=options.executable and "noexec" not in flags,
    )


def _dead_mount(mountpoint: str) -> MountEntry:
    dead = mounted_at(mountpoint)
    control.refuse_waiting(Path(mountpoint))
    if dead is None or not dead.is_corral or servers.server_of(dead) is not None:
        raise ClusterError(f"{mountpoint} has been unmounted, or another filesystem is mounted there")
    if inner := next((each.path for each in mounts() if each.path.startswith(f"{mountpoint}/")), ""):
        raise ClusterError(f"the mount on {inner} would be removed with the dead one; unmount it")
    return dead


def _check_disk(device: str, filesystem: str) -> None:
    """Checks that the device still has this filesystem. It waits until the disk answers, so a silent disk blocks only
    this process and no participant."""

    async def name() -> str:
        world = RealWorld("/nonexistent")  # no state is kept
        try:
            superblock, _ = await read(Device(world, await world.disk(device, read_only=True)))
            return superblock.name
        finally:
            await world.close()

    try:
        found = asyncio.run(name())
    except (OSError, MountRefused) as error:
        raise ClusterError(f"{device} cannot be read: {getattr(error, 'strerror', None) or error}") from None
    if found != filesystem:
        raise ClusterError(f"{device} has the filesystem {found} now, and not {filesystem}")


def _noted_options(mountpoint: str) -> list[str]:
    with contextlib.suppress(OSError):
        for line in reversed(os.fsdecode(UTAB.read_bytes()).split("\n")):
            fields = {name: unescape(value) for name, _, value in (each.partition("=") for each in line.split(" "))}
            if fields.get("TARGET") == mountpoint and fields.get("OPTS"):
                return [option for option in fields["OPTS"].split(",") if option != "x-corral"]
    return []


def main(socket: str, device: str, mountpoint: str, options: str, filesystem: str) -> None:
    leave_group()
    try:
        mount_again(socket, device, mountpoint, parse([options]), filesystem)
    except (ClusterError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
