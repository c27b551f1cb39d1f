"""Reading files: from the data cache of the mount, or from the device, with read-ahead.

While a grant lets direct writes pass the cache, each read goes to the device (GFS-39). It holds the glock meanwhile, so
no block of the file moves.
"""

from errno import EISDIR
from typing import Final, final

from corral.gfs.cache.data import FileData
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.device import Device
from corral.gfs.disk.extentnode import Extent
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX, IDLE, SH
from corral.gfs.ops.handles import Handles
from corral.gfs.ops.kernel.sizedreads import SizedReads
from corral.gfs.volume import Volume

READ_AHEAD: Final = 256  # blocks: 1 MiB
STREAM_MIN: Final = 64 << 10  # A read of so many bytes before the end of a file is probably followed by another.

_NOTHING: Final[list[memoryview]] = []


@final
class Reading:
    def __init__(self, volume: Volume, handles: Handles) -> None:
        self.volume: Final = volume
        self._cache: Final = volume.data
        self._kernel: Final = volume.kernel
        self._sized_reads: Final = SizedReads(volume)
        # Bound once, because every read uses them.
        self._handle: Final = handles.by_number.get
        self._try_hold_io: Final = volume.locks.try_hold_io
        self._drop: Final = volume.locks.drop

    async def read(self, ino: int, handle: int, offset: int, size: int, *, paged: bool = False) -> list[memoryview]:
        found = self._handle(handle)
        inode = found.inode if found is not None else self.volume.inodes.known(ino)
        glock, view = inode.glock, inode.view
        direct = found is not None and found.direct and not paged
        if paged and found is not None:
            found.pages_read()
        if direct and inode.mappable:
            await self._kernel.take_mapped(inode, offset, size)
        if view.sweeping and not direct:
            await self._kernel.sweeps[inode.number].admit(offset, size)
        state = EX if inode.write_opens else SH
        if direct:  # it has locked no page, so a hand-over need not serve it
            state = await self.volume.hold_for_pages(inode, 0)
        elif not self._try_hold_io(glock, state):
            state = await self.volume.hold_for_pages(inode)
        elif not inode.loaded:
            await self.volume.load_held(inode, state)
        if direct:
            view.read_directly()
        else:
            if view.earlier_replies:
                await self._void_earlier_replies(inode, state)
            end = offset + size
            if (view.too_large(inode.size) and end > inode.size) or (
                inode.write_opens and view.too_small(min(inode.size, end))
            ):
                state = await self._sized_reads.prepare(inode, state)
            view.pages_sent(handle, end, inode.size)
            inode.pages_used += 1
            if inode.grant is not None and self._kernel.notifier is not None and 0 <= offset < inode.size:
                inode.grant.pages_read(offset, end)
            if inode.filled is not None:
                inode.filled.add(offset, size)
            if inode.outdated is not None:
                inode.outdated.filled(offset, size)
        try:
            end = min(offset + size, inode.size)
            if size >= STREAM_MIN and glock.state == SH and end < inode.size:
                self.volume.locks.table.prolong(self.volume.world.now(), glock)
            if offset >= end or offset < 0:
                parts = _NOTHING
            elif inode.extents is None:
                if inode.is_directory:
                    raise OSError(EISDIR, "is a directory")
                parts = [memoryview(bytes(inode.payload[offset:end]).ljust(end - offset, b"\0"))]
            else:
                parts = await self._read_blocks(inode, offset, end)
            if not direct and glock.phase == IDLE and not view.raising and self._kernel.size_too_small(inode):
                self._kernel.raise_size(inode)  # after this reply, which unlocks the page
            return parts
        finally:
            self._drop(glock, state)

    async def _void_earlier_replies(self, inode: Inode, state: int) -> None:
        """Makes earlier replies void. Otherwise an earlier size could cut off a part of the pages that this read
        fills."""
        try:
            await self._kernel.void_replies(inode)
        except BaseException:
            self._drop(inode.glock, state)
            raise

    async def _read_blocks(self, inode: Inode, offset: int, end: int) -> list[memoryview]:
        first, last, grant = offset // BLOCK, (end - 1) // BLOCK, inode.grant
        if grant is not None and grant.was_writable:
            if grant.is_active:
                await self.volume.load_extents(grant.extents, first, last + 1)
                parts = await read_runs(self.volume.device, grant.extents.runs(first, last + 1 - first))
                return cut_to(parts, offset % BLOCK, end - offset)
            await self.volume.grants.withdraw(inode.number)
        data = self.volume.data_of(inode)
        missing = data.missing(first, last - first + 1)
        # If the file passes between nodes, the first read after a hand-over is often the only one.
        sequential = offset == data.next_read and (offset > 0 or inode.glock.losses == 0)
        data.next_read = end
        if missing:
            ahead = last - first + 1
            if sequential:
                total = (inode.size + BLOCK - 1) // BLOCK
                ahead = max(ahead, min(READ_AHEAD, total - first))
                extents = inode.extents
                if extents is not None and not extents.is_loaded(first, first + ahead):
                    # This read does not wait for a node that it does not need, and does not fail if that is damaged.
                    await self.volume.load_extents(extents, first, last + 1)
                    ahead = min(ahead, extents.leaf_end(last) - first)
                missing = data.missing(first, ahead)
            if missing:
                await self.fetch(inode, data, missing)
            if self._cache.bytes > 0:
                self._cache.shrink()
                # Blocks are missing again if the cache is smaller than the request, or other reads need it.
                while missing := data.missing(first, last - first + 1):
                    await self.fetch(inode, data, missing)
        elif sequential:
            self._read_ahead(inode, data, last + 1)
        return data.get(offset, end - offset)

    async def fetch(self, inode: Inode, data: FileData, missing: list[tuple[int, int]]) -> None:
        """Reads runs of blocks, then puts all of them into the cache in one step. The glock is held, so the file does
        not change. Blocks that were cached before may have been dropped during the reads, so the caller must look for
        missing blocks again."""
        extents = inode.extents
        assert extents is not None
        device = self.volume.device
        await self.volume.load_extents(extents, missing[0][0], missing[-1][0] + missing[-1][1])
        runs = [run for first, count in missing for run in extents.runs(first, count)]
        if inode.glock.images is not None:
            self.volume.handovers.missed(inode.glock)
        content = iter(await device.read_runs([(physical, length) for _, physical, length in runs if physical]))
        for logical, physical, length in runs:
            if physical:
                _fill(inode, data, logical, next(content))
            else:
                data.fill_zeros(logical, length)

    def _read_ahead(self, inode: Inode, data: FileData, block: int) -> None:
        """Begins to fetch the next megabyte when a sequential reader will soon need it."""
        total = (inode.size + BLOCK - 1) // BLOCK
        ahead = (block // READ_AHEAD + 1) * READ_AHEAD
        if block % READ_AHEAD < READ_AHEAD // 4 or ahead >= total or data.ahead == ahead:
            return
        data.ahead = ahead
        count = min(READ_AHEAD, total - ahead)
        if data.missing(ahead, count):
            task = self._fetch_ahead(inode, data, ahead, count, inode.content_version)
            self.volume.world.spawn(task, "gfs: read ahead")

    async def _fetch_ahead(self, inode: Inode, data: FileData, first: int, count: int, version: int) -> None:
        """Reads without holding the glock. The result is dropped if the file has changed in any way since `version`,
        which was read under the glock."""
        extents = inode.extents
        if extents is None or inode.content_version != version or inode.data is not data:
            return
        if not extents.is_loaded(first, first + count):
            return  # only the reader may load extents, because it holds the glock
        runs = [run for begin, length in data.missing(first, count) for run in extents.runs(begin, length) if run[1]]
        try:
            content = await self.volume.device.read_runs([(physical, length) for _, physical, length in runs])
        except OSError:
            return  # a read of these blocks will raise the error
        if inode.content_version != version or inode.data is not data:
            return
        for (logical, _, _), blocks in zip(runs, content, strict=True):
            _fill(inode, data, logical, blocks)
        self._cache.shrink()


async def read_runs(device: Device, runs: list[Extent]) -> list[memoryview]:
    """Returns the content of these runs of a file, past the cache."""
    content = iter(await device.read_runs([(physical, count) for _, physical, count in runs if physical]))
    return [memoryview(next(content) if physical else bytes(count * BLOCK)) for _, physical, count in runs]


def cut_to(parts: list[memoryview], skip: int, size: int) -> list[memoryview]:
    """Returns `size` bytes of whole blocks, from `skip` bytes into the first one."""
    parts[0] = parts[0][skip:]
    parts[-1] = parts[-1][: len(parts[-1]) + size - sum([len(part) for part in parts])]
    return parts


def _fill(inode: Inode, data: FileData, first: int, content: bytearray) -> None:
    """Puts blocks read from the device into the cache. Whatever the device has behind the end of the file, the cache
    gets zeros there."""
    within = max(0, inode.size - first * BLOCK)
    if within < len(content):
        content[within:] = bytes(len(content) - within)
    data.fill(first, content)
