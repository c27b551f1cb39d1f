"""Mounts that need no corrald: which ones they are, how they open their device, and where they log."""

import hashlib
import os
import socket
import stat
import tempfile
from pathlib import Path
from typing import Final

from corral.api.lockproto import gives_of
from corral.base.errors import ClusterError
from corral.gfs.disk.owner import HOST_SIZE, Writer
from corral.gfs.volume import VolumeOptions
from corral.mount.callers import is_automatic
from corral.mount.options import MountOptions
from corral.participant.filesystem.localmount import LEFT_OUT, LocalMount, ReadingMount
from corral.real.disk.device import RealDisk, is_read_only, may_be_shared
from corral.real.proc.process import boot_id
from corral.real.world import RealWorld

ROOT_DIRECTORY: Final = Path("/run/corral-mounts")  # not /run/corral, which systemd removes when corrald stops


def is_standalone(device: str, options: MountOptions) -> bool:
    """Raises ClusterError if the options do not suit each other or the device."""
    if not options.recovery and not options.read_only:
        raise ClusterError("a mount with `norecovery` cannot write; use `-o ro,norecovery`")
    if not is_read_only(device):
        return not options.recovery or not gives_of(options.lockproto).shared
    if not options.read_only:
        raise ClusterError(f"{device} cannot be written; mount it with `-o ro`, or make it writable")
    return True


async def open_mount(
    world: RealWorld, device: str, options: MountOptions, volume: VolumeOptions
) -> tuple[LocalMount | ReadingMount, RealDisk | None]:
    """Opens the device, which the world closes. Returns the mount, and its disk unless that lacks a replay.
    Raises OSError."""
    if not options.recovery or is_read_only(device):
        return ReadingMount(world, await world.disk(device, read_only=True), volume, exact=options.recovery), None
    disk = await world.disk(device, shared=may_be_shared(device), alone=True)
    return LocalMount(world, disk, volume, _this_mount(device), device, is_automatic=is_automatic()), disk


def _this_mount(device: str) -> Writer:
    """The lock that keeps other processes away belongs to the inode of the device, so the name contains that inode."""
    found = os.stat(device)
    place = f"{boot_id()} {found.st_dev} {found.st_ino} {found.st_rdev}"
    host = os.fsencode(socket.gethostname())[:HOST_SIZE]
    return Writer(hashlib.sha256(place.encode()).digest()[:16], os.getpid(), 0, host)


def log_directory() -> Path:
    """Returns the directory for the logs and pid files of mounts in the background. Raises ClusterError."""
    user = os.geteuid()
    for directory in [ROOT_DIRECTORY] * (user == 0) + [Path(tempfile.gettempdir(), f"corral-mounts-{user}")]:
        try:
            directory.mkdir(mode=0o700, exist_ok=True)
            found = directory.lstat()
        except OSError:
            continue
        if stat.S_ISDIR(found.st_mode) and found.st_uid == user and os.access(directory, os.W_OK):
            return directory
    raise ClusterError(f"{directory} cannot hold the log of the mount; set TMPDIR, or mount with --foreground")


def warnings_in(log: Path) -> list[str]:
    """Returns the warnings of a mount that has just started, of which its user must know."""
    lines = log.read_text(errors="replace").splitlines()
    return [line[line.index(LEFT_OUT) :] for line in lines if LEFT_OUT in line]
