"""A shared block device or image, read and written past the page cache (World.disk; docs/internals/design/engines.md).

A write is a synchronous `pwritev` in a thread, except in the direct loop of a mount, which borrows the descriptor.
When this process is *gone*, none of its writes is under way (marks.py). An image on NFS is the exception: the server
may still carry out a write that a killed process has sent.
Short reads need no thread (aio.py), and the others are a `preadv` in one. O_DIRECT requires aligned memory. Each thread
has one aligned buffer, through which transfers pass; a write or a `read_into` whose buffers are already aligned uses
them directly, without a copy.

*The buffers of a write* belong to the disk until the write has ended. If the awaiting task is cancelled, the write
still runs. Then its buffers must not change before `wait_quiet` has returned. If such a write fails, the next `flush`
raises the error, because a successful flush means that every write has reached the disk.
"""

import asyncio
import contextlib
import ctypes
import errno
import fcntl
import functools
import logging
import mmap
import os
import stat
import struct
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, final

from corral.base.world import Buffer, Cache, Write, always
from corral.real import syscalls
from corral.real.disk import claim
from corral.real.disk.aio import DirectReads, open_reads
from corral.real.workers import Ended, Workers

BLOCK: Final = 4096
THREADS: Final = 8  # random reads are 4 times, writes 3 times as fast as with one thread
BOUNCE_SIZE: Final = 1 << 20  # bytes of each thread's buffer; a longer transfer is split
VECTORS_MAX: Final = 1024  # IOV_MAX

# _IO(0x12, n) of linux/fs.h. Some architectures have a separate bit for "no data".
_NO_DATA: Final = 1 << 29 if os.uname().machine.startswith(("ppc", "mips", "sparc", "alpha")) else 0
BLKSSZGET: Final = _NO_DATA | 0x1268
BLKROGET: Final = _NO_DATA | 0x125E
BLKDISCARD: Final = _NO_DATA | 0x1277
NFS: Final = 0x6969  # f_type of statfs(2)
# Filesystems that one machine mounts at a time: ext4, XFS, Btrfs, tmpfs, overlay, ZFS, F2FS.
ONE_MACHINE: Final = frozenset((0xEF53, 0x58465342, 0x9123683E, 0x01021994, 0x794C7630, 0x2FC12FC1, 0xF2F52010))
NO_DISCARD: Final = frozenset((errno.EOPNOTSUPP, errno.ENOTTY, errno.ENOSYS, errno.EINVAL, errno.ENODEV, errno.EPERM))

log = logging.getLogger("corral.disk")

_thread: Final = threading.local()


def _bounce() -> memoryview:
    """Returns the aligned buffer of the calling thread."""
    view: memoryview | None = getattr(_thread, "bounce", None)
    if view is None:
        view = _thread.bounce = memoryview(mmap.mmap(-1, BOUNCE_SIZE))
    return view


def is_aligned(view: memoryview) -> bool:
    """Returns whether O_DIRECT can use this memory directly. Read-only memory does not reveal its address, so it
    cannot."""
    if view.nbytes % BLOCK or view.readonly or not view.contiguous:
        return False
    return view.nbytes > 0 and ctypes.addressof(ctypes.c_char.from_buffer(view)) % BLOCK == 0


@final
class _Step:
    """A checked transfer. `copy`: its buffers are not aligned, so they go through the thread's buffer."""

    __slots__ = ("copy", "flush", "length", "offset", "views")

    def __init__(self, offset: int, length: int, views: list[memoryview], *, copy: bool, flush: bool) -> None:
        self.offset = offset
        self.length = length
        self.views = views
        self.copy = copy
        self.flush = flush


