"""Reads and writes of files that were opened with O_DIRECT (docs/internals/design/direct.md).

A request holds the glock only to find its blocks and to make the file's grant. Its transfer then runs under that grant,
beside any number of others. A server may use the grant for later requests without calling the filesystem.

A request that no grant can cover goes through the data cache, as the requests of other files do: one that is not
aligned, that touches a partial last block, that writes a shared block, or whose pages the kernel may have. Such a write
is written back at once.

  GFS-40  A write with O_DIRECT has reached the device when it returns.
"""

from collections.abc import Coroutine, Sequence
from enum import Enum, auto
from errno import EIO, ENOSPC
from typing import Any, Final, final

from corral.api.gfs import O_DIRECT, O_SYNC
from corral.base.world import Buffer
from corral.gfs.cache.grants import Grant
from corral.gfs.cache.inode import S_ISGID, Inode
from corral.gfs.disk.extentnode import Extent
from corral.gfs.disk.format import BLOCK, CAPABLE, PROTECTED, TRUNCATING
from corral.gfs.locking.glock import EX, SH
from corral.gfs.ops.content import S_ISUID, SIZE_MAX, Content
from corral.gfs.ops.handles import OpenHandle
from corral.gfs.space.allocation import NO_ROOM

TRIES: Final = 3  # After so many grants that were withdrawn under it, a write goes through the cache.


class Outcome(Enum):
    """The result of an attempt to write under a grant."""

    WRITTEN = auto()
    WITHDRAWN = auto()
    NOT_COVERED = auto()


