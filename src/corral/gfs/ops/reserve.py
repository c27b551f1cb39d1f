"""fallocate: allocates the blocks of a range of a file, all or none, with zeros where there were holes.

The holes become unwritten extents. For a journal, or while their feature bit cannot be set,
they are filled with zeros instead. New unwritten extents concern no transfer, so the file keeps its grant.

A range with larger holes than the free space is refused before anything is allocated. The space can still run out,
because other operations allocate blocks at the same time. Then the blocks that this call has added behind the old end
of the file are freed, unless another operation has changed the file between two steps: the blocks may then contain its
data.
"""

from contextlib import nullcontext
from errno import EINVAL, ENOSPC
from typing import Final, NamedTuple

from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX, SH
from corral.gfs.ops.content import ZERO_STEP, Content
from corral.gfs.ops.protection import refuse_immutable
from corral.gfs.space.shortage import NO_ROOM
from corral.gfs.space.totals import SPARE

STEP_RUNS: Final = 64  # unwritten runs that one hold of the glock allocates
FETCHED_MAX: Final = 1000  # bitmaps; so many cover 62 GiB


class _Before(NamedTuple):
    """The file before the call. `blocks`: the end of its last extent. `version`: the version of its content."""

    size: int
    blocks: int
    version: int
    holes: int  # So many blocks of the range are not allocated.


async def reserve(
    content: Content,
    inode: Inode,
    offset: int,
    end: int,
    *,
    keep_size: bool,
    gated: bool = False,
    unwritten: bool = False,
) -> None:
    """Allocates the bytes [offset, end) of a file. Raises ENOSPC or EDQUOT. With `gated`, each step is a separate
    change, so a freeze need not wait for the whole call. Otherwise the caller has passed the gate."""
    volume = content.volume
    before = await _look(content, inode, offset, end)
    at, version = offset, before.version
    undo = True
    while at < end:
        with await volume.changes.enter() if gated else nullcontext():
            await volume.throttle()
            await volume.hold(inode, EX)
            try:
                refuse_immutable(inode)
                undo = undo and inode.content_version == version
                if volume.has_quotas and at == offset and undo and before.holes:
                    await content.allocation.quotas.require(inode, before.holes)
                at = await _step(content, inode, at, end, keep_size=keep_size, unwritten=unwritten)
                version = inode.content_version
                if at >= end and not keep_size:
                    inode.view.extension_sent(before.size if undo else inode.size, inode.size, end)
            except OSError as error:
                if error.errno in NO_ROOM and undo:
                    await _give_back(content, inode, before)
                raise error
            finally:
                volume.drop(inode, EX)


async def _look(content: Content, inode: Inode, offset: int, end: int) -> _Before:
    """Returns the state of the file before the call. Raises OSError(ENOSPC) if the holes in the range are larger than
    the free space."""
    volume = content.volume
    first, count = offset // BLOCK, (end - 1) // BLOCK - offset // BLOCK + 1
    await volume.hold(inode, SH)
    try:
        if not inode.is_regular:
            raise OSError(EINVAL, "not a regular file")
        extents = inode.extents
        last = await volume.last_extent(extents) if extents is not None else None
        if extents is not None:
            count = await _in_holes(content, extents, first, first + count)
        elif end <= fmt.PAYLOAD:
            count = 0
        before = _Before(inode.size, last[0] + last[2] if last is not None else 0, inode.content_version, count)
    finally:
        volume.drop(inode, SH)
    usage = await content.allocation.totals.usage()
    if count > usage.blocks or (count > usage.blocks_available and not await _has_free(content, count)):
        raise OSError(ENOSPC, "no space left in the filesystem for a range of this size")
    return before


async def _in_holes(content: Content, extents: ExtentTree, block: int, end: int) -> int:
    """Returns how many of the blocks [block, end) lie in holes."""
    total = 0
    while block < end:
        await content.volume.walk_to(extents, block)
        logical, physical, count, _ = extents.find(block)
        upto = min(end, logical + count)
        total += 0 if physical else upto - block
        block = upto
    return total


