"""Compares the files with the bitmaps before a trim (GFS-173).

If the disk has lost the write of a bitmap, the old version has a right checksum, and shows blocks of files as free. It
may hide their dinodes too, so the walk follows the names. The totals cannot replace this walk, because they are exact
only while no node allocates.

A file is read without its glock, so that its node keeps that. The disk may lag behind the journal of that node. So a
contradiction counts only if it appears again under the glocks of the file and of the group.
"""

from array import array
from bisect import bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from errno import ESTALE
from functools import partial
from typing import Final, final

from corral.gfs.admin.scrub.holder import confirm_locks
from corral.gfs.admin.scrub.parts import FILE, Outcome, Part, Walk, read_disk
from corral.gfs.admin.scrub.paths import FIRST_COOKIE
from corral.gfs.cache.inode import S_IFDIR, Inode
from corral.gfs.disk.dirents import Listed
from corral.gfs.disk.format import BlockDamaged, name_hash
from corral.gfs.disk.meta import Read
from corral.gfs.disk.rgrp import Rgrp, first_free, free_run
from corral.gfs.locking.glock import RGRP, SH
from corral.gfs.volume import Volume

BOUNDS_MAX: Final = 8 << 20  # So many bounds of free runs (64 MiB) stay in memory.

Path = tuple[Listed, ...]  # These entries lead from the root to a file.


def _touches(bounds: Sequence[int], number: int, count: int) -> bool:
    """Returns whether any of the `count` blocks from block `number` on is free. `bounds` lists the free runs as [start,
    end, start, end, ...], sorted and with exclusive ends. So a block is free if it sorts to an odd index."""
    at = bisect_right(bounds, number)
    return at % 2 == 1 or (at < len(bounds) and bounds[at] < number + count)


