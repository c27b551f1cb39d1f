"""The content of files: write, truncate, seek. `reading.py`, `freeing.py`, `thin.py` and `sharing.py` have the rest.

When a write returns, its blocks are allocated and its bytes are in the cache. They are written to the device later, but
before the commit that makes them reachable.

While a file is open for writing here, with O_WRONLY as well as with O_RDWR, its pages are cached under EX only. Then an
invalidation never has to wait for a page whose write waits for this node to get the glock back (see `Notifier`).
"""

from errno import EAGAIN, EFBIG, EINVAL, EIO, EISDIR, ENOBUFS, ENOSPC, ENXIO
from functools import partial
from typing import Any, Final, final

from corral.api.gfs import O_SYNC, RWF_APPEND, RWF_NOAPPEND, Notifier
from corral.base.time import Instant
from corral.base.world import Buffer
from corral.gfs.cache.data import FileData
from corral.gfs.cache.inode import S_ISGID, Inode
from corral.gfs.cache.kernel.outdated import OutdatedBytes, Span
from corral.gfs.cache.kernel.readpages import PART, ReadPages
from corral.gfs.cache.kernel.view import NO_SIZE
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX, IO, SH
from corral.gfs.ops.freeing import Freeing
from corral.gfs.ops.glimpses import Glimpses
from corral.gfs.ops.handles import Handles
from corral.gfs.ops.kernel.lostpages import LostPages
from corral.gfs.ops.kernel.promises import Promises
from corral.gfs.ops.protection import refuse_change, refuse_protected
from corral.gfs.ops.reading import Reading, is_awaited
from corral.gfs.ops.releases import Releases
from corral.gfs.ops.sharing import Sharing
from corral.gfs.ops.thin import Thin
from corral.gfs.space.allocation import Allocation
from corral.gfs.space.shortage import NO_ROOM, Shortage
from corral.gfs.space.superblocks import Superblocks
from corral.gfs.volume import Volume

SIZE_MAX: Final = 1 << 44  # bytes
PIECE_MIN: Final = 256  # The kernel divides a call after 256 pages or parts of pages, so after at least so many bytes.
ZERO_STEP: Final = 256  # reserved blocks that are filled with zeros at a time: 1 MiB
ZEROS: Final = bytes(BLOCK)

SEEK_DATA: Final = 3
SEEK_HOLE: Final = 4
S_ISUID: Final = 0o4000
S_IXGRP: Final = 0o010


@final
class Write:
    """One write request on its way through the steps of `Content.write`."""

    __slots__ = (
        "append", "came", "data", "direct", "failure", "from_cache", "inode", "length", "offset", "outdated",
        "outdated_end", "raises", "shortage", "size", "size_known", "spans", "version",
    )  # fmt: skip

    def __init__(self, inode: Inode, offset: int, data: Buffer, append: bool, from_cache: bool, direct: bool) -> None:
        self.inode: Final = inode
        self.offset: Final = offset  # where the kernel believes that it writes
        self.data: Final = data
        self.length: Final = len(data)
        self.append = append
        self.from_cache: Final = from_cache
        self.direct: Final = direct
        self.version: Final = inode.content_version  # when the request came
        self.size_known: Final = inode.view.likely_size()
        self.size = 0  # of the file before the write
        self.failure: OSError | None = None
        self.raises = False  # The kernel must know the size before the reply.
        self.outdated = -1  # The kernel's pages are outdated from this byte on,
        self.outdated_end = 0  # and up to this one. 0 is the end of the file.
        self.spans: list[Span] | None = None  # A mapping could write these outdated bytes back.
        self.came: Instant = 0  # This is set for a write that nothing may overtake.
        self.shortage: Shortage | None = None  # This is set once it has lacked space.

    @property
    def is_at_end(self) -> bool:
        return self.append or self.offset == self.inode.size

    def outdate(self, first: int) -> None:
        self.outdated = first if self.outdated < 0 else min(self.outdated, first)

    def begin_again(self) -> None:
        self.failure = None
        if self.direct:  # The kernel has been notified.
            self.raises, self.outdated, self.outdated_end, self.spans = False, -1, 0, None