async def _has_free(content: Content, count: int) -> bool:
    """Returns whether `count` blocks are free. The bitmaps decide, because other nodes may have freed blocks that are
    not in the totals yet. If too many bitmaps would have to be fetched, the totals decide; they are right half a minute
    later."""
    fetched = 0
    for rgrp in content.volume.rgrps:
        await content.volume.yielder.step()
        fetched += 0 if rgrp.counted else rgrp.bitmaps
        if fetched > FETCHED_MAX:
            return False
        if await content.allocation.count(rgrp):
            count -= max(0, rgrp.free - SPARE - content.allocation.totals.floor)
        if count <= 0:
            return True
    return False


async def _step(content: Content, inode: Inode, at: int, end: int, *, keep_size: bool, unwritten: bool) -> int:
    """Allocates a part of the range, and returns the end of what is allocated now."""
    volume = content.volume
    await content.before_change(inode, keeps_grant=unwritten)
    inode.mtime_ns = inode.ctime_ns = volume.world.wall_ns()
    volume.touch(inode, times_only=True)
    if inode.extents is None:
        if end <= fmt.PAYLOAD:
            if not keep_size and end > inode.size:
                inode.size = end
                volume.touch(inode)
            return end
        await content.unstuff(inode)
    if unwritten:
        if not inode.flags & fmt.RESERVED:  # GFS-54
            inode.flags |= fmt.RESERVED
            volume.touch(inode)
        return await _unwritten_runs(content, inode, at, end, keep_size=keep_size)
    return await _zeroed_run(content, inode, at, end, keep_size=keep_size)


async def _unwritten_runs(content: Content, inode: Inode, at: int, end: int, *, keep_size: bool) -> int:
    """Allocates some runs. Unless `keep_size`, the size grows after the last one of the range."""
    volume, extents = content.volume, inode.extents
    assert extents is not None
    block, last = at // BLOCK, (end + BLOCK - 1) // BLOCK
    for _ in range(STEP_RUNS):
        await volume.walk_to(extents, block)
        logical, physical, count, _ = extents.find(block)
        upto = min(last, logical + count)
        if not physical:
            await content.allocation.load_for_taking(upto - block)
        block = upto if physical else await content.thin.reserve(inode, block, upto)
        if block == last:
            if not keep_size and end > inode.size:
                await _grow(content, inode, end)
            break
    return block * BLOCK


async def _grow(content: Content, inode: Inode, size: int) -> None:
    if not await content.can_grow(inode, (size + BLOCK - 1) // BLOCK):
        await content.before_change(inode)
        await content.zero_tail(inode, size)
    inode.size = size
    if inode.grant is not None:
        inode.grant.size = size
    content.volume.touch(inode)


async def _zeroed_run(content: Content, inode: Inode, at: int, end: int, *, keep_size: bool) -> int:
    """Allocates one run. Unless `keep_size`, the size grows with each run, so that no block is zeroed twice."""
    volume = content.volume
    assert inode.extents is not None
    first = at // BLOCK
    blocks = min(ZERO_STEP, (end - 1) // BLOCK - first + 1)
    await volume.yielder.step(blocks)
    await volume.load_extents(inode.extents, first, first + blocks)
    logical, physical, count = inode.extents.places(first, blocks)[0]
    upto = (logical + count) * BLOCK
    if end > inode.size and not keep_size:
        await content.zero_tail(inode, min(upto, end))
    if not physical:
        cache = volume.data_of(inode)
        upto = await content.allocate(inode, logical * BLOCK, upto)
        cache.put(logical * BLOCK, bytes(upto - logical * BLOCK), dirty=True)
    if not keep_size and min(upto, end) > inode.size:
        inode.size = min(upto, end)
        volume.touch(inode)
    return upto


async def _give_back(content: Content, inode: Inode, before: _Before) -> None:
    await content.volume.grants.withdraw(inode.number)  # GFS-38
    if inode.size > before.size:
        await content.shrink(inode, before.size)
    else:
        await content.free_behind(inode, max(before.blocks, (before.size + BLOCK - 1) // BLOCK))
