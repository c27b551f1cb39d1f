"""System files read straight from the device, without caches or locks: by mount, recovery and fsck.

While the filesystem is mounted, only the addition of journals changes them (ops/jadd.py). It does so in steps that
allow other nodes to read them at any time.
"""

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.disk.inode import Inode
from corral.gfs.disk.superblock import Superblock
from corral.gfs.journal.replay import JournalDamaged
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import INODE, Glock


async def read_system_inode(device: Device, superblock: Superblock, number: int) -> Inode:
    """Reads the inode of a system file. Raises BlockDamaged."""
    if not fmt.SUPERBLOCK_AT < number < superblock.blocks:
        raise BlockDamaged(number, "lies outside the filesystem")
    return await _load(device, superblock, number, await device.read(number))


async def _load(device: Device, superblock: Superblock, number: int, block: bytearray) -> Inode:
    inode = Inode(number, Glock(INODE, number))
    await inode.load(block, device.read, superblock.blocks)
    if not inode.flags & fmt.SYSTEM:
        raise BlockDamaged(number, "is not a system file")
    return inode


async def saved_master(device: Device, superblock: Superblock) -> bytearray | None:
    """The master directory's block as it was before the names of a new journal were added to it. None if no journal is
    being added."""
    block = await device.read(superblock.copy_2)
    try:
        fmt.check(block, fmt.DINODE, superblock.master)
    except BlockDamaged:
        return None
    return block


async def read_master(device: Device, superblock: Superblock) -> dict[bytes, tuple[int, int]]:
    """Names of the master directory: name -> (formal, number). Raises BlockDamaged."""
    try:
        master = await read_system_inode(device, superblock, superblock.master)
    except BlockDamaged:
        block = await saved_master(device, superblock)
        if block is None:
            raise
        master = await _load(device, superblock, superblock.master, block)
    directory = master.directory
    if directory is None:
        raise BlockDamaged(superblock.master, "the master directory is not a directory")
    names: dict[bytes, tuple[int, int]] = {}
    cookie = 3
    while True:
        listing, cookie = await directory.listing_at(cookie, device.read)
        names.update({entry.name: (entry.formal, entry.number) for entry in listing})
        if not cookie:
            break
    for name in (b"rindex", b"statfs", b"inum"):
        if name not in names:
            raise BlockDamaged(superblock.master, f"the master directory has no {name.decode()}")
    return names


async def ring_of(device: Device, superblock: Superblock, system: dict[bytes, tuple[int, int]], slot: int) -> Ring:
    """The blocks of a journal. Raises JournalDamaged."""
    name = b"journal%d" % slot
    if name not in system:
        raise JournalDamaged(f"the master directory has no {name.decode()}: run fsck")
    try:
        inode = await read_system_inode(device, superblock, system[name][1])
    except BlockDamaged as error:
        raise JournalDamaged(f"{name.decode()}: {error}; run fsck") from None
    ring = Ring(inode.extents.extents() if inode.extents is not None else [])
    at = 0
    for position, _, count in ring.extents:
        if position != at:
            raise JournalDamaged(f"{name.decode()} has a hole at block {at}: run fsck")
        at += count
    if at < 64 or at * BLOCK != inode.size:
        raise JournalDamaged(f"{name.decode()} has {at} blocks, which is not its size: run fsck")
    return ring


async def read_rindex_entries(
    device: Device, superblock: Superblock, system: dict[bytes, tuple[int, int]]
) -> list[tuple[int, int, int]]:
    """(address, data0, blocks) of each resource group, checked and in order. Raises BlockDamaged."""
    inode = await read_system_inode(device, superblock, system[b"rindex"][1])
    extents = inode.extents.extents() if inode.extents is not None else []
    numbers = (number for _, first, count in extents for number in range(first, first + count))
    out: list[tuple[int, int, int]] = []
    for index, number in enumerate(numbers):
        out += _parse_rindex(await device.read(number), number, index, out[-1] if out else None, superblock.blocks)
    if not out:
        raise BlockDamaged(inode.number, "the rindex is empty")
    return out


def _parse_rindex(
    block: bytearray, number: int, index: int, before: tuple[int, int, int] | None, blocks_max: int
) -> list[tuple[int, int, int]]:
    """The entries of block `index` of the rindex. `before`: the last entry of the block before it. Raises
    BlockDamaged."""
    fmt.check(block, fmt.RINDEX, number)
    entries, position = fmt.RINDEX_HEAD.unpack_from(block, fmt.HEADER_SIZE)
    if position != index or entries > fmt.RINDEX_MAX:
        raise BlockDamaged(number, "is not this part of the rindex")
    out: list[tuple[int, int, int]] = []
    end = before[1] + before[2] if before is not None else fmt.SUPERBLOCK_AT + 1
    for item in range(entries):
        address, data0, blocks, _ = fmt.RINDEX_ENTRY.unpack_from(block, fmt.RINDEX_AT + item * fmt.RINDEX_ENTRY.size)
        if address < end or data0 != address + 1 or not 0 < blocks <= fmt.RGRP_BLOCKS_MAX:
            raise BlockDamaged(number, f"rindex entry {item} is impossible")
        end = data0 + blocks
        if end > blocks_max:
            raise BlockDamaged(number, f"rindex entry {item} lies outside the filesystem")
        out.append((address, data0, blocks))
    return out
