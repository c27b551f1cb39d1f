"""The kernel's work in system calls on open files: their pages, their sizes, and the requests that change both."""

import asyncio
import errno
import os
import stat
from typing import Any, Final

from corral.api.gfs import FALLOC_KEEP_SIZE, Attributes, Caller, Changes, Cloning, Filesystem, WholeCloning
from tests.simulator.kernel import PAGE, REQUEST_MAX, CachedPage, KernelInode, SimKernel, fail

CREATING: Final = os.O_CREAT | os.O_EXCL | os.O_TRUNC  # other requests than OPEN do this


class OpenFile:
    """An open file description. `position` is the offset of the next read or write."""

    __slots__ = ("append", "direct", "flocked", "handle", "inode", "position", "readable", "writable")

    def __init__(self, inode: KernelInode, handle: int, flags: int, direct: bool) -> None:
        self.inode = inode
        self.handle = handle
        self.direct = direct
        self.append = bool(flags & os.O_APPEND)
        self.readable = flags & os.O_ACCMODE != os.O_WRONLY
        self.writable = flags & os.O_ACCMODE != os.O_RDONLY
        self.flocked = False
        self.position = 0


def _put(page: CachedPage, index: int, data: bytes, offset: int) -> None:
    """Copies the part of a write at `offset` that lies in this page."""
    start, end = max(offset, index * PAGE), min(offset + len(data), (index + 1) * PAGE)
    page.data[start - index * PAGE : end - index * PAGE] = data[start - offset : end - offset]


