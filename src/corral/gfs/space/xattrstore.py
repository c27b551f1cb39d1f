"""Loads and stores the extended attributes of an inode whose glock is held.

GFS-58  The attributes of a file change in one transaction with its dinode, and a new file has its inherited ACL from
        the transaction that names it. Every node reads the attributes that were set last.
"""

from errno import ENOSPC

from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.xattrs import FLAGS, XattrChain, blocks_for, flags_for
from corral.gfs.space.allocation import Allocation, HeldGroups
from corral.gfs.space.shortage import TooLarge
from corral.gfs.volume import Volume


async def load_xattrs(volume: Volume, inode: Inode) -> dict[bytes, bytes]:
    """Returns the attributes in a new dictionary. Raises EIO if a block of them is damaged."""
    if inode.xattrs is None:
        chain = XattrChain(inode.number, inode.glock)
        try:
            await chain.load(inode.xattr, volume.reader(inode.glock), volume.superblock.blocks)
        except BlockDamaged as error:
            raise volume.damage(error, f"extended attributes of inode {inode.number}") from None
        inode.xattrs = chain
    return inode.xattrs.values(inode.flags)


async def store_xattrs(allocation: Allocation, inode: Inode, values: dict[bytes, bytes]) -> None:
    """Replaces the loaded attributes. It does not wait after the change, so the caller can continue the same step."""
    assert inode.xattrs is not None
    volume, blocks, count = allocation.volume, inode.xattrs.blocks, blocks_for(values)
    most = min(fmt.XATTR_BLOCKS_MAX, volume.journal.step_max)
    if count > most:
        raise TooLarge(ENOSPC, f"the extended attributes of one file have at most {most * fmt.XATTR_SIZE // 1024} KiB")
    if count > len(blocks):
        space = await allocation.space(count - len(blocks), inode.number, inode)
    else:
        await volume.throttle()  # Any number of calls may have waited for their inodes.
        space = await allocation.space_of([block.number for block in blocks[count:]], inode)
    try:
        put_xattrs(space, inode, values)
        volume.touch(inode)
    finally:
        space.done()


def put_xattrs(space: HeldGroups, inode: Inode, values: dict[bytes, bytes]) -> None:
    """Replaces the attributes of an inode that has them loaded or is new, within the caller's step."""
    if inode.xattrs is None:
        inode.xattrs = XattrChain(inode.number, inode.glock)
    inode.xattrs.replace(space, values)
    inode.xattr = inode.xattrs.first
    inode.flags = inode.flags & ~FLAGS | flags_for(values)


async def free_xattrs(allocation: Allocation, inode: Inode) -> None:
    """Frees the attributes of an inode that has no name and no user."""
    await load_xattrs(allocation.volume, inode)
    if inode.is_long_link:
        inode.size = fmt.PAYLOAD
    await store_xattrs(allocation, inode, {})
