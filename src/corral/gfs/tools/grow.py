"""Grows a filesystem that no node has mounted. The filesystem is mounted without a cluster for that time."""

from corral.api.gfs import Growth
from corral.base.world import Disk, World
from corral.gfs.admin.grow import plan
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.mount import mount
from corral.gfs.space.superblocks import DeviceSize
from corral.gfs.tools.claim import Claim


async def grow(world: World, disk: Disk, size: int | None, claim: Claim | None, *, dry_run: bool) -> Growth:
    """Replays all journals and grows, as `Growing.grow` does. The caller gives a `claim` if other machines may have the
    device too. Raises MountRefused, JournalDamaged, and OSError."""
    device = Device(world, disk)
    superblock, _ = await read_superblock(device)
    planned = plan(superblock, [DeviceSize(0, device.blocks, 0)], size, dry_run=dry_run)
    if dry_run or not planned.added_groups:
        return planned
    if claim is not None:
        await claim.take()
    filesystem = await mount(world, disk, None, slot=0, guard=None if claim is None else claim.guard)
    try:
        await filesystem.start(None)
        filesystem.finish(None)
        return await filesystem.grow(size)  # A grow changes no journal, so the mount need not go live.
    except BlockDamaged as error:
        raise MountRefused(f"system files are damaged ({error}): run fsck") from None
    finally:
        filesystem.volume.locks.stop()