async def _clear_pages(inode: KernelInode, offset: int, end: int) -> None:
    """Drops the pages of a range, and zeroes the parts of those at its ends."""
    for index in sorted(index for index in inode.pages if offset // PAGE <= index and index * PAGE < end):
        while (page := inode.pages.get(index)) is not None and page.locked:
            await page.wait_unlocked()
        first, last = max(offset, index * PAGE), min(end, (index + 1) * PAGE)
        if page is not None and last - first == PAGE:
            inode.pages.pop(index).dirty = False
        elif page is not None:
            _put(page, index, bytes(last - first), first)


class OpenFiles:
    """Carries out the calls of one process on files that it has found. Each method runs in the kernel."""

    def __init__(self, kernel: SimKernel, caller: Caller) -> None:
        self._kernel = kernel
        self._caller = caller

    async def open_inode(self, inode: KernelInode, flags: int) -> OpenFile:
        if stat.S_ISDIR(inode.attributes.mode):
            raise fail(errno.EISDIR)
        kernel, ino = self._kernel, inode.ino
        opened = await kernel.request("open", lambda fs: fs.open(ino, flags & ~CREATING, self._caller))
        file = self.opened(inode, opened.handle, flags, opened.direct)
        if not opened.keep and not opened.direct:
            await self._drop_clean_pages(inode)
        if flags & os.O_TRUNC:
            await self.setattr(inode, Changes(size=0), file.handle)
        return file

    def opened(self, inode: KernelInode, handle: int, flags: int, direct: bool) -> OpenFile:
        file = OpenFile(inode, handle, flags, direct)
        inode.handles[handle] = file.writable
        if file.writable:
            inode.leases.clear()
        return file

    async def _drop_clean_pages(self, inode: KernelInode) -> None:
        for index in sorted(inode.pages):
            page = inode.pages.get(index)
            if page is None:
                continue
            await page.wait_unlocked()
            if page.dirty:
                await self._kernel.write_back(inode, index)
            if inode.pages.get(index) is page and not page.locked and not page.dirty:
                del inode.pages[index]

    async def read(self, file: OpenFile, size: int, offset: int) -> bytes:
        if not file.readable:
            raise fail(errno.EBADF)
        if not file.direct:
            return await self.read_cached(file, size, offset)
        parts: list[bytes] = []
        while size:
            piece = min(size, REQUEST_MAX)
            got = b"".join(await self._read_request(file, offset, piece))
            parts.append(got)
            offset += len(got)
            size -= len(got)
            if len(got) < piece:
                break
        return b"".join(parts)

    async def _read_request(self, file: OpenFile, offset: int, size: int) -> Any:
        return await self._kernel.request("direct read", lambda fs: fs.read(file.inode.ino, file.handle, offset, size))

    async def read_cached(self, file: OpenFile, size: int, offset: int) -> bytes:
        inode = file.inode
        if offset + size > inode.size:
            await self._kernel.getattr(inode, file.handle)
        parts: list[bytes] = []
        while size and offset < inode.size:
            page = await self._kernel.page(inode, file.handle, offset // PAGE)
            within = offset % PAGE
            length = min(size, PAGE - within, inode.size - offset)
            if length <= 0:
                break
            parts.append(bytes(page.data[within : within + length]))
            offset += length
            size -= length
        return b"".join(parts)

    async def write(self, file: OpenFile, data: bytes, offset: int) -> int:
        if not file.writable:
            raise fail(errno.EBADF)
        inode = file.inode
        async with inode.writing.held(exclusive=True):
            if file.append:
                offset = inode.size  # perhaps not the real end; the filesystem finds the right offset itself
            written = 0
            while written < len(data):
                piece = data[written : written + self._kernel.request_max]
                count = await self._write_request(file, piece, offset + written)
                written += count
                if count < len(piece):
                    break
            return written

    async def _write_request(self, file: OpenFile, data: bytes, offset: int) -> int:
        """One WRITE. Its pages hold the new data before it is sent. A page of which only this part is known stays
        locked until the answer."""
        inode, kernel = file.inode, self._kernel
        await kernel.copies_written(inode)
        pages: dict[int, CachedPage] = {}
        extends = not file.direct and offset + len(data) > inode.size
        inode.resizing += extends
        if not file.direct:
            inode.filled_to = offset + len(data)
            for index in range(offset // PAGE, (offset + len(data) - 1) // PAGE + 1):
                while (page := inode.pages.get(index)) is not None and page.locked:
                    await page.wait_unlocked()
                if page is None:
                    page = CachedPage()
                    covered = offset <= index * PAGE and (index + 1) * PAGE <= offset + len(data)
                    page.dropped = not covered  # only a page that is written as a whole may stay
                    if not covered:
                        inode.partial.add(index)
                    inode.pages[index] = page
                pages[index] = page
                _put(page, index, data, offset)
                page.locked = page.dropped
        written = 0
        kernel.zero_gap(inode, offset)
        try:
            written = await kernel.request(
                "write",
                lambda fs: fs.write(
                    inode.ino, file.handle, offset, data, append=file.append, from_cache=False, kill_suidgid=False
                ),
                locked=(inode,),
            )
            kernel.outdate(inode)
            inode.size = max(inode.size, offset + written)
        finally:
            inode.resizing -= extends
            inode.filled_to = 0
            for index, page in pages.items():
                page.dropped |= offset + written < min(offset + len(data), (index + 1) * PAGE)
                if page.locked:
                    page.unlock()
                if page.dropped and inode.pages.get(index) is page:
                    del inode.pages[index]
        return written

    async def seek_end(self, file: OpenFile) -> int:
        """The server cannot tell this GETATTR from the GETATTR of a read, which locks nothing."""
        async with file.inode.writing.held(exclusive=True):
            await self._kernel.getattr(file.inode, file.handle)
            return file.inode.size

    async def setattr(self, inode: KernelInode, changes: Changes, handle: int | None) -> None:
        kernel = self._kernel
        truncates = changes.size is not None

        async def change(filesystem: Filesystem) -> tuple[Attributes, int]:
            answer = await filesystem.setattr(inode.ino, changes, handle, self._caller)
            inode.resized = True
            return answer

        async with inode.writing.held(exclusive=True):
            version = kernel.version
            inode.resizing += truncates
            truncated = inode.truncated = asyncio.get_running_loop().create_future() if truncates else None
            while truncates and inode.written_back:
                await asyncio.shield(next(iter(inode.written_back)))
            try:
                attributes, valid_ns = await kernel.request("setattr", change, locked=(inode,))
                if attributes.size > inode.size:
                    kernel.zero_gap(inode, attributes.size)
                kernel.set_attributes(inode, attributes, valid_ns if inode.attr_version <= version else 0)
            finally:
                inode.resizing -= truncates
                if truncated is not None:
                    inode.truncated = None
                    truncated.set_result(None)

    async def fallocate(self, file: OpenFile, offset: int, end: int, mode: int) -> None:
        kernel, inode = self._kernel, file.inode
        clears, grows = bool(mode & ~FALLOC_KEEP_SIZE), not mode & FALLOC_KEEP_SIZE

        async def change(filesystem: Filesystem) -> None:
            await filesystem.fallocate(inode.ino, file.handle, offset, end - offset, mode)
            inode.resized |= clears

        async with inode.writing.held(exclusive=True):
            if clears:
                await self.write_back_all(inode)
            inode.resizing += grows
            try:
                await kernel.request("fallocate", change, locked=(inode,))
                if grows:
                    inode.size = max(inode.size, end)
                kernel.outdate(inode)
                if clears:
                    await _clear_pages(inode, offset, end)
            finally:
                inode.resizing -= grows

    async def clone(self, source: OpenFile, target: OpenFile, length: int | None) -> int:
        kernel, inode = self._kernel, target.inode

        async def change(filesystem: Filesystem) -> int:
            if length is None:
                assert isinstance(filesystem, WholeCloning)
                shared = min(1, await filesystem.clone_whole(source.handle, target.handle, kill_suidgid=False))
            else:
                assert isinstance(filesystem, Cloning)
                shared = await filesystem.clone(source.handle, 0, target.handle, 0, length, kill_suidgid=False)
            inode.resized = True
            return shared

        async with source.inode.writing.held(exclusive=True):
            await self.write_back_all(source.inode)
        async with inode.writing.held(exclusive=True):
            await self.write_back_all(inode)
            inode.resizing += 1
            try:
                shared = await kernel.request("clone", change, locked=(inode,))
                await _clear_pages(inode, 0, shared + -shared % PAGE)
                inode.size = max(inode.size, shared)
                kernel.outdate(inode)
            finally:
                inode.resizing -= 1
        return shared

    async def map_write(self, file: OpenFile, data: bytes, offset: int) -> None:
        if not (file.readable and file.writable):
            raise fail(errno.EACCES)
        page = await self._kernel.page(file.inode, file.handle, offset // PAGE, is_mapped=True)
        page.data[offset % PAGE : offset % PAGE + len(data)] = data
        self._kernel.page_changed(file.inode, offset // PAGE)

    async def write_back_all(self, inode: KernelInode) -> None:
        for index in sorted(inode.pages):
            page = inode.pages.get(index)
            if page is not None:
                await page.wait_unlocked()
                if page.dirty:
                    await self._kernel.write_back(inode, index)
        await self._kernel.copies_written(inode)
        error, inode.write_error = inode.write_error, None
        if error is not None:
            raise error

    async def fsync(self, file: OpenFile, data_only: bool) -> None:
        inode = file.inode
        async with inode.writing.held(exclusive=True):
            await self.write_back_all(inode)
            await self._kernel.request(
                "fsync", lambda fs: fs.fsync(inode.ino, file.handle, data_only=data_only), locked=(inode,)
            )

    async def close(self, file: OpenFile) -> None:
        inode = file.inode
        await self.write_back_all(inode)
        try:
            await self._kernel.request("flush", lambda fs: fs.flush(inode.ino, file.handle, self._caller.pid))
        finally:
            inode.handles.pop(file.handle, None)
            inode.leases.pop(file.handle, None)
            owner = file.handle if file.flocked else None
            await self._kernel.request("release", lambda fs: fs.release(inode.ino, file.handle, owner))
