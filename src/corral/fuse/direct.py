"""The direct loop: serves the reads, writes and flushes that a grant covers, from /dev/fuse to the disk and back.

`receive` reads requests until one is not covered, and submits the covered ones with one system call. `_completed`
answers them. The data of a request stays in the buffer into which the kernel has put it. Only a write into unwritten
blocks calls the filesystem, before its reply (docs/design/direct.md).

The loop handles only success. A transfer that has failed, or that the disk cannot take without waiting, is handed to
the session as if it had just arrived. So the rules for errors and repeats exist once.

  FUSE-12  The loop submits a write only while the mount may write and corrald holds no writes. It replies only while
           the session may reply. A write that has failed keeps its grant until the disk's watch has let it go.
"""

import asyncio
import errno
import mmap
import os
import struct
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, Protocol, final

from corral.base.coroutines import resume
from corral.base.hitters import HeavyHitters
from corral.base.time import Nanoseconds
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.device import FuseDevice
from corral.gfs.disk.device import Device
from corral.gfs.grants import Grant, Grants
from corral.real.aio import UNSUPPORTED, Queue, open_queue
from corral.real.disk import RealDisk

SLOTS: Final = 512  # One buffer is for the next request, and the others are for transfers.
BYTES_MAX: Final = 48 << 20  # All transfers together have at most so many bytes.
LARGE_SLOTS: Final = 32  # These buffers keep all their memory. The others keep only SMALL bytes after a request.
SMALL: Final = 64 << 10
BATCH_MAX: Final = 64  # After so many requests, other work of the event loop comes first.

# A buffer has the 80 bytes before the data at the end of its first page, so the data begins on a page.
_PAGE: Final = mmap.PAGESIZE
# These are length, opcode, unique and the length of extensions, and then handle, offset, size and the two flags.
_REQUEST: Final = struct.Struct("=IIQ20xH2xQQII8xI4x")
_FSYNC_SIZE: Final = p.HEADER_SIZE + 16  # Its flags lie in the lower half of the offset of the other requests.
_WRITTEN: Final = struct.Struct("=IiQII")
_FOR_THE_FILESYSTEM: Final = os.O_APPEND | os.O_SYNC
_NOT_BEGUN: Final = (errno.EAGAIN, *UNSUPPORTED)

_unpack_request: Final = _REQUEST.unpack_from
_pack_written: Final = _WRITTEN.pack
_pack_header: Final = replies.HEADER.pack_into
_readv: Final = os.readv
_write: Final = os.write


class Granter(Protocol):
    """The filesystem, as the maker of grants (gfs/ops/direct.py)."""

    def needs_only_a_flush(self, grant: Grant) -> bool: ...

    def mark_written(self, grant: Grant, offset: int, size: int) -> Coroutine[Any, Any, bool]: ...


class DiskWatch(Protocol):
    """The part of a mount that handles the errors of its disk, and the holds of corrald."""

    def clearance(self, *, writes: bool) -> int:
        """Returns 0 if no such transfer may pass it by now. A transfer counts only if the result at its end equals the
        result at its beginning."""

    async def wait_after(self, error: OSError, *, writes: bool) -> None:
        """Returns when a transfer that has failed can have no further effect, and may be repeated."""


@final
class _Slot:
    """A buffer, and the request in it. `grant` is None unless the disk may still carry the request out."""

    def __init__(self, index: int, memory: memoryview, room: int) -> None:
        self.index: Final = index
        self.at: Final = index * room + _PAGE
        self.view: Final = memory[self.at - p.HEADER_BUFFER : (index + 1) * room]
        self.room: Final = room - _PAGE
        self.buffers: Final = (self.view,)
        self.reply: Final = self.view[p.HEADER_BUFFER - replies.HEADER_SIZE :]
        self.grant: Grant | None = None
        self.file = 0
        self.opcode = 0
        self.unique = 0
        self.length = 0  # This is the length of the request, and `size` that of its transfer.
        self.offset = 0
        self.size = 0
        self.converts = False  # The request writes to unwritten blocks.
        self.covers = 0  # A flush covers so many writes of the loop.
        self.clearance = 0
        self.sent = 0  # This is 0 unless the disk has the transfer.


