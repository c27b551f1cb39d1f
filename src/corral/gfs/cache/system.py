"""System files read straight from the device, without caches or locks: by a mount and its recovery.

While the filesystem is mounted, only the addition of journals changes them (admin/jadd.py). It does so in steps that
allow other nodes to read them at any time.

When the master directory's block has no room for the names of another slot, that slot gets a *slot directory* with its
four names. The master's field `goal_data` points to the newest one, and each to the one before. A slot directory never
changes, so the master's block stays the only one that is written while others read it.
"""

from contextlib import suppress

from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.disk.meta import Read
from corral.gfs.disk.superblock import JOURNALS_MAX as JOURNALS_MAX
from corral.gfs.disk.superblock import Superblock
from corral.gfs.journal.replay import JournalDamaged
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import INODE, Glock


def _reader(device: Device, superblock: Superblock) -> Read:
    return lambda number: device.read_metadata(number, superblock.fsid)


async def read_system_inode(device: Device, superblock: Superblock, number: int) -> Inode:
    """Reads the inode of a system file. Raises BlockDamaged."""
    if not fmt.SUPERBLOCK_AT < number < superblock.blocks:
        raise BlockDamaged(number, "lies outside the filesystem")
    return await _load(device, superblock, number, await device.read_metadata(number, superblock.fsid))


async def _load(device: Device, superblock: Superblock, number: int, block: bytearray) -> Inode:
    inode = Inode(number, Glock(INODE, number))
    await inode.load(block, _reader(device, superblock), superblock.blocks)
    if not inode.flags & fmt.SYSTEM:
        raise BlockDamaged(number, "is not a system file")
    return inode


async def saved_master(device: Device, superblock: Superblock) -> bytearray | None:
    """The master directory's block as it was before the names of a new journal were added to it. None if no journal is
    being added."""
    try:
        block = await device.read_metadata(superblock.copy_2, superblock.fsid)
        fmt.check(block, fmt.DINODE, superblock.master)
    except BlockDamaged:
        return None
    return block


async def system_directories(device: Device, superblock: Superblock) -> list[Inode]:
    """Returns the master directory, and then the slot directories, the newest first. Raises BlockDamaged."""
    read = _reader(device, superblock)
    with suppress(BlockDamaged):
        return await _read_chain(device, superblock, await read(superblock.master))
    # A journal is being added, or was added completely since the first read.
    return await _read_chain(
        device, superblock, await saved_master(device, superblock) or await read(superblock.master)
    )


async def _read_chain(device: Device, superblock: Superblock, master: bytearray) -> list[Inode]:
    """Returns the result of `system_directories` for this block of the master directory."""
    chain = [await _load(device, superblock, superblock.master, master)]
    if chain[0].directory is None:
        raise BlockDamaged(superblock.master, "the master directory is not a directory")
    while superblock.incompatible & fmt.SLOT_DIRECTORIES and (number := chain[-1].goal_data):
        inode = await read_system_inode(device, superblock, number)
        if inode.directory is None or len(chain) > JOURNALS_MAX:
            raise BlockDamaged(number, "is not a slot directory")
        chain.append(inode)
    return chain


async def names_in(device: Device, inode: Inode, read: Read | None = None) -> dict[bytes, tuple[int, int]]:
    """Returns the entries of one directory of system files as name -> (formal, number). Raises BlockDamaged."""
    assert inode.directory is not None
    names: dict[bytes, tuple[int, int]] = {}
    cookie = 3
    while cookie:
        listing, cookie = await inode.directory.listing_at(cookie, read or device.read)
        names.update({entry.name: (entry.formal, entry.number) for entry in listing})
    return names


async def read_master(device: Device, superblock: Superblock) -> dict[bytes, tuple[int, int]]:
    """Returns the names of all system files. Raises BlockDamaged."""
    names: dict[bytes, tuple[int, int]] = {}
    for inode in await system_directories(device, superblock):
        names |= await names_in(device, inode, _reader(device, superblock))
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
    ring = Ring(inode.extents.written() if inode.extents is not None else [])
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
    """Returns (address, data0, blocks) of each group that mkfs made, checked and in order. Raises BlockDamaged."""
    inode = await read_system_inode(device, superblock, system[b"rindex"][1])
    extents = inode.extents.written() if inode.extents is not None else []
    numbers = (number for _, first, count in extents for number in range(first, first + count))
    out: list[tuple[int, int, int]] = []
    for index, number in enumerate(numbers):
        block = await device.read_metadata(number, superblock.fsid)
        out += _parse_rindex(block, number, index, out[-1] if out else None, superblock)
    if not out:
        raise BlockDamaged(inode.number, "the rindex is empty")
    return out


def _parse_rindex(
    block: bytearray, number: int, index: int, before: tuple[int, int, int] | None, superblock: Superblock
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
        bitmaps = data0 - address
        if (
            address < end
            or not 0 < bitmaps <= 1 + superblock.bitmap_blocks
            or not 0 < blocks <= bitmaps * fmt.RGRP_BLOCKS_MAX
            or (bitmaps > 1 and blocks % (bitmaps * fmt.CLUSTER))
        ):
            raise BlockDamaged(number, f"rindex entry {item} is impossible")
        end = data0 + blocks
        if end > superblock.blocks_at_mkfs:
            raise BlockDamaged(number, f"rindex entry {item} lies outside the filesystem")
        out.append((address, data0, blocks))
    return out