@final
class Direct:
    """Receives all reads and writes, and passes those of files without O_DIRECT on."""

    def __init__(self, content: Content) -> None:
        self._content: Final = content
        self._reading: Final = content.reading
        self._volume: Final = content.volume
        self._grants: Final = content.volume.grants
        self._handles: Final = content.handles.by_number
        self._queue: Final = content.volume.device_queue

    def read(
        self, ino: int, handle: int, offset: int, size: int, *, paged: bool = False
    ) -> Coroutine[Any, Any, Sequence[Buffer]]:
        found = self._handles.get(handle)
        if found is None or not found.flags & O_DIRECT or paged or not _is_aligned(offset, size):
            return self._reading.read(ino, handle, offset, size, paged=paged)
        return self._read(ino, handle, found.inode, offset, size)

    def write(
        self, ino: int, handle: int, offset: int, data: Buffer, *, append: bool, from_cache: bool, kill_suidgid: bool,
        thread: int = 0,
    ) -> Coroutine[Any, Any, int]:  # fmt: skip
        found = self._handles.get(handle)
        if found is None or not found.flags & O_DIRECT or from_cache:
            return self._content.write(
                ino, handle, offset, data, append=append, from_cache=from_cache, kill_suidgid=kill_suidgid,
                thread=thread,
            )  # fmt: skip
        return self._write(ino, handle, found, offset, data, append, kill_suidgid, thread)

    async def release(self, handle: int) -> None:
        """Withdraws the grant that an open file has used, before the file is closed."""
        grant = self._grants.by_handle.get(handle)
        if grant is not None:
            await self._grants.withdraw(grant.number)

    # --- for the direct loop -----------------------------------------------------------------------------------------

    def needs_only_a_flush(self, grant: Grant) -> bool:
        """Returns whether an fdatasync of this file is one flush of the device (GFS-52)."""
        volume = self._volume
        inode = volume.inodes.by_number[grant.number]
        return inode.metadata_transaction <= volume.journal.durable and (inode.data is None or inode.data.is_clean)

    def mark_written(self, grant: Grant, offset: int, size: int) -> bool:
        """Completes a write into unwritten blocks, whose data is on the device. Returns False if that would have to
        wait, or if the grant has ended. The write must then be repeated."""
        volume = self._volume
        if not grant.is_active or volume.changes.is_busy or volume.must_throttle:
            return False
        inode = volume.inodes.by_number[grant.number]
        if not volume.locks.try_hold(inode.glock, EX):
            return False
        is_marked = self._content.thin.mark_written_nowait(inode, offset // BLOCK, (offset + size) // BLOCK)
        volume.drop(inode, EX)
        return is_marked

    # --- grants ------------------------------------------------------------------------------------------------------

    def _may_grant(self, inode: Inode, handle: int) -> bool:
        if inode.mappable or inode.flags & TRUNCATING:
            return False
        return handle in self._handles and not self._grants.is_closed

    async def _grant(self, inode: Inode, handle: int, first: int, end: int) -> Grant | None:
        """Returns the grant of a file whose glock is held, with the extents of the blocks [first, end) in memory.
        Returns None if the file can have no grant."""
        volume, grants, extents = self._volume, self._grants, inode.extents
        while extents is not None and self._may_grant(inode, handle):
            grant = grants.by_file.get(inode.number)
            if not extents.is_loaded(first, end):
                await volume.load_extents(extents, first, end)
                await extents.load_beside(first, volume.read_blocks)
            elif grant is not None and not grant.is_active:
                await grants.withdraw(inode.number)
            elif inode.data is not None and not inode.data.is_clean:
                await volume.data.write_clean(inode.data)
            else:
                volume.refuse()
                inode.grant = grants.grant(inode.number, extents, inode.size // BLOCK, handle)
                return inode.grant
        return None

    async def _begin(self, grant: Grant, size: int) -> bool:
        """Waits for a turn and begins a transfer. Returns False if the grant was withdrawn in the meantime."""
        await self._queue.take(grant.number)
        if not grant.is_active:
            self._queue.give()
            return False
        grant.begin(size)
        return True

    def _end(self, grant: Grant, size: int) -> None:
        grant.end(size)
        self._queue.give()

    # --- reading -----------------------------------------------------------------------------------------------------

    async def _read(self, ino: int, handle: int, inode: Inode, offset: int, size: int) -> Sequence[Buffer]:
        volume, first, count = self._volume, offset // BLOCK, size // BLOCK
        await volume.hold(inode, SH)
        try:
            is_within = offset + size <= inode.size
            grant = await self._grant(inode, handle, first, first + count) if is_within else None
            runs = [] if grant is None else grant.extents.runs(first, count)
        finally:
            volume.drop(inode, SH)
        if grant is not None:
            written = [(physical, length) for _, physical, length in runs if physical]
            if not written:
                return [bytes(size)]
            if await self._begin(grant, size):
                try:
                    content = iter(await volume.device.read_runs(written))
                finally:
                    self._end(grant, size)
                return [next(content) if physical else bytes(length * BLOCK) for _, physical, length in runs]
        return await self._reading.read(ino, handle, offset, size)

    # --- writing -----------------------------------------------------------------------------------------------------

    async def _write(
        self, ino: int, handle: int, found: OpenHandle, offset: int, data: Buffer, append: bool, kill_suidgid: bool,
        thread: int,
    ) -> int:  # fmt: skip
        volume, inode = self._volume, found.inode
        tries = TRIES if not append and _is_aligned(offset, len(data)) and offset + len(data) <= SIZE_MAX else 0
        while tries and not inode.paged_opens and not inode.mappable:
            if inode.pages_dropped != inode.pages_used:
                await self._drop_pages(ino, inode)
            with await volume.changes.enter(inode.number):
                outcome = await self._write_granted(inode, handle, offset, data)
            if outcome is Outcome.WRITTEN:
                if found.sync:
                    await volume.sync_inode(inode, data_only=found.flags & O_SYNC != O_SYNC)
                return len(data)
            # A write through the cache withdraws the grant of others, which would then follow it there.
            tries = tries - 1 if outcome is Outcome.WITHDRAWN else 0
        written = await self._content.write(
            ino, handle, offset, data, append=append, from_cache=False, kill_suidgid=kill_suidgid, thread=thread
        )
        await self._write_back(inode)
        return written

    async def _write_back(self, inode: Inode) -> None:
        """Brings a write that went through the cache to the device. A hand-over may have done that already."""
        if inode.data is not None and not inode.data.is_clean:
            await self._volume.data.write_dirty(inode.data)
        elif inode.loaded and inode.extents is None:
            await self._volume.journal.commit()  # The content lies in the dinode.

    async def _drop_pages(self, ino: int, inode: Inode) -> None:
        """Drops the pages that earlier programs have left in the kernel, because no write under a grant does."""
        volume, used = self._volume, inode.pages_used
        notifier = volume.kernel.notifier
        if notifier is not None:
            await volume.hold(inode, EX)
            dropped = volume.kernel.notify(inode, notifier.invalidate_inode(ino))
            volume.drop(inode, EX)
            await dropped
        inode.pages_dropped = max(inode.pages_dropped, used)

    async def _write_granted(self, inode: Inode, handle: int, offset: int, data: Buffer) -> Outcome:
        volume, thin = self._volume, self._content.thin
        first, end = offset // BLOCK, (offset + len(data)) // BLOCK
        if not thin.enabled:
            await thin.enable()
        if volume.must_throttle:
            await volume.throttle()
        await volume.hold(inode, EX)
        try:
            # The direct loop would not notice an append at an old size, so no write gets a grant before that is over.
            if inode.view.grown_from < inode.size or inode.size < offset <= inode.view.size_max:
                return Outcome.NOT_COVERED
            extends = end * BLOCK > inode.size
            if not _may_write(inode, end) or (extends and not await self._may_extend(inode, first)):
                return Outcome.NOT_COVERED
            grant = await self._grant(inode, handle, first, end)
            if grant is None or (inode.family and grant.extents.is_shared(first, end - first)):  # GFS-67
                return Outcome.NOT_COVERED
            runs = grant.extents.runs(first, end - first)
            converts = not all(physical for _, physical, _ in runs)
            if converts:
                runs = await self._fill(inode, first, end)
            if not runs or not _may_write(inode, end):
                return Outcome.NOT_COVERED
            if not grant.is_active:
                return Outcome.WITHDRAWN
            self._allow_writes(inode, grant)
        finally:
            volume.drop(inode, EX)
        if not await self._begin(grant, len(data)):
            return Outcome.WITHDRAWN
        await self._transfer(grant, runs, bytes(data))
        return await self._convert(inode, grant, first, end) if converts or extends else Outcome.WRITTEN

    async def _may_extend(self, inode: Inode, first: int) -> bool:
        """Returns whether the file can grow to block `first` without zeros being written behind its present end."""
        extents, block = inode.extents, inode.size // BLOCK
        if extents is None or inode.size % BLOCK:
            return False
        while block < first:
            is_written, block = await self._volume.run_end(extents, block)
            if is_written:
                return False
        return True

    async def _fill(self, inode: Inode, first: int, end: int) -> list[Extent]:
        """Allocates the holes among the file's blocks [first, end), and returns where these blocks lie on the device.
        The result is empty if unwritten extents are switched off or the filesystem is full."""
        thin = self._content.thin
        if not thin.enabled:
            return []
        try:
            return await thin.fill(inode, first, end)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            return []

    def _allow_writes(self, inode: Inode, grant: Grant) -> None:
        volume = self._volume
        if not grant.was_writable:
            inode.content_version += 1  # This voids a read-ahead.
            if inode.data is not None:
                inode.data.drop_all()
        inode.mtime_ns = inode.ctime_ns = volume.world.wall_ns()
        volume.touch(inode, times_only=True)
        self._grants.allow_writes(grant)

    async def _transfer(self, grant: Grant, runs: list[Extent], data: bytes) -> None:
        """Carries out a write that has begun. It has a task of its own, because the device also finishes the write of a
        caller that is cancelled, and the grant must be drained only then."""
        world = self._volume.world
        ended = world.future()

        async def write() -> None:
            failure = None
            view, first = memoryview(data), runs[0][0]
            try:
                for logical, physical, count in runs:
                    at = (logical - first) * BLOCK
                    await self._volume.device.write(physical, [view[at : at + count * BLOCK]])
            except OSError as error:
                failure = OSError(ENOSPC if error.errno == ENOSPC else EIO, error.strerror)
            self._end(grant, len(data))
            if not ended.done():
                ended.set_result(failure)

        world.spawn(write(), "gfs: write directly")
        failure: OSError | None = await ended
        if failure is not None:
            raise failure

    async def _convert(self, inode: Inode, grant: Grant, first: int, end: int) -> Outcome:
        """Marks blocks as written and extends the file to them, after their data has reached the device. If the grant
        has ended since, the file may have other blocks there."""
        volume = self._volume
        if volume.must_throttle:
            await volume.throttle()
        await volume.hold(inode, EX)
        try:
            if not grant.is_active:
                return Outcome.WITHDRAWN
            await self._content.thin.mark_written(inode, first, end)
            if end * BLOCK > inode.size:
                before, inode.size = inode.size, end * BLOCK
                inode.view.extension_sent(before, inode.size, inode.size)
                inode.content_version += 1
                grant.blocks = end
                volume.touch(inode)
                volume.journal.running.flush_first = volume.device.flushes + 1  # GFS-6
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            return Outcome.NOT_COVERED
        finally:
            volume.drop(inode, EX)
        return Outcome.WRITTEN


def _is_aligned(offset: int, size: int) -> bool:
    return size > 0 and offset >= 0 and not (offset | size) % BLOCK


def _may_write(inode: Inode, end: int) -> bool:
    """Returns whether a write up to block `end` leaves the mode alone, and needs no notification: the kernel has no
    pages, and its size is right as far as the write reaches."""
    if inode.paged_opens or inode.pages_dropped != inode.pages_used or inode.mode & (S_ISUID | S_ISGID):
        return False
    return not inode.flags & (PROTECTED | CAPABLE) and not inode.view.too_small_to_set(min(end * BLOCK, inode.size))