@final
class DirectLoop:
    """The direct loop of one mount. `watch` is None for a mount without a cluster."""

    def __init__(
        self, grants: Grants, granter: Granter, device: Device, disk: RealDisk, watch: DiskWatch | None
    ) -> None:
        self.reads = 0  # These five count the requests that the loop has answered.
        self.writes = 0
        self.flushes = 0
        self.read_bytes = 0
        self.write_bytes = 0
        self.written = 0  # This counts the writes that the disk has completed.
        self.durable = 0  # A flush of the loop has covered so many of them.
        self._granter: Final = granter
        self._granted: Final = grants.by_handle
        self._device: Final = device
        self._disk: Final = disk
        self._watch: Final = watch
        self._is_usable = disk.direct
        self._is_closed = False
        self._queue: Queue | None = None
        self._memory: mmap.mmap
        self._slots: Final[list[_Slot]] = []
        self._large: Final[list[_Slot]] = []  # These two lists have the free slots.
        self._small: Final[list[_Slot]] = []
        self._under_way = 0
        self._bytes = 0
        self._failures: Final[set[asyncio.Task[None]]] = set()
        self._conversions: Final[set[asyncio.Task[None]]] = set()
        self._fuse: FuseDevice
        self._hitters: HeavyHitters[int]
        self._may_reply: Callable[[], bool]
        self._serve: Callable[[int], None]
        self._answered: Callable[[], None]
        self._end: Callable[[BaseException], None]

    def attach(
        self,
        fuse: FuseDevice,
        hitters: HeavyHitters[int],
        may_reply: Callable[[], bool],
        serve: Callable[[int], None],
        answered: Callable[[], None],
        end: Callable[[BaseException], None],
    ) -> None:
        """Connects the session. `serve(length)` serves the request in the buffers of `fuse`, and `end(bug)` withdraws
        the mount."""
        self._fuse, self._hitters = fuse, hitters
        self._may_reply, self._serve, self._answered, self._end = may_reply, serve, answered, end

    @property
    def is_wanted(self) -> bool:
        """Returns whether requests should be read by `receive`."""
        return bool(self._granted) and self._is_usable and (self._queue is not None or self._open())

    def ages(self) -> list[tuple[Nanoseconds, bool]]:
        """Returns the age of each transfer that the disk has not answered, and whether it writes."""
        now = time.monotonic_ns()
        slots = self._slots if self._under_way else []
        return [(now - slot.sent, slot.opcode != p.READ) for slot in slots if slot.sent]

    def _open(self) -> bool:
        room = _PAGE + len(self._fuse.data)
        try:
            self._memory = mmap.mmap(-1, SLOTS * room, flags=mmap.MAP_PRIVATE)
        except OSError:
            self._is_usable = False
            return False
        with suppress(OSError):  # A kernel without huge pages refuses the advice.
            self._memory.madvise(mmap.MADV_NOHUGEPAGE)
        memory = memoryview(self._memory)
        self._queue = open_queue(asyncio.get_running_loop(), SLOTS, memory, self._completed)
        if self._queue is None:
            self._is_usable = False
            return False
        self._queue.aim(self._disk.lend(), waits=not self._disk.is_device)
        self._slots.extend(_Slot(index, memory, room) for index in range(SLOTS))
        self._large.extend(self._slots[:LARGE_SLOTS])
        self._small.extend(self._slots[LARGE_SLOTS:])
        return True

    def close(self) -> None:
        """Takes no further request, and gives the disk back when the last transfer has ended."""
        self._is_usable = False
        self._is_closed = True
        for task in self._conversions:
            asyncio.get_running_loop().call_soon(task.cancel)  # It may wait for a lock that is never granted.
        self._close_if_idle()

    def _close_if_idle(self) -> None:
        if self._queue is not None and not self._under_way:
            self._queue.close()
            self._queue = None
            self._disk.take_back()

    # --- requests ----------------------------------------------------------------------------------------------------

    def receive(self) -> int:
        """Serves the requests that grants cover. It returns and raises as `FuseDevice.receive` does, with the first
        other request."""
        queue, fd = self._queue, self._fuse.fd
        assert queue is not None
        batch: list[_Slot] = []
        length = 0
        try:
            for _ in range(BATCH_MAX):
                free = self._large or self._small
                slot = free[-1]
                try:
                    length = _readv(fd, slot.buffers)
                except (BlockingIOError, FileNotFoundError):  # The kernel may have withdrawn a request.
                    break
                if self._under_way == SLOTS - 1 or self._bytes >= BYTES_MAX or not self._admit(queue, slot, length):
                    break
                batch.append(free.pop())
                self._under_way += 1
                self._bytes += slot.size
                length = 0
        finally:
            if batch:
                self._submit(queue, batch)
        if length:
            self._fuse.take(slot.view[:length])
            self._shrink(slot, length)
        return length

    def _admit(self, queue: Queue, slot: _Slot, length: int) -> bool:
        """Begins and prepares the transfer for the request in a slot, if a grant covers it."""
        fields: tuple[int, int, int, int, int, int, int, int, int] = _unpack_request(slot.view)
        stated, opcode, unique, extensions, handle, offset, size, kind, flags = fields
        grant = self._granted.get(handle)
        if grant is None or stated != length or extensions:
            return False
        converts = False
        if opcode == p.READ:
            if length != p.HEADER_BUFFER or not kind & p.READ_LOCK_OWNER or size > slot.room:
                return False
            place = grant.admit(offset, size, False)
        elif opcode == p.WRITE:
            if length != p.HEADER_BUFFER + size or kind & p.WRITE_CACHE or flags & _FOR_THE_FILESYSTEM:
                return False
            place = grant.admit(offset, size, True)
            if not place:
                converts = True
                place = grant.admit(offset, size, True, False)
        elif opcode == p.FSYNC and length == _FSYNC_SIZE and offset & p.FSYNC_DATA_ONLY:
            if not self._disk.can_flush or not self._granter.needs_only_a_flush(grant):
                return False
            place = size = 0
            grant.begin(size)
            slot.covers = self.written
            queue.prepare_flush(slot.index)
        else:
            return False
        if place:
            queue.prepare(slot.index, opcode == p.WRITE, slot.at, size, place)
        elif opcode != p.FSYNC:
            return False
        slot.grant, slot.file, slot.opcode, slot.unique = grant, grant.number, opcode, unique
        slot.length, slot.offset, slot.size, slot.converts = length, offset, size, converts
        return True

    def _clearance(self, *, writes: bool) -> int:
        return 1 if self._watch is None else self._watch.clearance(writes=writes)

    def _submit(self, queue: Queue, batch: list[_Slot]) -> None:
        for_reads = for_writes = -1
        now = time.monotonic_ns()
        refused: list[tuple[int, int]] = []
        for slot in batch:
            if slot.opcode == p.READ:
                if for_reads < 0:
                    for_reads = self._clearance(writes=False)
                slot.clearance = for_reads
            else:
                if for_writes < 0:
                    for_writes = self._clearance(writes=True) if self._device.may_write() else 0
                slot.clearance = for_writes
            if slot.clearance:
                slot.sent = now
                queue.add(slot.index)
            else:
                refused.append((slot.index, -errno.EAGAIN))
        refused += queue.submit()
        for index, result in refused:
            self._fail(self._slots[index], result)

    # --- replies -----------------------------------------------------------------------------------------------------

    def _completed(self, results: list[tuple[int, int]]) -> None:
        """Answers the transfers that have ended. Each result has the index of a slot, and a length or -errno."""
        clearance = self._reply_clearance()
        others: list[tuple[_Slot, int]] = []
        for index, result in results:
            slot = self._slots[index]
            slot.sent = 0
            if result != slot.size or slot.clearance != clearance:
                others.append((slot, result))
            elif slot.opcode == p.READ:
                self._reply_to_read(slot)
            elif slot.opcode == p.FSYNC:
                self._reply_to_flush(slot)
            else:
                self.written += 1
                if slot.converts:
                    others.append((slot, result))
                else:
                    self._reply_to_write(slot)
        for slot, result in others:  # These run code of the filesystem, which can take long.
            if slot.converts and result == slot.size and slot.clearance == clearance:
                self._convert(slot)
            else:
                self._fail(slot, result)
        self._answered()

    def _reply_clearance(self) -> int:
        return self._clearance(writes=False) if not self._is_closed and self._may_reply() else 0

    def _reply_to_read(self, slot: _Slot) -> None:
        size, device = slot.size, self._device
        _pack_header(slot.reply, 0, replies.HEADER_SIZE + size, 0, slot.unique)
        self._send(slot.reply[: replies.HEADER_SIZE + size])
        self.reads += 1
        self.read_bytes += size
        device.reads += 1
        device.read_bytes += size
        self._count_use(slot.file, size, 0)
        self._free(slot)

    def _reply_to_write(self, slot: _Slot) -> None:
        size, device = slot.size, self._device
        self._send(_pack_written(_WRITTEN.size, 0, slot.unique, size, 0))
        self.writes += 1
        self.write_bytes += size
        device.writes += 1
        device.write_bytes += size
        self._count_use(slot.file, 0, size)
        self._free(slot)

    def _reply_to_flush(self, slot: _Slot) -> None:
        if not self._disk.can_flush:  # Another flush may have taken the error of this one.
            self._pass_on(slot)
            return
        self._send(replies.reply(slot.unique, b""))
        self.flushes += 1
        self.durable = max(self.durable, slot.covers)
        self._count_use(slot.file, 0, 0)
        self._free(slot)

    def _send(self, reply: bytes | memoryview) -> None:
        try:
            _write(self._fuse.fd, reply)
        except OSError:
            return  # The caller or the connection has ended. The session learns of the latter when it reads.

    def _count_use(self, file: int, read: int, written: int) -> None:
        hitters = self._hitters
        hitters.left -= 1
        if not hitters.left:
            hitters.take(time.monotonic_ns(), file)
        hitter = hitters.get(file)
        if hitter is not None:
            hitter.read_bytes += read
            hitter.write_bytes += written

    # --- unwritten blocks --------------------------------------------------------------------------------------------

    def _convert(self, slot: _Slot) -> None:
        """Has the blocks of a write marked as written. The transfer ends first, because that may wait for a lock whose
        holder drains the grant."""
        grant, slot.grant = slot.grant, None
        assert grant is not None
        grant.end(slot.size)
        marking = self._granter.mark_written(grant, slot.offset, slot.size)
        try:
            first = marking.send(None)
        except StopIteration as end:
            self._converted(slot, end.value)
        except Exception as bug:
            self._end(bug)
            self._converted(slot, False)
        else:
            _start(self._conversions, self._go_on_converting(slot, marking, first))

    async def _go_on_converting(self, slot: _Slot, marking: Coroutine[Any, Any, bool], first: Any) -> None:
        try:
            is_marked = await resume(marking, first)
        except asyncio.CancelledError:
            is_marked = False
        except Exception as bug:
            self._end(bug)
            is_marked = False
        self._converted(slot, is_marked)

    def _converted(self, slot: _Slot, is_marked: bool) -> None:
        if is_marked and slot.clearance == self._reply_clearance():
            self._reply_to_write(slot)
        else:
            self._pass_on(slot)

    # --- everything but success --------------------------------------------------------------------------------------

    def _fail(self, slot: _Slot, result: int) -> None:
        slot.sent = 0
        if -result in UNSUPPORTED:
            self._is_usable = False
        if result >= 0 or -result in _NOT_BEGUN:
            self._pass_on(slot)
            return
        error = OSError(-result, os.strerror(-result))
        if slot.opcode == p.FSYNC:
            self._disk.flush_failed(error)
        if self._watch is None:
            self._pass_on(slot)
        else:
            _start(self._failures, self._wait_after(self._watch, slot, error))

    async def _wait_after(self, watch: DiskWatch, slot: _Slot, error: OSError) -> None:
        await watch.wait_after(error, writes=slot.opcode != p.READ)
        self._pass_on(slot)

    def _pass_on(self, slot: _Slot) -> None:
        """Hands a request to the session. Its caller has no reply yet, so a write may be carried out again."""
        self._fuse.take(slot.view[: slot.length])
        self._free(slot)
        self._serve(slot.length)

    def _free(self, slot: _Slot) -> None:
        grant, slot.grant = slot.grant, None
        self._under_way -= 1
        self._bytes -= slot.size
        self._shrink(slot, slot.size)
        (self._large if slot.index < LARGE_SLOTS else self._small).append(slot)
        if grant is not None:
            grant.end(slot.size)
        if self._is_closed:
            self._close_if_idle()

    def _shrink(self, slot: _Slot, used: int) -> None:
        if used > SMALL + p.HEADER_BUFFER and slot.index >= LARGE_SLOTS:
            self._memory.madvise(mmap.MADV_DONTNEED, slot.at + SMALL, slot.room - SMALL)


def _start(tasks: "set[asyncio.Task[None]]", work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.get_running_loop().create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