@final
class RealDisk:
    """Made by `open_disk`. `direct` is False where the filesystem under an image refuses O_DIRECT. Each host then has
    its own page cache, so only one host may use such an image. `claimed`: see claim.py."""

    def __init__(
        self,
        workers: Workers,
        fd: int,
        path: str,
        *,
        direct: bool,
        device: bool,
        size: int,
        claimed: int | None = None,
        reads: DirectReads | None = None,
        cache: Cache = Cache.HOST,
    ) -> None:
        self.cache: Final = cache
        self.path: Final = path
        self.direct: Final = direct
        self._workers = workers
        self._fd = fd
        self._claimed = claimed
        self._reads = reads
        self._device = device
        self._size = size
        self._under_way = 0
        self._writing = 0  # the writes, flushes and discards among them
        self._lost_write = False  # a write has failed, and no task has seen its error
        self._quiet = asyncio.Event()
        self._quiet.set()
        self._closed = False
        self.closed: Callable[[], None] = _no_listener
        """Called when the file is closed, so that no transfer is under way and none can begin."""
        self.failing: Callable[[], None] = _no_listener
        """Called at once, in any thread, when a transfer or a flush has failed."""
        self.flushed: Callable[[], None] = _no_listener
        """Called before a flush counts, so that the borrower of the descriptor can report its earlier errors."""
        self.repeating: Callable[[OSError], None] = lambda _error: None
        self._failed: OSError | None = None  # error of a flush or of a cancelled write: from then on every flush fails

    @property
    def block_size(self) -> int:
        return BLOCK

    @property
    def size(self) -> int:
        """Returns the size at the opening, at the last `measure`, or at the last transfer beyond the known end."""
        return self._size

    async def measure(self) -> None:
        """Asks for the size in a thread, because that can wait for a lock or a file server."""
        self._size = await self._submit(self._ended, _size_of, self._fd)

    @property
    def is_writing(self) -> bool:
        return self._writing > 0

    @property
    def is_device(self) -> bool:
        return self._device

    def lend(self) -> int:
        """Returns the descriptor for transfers that bypass this object. It stays open until `take_back`."""
        self._began()
        return self._fd

    @property
    def ring_of_reads(self) -> int:
        """Returns the address of the kernel's ring with the results of short reads, or 0."""
        return 0 if self._reads is None else self._reads.queue.context

    def take_results(self) -> None:
        """Handles the short reads that have ended, so that `failing` is called for their errors."""
        if self._under_way > 1 and self._reads is not None:  # The lent descriptor counts as one.
            self._reads.take_results()

    @property
    def can_flush(self) -> bool:
        """Returns False after a failed flush, because the kernel reports its error only once."""
        return self._failed is None

    def flush_failed(self, error: OSError) -> OSError:
        """Records a failed flush. The kernel may have dropped the pages that it could not write, and the next flush
        would succeed without them."""
        self._failed = failed = OSError(error.errno, f"{self.path}: flush failed: {error.strerror}")
        self.failing()
        return failed

    def take_back(self) -> None:
        self._ended(None, False)

    async def drop_cache(self) -> None:
        if self._device:
            await self._submit(self._ended, os.posix_fadvise, self._fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def forget_failed_flush(self) -> bool:
        if self.cache is not Cache.HOST and not self._lost_write:
            self._failed = None
        return self._failed is None

    async def read(self, offset: int, length: int) -> bytearray:
        self._check_range(offset, length)
        if offset + length > self._size:
            await self._check_end(offset, length)
        if self._reads is not None:
            quick = self._reads.read(self._fd, offset, length, self._short_read_ended)
            if quick is not None:
                self._began()
                content: bytearray | None = await quick
                if content is not None:
                    return content
        read: bytearray = await self._submit(self._read_ended, self._read, offset, length)
        return read

    async def read_into(self, offset: int, buffers: Sequence[memoryview]) -> None:
        """Fills the buffers, each of whole blocks. If the awaiting task is cancelled, the read still runs."""
        step = self._step(Write(offset, buffers))
        if offset + step.length > self._size:
            await self._check_end(offset, step.length)
        await self._submit(self._read_ended, self._read_step, step)

    async def write(self, offset: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        await self.write_in_order((Write(offset, buffers, flush),), always)

    async def write_in_order(self, writes: Sequence[Write], may_go_on: Callable[[], bool]) -> int:
        steps = [self._step(write) for write in writes]
        for step in steps:
            if step.offset + step.length > self._size:
                await self._check_end(step.offset, step.length)
        flush = any(step.flush for step in steps)
        if flush:
            self._check_flushes()
        job = self._submit_write(self._write_each, steps, may_go_on)
        try:
            done: int = await job
        except asyncio.CancelledError:
            if not job.cancelled():  # it had ended before, and this task does not see its error
                self._unseen(job.exception())
            raise
        if flush:
            self.flushed()
            self._check_flushes()
        return done

    def _step(self, write: Write) -> _Step:
        views = [memoryview(buffer).cast("B") for buffer in write.buffers]
        length = sum(view.nbytes for view in views)
        self._check_range(write.offset, length)
        views = [view for view in views if view.nbytes]
        as_they_are = len(views) <= VECTORS_MAX and (not self.direct or all(map(is_aligned, views)))
        return _Step(write.offset, length, views, copy=not as_they_are, flush=write.flush)

    async def flush(self) -> None:
        self._check_flushes()
        await self._submit_write(self._flush)
        self.flushed()
        self._check_flushes()

    def _check_flushes(self) -> None:
        """Another flush may have failed at the same time, and the kernel reports an error only once."""
        if self._failed is not None:
            raise OSError(self._failed.errno, f"{self._failed.strerror} (and nothing was durable since)")

    async def discard(self, offset: int, length: int) -> bool:
        self._check_range(offset, length)
        if offset + length > self._size:
            await self._check_end(offset, length)
        return not length or bool(await self._submit_write(self._discard, offset, length))

    def close(self) -> None:
        """Closes the file when all transfers under way have ended."""
        if not self._closed:
            self._closed = True
            if not self._under_way:
                self._close()

    async def wait_quiet(self) -> None:
        """Returns when no transfer is under way."""
        await self._quiet.wait()

    # --- in the loop ------------------------------------------------------------------------------------------------

    def _check_range(self, offset: int, length: int) -> None:
        if self._closed:
            raise OSError(errno.EBADF, f"{self.path} is closed")
        if offset % BLOCK or length % BLOCK or offset < 0 or length < 0:
            raise ValueError(f"{self.path}: offset {offset} and length {length} are not multiples of {BLOCK}")

    async def _check_end(self, offset: int, length: int) -> None:
        """Measures the disk again before it checks the end of a transfer, because the disk may have grown."""
        await self.measure()
        if offset + length > self._size:
            raise ValueError(f"{self.path}: {length} bytes at {offset} are beyond its end at {self._size}")

    def _submit(self, ended: Ended, fn: Any, *arguments: Any) -> asyncio.Future[Any]:
        """Starts a transfer in a thread. `ended` is called when the transfer has ended, also if the awaiting task was
        cancelled before."""
        if self._closed:
            raise OSError(errno.EBADF, f"{self.path} is closed")
        future = self._workers.submit(fn, *arguments, ended=ended)
        self._began()
        return future

    def _submit_write(self, fn: Any, *arguments: Any) -> asyncio.Future[Any]:
        future = self._submit(self._write_ended, fn, *arguments)
        self._writing += 1
        return future

    def _began(self) -> None:
        self._under_way += 1
        self._quiet.clear()

    def _ended(self, _error: BaseException | None, _cancelled: bool) -> None:
        self._under_way -= 1
        if not self._under_way:
            self._quiet.set()
            if self._closed:
                self._close()

    def _read_ended(self, error: BaseException | None, cancelled: bool) -> None:
        if cancelled and isinstance(error, OSError):  # No task sees this error, after which the cache may be lost.
            self.repeating(error)
        self._ended(error, cancelled)

    def _short_read_ended(self, error: BaseException | None, cancelled: bool) -> None:
        if isinstance(error, OSError):
            self.failing()
            self.repeating(error)
        self._ended(error, cancelled)

    def _write_ended(self, error: BaseException | None, cancelled: bool) -> None:
        self._writing -= 1
        if cancelled:
            self._unseen(error)
        self._ended(error, cancelled)

    def _unseen(self, error: BaseException | None) -> None:
        if isinstance(error, OSError):
            self._lost_write = True
            self._failed = self._failed or error

    def _close(self) -> None:
        if self._reads is not None:
            self._reads.close()
        for fd in (self._fd, self._claimed):
            if fd is not None:
                with contextlib.suppress(OSError):  # on NFS; what had to be durable was flushed
                    os.close(fd)
        self.closed()

    # --- in a thread ------------------------------------------------------------------------------------------------

    def _read(self, offset: int, length: int) -> bytearray:
        if self.direct and 0 < length <= BOUNCE_SIZE:
            piece = _bounce()[:length]
            self._read_vector(offset, [piece])
            return bytearray(piece)
        content = bytearray(length)
        if length:
            self._read_step(_Step(offset, length, [memoryview(content)], copy=self.direct, flush=False))
        return content

    def _read_step(self, step: _Step) -> None:
        offset = step.offset
        if not step.copy:
            self._read_vector(offset, step.views)
            return
        for view in step.views:
            for start in range(0, len(view), BOUNCE_SIZE):
                piece = _bounce()[: len(view) - start]
                self._read_vector(offset, [piece])
                view[start : start + len(piece)] = piece
                offset += len(piece)

    def _read_vector(self, offset: int, views: list[memoryview]) -> None:
        while views:
            try:
                count = os.preadv(self._fd, views, offset)
            except OSError as error:
                raise self._error("read", sum(map(len, views)), offset, error) from None
            if not count:
                raise OSError(errno.EIO, f"{self.path} ends at {offset}: it was cut short while in use")
            offset += count
            views = _behind(views, count)

    def _write_vector(self, offset: int, views: list[memoryview]) -> None:
        while views:
            try:
                count = os.pwritev(self._fd, views, offset)
            except OSError as error:
                raise self._error("write", sum(map(len, views)), offset, error) from None
            offset += count
            views = _behind(views, count)

    def _write_copy(self, offset: int, views: list[memoryview]) -> None:
        bounce = _bounce()
        filled = 0
        for view in views:
            while view:
                count = min(len(view), BOUNCE_SIZE - filled)
                bounce[filled : filled + count] = view[:count]
                filled += count
                view = view[count:]
                if filled == BOUNCE_SIZE:
                    self._write_vector(offset, [bounce])
                    offset += filled
                    filled = 0
        if filled:
            self._write_vector(offset, [bounce[:filled]])

    def _write_each(self, steps: list[_Step], may_go_on: Callable[[], bool]) -> int:
        for done, step in enumerate(steps):
            if done and not may_go_on():
                return done
            if step.copy:
                self._write_copy(step.offset, step.views)
            else:
                self._write_vector(step.offset, step.views)
            if step.flush:
                self._flush()
        return len(steps)

    def _flush(self) -> None:
        try:
            os.fdatasync(self._fd)
        except OSError as error:
            raise self.flush_failed(error) from None

    def _discard(self, offset: int, length: int) -> bool:
        try:
            if self._device:
                fcntl.ioctl(self._fd, BLKDISCARD, struct.pack("=QQ", offset, length))
            else:
                syscalls.punch_hole(self._fd, offset, length)
        except OSError as error:
            if error.errno not in NO_DISCARD:
                raise self._error("discard", length, offset, error) from None
            return False
        return True

    def _error(self, what: str, length: int, offset: int, error: OSError) -> OSError:
        self.failing()
        return OSError(error.errno, f"{self.path}: {what} of {length} bytes at {offset} failed: {error.strerror}")


def _behind(views: list[memoryview], count: int) -> list[memoryview]:
    """Returns the views without their first `count` bytes."""
    for index, view in enumerate(views):
        if count < len(view):
            return [view[count:], *views[index + 1 :]]
        count -= len(view)
    return []


def _no_listener() -> None:
    """Stands in for the listener of a disk that has none."""


def _size_of(fd: int) -> int:
    """The size of a file or device.
    Transfers name their offset, so the position of the open file may be changed here."""
    return os.lseek(fd, 0, os.SEEK_END) // BLOCK * BLOCK


class _Opened(NamedTuple):
    """An opened disk. `claimed`: the descriptor of the kernel's claim."""

    fd: int
    direct: bool
    device: bool
    claimed: int | None
    size: int
    on_nfs: bool
    cache: Cache


def _open(path: str, *, shared: bool, alone: bool, read_only: bool) -> _Opened:
    """Runs in a thread, because each of these calls may wait for the device or a file server."""
    flags = (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC
    try:
        if stat.S_ISFIFO(os.stat(path).st_mode):  # Its open would wait for a writer.
            raise OSError(errno.ENOTBLK, "it is a pipe, and neither a block device nor an image file")
        fd = os.open(path, flags | os.O_DIRECT)
        direct = True
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise OSError(error.errno, f"cannot open {path}: {error.strerror}") from None
        fd = os.open(path, flags)
        direct = False
    try:
        kind = os.fstat(fd).st_mode
        device = stat.S_ISBLK(kind)
        if not device and not stat.S_ISREG(kind):
            raise OSError(errno.ENOTBLK, f"{path} is neither a block device nor an image file")
        if device:
            _check_sectors(fd, path)
        if direct and not _takes_direct(fd):  # some filesystems accept the flag and refuse the transfer
            os.close(fd)
            fd = os.open(path, flags)
            direct = False
        if not direct and (device or shared):
            raise OSError(
                errno.EINVAL,
                f"{path} does not take O_DIRECT, so each host would read from its own page cache what others have "
                "changed since: use a block device that all hosts share",
            )
        size, on_nfs = _size_of(fd), _filesystem_of(fd) == NFS
        claimed = (claim.own if alone else claim.share)(fd, path)
    except BaseException:
        os.close(fd)
        raise
    return _Opened(fd, direct, device, claimed, size, on_nfs, _cache_of(fd) if device else Cache.HOST)


def _cache_of(fd: int) -> Cache:
    """Returns the kind of cache. A partition uses the queue of its disk. An unknown cache counts as volatile."""
    number = os.fstat(fd).st_rdev
    for queue in ("queue", "../queue"):
        path = f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/{queue}/write_cache"
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return Cache.NONE if file.read().strip() == b"write through" else Cache.VOLATILE
    return Cache.VOLATILE


def _check_sectors(fd: int, path: str) -> None:
    size: int = struct.unpack("=i", fcntl.ioctl(fd, BLKSSZGET, bytes(4)))[0]
    if size > BLOCK:
        raise OSError(
            errno.EINVAL,
            f"{path} has sectors of {size} bytes, and corral writes blocks of {BLOCK}: use a device with sectors of "
            f"{BLOCK} bytes or less",
        )


def _filesystem_of(fd: int) -> int:
    """Returns the magic number of the filesystem, or 0 if it is unavailable."""
    try:
        return syscalls.filesystem_type(fd)
    except OSError:
        return 0


def may_be_shared(path: str) -> bool:
    """Returns whether other machines may have this device, or the filesystem on which this image is. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return stat.S_ISBLK(os.fstat(fd).st_mode) or _filesystem_of(fd) not in ONE_MACHINE
    finally:
        os.close(fd)


def is_read_only(path: str) -> bool:
    """Returns whether this process can read the device or image, but not write to it. False if it cannot open it at
    all."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        if not os.access(path, os.W_OK):
            return True
        # The kernel opens a read-only block device for writing, and refuses only the writes.
        return stat.S_ISBLK(os.fstat(fd).st_mode) and any(fcntl.ioctl(fd, BLKROGET, bytes(4)))
    finally:
        os.close(fd)


def _takes_direct(fd: int) -> bool:
    try:
        os.preadv(fd, (_bounce()[:BLOCK],), 0)
    except OSError as error:
        return error.errno != errno.EINVAL
    return True


async def open_disk(
    workers: Workers, path: str, *, shared: bool = False, alone: bool = False, read_only: bool = False
) -> RealDisk:
    """Opens a block device or an image. `shared`: other hosts use the disk too. `alone`: no other process on this
    machine may use it. `read_only`: every write fails. Raises OSError with a sentence."""
    opened: _Opened = await workers.submit(
        functools.partial(_open, path, shared=shared, alone=alone, read_only=read_only)
    )
    fd, direct, device, claimed, size, on_nfs, cache = opened
    if not direct and not read_only:
        log.warning(
            "%s does not take O_DIRECT: buffered, with fdatasync; safe only when all nodes are on this host", path
        )
    if on_nfs and not read_only:
        log.warning(
            "%s is on NFS: a write of a killed mount may reach the server after the others have recovered its journal, "
            "and damage the filesystem. Use a block device for data that matters",
            path,
        )
    reads = open_reads(asyncio.get_running_loop()) if direct else None
    return RealDisk(
        workers, fd, path, direct=direct, device=device, size=size, claimed=claimed, reads=reads, cache=cache
    )
