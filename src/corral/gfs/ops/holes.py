"""fallocate with PUNCH_HOLE or ZERO_RANGE: a range of a file reads as zeros afterwards.

A punch frees the whole blocks of the range, and needs no feature of the format. A zeroing keeps them as unwritten
extents. Both write zeros into the blocks at the two ends that the range covers in part.

The kernel writes its changed pages of the range back before the request, and drops its pages after the reply.

Invariants:
  GFS-43  A block that a file gives up, or that becomes unwritten, leaves the cache in the same step.
  GFS-54  A punch frees blocks outside its range only if they are unwritten, and fallocate has not reserved them.
"""

from errno import EINVAL
from typing import Final, final

from corral.gfs.cache.inode import Inode
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.format import BLOCK, RESERVED
from corral.gfs.disk.meta import Meta
from corral.gfs.locking.glock import EX
from corral.gfs.ops.content import Content
from corral.gfs.ops.protection import refuse_protected
from corral.gfs.ops.thin import UNIT
from corral.gfs.space.allocation import HeldGroups
from corral.gfs.space.shortage import NO_ROOM

STEP_EXTENTS: Final = 128  # extents and holes that one hold of the glock passes


@final
class _PunchedBlocks:
    """The `BlockSource` that makes nodes of the blocks that a punch removes in the same step. A crash cannot damage
    their former data, because a node is written to its place only after its commit is durable (GFS-84)."""

    def __init__(self, space: HeldGroups, first: int) -> None:
        self._space: Final = space
        self.next = first

    def allocate_block(self) -> int:
        self.next += 1
        return self.next - 1

    def free_block(self, meta: Meta) -> None:
        self._space.free_block(meta)

    def add(self, meta: Meta) -> None:
        self._space.add(meta)


async def clear(content: Content, inode: Inode, offset: int, end: int, *, punch: bool) -> None:
    """Makes the bytes [offset, end) zeros, and leaves the size. Each step is a separate change, so a freeze or another
    node need not wait for the whole call. Raises ENOSPC if an extent must be divided and there is no block for a
    node, or if a shared block must be replaced and there is none for that."""
    volume = content.volume
    at = offset
    try:
        while at < end:
            with await volume.changes.enter():
                await volume.throttle()
                await volume.hold(inode, EX)
                try:
                    at = await _step(content, inode, offset, at, end, punch=punch)
                finally:
                    volume.drop(inode, EX)
    except BaseException:
        # The kernel keeps its pages after an error, although a part of the range may have changed.
        kernel = volume.kernel
        if kernel.notifier is not None and inode.glock.state == EX and volume.refusal is None:
            kernel.notify(inode, kernel.notifier.invalidate_inode(kernel.ino_of(inode.number), offset - offset % BLOCK))
        raise


