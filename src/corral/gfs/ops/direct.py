"""Reads and writes of files that were opened with O_DIRECT (docs/internals/design/direct.md).

A request holds the glock only to find its blocks and to make the file's grant. Its transfer then runs under that grant,
beside any number of others. A server may use the grant for later requests without calling the filesystem.

A write goes piece by piece. A piece either has shared blocks, which it copies (copies.py), or has none. It reads what
it leaves unchanged of its blocks, or takes zeros for that, and has their range alone meanwhile.

A write that no grant can cover goes through the data cache, as the writes of other files do, and is written back at
once. That is an append, an extension of the file by a part of a block, and any write beside a buffered writer.

  GFS-40  A write with O_DIRECT has reached the device when it returns.
"""

from collections.abc import Callable, Coroutine, Sequence
from enum import Enum, auto
from errno import EIO, ENOSPC
from typing import Any, Final, final

from corral.api.gfs import O_DIRECT, O_SYNC
from corral.base.world import Buffer
from corral.gfs.cache.grants import BlockRange, Grant
from corral.gfs.cache.inode import S_ISGID, Inode
from corral.gfs.disk.extentnode import Extent
from corral.gfs.disk.format import BLOCK, CAPABLE, PROTECTED, TRUNCATING
from corral.gfs.locking.glock import EX, SH
from corral.gfs.ops.content import S_ISUID, SIZE_MAX, Content
from corral.gfs.ops.copies import UNIT, Copies, Copy
from corral.gfs.ops.handles import OpenHandle
from corral.gfs.ops.reading import cut_to, read_runs
from corral.gfs.space.quota.errors import DirectoryFull
from corral.gfs.space.shortage import NO_ROOM

TRIES: Final = 4  # After so many attempts at one piece, a write goes through the cache.


class Outcome(Enum):
    """The result of an attempt to write a piece under a grant."""

    WRITTEN = auto()
    WITHDRAWN = auto()
    NOT_COVERED = auto()
    HAS_PAGES = auto()  # The kernel must first drop the pages that were read before the grant.


@final
class Piece:
    """The bytes [offset, upto) of a write, which are written under one grant, as the blocks [first, end)."""

    def __init__(self, inode: Inode, offset: int, upto: int) -> None:
        self.inode: Final = inode
        self.offset: Final = offset
        self.upto = upto
        self.first = self.end = 0
        self.grant: Grant | None = None  # This is set while `entry` is in its table.
        self.entry: Final = BlockRange()
        self.sources: list[Extent] = []  # These written blocks have bytes that the piece keeps.
        self.targets: list[Extent] = []
        self.copy: Copy | None = None
        self.converts = False  # The targets must be marked as written, or they extend the file.
        self.is_under_way = False

    def close(self) -> None:
        """Gives the range and the blocks of a copy back, unless the device still has the transfer."""
        if self.grant is not None and not self.is_under_way:
            if self.copy is not None:
                self.copy.aside.put_back()
            self.grant.leave(self.entry)
            self.grant = None


