"""Moves free blocks into the escrow of a mount, and back. The caller has passed the gate for changes."""

from collections.abc import Callable
from errno import ENOSPC
from typing import Final, final

from corral.api.gfs import Caller
from corral.gfs.cache.inode import S_IFREG, Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.locking.glock import EX
from corral.gfs.space.allocation import HeldGroups
from corral.gfs.space.creation import BUSY_PAUSE, Creation, NewFile
from corral.gfs.space.escrow import STEP_MAX

CREATE_TRIES: Final = 100  # Other nodes may have the glocks of all free blocks of a group for a moment.


@final
class Deposits:
    """`closed(file)` frees a file without a name after its last use. The filesystem sets it."""

    def __init__(self, creation: Creation) -> None:
        self.closed: Callable[[Inode], None]
        self._creation: Final = creation
        self._allocation: Final = creation.allocation
        self._escrow: Final = creation.allocation.escrow
        self._volume: Final = creation.volume

    async def add(self, want: int, near: Inode, *, digs: bool) -> None:
        """Adds one run of up to `want` blocks, or a file for the next ones. Raises ENOSPC. If it `digs`, it may take
        the floors of the groups."""
        volume, files = self._volume, self._escrow.files
        await volume.throttle()
        file = next(reversed(files), None)
        if file is not None:
            await volume.hold(file, EX)
            try:
                if file not in files or await self._add_run(file, want, digs):
                    return
            finally:
                volume.drop(file, EX)
        await self._create(near, digs)

    async def _space(self, goal: int, file: Inode | None, digs: bool) -> HeldGroups:
        return await (self._allocation.dig(1, goal, file) if digs else self._allocation.space(1, goal, file))

    async def _add_run(self, file: Inode, want: int, digs: bool) -> bool:
        """Returns False if the dinode has no room for another extent."""
        extents = _extents_of(file)
        if not extents.room(0):
            return False
        want += max(0, STEP_MAX - self._escrow.files[file])  # The first blocks of each file are not usable.
        space = await self._space(file.goal_data or file.number, file, digs)
        try:
            number, count = space.allocate(min(want, space.available), file.goal_data)
            last = extents.last
            extents.insert(self._escrow.no_blocks, 0 if last is None else last[0] + last[2], number, count)
            file.goal_data = number + count
            self._escrow.files[file] += count
            self._volume.touch(file)
        finally:
            space.done()
        return True

    async def _create(self, near: Inode, digs: bool) -> None:
        """Creates a file that belongs to root, lies in no directory, and counts for no quota."""
        volume, creation = self._volume, self._creation
        new = NewFile(await creation.new_formal(), S_IFREG, Caller(0, 0, 0), 0, b"")
        for _ in range(CREATE_TRIES):
            space = await self._space(near.number, None, digs)
            try:
                glock = await creation.find_free(space.rgrp, near.number)
                if glock is not None:
                    new.space, new.glock = space, glock
                    self._unname(creation.enter(new, Inode(0, glock)))
                    volume.locks.drop(glock, EX)
                    return
            finally:
                space.done()
            await volume.world.sleep_until(volume.world.now() + BUSY_PAUSE)
        raise OSError(ENOSPC, "no block is free for a dinode")

    def _unname(self, file: Inode) -> None:
        volume = self._volume
        rgrp = volume.rgrp_of(file.number)
        rgrp.unlink_dinode(file.number)
        volume.touch_group(rgrp)
        self._allocation.totals.count(0, -1)
        file.nlink, file.opens, file.is_escrow = 0, 1, True
        file.extents = ExtentTree(file.number, file.glock, file.stamp)
        file.flags &= ~fmt.STUFFED
        self._escrow.files[file] = 0

    async def reduce(self, keep: Callable[[], int]) -> None:
        """Frees blocks until only `keep()` usable ones are left, which may change meanwhile. With 0, it frees all."""
        volume, escrow = self._volume, self._escrow
        while escrow.files and (not keep() or escrow.usable > keep()):
            file = next(reversed(escrow.files))
            await volume.hold(file, EX)
            try:
                is_empty = file in escrow.files and not await self._free_run(file, keep)
            finally:
                volume.drop(file, EX)
            if is_empty:
                del escrow.files[file]
                file.opens = 0
                self.closed(file)

    async def _free_run(self, file: Inode, keep: Callable[[], int]) -> bool:
        """Frees a part of the last extent, and returns False if there is none."""
        extents, escrow = _extents_of(file), self._escrow
        last = extents.last
        if last is None:
            return False
        space = await self._allocation.space_of([last[1]], file)
        try:
            count = min(last[2], escrow.usable - keep()) if keep() else last[2]
            if count > 0:
                space.free_run(*extents.trim(escrow.no_blocks, last[0] + last[2] - count))
                escrow.files[file] -= count
                self._volume.touch(file)
        finally:
            space.done()
        return True


def _extents_of(file: Inode) -> ExtentTree:
    assert file.extents is not None
    return file.extents
