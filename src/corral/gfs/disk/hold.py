"""The hold that a repair leaves. The first mount that writes makes the undo impossible, so an operator decides on it.

The hold lies in the block of the candidate (owner.py), which that mount overwrites.

  GFS-148  After a repair of damage, no mount begins by itself before an operator has mounted or started the filesystem.
"""

from corral.base.causes import HELD
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import CANDIDATE_AT
from corral.gfs.disk.superblock import MountRefused, Superblock


def block_for(superblock: Superblock) -> bytes:
    return fmt.seal(bytearray(fmt.BLOCK), fmt.HOLD, CANDIDATE_AT, 1, superblock.fsid)


async def is_held(device: Device, superblock: Superblock) -> bool:
    return bytes(await device.read_readable(CANDIDATE_AT)) == block_for(superblock)


async def refuse_held(device: Device, superblock: Superblock) -> None:
    """Raises MountRefused for a mount that no operator has started."""
    if await is_held(device, superblock):
        raise MountRefused(
            f"{HELD}: read the findings, and then run `corral datastore start {superblock.name}`, or mount it by hand"
        )


async def release(device: Device, superblock: Superblock) -> None:
    if await is_held(device, superblock):
        await device.write(CANDIDATE_AT, [fmt.ZERO_BLOCK], flush=True)