@final
class Direct:
    """Receives all reads and writes, and passes those of files without O_DIRECT on."""

    def __init__(self, content: Content) -> None:
        self._content: Final = content
        self._reading: Final = content.reading
        self._copies: Final = Copies(content.sharing)
        self._volume: Final = content.volume
        self._grants: Final = content.volume.grants
        self._handles: Final = content.handles.by_number
        self._queue: Final = content.volume.device_queue
        self._grants.set_times = self._set_times

    def read(
        self, ino: int, handle: int, offset: int, size: int, *, paged: bool = False
    ) -> Coroutine[Any, Any, Sequence[Buffer]]:
        found = self._handles.get(handle)
        if found is None or not found.flags & O_DIRECT or paged or offset < 0 or size <= 0:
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

    # --- for the direct loop -----------------------------------------------------------------------------------------

    def needs_only_a_flush(self, grant: Grant) -> bool:
        """Returns whether an fdatasync of this file is one flush of the device (GFS-52)."""
        volume = self._volume
        inode = volume.inodes.by_number[grant.number]
        return inode.metadata_transaction <= volume.journal.durable and (inode.data is None or inode.data.is_clean)

    def _set_times(self, number: int) -> bool:
        """Sets the times of a file whose grant has allowed a write. That needs no hold and no gate, because a demotion
        and a freeze withdraw the grant first."""
        volume = self._volume
        if volume.refusal is not None or volume.journal.is_overfull:
            return False
        inode = volume.inodes.by_number[number]
        inode.mtime_ns = inode.ctime_ns = volume.world.wall_ns()
        volume.touch(inode, times_only=True)
        return True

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

    def begin_copy(self, grant: Grant, entry: BlockRange, offset: int, size: int) -> Copy | None:
        """Begins a write to shared blocks. Returns None if it needs the filesystem (`Copies.begin_nowait`)."""
        volume = self._volume
        inode = volume.inodes.by_number[grant.number] if grant.allows(offset, size, True) else None
        if inode is None or not inode.family or volume.changes.is_busy:
            return None
        return self._copies.begin_nowait(inode, grant, entry, offset, size)

    def end_copy(self, copy: Copy, ended: Callable[[bool | OSError], None]) -> bool:
        """Lets a copy be remapped whose data is on the device. Returns False if the write must be repeated."""
        if self._volume.changes.is_busy or not copy.is_wanted:
            return False
        self._copies.remap_later(copy, ended)
        return True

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
                inode.grant = grants.grant(inode.number, extents, inode.size, handle)
                inode.grant.knows_pages |= inode.pages_dropped == inode.pages_used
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

    async def _wait_for(self, other: BlockRange) -> None:
        """Waits until a range has left its table. The caller holds no glock, because that request may need one."""
        left = self._volume.world.future()
        other.waiters.append(left)
        await left

    # --- reading -----------------------------------------------------------------------------------------------------

    async def _read(self, ino: int, handle: int, inode: Inode, offset: int, size: int) -> Sequence[Buffer]:
        volume, first, end = self._volume, offset // BLOCK, (offset + size + BLOCK - 1) // BLOCK
        while True:
            await volume.hold(inode, SH)
            try:
                grant = await self._grant(inode, handle, first, end) if offset + size <= inode.size else None
            finally:
                volume.drop(inode, SH)
            other = None if grant is None else grant.excluding(first, end)
            if other is None:
                break
            await self._wait_for(other)
        parts = await self._read_granted(grant, first, end) if grant is not None and grant.is_active else None
        if parts is None:
            return await self._reading.read(ino, handle, offset, size)
        return cut_to(parts, offset % BLOCK, size)

    async def _read_granted(self, grant: Grant, first: int, end: int) -> list[memoryview] | None:
        """Returns None if the grant is withdrawn before the transfer begins."""
        entry, size, runs = BlockRange(), (end - first) * BLOCK, grant.extents.runs(first, end - first)
        if not any(physical for _, physical, _ in runs):
            return [memoryview(bytes(size))]
        grant.enter(entry, first, end, is_exclusive=False)
        try:
            if not await self._begin(grant, size):
                return None
            try:
                return await read_runs(self._volume.device, runs)
            finally:
                self._end(grant, size)
        finally:
            grant.leave(entry)

    # --- writing -----------------------------------------------------------------------------------------------------

    async def _write(
        self, ino: int, handle: int, found: OpenHandle, offset: int, data: Buffer, append: bool, kill_suidgid: bool,
        thread: int,
    ) -> int:  # fmt: skip
        inode = found.inode
        fits = not append and 0 <= offset < offset + len(data) <= SIZE_MAX
        if fits and await self._write_granted(inode, handle, offset, bytes(data)):
            if found.sync:
                await self._volume.sync_inode(inode, data_only=found.flags & O_SYNC != O_SYNC)
            return len(data)
        try:
            written = await self._content.write(
                ino, handle, offset, data, append=append, from_cache=False, kill_suidgid=kill_suidgid, thread=thread
            )
        except DirectoryFull as error:
            raise error.as_full_disk() from None
        await self._write_back(inode)
        return written

    async def _write_back(self, inode: Inode) -> None:
        """Brings a write that went through the cache to the device. A hand-over may have done that already."""
        if inode.data is not None and not inode.data.is_clean:
            await self._volume.data.write_dirty(inode.data)
        elif inode.loaded and inode.extents is None:
            await self._volume.journal.commit()  # The content lies in the dinode.

    async def _write_granted(self, inode: Inode, handle: int, offset: int, data: bytes) -> bool:
        """Returns False if the write must go through the cache, which it may do after some of its pieces."""
        at, end, tries = offset, offset + len(data), TRIES
        while at < end and tries and not inode.paged_writers and not inode.mappable:
            piece = Piece(inode, at, end)
            with await self._volume.changes.enter(inode.number):
                try:
                    outcome = await self._write_piece(piece, handle, memoryview(data)[at - offset :])
                finally:
                    grant = piece.grant
                    piece.close()
            if outcome is Outcome.NOT_COVERED:
                break
            if outcome is Outcome.HAS_PAGES:
                await self._drop_all_pages(inode)
            if outcome is Outcome.WRITTEN and grant is not None and await self._drop_pages(grant, piece):
                at, tries = piece.upto, TRIES
            else:  # A write through the cache withdraws the grant of others, which would then follow it there.
                tries -= 1
        return at == end

    async def _drop_all_pages(self, inode: Inode) -> None:
        """Drops the pages that were read before the present grant, which notes all later reads."""
        volume, notifier = self._volume, self._volume.kernel.notifier
        grant, used = inode.grant, inode.pages_used
        if notifier is not None:
            await volume.hold(inode, EX)
            dropped = volume.kernel.notify(inode, notifier.invalidate_inode(volume.kernel.ino_of(inode.number)))
            volume.drop(inode, EX)
            await dropped
        inode.pages_dropped = max(inode.pages_dropped, used)
        if grant is not None:
            grant.knows_pages = True

    async def _drop_pages(self, grant: Grant, piece: Piece) -> bool:
        """Drops the pages that a written piece has outdated (GFS-142). Returns False if the grant has ended before,
        because a mapping may then have written such a page back."""
        volume, inode, pages = self._volume, piece.inode, grant.pages
        if pages is None or not pages.overlaps(piece.offset, piece.upto):
            return True
        await volume.hold(inode, EX)
        try:
            if not grant.is_active:
                return False
            grant.pages_read(piece.offset, piece.upto)  # Each of its parts counts as read during the drop (FUSE-40).
            dropped = self._content.drop_read_pages(inode, pages, piece.offset, piece.upto)
        finally:
            volume.drop(inode, EX)
        await dropped
        return True

    async def _write_piece(self, piece: Piece, handle: int, data: memoryview) -> Outcome:
        """Writes the start of `data`, and sets `piece.upto` to its end. The caller closes the piece."""
        volume, thin, inode = self._volume, self._content.thin, piece.inode
        if not thin.enabled:
            await thin.enable()
        while True:
            if volume.must_throttle:
                await volume.throttle()
            await volume.hold(inode, EX)
            try:
                obstacle = await self._prepare(piece, handle)
            except OSError as error:
                if error.errno not in NO_ROOM:
                    raise
                return Outcome.NOT_COVERED
            finally:
                volume.drop(inode, EX)
            if obstacle is None:
                break
            if isinstance(obstacle, Outcome):
                return obstacle
            await self._wait_for(obstacle)
        grant = piece.grant
        assert grant is not None
        if not await self._begin(grant, (piece.end - piece.first) * BLOCK):
            return Outcome.WITHDRAWN
        await self._transfer(grant, piece, data[: piece.upto - piece.offset])
        try:
            if piece.copy is not None:
                return Outcome.WRITTEN if await self._copies.remap(piece.copy) else Outcome.WITHDRAWN
            return await self._convert(grant, piece) if piece.converts else Outcome.WRITTEN
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            return Outcome.NOT_COVERED

    async def _prepare(self, piece: Piece, handle: int) -> Outcome | BlockRange | None:
        """Enters the range of a piece and finds its blocks, under the glock. Returns None, the reason why it cannot be
        written, or a range for which it must wait. Raises ENOSPC."""
        inode = piece.inode
        first, end = piece.offset // BLOCK, (piece.upto + BLOCK - 1) // BLOCK
        # The direct loop would not notice an append at an old size, so no write gets a grant before that is over.
        if inode.view.grown_from < inode.size or inode.size < piece.offset <= inode.view.size_max:
            return Outcome.NOT_COVERED
        if not _may_write(inode, piece.upto) or (piece.upto > inode.size and not await self._may_extend(piece)):
            return Outcome.NOT_COVERED
        grant = await self._grant(inode, handle, first, end)
        if grant is None:
            return Outcome.NOT_COVERED
        if piece.grant is not None and piece.grant is not grant:
            return Outcome.WITHDRAWN
        if not grant.knows_pages:
            return Outcome.HAS_PAGES
        is_shared = bool(inode.family) and grant.extents.is_shared(first)
        is_shared = is_shared and not await self._content.sharing.take_if_last(inode, first)
        if is_shared:  # GFS-67
            first, end = self._copies.units(inode, first, end)
        elif inode.family:
            end = grant.extents.first_shared(first, end)
        piece.first, piece.end, piece.upto = first, end, min(piece.upto, end * BLOCK)
        if is_shared and piece.upto > inode.size:
            return Outcome.NOT_COVERED
        other = _enter(grant, piece, is_exclusive=is_shared or bool((piece.offset | piece.upto) % BLOCK))
        if other is not None:
            return other
        await self._find_blocks(grant, piece, is_shared=is_shared)
        if not piece.targets or not _may_write(inode, piece.upto):
            return Outcome.NOT_COVERED
        if not grant.is_active:
            return Outcome.WITHDRAWN
        self._allow_writes(inode, grant)
        return None

    async def _may_extend(self, piece: Piece) -> bool:
        if (piece.offset | piece.upto) % BLOCK:
            return False
        return await self._content.can_grow(piece.inode, piece.offset // BLOCK)

    async def _find_blocks(self, grant: Grant, piece: Piece, *, is_shared: bool) -> None:
        """Sets the sources and the targets of a piece. It allocates holes, and gets no targets if that is
        impossible."""
        inode, extents, first, count = piece.inode, grant.extents, piece.first, piece.end - piece.first
        head, tail = (piece.offset + BLOCK - 1) // BLOCK, piece.upto // BLOCK
        kept = [(first, head - first), (tail, piece.end - tail)]
        if first < head and tail < piece.end and count <= UNIT:
            kept = [(first, count)]
        piece.sources = [run for start, length in kept if length for run in extents.runs(start, length) if run[1]]
        if is_shared:
            piece.copy = await self._copies.begin(inode, grant, piece.entry, first, piece.end)
            piece.targets = [] if piece.copy is None else [(first, piece.copy.aside.place, count)]
            return
        piece.targets = extents.runs(first, count)
        piece.converts = piece.upto > inode.size
        if not all(physical for _, physical, _ in piece.targets):
            thin = self._content.thin
            piece.targets, piece.converts = await thin.fill(inode, first, piece.end) if thin.enabled else [], True

    def _allow_writes(self, inode: Inode, grant: Grant) -> None:
        volume = self._volume
        if not grant.was_writable:
            inode.content_version += 1  # This voids a read-ahead.
            if inode.data is not None:
                inode.data.drop_all()
        inode.mtime_ns = inode.ctime_ns = volume.world.wall_ns()
        volume.touch(inode, times_only=True)
        self._grants.allow_writes(grant)

    async def _transfer(self, grant: Grant, piece: Piece, data: memoryview) -> None:
        """Carries out a write that has begun. It has a task of its own, because the device also finishes the write of a
        caller that is cancelled, and the grant must be drained only then."""
        world, size = self._volume.world, (piece.end - piece.first) * BLOCK
        ended = world.future()

        async def write() -> None:
            failure = None
            try:
                content = data if len(data) == size else await self._whole_blocks(piece, data)
                for logical, physical, count in piece.targets:
                    at = (logical - piece.first) * BLOCK
                    await self._volume.device.write(physical, [content[at : at + count * BLOCK]])
            except OSError as error:
                failure = OSError(ENOSPC if error.errno == ENOSPC else EIO, error.strerror)
            self._end(grant, size)
            piece.is_under_way = False
            if ended.done():
                piece.close()
            else:
                ended.set_result(failure)

        piece.is_under_way = True
        world.spawn(write(), "gfs: write directly")
        failure: OSError | None = await ended
        if failure is not None:
            raise failure

    async def _whole_blocks(self, piece: Piece, data: memoryview) -> memoryview:
        """Returns the new content of the blocks of a piece."""
        size, sources = (piece.end - piece.first) * BLOCK, piece.sources
        found = await self._volume.device.read_runs([(physical, count) for _, physical, count in sources])
        content = found[0] if len(found) == 1 and len(found[0]) == size else bytearray(size)
        for index, blocks in enumerate(found):
            if blocks is not content:
                at = (sources[index][0] - piece.first) * BLOCK
                content[at : at + len(blocks)] = blocks
        view, at = memoryview(content), piece.offset - piece.first * BLOCK
        view[at : at + len(data)] = data
        return view

    async def _convert(self, grant: Grant, piece: Piece) -> Outcome:
        """Marks blocks as written and extends the file to them, after their data has reached the device. If the grant
        has ended since, the file may have other blocks there. Raises ENOSPC."""
        volume, inode = self._volume, piece.inode
        if volume.must_throttle:
            await volume.throttle()
        await volume.hold(inode, EX)
        try:
            if not grant.is_active:
                return Outcome.WITHDRAWN
            await self._content.thin.mark_written(inode, piece.first, piece.end)
            if piece.upto > inode.size:
                before, inode.size = inode.size, piece.upto
                inode.view.extension_sent(before, inode.size, inode.size)
                inode.view.request_served(is_last=False)  # The call may have RWF_APPEND (GFS-201).
                inode.content_version += 1
                grant.size = inode.size
                volume.touch(inode)
                volume.journal.running.flush_first = volume.device.flushes + 1  # GFS-6
        finally:
            volume.drop(inode, EX)
        return Outcome.WRITTEN


def _enter(grant: Grant, piece: Piece, *, is_exclusive: bool) -> BlockRange | None:
    """Enters the range of a piece, or returns a range for which it must wait first. An exclusive range stays in the
    table while it waits, so that later requests cannot keep it waiting. A piece can have grown meanwhile, because a
    prepared clone merges shared extents."""
    if piece.grant is not None and (piece.first < piece.entry.first or piece.end > piece.entry.end):
        grant.leave(piece.entry)
        piece.grant = None
    if piece.grant is None:
        other = grant.excluding(piece.first, piece.end)
        if other is not None:
            return other
        grant.enter(piece.entry, piece.first, piece.end, is_exclusive=is_exclusive)
        piece.grant = grant
    return grant.overlapping(piece.entry.first, piece.entry.end, piece.entry) if is_exclusive else None


def _may_write(inode: Inode, upto: int) -> bool:
    """Returns whether a write up to this byte leaves the mode alone, no buffered write can fill pages beside it, and
    the kernel's size is right as far as the write reaches."""
    if inode.paged_writers or inode.mode & (S_ISUID | S_ISGID):
        return False
    return not inode.flags & (PROTECTED | CAPABLE) and not inode.view.too_small_to_set(min(upto, inode.size))