@final
class Crosscheck:
    """One walk over all files. It calls `spend` with the number of blocks that it has read, and holds no glock then."""

    def __init__(self, volume: Volume, spend: Callable[[int], Awaitable[None]]) -> None:
        self._volume: Final = volume
        self._spend: Final = spend
        self._starts: Final[list[int]] = []  # These are the headers of the groups.
        self._free: Final[dict[int, Sequence[int]]] = {}  # These are the bounds of the free runs, by group.
        self._kept = 0

    async def run(self) -> None:
        """Marks the filesystem as damaged and raises EIO if a block of a file is free or damaged."""
        volume = self._volume
        await volume.learn_size()
        for index in range(len(volume.rgrps)):
            await volume.yielder.step()
            self._starts.append(volume.rgrps.entry(index)[0])
        await self._check_file((), volume.root)
        waiting: list[tuple[Path, int]] = [((), FIRST_COOKIE)]
        while waiting:
            path, cookie = waiting.pop()
            listing, following = await volume.stalls.repeat(partial(self._list, path, cookie))
            if following > cookie:
                waiting.append((path, following))
            for entry in listing:
                await self._check_file((*path, entry), entry.number)
                if entry.type == S_IFDIR >> 12:
                    waiting.append(((*path, entry), FIRST_COOKIE))

    async def _list(self, path: Path, cookie: int) -> tuple[list[Listed], int]:
        async with self._holding(path) as inode:
            if inode is None or inode.directory is None:
                return [], 0
            return await inode.directory.listing_at(cookie, self._volume.read_block)

    @asynccontextmanager
    async def _holding(self, path: Path) -> AsyncIterator[Inode | None]:
        """Holds a file in SH, or yields None if it has lost this path. Only its name proves that a file exists, because
        a mount without a cluster leaves a freed dinode on the disk."""
        volume = self._volume
        inode, above = await volume.hold_named(volume.root, 0, SH), {volume.root}
        try:
            for entry in path:
                await volume.yielder.step()
                if (directory := inode.directory) is None:
                    raise BlockDamaged(inode.number, "is no directory")
                await directory.prepare(hashed := name_hash(entry.name), volume.read_block)
                found = directory.find(entry.name, hashed)
                if found is None or found.formal != entry.formal or entry.number in above:  # Renames can repeat one.
                    yield None
                    return
                try:
                    parent, inode = inode, await volume.hold_named(entry.number, entry.formal, SH)
                except OSError as error:
                    if error.errno != ESTALE:
                        raise
                    raise BlockDamaged(entry.number, "is not the file that this directory names") from None
                volume.drop(parent, SH)
                above.add(entry.number)
            yield inode
        except BlockDamaged as error:
            await confirm_locks(volume)
            raise volume.damage(error, f"inode {inode.number}") from None
        finally:
            volume.drop(inode, SH)

    async def _check_file(self, path: Path, number: int) -> None:
        part = Part(FILE, number)
        while True:
            for _ in range(2):  # The read of a bitmap makes its node write the blocks that were behind.
                if not (outcome := await self._compare(part, self._read_unlocked)).faults:
                    break
            else:
                outcome = await self._volume.stalls.repeat(partial(self._judge, path, part))
            await self._spend(outcome.blocks)
            if outcome.following <= part.start:
                return
            part = Part(FILE, number, start=outcome.following)

    async def _read_unlocked(self, number: int) -> bytearray:
        return bytearray(self._volume.journal.newest_image(number) or await read_disk(self._volume, number))

    async def _judge(self, path: Path, part: Part) -> Outcome:
        """Compares a part under its glock, and raises EIO for a fault."""
        volume = self._volume
        async with self._holding(path) as inode:
            if inode is None:
                return Outcome()
            await volume.learn_size()
            await volume.journal.commit()
            if (outcome := await self._compare(part, volume.read_block)).faults:
                raise BlockDamaged(*min(outcome.faults.items()))
            return outcome

    async def _compare(self, part: Part, read: Read) -> Outcome:
        """Walks a part. If one of its blocks is free after that walk, that is a fault too."""
        walk = Walk(self._volume, part, read)
        outcome = await walk.run()
        for number, count in walk.runs():
            await self._volume.yielder.step()
            index = max(0, bisect_right(self._starts, number) - 1)
            if index not in self._free or _touches(self._free[index], number, count):
                if self._kept > BOUNDS_MAX:
                    self._free.clear()
                    self._kept = 0
                bounds = self._free[index] = await self._free_bounds(index)
                self._kept += len(bounds)
                if _touches(bounds, number, count):
                    first = max(number, bounds[bisect_right(bounds, number) & ~1])
                    return Outcome(faults={first: "is in use, but free in its bitmap"})
        return outcome

    async def _free_bounds(self, index: int) -> Sequence[int]:
        address, data0, blocks = self._volume.rgrps.entry(index)
        bits, bounds, end = await self._bits(address, index), array("Q"), 0
        while bits and end < blocks and (start := first_free(bits, end, blocks)) >= 0:
            await self._volume.yielder.step()
            end = start + free_run(bits, start, blocks - start)
            bounds.extend((data0 + start, data0 + end))
        return bounds

    async def _bits(self, address: int, index: int) -> bytes:
        """Returns the bitmaps of a group, or nothing if they are damaged, because no trim uses them then. It prefers
        the disk, because a right copy in memory may be dropped before the trim reaches the group."""
        volume = self._volume
        glock = volume.locks.table.get(RGRP, address)
        await volume.locks.hold(glock, SH)
        try:
            rgrp = glock.cached
            if not (glock.dirty and isinstance(rgrp, Rgrp)):
                rgrp = Rgrp(*volume.rgrps.entry(index), index, glock)
                await rgrp.read(await volume.read_block(address), volume.read_blocks)
            return bytes(rgrp.available_bits)
        except BlockDamaged as error:
            await confirm_locks(volume)
            volume.damage(error, f"resource group {index}")
            return b""
        finally:
            volume.locks.drop(glock, SH)
            if glock.cached is None:
                volume.locks.discard_idle(glock)