async def _step(content: Content, inode: Inode, offset: int, at: int, end: int, *, punch: bool) -> int:
    """Clears the range from byte `at` on, and returns how far it has come."""
    volume = content.volume
    if not inode.is_regular:
        raise OSError(EINVAL, "not a regular file")
    refuse_protected(inode)
    # Blocks without content need no zeros. A write to them that is under way counts as the later change.
    is_zero = at == offset and not punch and inode.grant is not None and inode.grant.is_active
    is_zero = is_zero and await content.next_block(inode, offset // BLOCK, -(-end // BLOCK), mapped=True) is None
    await content.before_change(inode, keeps_grant=is_zero)
    inode.mtime_ns = inode.ctime_ns = volume.world.wall_ns()
    volume.touch(inode, times_only=True)
    if is_zero:
        return end
    extents = inode.extents
    if extents is None:
        inode.payload[offset:end] = bytes(max(0, min(end, len(inode.payload)) - offset))
        volume.touch(inode)
        return end
    block, last = (at + BLOCK - 1) // BLOCK, end // BLOCK
    if end >= inode.size > last * BLOCK:
        last += 1  # The rest of this block lies behind the end of the file.
    for _ in range(STEP_EXTENTS):
        if block >= last:
            if punch:
                await _free_units(content, inode, extents, offset // BLOCK, (end - 1) // BLOCK)
            # These come last, because the kernel zeroes the same parts of its pages after the reply (FUSE-6).
            head = min(end, offset + -offset % BLOCK)
            await _write_zeros(content, inode, extents, offset, head)
            await _write_zeros(content, inode, extents, max(head, last * BLOCK), end)
            if punch and offset <= (last - 1) * BLOCK < end < last * BLOCK:  # The kernel keeps this page of a new hole.
                content.promises.lend(inode, end - 1, end)
            return end
        await volume.walk_to(extents, block)
        logical, physical, count, written = extents.find(block)
        upto = min(last, logical + count)
        if inode.family and extents.is_shared(block):
            upto = await (content.sharing.punch if punch else content.sharing.zero)(inode, block, upto)
        elif physical and punch:
            await _free(content, inode, extents, block, upto)
        elif written:
            await content.thin.convert(inode, block, upto, False)
            volume.data_of(inode).cut(block, upto)
        block = upto
    return min(block * BLOCK, end - 1)


async def _free(content: Content, inode: Inode, extents: ExtentTree, first: int, end: int) -> None:
    """Frees the blocks [first, end) of one loaded extent."""
    volume = content.volume
    logical, physical, count, _ = extents.find(first)
    number = physical + first - logical
    undivided = logical < first and end < logical + count and not await _divide(content, inode, extents, first, end)
    space = await content.allocation.space_of([number, *([] if undivided else extents.emptied(first))], inode)
    try:
        volume.data_of(inode).cut(first, end)
        punched = _PunchedBlocks(space, number)
        if undivided:
            extents.divide(punched, first)
        extents.remove(space, first, end)
        if rest := number + end - first - punched.next:
            space.free_run(punched.next, rest)
        volume.touch(inode)
    finally:
        space.done()


async def _divide(content: Content, inode: Inode, extents: ExtentTree, first: int, end: int) -> bool:
    """Divides an extent at `first`. Returns False if the filesystem is full, and the new nodes must lie in the blocks
    [first, end). Raises ENOSPC if these are too few."""
    cost = extents.cost(first, 1)
    try:
        nodes = await content.thin.space_for_nodes(inode, cost)
    except OSError as error:
        if error.errno not in NO_ROOM or cost > end - first:
            raise
        return False
    try:
        extents.divide(nodes or content.thin.no_blocks, first)
        content.volume.touch(inode)
    finally:
        if nodes is not None:
            nodes.done()
    return True


async def _free_units(content: Content, inode: Inode, extents: ExtentTree, first: int, last: int) -> None:
    """Frees the rest of the units in which a punch begins and ends, if they have no written block (GFS-54)."""
    volume = content.volume
    if inode.flags & RESERVED:
        if not extents.height and extents.last is None:
            inode.flags &= ~RESERVED
            volume.touch(inode)
        return
    for low in sorted({first - first % UNIT, last - last % UNIT}):
        await volume.load_extents(extents, low, low + UNIT)
        if any(physical for _, physical, _ in extents.runs(low, UNIT)):
            continue
        for logical, physical, count in extents.places(low, UNIT):
            try:
                if physical:
                    await volume.walk_to(extents, logical)
                    await _free(content, inode, extents, logical, logical + count)
            except OSError as error:
                if error.errno not in NO_ROOM:  # Without a block for a node, the unit stays inside its extent.
                    raise


async def _write_zeros(content: Content, inode: Inode, extents: ExtentTree, offset: int, end: int) -> None:
    """Zeroes a part of one block, if it has content."""
    end = min(end, inode.size)
    if offset < end and (await content.volume.run_end(extents, offset // BLOCK))[0]:
        await content.write_held(inode, offset, bytes(end - offset))
        # A commit may have begun while the block was read. An fsync must not take that one for enough.
        content.volume.touch(inode, times_only=True)
