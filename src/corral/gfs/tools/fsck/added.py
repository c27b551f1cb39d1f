"""Restores the master directory after journals were added (ops/jadd.py). Its content then differs from what mkfs wrote.

Every file that it named has the flag SYSTEM, so a search through all dinodes finds the files that mkfs did not make.
The log headers of a journal contain its slot. The length of a small file shows its kind. Which file of a kind belongs
to which slot does not matter, because fsck adds up all of them. Slot directories are found in the same way, and keep
their names.
"""

from collections.abc import Awaitable, Callable
from itertools import chain
from typing import Final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.disk.inode import Inode
from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.disk.superblock import Superblock
from corral.gfs.disk.system import names_in, read_system_inode
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import RGRP, Glock
from corral.gfs.tools import mkfs

KINDS: Final = {fmt.STATFS.size: b"statfs_change", fmt.INUM_RANGE.size: b"inum_range", 0: b"quota_change"}
STEP: Final = 64  # blocks of a ring read at once


async def master_again(
    device: Device,
    superblock: Superblock,
    made: int,
    journal_blocks: int,
    read: Callable[[int], Awaitable[bytearray]],
) -> bytes | None:
    """Returns the rebuilt block of the master directory, or None if the files do not form complete slots. `made`: the
    number of journals that mkfs made. `read` returns one block."""
    builder, _, _ = mkfs._system(mkfs.groups_of(superblock), made, journal_blocks, superblock.created_ns)
    fixed = {meta.number: meta for meta in builder.metas}
    grown = (Rgrp(at, data0, blocks, 0, Glock(RGRP, at)) for at, data0, blocks in superblock.grown)
    found: dict[int, Inode] = {}
    for rgrp in chain(map(builder.rgrps.empty, range(len(builder.rgrps))), grown):
        for number in await _dinodes(device, rgrp):
            if number not in fixed and is_system(await read(number)):
                found[number] = await read_system_inode(device, superblock, number)
    directories = [inode for inode in found.values() if inode.directory is not None]
    for inode in directories:
        for _, number in [(0, inode.number), *(await names_in(device, inode)).values()]:
            found.pop(number, None)
    names: dict[bytes, Inode] = {}
    counts = dict.fromkeys(KINDS.values(), made)
    for inode in found.values():
        if inode.extents is not None:
            names[b"journal%d" % await _slot_of(device, inode, superblock.uuid)] = inode
        elif (kind := KINDS.get(inode.size % fmt.PAYLOAD)) is not None:  # A tally in use fills the payload.
            names[kind + b"%d" % counts[kind]] = inode
            counts[kind] += 1
    added = range(made, counts[b"quota_change"])
    wanted = [kind + b"%d" % slot for slot in added for kind in (b"journal", *KINDS.values())]
    master = fixed[superblock.master]
    assert isinstance(master, Inode)
    if sorted(wanted) != sorted(names) or master.directory is None:
        return None
    for name in wanted:
        inode = names[name]
        master.directory.add(builder, name, fmt.name_hash(name), inode.formal, inode.number, inode.mode >> 12)
    newest = {inode.number for inode in directories} - {inode.goal_data for inode in directories}
    master.goal_data = max(newest, default=0)
    return master.seal()


async def _dinodes(device: Device, rgrp: Rgrp) -> list[int]:
    try:
        await rgrp.read(await device.read(rgrp.number), device.read_blocks)
    except BlockDamaged:
        return []
    return rgrp.numbers_in(fmt.DINODE_STATE)


def is_system(block: bytearray) -> bool:
    sound = fmt.verified(bytes(block)) and fmt.HEADER.unpack_from(block)[1] == fmt.DINODE
    return sound and bool(fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)[12] & fmt.SYSTEM)


async def _slot_of(device: Device, inode: Inode, uuid: bytes) -> int:
    """The slot in the first log header of the ring, or -1 if it has none."""
    assert inode.extents is not None
    ring = Ring(inode.extents.extents())
    for position in range(0, ring.blocks, STEP):
        for first, count in ring.runs(position, min(STEP, ring.blocks - position)):
            content = await device.read(first, count)
            for at in range(0, len(content), BLOCK):
                block = bytes(content[at : at + BLOCK])
                if fmt.HEADER.unpack_from(block)[1] != fmt.LOG_HEADER or not fmt.verified(block):
                    continue
                values = fmt.LOG_HEAD.unpack_from(block, fmt.HEADER_SIZE)
                if values[-1] == uuid:
                    return int(values[2])
    return -1