@final
class Content:
    """Moves bytes between requests, the data cache and the blocks of files."""

    def __init__(
        self, volume: Volume, allocation: Allocation, handles: Handles, superblocks: Superblocks, glimpses: Glimpses,
        promises: Promises,
    ) -> None:  # fmt: skip
        self.volume: Final = volume
        self.allocation: Final = allocation
        self.handles: Final = handles
        self.promises: Final = promises
        self._cache: Final = volume.data
        self._dirty_limit: Final = volume.data.dirty_limit
        self._kernel: Final = volume.kernel
        self._changes: Final = volume.changes
        self.reading: Final = Reading(volume, handles, promises)
        self.sharing: Final = Sharing(allocation, superblocks)
        self.releases: Final = Releases(self.sharing)
        self.freeing: Final = Freeing(volume, allocation, self.sharing)
        self.thin: Final = Thin(allocation, self.freeing, superblocks)
        self.lost_pages: Final = LostPages(volume)
        self._shortage: tuple[type[OSError], int] = OSError, ENOSPC  # The last short write has ended with this error.
        # Bound once, because every write uses them.
        self._written: Final = glimpses.written
        self._handle: Final = handles.by_number.get
        self._try_hold_io: Final = volume.locks.try_hold_io
        self._drop: Final = volume.locks.drop

    # --- writing -----------------------------------------------------------------------------------------------------

    async def write(
        self, ino: int, handle: int, offset: int, data: Buffer, *, append: bool, from_cache: bool, kill_suidgid: bool,
        thread: int = 0,
    ) -> int:  # fmt: skip
        volume, found = self.volume, self._handle(handle)
        inode = found.inode if found is not None else volume.inodes.known(ino)
        write = Write(inode, offset, data, append, from_cache, found is not None and found.direct and not from_cache)
        if append or from_cache:
            write.came = volume.world.now()
        while True:
            try:
                await self._admit(write)
            except OSError as error:
                if from_cache:
                    self.lost_pages.add(inode, error)
                raise
            written = 0
            try:
                if (append or from_cache) and volume.must_throttle:
                    await volume.throttle()
                view, size = inode.view, inode.size
                write.size = size
                if (
                    thread
                    and offset != size
                    and (append or view.grown_from <= offset or size < offset <= view.size_max)
                ):
                    await self._learn_flags(write, ino, thread)
                if inode.flags & fmt.PROTECTED:
                    refuse_change(inode, adds=write.append)
                written = await (self._apply_pages(write) if from_cache else self._apply(write, handle))
                inode.mtime_ns = inode.ctime_ns = volume.world.wall_ns()
                if kill_suidgid:
                    clear_suidgid(inode)
                volume.touch(inode, times_only=not kill_suidgid)
                if inode.busy_from <= inode.mtime_ns:
                    self._written(inode)
            except OSError as error:
                self._note_failure(write, error)
            finally:
                # The pages are marked before another request can have the glock.
                key = _mark_outdated(inode, write.spans) if write.spans is not None else 0
                self._drop(inode.glock, EX)
                # This precedes the notifications, which may wait for the page of a write that waits for a thaw.
                self._changes.leave()
            shortage = write.shortage if write.shortage is not None and write.shortage.is_pending else None
            # The pages of a buffered write cannot be dropped before its reply, so its last attempt does that.
            if (write.outdated >= 0 or write.raises) and (write.direct or shortage is None):
                await self._notify(write, ino, key)
            if shortage is None:
                break
            write.begin_again()
            await shortage.pause()
        if write.failure is not None:
            raise write.failure
        if self._cache.should_write:
            self._cache.start_pass()
        if found is not None and found.sync:
            await volume.sync_inode(inode, data_only=found.flags & O_SYNC != O_SYNC)
        return written

    async def _admit(self, write: Write) -> None:
        """Waits until a write may change the file. On return it counts as a change under way, and holds the glock."""
        volume, changes, inode, direct = self.volume, self._changes, write.inode, write.direct
        if not write.from_cache:
            if self._kernel.is_crowded:
                raise OSError(ENOBUFS, "too many notifications wait for the kernel")
            if inode.filled is not None and not direct:
                inode.filled.add(write.offset, write.length)  # a mapping can change its pages while this request waits
        elif inode.filled is not None and not inode.filled.covers(write.offset, write.length):
            # Another node may have written there since. No msync or fsync has returned for this page, and the next one
            # reports the error.
            raise OSError(EIO, "a mapped page was written back after another node had got the file (GFS-12)")
        if changes.is_busy:
            await self._enter(write)
        else:
            changes.under_way += 1
        try:
            # Appends of one program come in their order, and a changed page comes while this node still has the file.
            # So these writes wait later, with the glock held, and nothing can overtake them.
            if not (write.append or write.from_cache):
                if not self._dirty_limit.admits(inode.number):
                    await self._dirty_limit.wait(inode.number, write.length)
                if volume.must_throttle:
                    await volume.throttle()
            if inode.view.sweeping and not direct and not write.from_cache:
                await self._kernel.sweeps[inode.number].admit(write.offset, write.length)
            if direct:  # It locks no page, so a hand-over serves it only while it waits for the end of a call.
                await volume.hold(inode, EX, IO if self._kernel.waits.serves_call(inode, write.is_at_end) else 0)
            elif not self._try_hold_io(inode.glock, EX):
                await volume.hold(inode, EX, IO)
            elif not inode.loaded:
                await volume.load_held(inode, EX)
        except BaseException:
            changes.leave()
            raise

    async def _learn_flags(self, write: Write, ino: int, thread: int) -> None:
        """Examines the caller's system call if its flags could change the place of the write (GFS-96). Raises
        EAGAIN for an asynchronous write that may be an append, and would replace bytes (GFS-202)."""
        view = write.inode.view
        in_doubt = view.may_hide_flag(write.offset, write.size, append=write.append)
        callers = self._kernel.callers if in_doubt and not write.from_cache else None
        if callers is not None:
            flags = await callers.write_flags(thread, ino, write.offset)
            signs = 0 if write.append else view.signs_of_append(thread, write.offset, flags, write.size_known)
            if signs >= 2 and write.offset < write.size:
                view.append_refused(thread, write.offset, write.length, direct=write.direct)
                write.raises = True
                raise OSError(EAGAIN, "another node has extended the file; submit the append again")
            # After a truncation an error would not help, because no notification lowers the kernel's size.
            write.append = not flags & RWF_NOAPPEND if write.append else bool(flags & RWF_APPEND) or signs == 3

    async def _apply(self, write: Write, handle: int) -> int:
        """Writes the bytes of a program's call, and notes what that outdates in the kernel. Returns their number."""
        inode, offset, length, size, direct = write.inode, write.offset, write.length, write.size, write.direct
        view, notifier = inode.view, self._kernel.notifier
        start = size if write.append else offset
        fitting = write.data if 0 <= start <= SIZE_MAX - length else _cut_at_limit(write.data, start)
        if inode.filled is not None and not direct:
            inode.filled.add(offset, length)  # The file may have been given up since the request came.
        late = inode.content_version != write.version
        drops = not direct or notifier is None or notifier.drops_overwritten
        outdated = view.write_begun(
            handle, offset, start, size, append=write.append, direct=direct, late=late, drops=drops
        )
        if outdated >= 0:
            write.outdate(outdated)
        written = await self._write_bytes(write, start, fitting) if length else 0
        if start == size:  # No request shows RWF_APPEND. A buffered call is also divided at the end of a page.
            view.request_served(is_last=length < PIECE_MIN and (direct or (offset + length) % BLOCK != 0))
        if inode.promised is not None and written and not inode.zero_dropper:
            self.promises.written(inode.promised, start, start + written, fills_pages=not direct)
        if written < length and direct:
            _expect_cut(write)  # The kernel makes EIO of a short write by io_uring or libaio.
            if not write.append and written < len(fitting):
                write.failure = self.shortage("for the rest")
        elif written < length:
            write.outdate(offset + written)
        if write.failure is None and written:
            view.extension_sent(size, inode.size, offset + written)
        if view.grown_from != NO_SIZE and start == offset:
            view.write_stayed(inode.size)
            if direct and not write.append and view.grown_from != NO_SIZE:
                write.raises = True  # Otherwise no later write would get a grant.
        if (direct or start != offset) and written and notifier is not None and inode.may_be_mapped():
            _expect_mapping(write, start, written, drops=drops)
        return written

    async def _apply_pages(self, write: Write) -> int:
        """Writes pages that were changed through a mapping. The kernel takes them for written unless there is an error.
        A mapping never extends a file, so what lies behind the end was cut off on another node."""
        inode, start = write.inode, write.offset
        end = start + len(_cut_at_limit(write.data, start))
        inode.view.page_written_back()
        if end > inode.size and inode.view.too_large(inode.size):
            end = inode.size
        promised = inode.promised
        if promised is not None:
            self.promises.begin_write_back(promised, start, end)
        try:
            for first, upto in [(start, end)] if inode.outdated is None else inode.outdated.valid(start, end):
                part = memoryview(write.data)[first - start : upto - start]
                if first < upto and await self._write_bytes(write, first, part) < upto - first:
                    raise self.shortage("on the device" if self._shortage[1] == ENOSPC else "within the quota")
                if promised is not None and first < upto and not inode.zero_dropper:
                    self.promises.written(promised, first, upto, fills_pages=False)
        finally:
            if promised is not None:
                promised.end_write_back()
        return write.length

    async def _write_bytes(self, write: Write, start: int, data: Buffer) -> int:
        """Calls `write_held`, and calls it again for the rest as long as `Shortage` expects space (GFS-186)."""
        volume, written = self.volume, 0
        while True:
            try:
                rest = memoryview(data)[written:] if written else data
                written += await self.write_held(write.inode, start + written, rest)
                if written == len(data):
                    return written
                failure = self.shortage("for the rest")
            except OSError as error:
                if error.errno not in NO_ROOM:
                    raise
                failure = error
            shortage = write.shortage or Shortage(volume, write.came or volume.world.now(), paged=not write.direct)
            write.shortage = shortage
            release = partial(self.sharing.release_parked, write.inode) if write.append or write.from_cache else None
            if not await shortage.goes_on_held(failure, release):
                break
        if not written:
            raise failure
        if shortage.is_pending:
            write.failure = failure  # This attempt gets no reply.
        self._shortage = type(failure), failure.errno or ENOSPC
        return written

    def shortage(self, where: str) -> OSError:
        """Returns the error that has ended the last short write."""
        kind, number = self._shortage
        return kind(number, f"no space left {where}")

    def _note_failure(self, write: Write, error: OSError) -> None:
        write.failure = error
        if write.direct:
            _expect_cut(write)
        else:
            write.outdate(write.offset)
        if write.from_cache:
            # The kernel keeps mapped pages whose write has failed as clean ones, with bytes that no other node sees.
            write.outdated_end = write.offset + write.length
            self.lost_pages.add(write.inode, error)

    async def _notify(self, write: Write, ino: int, key: int) -> None:
        """Drops the pages that a write has outdated, and raises the kernel's size. `key` is from `_mark_outdated`."""
        kernel, notifier, inode = self._kernel, self._kernel.notifier, write.inode
        if notifier is None:
            return
        drop = raising = None
        if write.outdated >= 0:
            first = write.outdated // BLOCK * BLOCK
            length = write.outdated_end - first if write.outdated_end else 0
            if key:
                drop = kernel.notify(inode, self._drop_marked(inode, notifier, first, length, key))
            else:
                drop = kernel.notify(inode, notifier.invalidate_inode(ino, first, length))
        if write.raises and inode.size:
            raising = kernel.raise_size(inode, drop)
        if drop is not None and write.direct:  # otherwise a page with written bytes may be locked until the reply
            # A read after this write returns the new bytes, also through pages and a size cached before.
            inode.view.size_hidden(write.size)
            try:
                await drop
            finally:
                inode.view.size_shown(inode.size)
        if raising is not None and write.direct:  # Otherwise it follows the drop, which waits for this reply.
            await raising

    def drop_read_pages(self, inode: Inode, pages: ReadPages, offset: int, end: int) -> Any:
        """Drops the pages around bytes that were written under a grant, as `KernelCaches.notify` does."""
        notifier = self._kernel.notifier
        assert notifier is not None
        key = _mark_outdated(inode, [(offset, end)])
        return self._kernel.notify(inode, self._drop_parts(inode, notifier, pages, pages.drop_begun(offset, end), key))

    async def _drop_parts(self, inode: Inode, notifier: Notifier, pages: ReadPages, parts: range, key: int) -> None:
        try:
            await self._drop_marked(inode, notifier, parts.start * PART, len(parts) * PART, key)
        finally:
            pages.drop_ended(parts)

    async def _drop_marked(self, inode: Inode, notifier: Notifier, first: int, length: int, key: int) -> None:
        """Drops pages, and removes the mark of their outdated bytes when none can be written back any more (GFS-94)."""
        try:
            await notifier.invalidate_inode(self._kernel.ino_of(inode.number), first, length)
            if not notifier.waits_for_writes:
                await notifier.requests_received()
                await self.volume.hold(inode, EX, IO)  # The copies of pages that have come are applied first.
                self.volume.drop(inode, EX)
        finally:
            assert inode.outdated is not None
            inode.outdated.remove(key)
            if inode.outdated.is_empty:
                inode.outdated = None

    async def _enter(self, write: Write) -> None:
        """Waits until a freeze lets this write begin. An older kernel's invalidation does not wait for the write of a
        mapped page. That write therefore keeps the glock while it waits, or it would come too late (GFS-12). An append
        that may continue a call goes on, until the freeze gives the file up (GFS-201)."""
        volume, notifier = self.volume, self._kernel.notifier
        inode, paged, from_cache = write.inode, not write.direct, write.from_cache
        keeps = from_cache and notifier is not None and not notifier.waits_for_writes and inode.glock.state == EX
        if keeps and not self._try_hold_io(inode.glock, EX):
            await volume.hold(inode, EX, IO)
        try:
            continues = write.is_at_end and not volume.locks.table.local and self._kernel.waits.serves_call(inode, True)
            urgent = from_cache or continues or (paged and is_awaited(inode))
            await self._changes.enter(inode.number, paged=paged, urgent=urgent)
        finally:
            if keeps:
                self._drop(inode.glock, EX)

    async def write_held(self, inode: Inode, start: int, data: Buffer) -> int:
        """Writes the bytes in as many steps as there are runs of blocks. Returns how many were written: fewer than
        `data` has if the filesystem or a quota is full after the first step."""
        if not inode.is_regular:
            raise OSError(EINVAL, "not a regular file")
        await self.before_change(inode)
        end = start + len(data)
        if inode.extents is None:
            if end <= fmt.PAYLOAD:
                self._write_stuffed(inode, start, data)
                return len(data)
            await self.unstuff(inode)
        if end > inode.size - inode.size % BLOCK:
            await self._settle_end(inode)
        if start > inode.size:
            await self.zero_tail(inode, start)
        assert inode.extents is not None
        if not inode.extents.is_loaded(start // BLOCK, (end - 1) // BLOCK + 1):  # most writes then need no coroutine
            await self.volume.load_extents(inode.extents, start // BLOCK, (end - 1) // BLOCK + 1)
        cache = self.volume.data_of(inode)
        view = memoryview(data)
        at = start
        try:
            while at < end:
                first = at // BLOCK
                logical, physical, count = inode.extents.runs(first, (end - 1) // BLOCK - first + 1)[0]
                upto = min(end, (logical + count) * BLOCK)
                if inode.family and inode.extents.is_shared(first):
                    upto = await self.sharing.take_for_write(inode, at, upto)
                elif physical:
                    await self._fill_edges(inode, cache, at, upto)
                elif inode.extents.find(first)[1]:
                    await self.thin.take_for_write(inode, first, first + count)
                else:
                    if inode.zero_dropper:
                        upto, is_zero = _first_run(view[at - start : upto - start], at)
                        if is_zero:
                            inode.has_unpromised = True
                            at = upto
                            continue
                    upto = await self.allocate(inode, at, upto)
                cache.put(at, view[at - start : upto - start], dirty=True)
                at = upto
        except OSError as error:
            if error.errno not in NO_ROOM or at == start:
                raise
            self._shortage = type(error), error.errno
        finally:
            # The size changes after the last step, so that a commit between two steps contains no part of an append.
            if at > max(start, inode.size):
                inode.size = at
                self.volume.touch(inode)
        return at - start

    async def before_change(self, inode: Inode, *, keeps_grant: bool = False) -> None:
        """Prepares a change of the content or the size. Waits for room, because any number of writes may have found
        room and then waited for the glock. A read-ahead under way becomes invalid. A truncation that was interrupted is
        completed first, so that the bytes it cuts off cannot come back. The file's grant is withdrawn (GFS-38),
        unless the change leaves all blocks of the file where they are, and does not use the cache."""
        if inode.grant is not None and not keeps_grant:
            await self.volume.grants.withdraw(inode.number)
        if not self._dirty_limit.has_room(inode.number):
            await self._wait_room(inode)
        inode.content_version += 1
        if inode.flags & fmt.CAPABLE:  # The capabilities were given to the former content.
            inode.flags &= ~fmt.CAPABLE
            self.volume.touch(inode)
        if inode.flags & fmt.TRUNCATING:
            await self.freeing.free_blocks(inode, (inode.size + BLOCK - 1) // BLOCK)

    async def _wait_room(self, inode: Inode) -> None:
        """Waits for room for dirty data. The caller holds the glock, and adds at most about ZERO_STEP blocks."""
        await self._dirty_limit.wait(inode.number, ZERO_STEP * BLOCK, first=True)
        self.volume.refuse()

    def _write_stuffed(self, inode: Inode, start: int, data: Buffer) -> None:
        payload = inode.payload
        end = start + len(data)
        if len(payload) < end:
            payload.extend(bytes(end - len(payload)))
        payload[start:end] = data
        if end > inode.size:
            inode.size = end
        self.volume.touch(inode)

    async def _settle_end(self, inode: Inode) -> None:
        """Commits a recent truncation before the last block is written. The bytes that a truncation cut off this block
        belong to the file until the truncation is committed, and a crash brings them back. A write in place would
        replace them by zeros (GFS-14)."""
        journal = self.volume.journal
        if inode.truncated_in > journal.durable:
            await journal.commit()

    async def can_grow(self, inode: Inode, block: int) -> bool:
        """Returns whether the file can grow to this block without zeros being written behind its present end."""
        if inode.extents is None or inode.size % BLOCK:
            return False
        return await self.next_block(inode, inode.size // BLOCK, block, mapped=True) is None

    async def zero_tail(self, inode: Inode, upto: int) -> None:
        """Writes zeros behind the end of the file before it grows to byte `upto` without new data: into the last block,
        and into the written blocks that lie there. After a crash, these blocks may contain bytes of an
        extension that was never committed."""
        await self._settle_end(inode)
        volume, extents, size = self.volume, inode.extents, inode.size
        assert extents is not None
        cache = volume.data_of(inode)
        block, end_block = size // BLOCK, (upto + BLOCK - 1) // BLOCK
        if inode.family:
            await self.sharing.unshare(inode, block, end_block)
        if size % BLOCK:
            mapped, _ = await volume.run_end(extents, block)
            if mapped:
                if cache.missing(block, 1):
                    await self.reading.fetch(inode, cache, [(block, 1)])
                cache.mark_dirty(block)
            block += 1
        while block < end_block:
            mapped, end = await volume.run_end(extents, block)
            if mapped:
                end = min(end, end_block, block + ZERO_STEP)
                if not self._dirty_limit.has_room(inode.number):
                    await self._wait_room(inode)
                cache.put(block * BLOCK, bytes((end - block) * BLOCK), dirty=True)
            block = end

    async def _fill_edges(self, inode: Inode, cache: FileData, at: int, upto: int) -> None:
        """Reads the allocated blocks that will be overwritten only in part. All of them must be in memory at the same
        moment, and while one is read, another may be dropped to make room."""
        edges = {at // BLOCK} if at % BLOCK else set()
        if upto % BLOCK:
            edges.add(upto // BLOCK)
        while missing := [(block, 1) for block in sorted(edges) if cache.missing(block, 1)]:
            await self.reading.fetch(inode, cache, missing)

    async def allocate(self, inode: Inode, at: int, upto: int) -> int:
        """Allocates blocks for the hole at `at`, as many as one run gives. The caller has loaded the extents there.
        Returns the end of the range that the caller may fill. The caller fills it without waiting, so no block is
        mapped without its content (GFS-6)."""
        extents = inode.extents
        assert extents is not None
        first = at // BLOCK
        want = (upto - 1) // BLOCK - first + 1
        last = extents.last
        goal = inode.goal_data
        if last is not None and last[0] + last[2] <= first:
            goal = last[1] + last[2]
        need, near = 1 + extents.insert_cost, goal or inode.number
        space = self.allocation.space_nowait(need, near, inode)
        if space is None:
            space = await self.allocation.space(need, near, inode)
        try:
            spare = extents.insert_cost
            number, count = space.allocate(min(want, space.available - spare), goal)
            extents.insert(space, first, number, count)
            inode.goal_data = number + count
            self.volume.touch(inode)
        finally:
            space.done()
        return min(upto, (first + count) * BLOCK)

    async def unstuff(self, inode: Inode) -> None:
        """Moves the content from the dinode to a block of its own."""
        extents = ExtentTree(inode.number, inode.glock, inode.stamp)
        if inode.size:
            space = await self.allocation.space(1, inode.goal_data or inode.number, inode)
            try:
                number, _ = space.allocate(1, inode.goal_data)
                extents.insert(space, 0, number, 1)
                inode.goal_data = number + 1
                cache = self.volume.data_of(inode)
                cache.put(0, bytes(inode.payload[: inode.size]).ljust(BLOCK, b"\0"), dirty=True)
                # In the same step, because a write-back pass needs the extents of dirty data.
                self._become_extents(inode, extents)
            finally:
                space.done()
        else:
            self._become_extents(inode, extents)

    def _become_extents(self, inode: Inode, extents: ExtentTree) -> None:
        inode.extents = extents
        inode.payload = bytearray()
        inode.flags &= ~fmt.STUFFED
        self.volume.touch(inode)

    # --- size --------------------------------------------------------------------------------------------------------

    async def set_size(self, inode: Inode, size: int) -> None:
        volume = self.volume
        await volume.throttle()
        # The flag IO is needed, because the kernel writes back no page of this file before it has the reply, and an
        # invalidation waits for the page.
        await volume.hold(inode, EX, IO)
        while inode.view.raising:
            # A notification with the old size may be under way. Wait for it, because the kernel would apply it after
            # the truncation.
            volume.drop(inode, EX)
            await self._kernel.size_raised(inode)
            await volume.hold(inode, EX, IO)
        try:
            if inode.is_directory:
                raise OSError(EISDIR, "is a directory")
            if not inode.is_regular:
                raise OSError(EINVAL, "not a regular file")
            if not 0 <= size <= SIZE_MAX:
                raise OSError(EFBIG, "file too large")
            refuse_protected(inode)
            before = inode.size
            inode.view.truncation_begun()  # without waiting since the loop above
            flags = inode.flags
            await self.before_change(inode)
            if size == inode.size:
                if flags & fmt.CAPABLE and self.handles.is_copied_up(inode):
                    inode.flags |= fmt.CAPABLE
                await self.free_behind(inode, (size + BLOCK - 1) // BLOCK)
            elif inode.extents is None and size <= fmt.PAYLOAD:
                del inode.payload[size:]
                inode.size = size
            elif size > inode.size:
                if inode.extents is None:
                    await self.unstuff(inode)
                await self.zero_tail(inode, size)
                inode.size = size
            else:
                await self.shrink(inode, size)
            inode.view.truncation_sent(before, size, writers=inode.write_opens > 0)
            inode.mtime_ns = inode.ctime_ns = volume.world.wall_ns()
            volume.touch(inode)
        finally:
            volume.drop(inode, EX)

    async def free_behind(self, inode: Inode, end_block: int) -> None:
        """Frees the blocks from `end_block` on, which lie behind the end of the file."""
        if inode.extents is not None:
            self.volume.data_of(inode).cut(end_block)
            await self.freeing.free_blocks(inode, end_block)

    async def shrink(self, inode: Inode, size: int) -> None:
        """Sets the new end, with zeros behind it in memory; then frees the blocks step by step. TRUNCATING marks an
        inode with blocks still to be freed."""
        assert inode.extents is not None
        cache = self.volume.data_of(inode)
        end_block = (size + BLOCK - 1) // BLOCK
        await self.volume.load_rest(inode.extents, max(0, end_block - 1))  # damage then changes nothing
        if inode.family:
            await self.sharing.prepare_cut(inode, end_block)
        if size % BLOCK:
            # On the device, the rest of the last block stays as it was: until the commit, it belongs to the file.
            while cache.is_dirty(size // BLOCK):
                await self._cache.write_clean(cache)
            if not cache.missing(size // BLOCK, 1):
                cache.put(size, bytes(BLOCK - size % BLOCK), dirty=False)
        cache.cut(end_block)
        inode.view.shrunk(inode.size, size)
        inode.size = size
        inode.flags |= fmt.TRUNCATING
        self.volume.touch(inode)
        if size % BLOCK:
            inode.truncated_in = inode.transaction
        await self.freeing.free_blocks(inode, end_block)

    # --- holes -------------------------------------------------------------------------------------------------------

    async def seek(self, ino: int, handle: int, offset: int, whence: int) -> int:
        inode = self.handles.inode_of(ino, handle)
        if inode.may_be_mapped():
            await self._kernel.take_mapped(inode, offset)
        await self.volume.hold(inode, SH)
        try:
            if whence not in (SEEK_DATA, SEEK_HOLE):
                raise OSError(EINVAL, "only SEEK_DATA and SEEK_HOLE come here")
            if not 0 <= offset < inode.size:
                raise OSError(ENXIO, "beyond the end of the file")
            if inode.extents is None:
                return offset if whence == SEEK_DATA else inode.size
            total = (inode.size + BLOCK - 1) // BLOCK
            found = await self.next_block(inode, offset // BLOCK, total, mapped=whence == SEEK_DATA)
            if found is not None:
                return max(offset, found * BLOCK)
            if whence == SEEK_HOLE:
                return inode.size
            raise OSError(ENXIO, "no data behind this offset")
        finally:
            self.volume.drop(inode, SH)

    async def next_block(self, inode: Inode, first: int, total: int, *, mapped: bool) -> int | None:
        """The first of the blocks [first, total) that has data, or that is a hole. It looks no further than it must,
        because a program that copies a sparse file calls this for each extent."""
        extents = inode.extents
        assert extents is not None
        while first < total:
            found, end = await self.volume.run_end(extents, first)
            if found == mapped:
                return first
            first = end
        return None


def _cut_at_limit(data: Buffer, start: int) -> Buffer:
    """Returns the part of a write that lies within the largest file. Raises EFBIG if that is nothing."""
    if start + min(1, len(data)) > SIZE_MAX or start < 0:
        raise OSError(EFBIG, "file too large")
    return memoryview(data)[: SIZE_MAX - start]


def _first_run(data: memoryview, offset: int) -> tuple[int, bool]:
    """Divides a write at the borders of blocks. Returns the end of its first parts that all have only zeros, or of
    which none has, and which of both is the case."""
    at = BLOCK - offset % BLOCK
    is_zero = ZEROS.startswith(data[:at])
    while at < len(data) and ZEROS.startswith(data[at : at + BLOCK]) == is_zero:
        at += BLOCK
    return offset + min(at, len(data)), is_zero


def _expect_cut(write: Write) -> None:
    """After a failed direct write of io_uring or libaio, the kernel cuts the file to the size that it knows. So it must
    know the size, which rises only after the last request of a call, and no other node may append first (GFS-201)."""
    write.raises = True
    write.inode.view.request_served(is_last=False)


def _expect_mapping(write: Write, start: int, written: int, *, drops: bool) -> None:
    """Notes the bytes that a mapping could undo after a write that the kernel's pages lack. Where the kernel drops
    these pages itself, it does so after the reply, and first writes the changed ones back."""
    inode = write.inode
    if write.outdated < 0 and not write.append and (inode.view.reader or (inode.mappable and not drops)):
        write.outdated, write.outdated_end = start, start + written
    if write.outdated >= 0:
        write.spans = [(start, start + written)]
        if not write.direct:  # The kernel has copied the bytes of this append to the wrong place.
            write.spans.append((write.offset, write.offset + written))


def _mark_outdated(inode: Inode, spans: list[Span]) -> int:
    if inode.outdated is None:
        inode.outdated = OutdatedBytes()
    return inode.outdated.add(spans)


def clear_suidgid(inode: Inode) -> None:
    """Clears the setuid and setgid bits after chown, or after a write by a process without the privilege. Directories
    keep both bits."""
    if not inode.is_directory:
        inode.mode &= ~S_ISUID
        if inode.mode & S_IXGRP:
            inode.mode &= ~S_ISGID
