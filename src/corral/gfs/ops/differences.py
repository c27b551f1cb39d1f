"""Finds the difference of two files from their extents (docs/internals/design/clones.md). It keeps no state.

Invariant GFS-174: if the ranges of a difference are applied to the old file, and that file gets the size of the new
one, both have the same bytes. A listing fails if either file changes meanwhile.
"""

from errno import EBADF, EINVAL
from typing import Final, final

from corral.api.differences import RANGES_MAX, DifferencePart
from corral.api.gfs import O_ACCMODE, O_RDONLY, O_RDWR
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.extentnode import Extent
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import SH
from corral.gfs.locking.yielding import NODE_STEPS
from corral.gfs.ops.handles import Handles
from corral.gfs.volume import Volume

LEAVES: Final = 32  # One hold passes at most so many leaves of each file.
UNKNOWN: Final = -1  # A run at this place differs from every other run, and from a hole.


@final
class Differences:
    """Implements `corral.api.differences.Comparing`."""

    def __init__(self, volume: Volume, handles: Handles) -> None:
        self._volume: Final = volume
        self._handles: Final = handles

    async def difference(self, old: int, new: int, offset: int) -> DifferencePart:
        return await self._volume.stalls.repeat(lambda: self._difference(old, new, offset))

    async def _difference(self, old: int, new: int, offset: int) -> DifferencePart:
        volume, before, after = self._volume, await self._readable(old), await self._readable(new)
        inodes = {before.number: before, after.number: after}
        held: list[Inode] = []
        try:
            for number in sorted(inodes):
                inode = inodes[number]
                await volume.hold(inode, SH)
                held.append(inode)
                if not inode.is_regular:
                    raise OSError(EINVAL, "not a regular file")
                if inode.grant is not None and inode.grant.was_writable:
                    await volume.grants.withdraw(number)  # Otherwise a write could end without changing the times.
            ranges: list[tuple[int, int, bool]] = []
            for _ in range(LEAVES):
                if offset < after.size and len(ranges) < RANGES_MAX:
                    offset = await self._step(before, after, offset // BLOCK, ranges)
            return DifferencePart(ranges, offset, after.size, (_version(before), _version(after)))
        finally:
            for inode in reversed(held):
                volume.drop(inode, SH)

    async def _readable(self, handle: int) -> Inode:
        """Returns the inode of an open file, with the changes that only its mappings had."""
        found = self._handles.get(handle)
        if found.flags & O_ACCMODE not in (O_RDONLY, O_RDWR):
            raise OSError(EBADF, "a file is not open for reading")
        if found.inode.may_be_mapped():
            await self._volume.kernel.take_mapped(found.inode, 0)
        return found.inode

    async def _step(self, old: Inode, new: Inode, first: int, ranges: list[tuple[int, int, bool]]) -> int:
        """Adds the ranges from block `first` to the end of a leaf, and returns the byte that it has reached."""
        before, after = old.extents, new.extents
        if after is None:
            ranges.append((0, new.size, True))
            return new.size
        end = min(await self._load_leaf(after, first), (new.size + BLOCK - 1) // BLOCK)
        # A file that was cut can still share its last block, although it lacks some of these bytes.
        tail = (min(old.size, new.size) - 1) // BLOCK
        runs = [(first, UNKNOWN, end - first)]
        if before is not None and first < tail:
            end = min(await self._load_leaf(before, first), end, tail)
            runs = before.runs(first, end - first)
        return _compare(runs, after.runs(first, end - first), new.size, ranges)

    async def _load_leaf(self, extents: ExtentTree, block: int) -> int:
        """Returns the end of the blocks whose extents are loaded with this one."""
        await self._volume.yielder.step(NODE_STEPS)
        await self._volume.load_ahead(extents, block)
        return extents.leaf_end(block)


def _compare(old: list[Extent], new: list[Extent], size: int, ranges: list[tuple[int, int, bool]]) -> int:
    """Adds the bytes below `size` in which two lists of runs for the same blocks differ, until `ranges` is full.
    Returns the byte that it has reached."""
    at, old_index, new_index = new[0][0], 0, 0
    while new_index < len(new) and len(ranges) < RANGES_MAX:
        old_first, old_place, old_count = old[old_index]
        first, place, count = new[new_index]
        end, has_data = min(old_first + old_count, first + count), place != 0
        is_same = old_place - old_first == place - first if has_data and old_place > 0 else old_place == place
        if not is_same:
            offset = at * BLOCK
            if ranges and ranges[-1][0] + ranges[-1][1] == offset and ranges[-1][2] == has_data:
                offset = ranges.pop()[0]
            ranges.append((offset, min(end * BLOCK, size) - offset, has_data))
        old_index += int(old_first + old_count == end)
        new_index += int(first + count == end)
        at = end
    return min(at * BLOCK, size)


def _version(inode: Inode) -> str:
    """Unlike `content_version`, this stays the same after a hand-over and after a restart of the mount."""
    return f"{inode.formal}.{inode.size}.{inode.ctime_ns}"
