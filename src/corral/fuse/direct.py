"""The direct loop: serves the reads and writes that a grant covers, from /dev/fuse to the disk and back.

`receive` reads requests until one is not covered, and submits the covered ones with one system call. `_completed`
answers them. No request becomes a coroutine or a task, and its data stays in the buffer into which the kernel has put
it (docs/design/direct.md).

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
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol, final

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
_WRITTEN: Final = struct.Struct("=IiQII")
_FOR_THE_FILESYSTEM: Final = os.O_APPEND | os.O_SYNC
_NOT_BEGUN: Final = (errno.EAGAIN, *UNSUPPORTED)

_unpack_request: Final = _REQUEST.unpack_from
_pack_written: Final = _WRITTEN.pack
_pack_header: Final = replies.HEADER.pack_into
_readv: Final = os.readv
_write: Final = os.write


class DiskWatch(Protocol):
    """The part of a mount that handles the errors of its disk, and the holds of corrald."""

    def clearance(self, *, writes: bool) -> int:
        """Returns 0 if no such transfer may pass it by now. A transfer counts only if the result at its end equals the
        result at its beginning."""

    async def wait_after(self, error: OSError, *, writes: bool) -> None:
        """Returns when a transfer that has failed can have no further effect, and may be repeated."""


@final
class _Slot:
    """A buffer, and the request in it. `grant` is None unless the request is a transfer of the loop."""

    __slots__ = ("at", "buffers", "clearance", "grant", "index", "reply", "sent", "size", "unique", "view", "writes")

    def __init__(self, index: int, memory: memoryview, room: int) -> None:
        self.index: Final = index
        self.at: Final = index * room + _PAGE
        self.view: Final = memory[self.at - p.HEADER_BUFFER : (index + 1) * room]
        self.buffers: Final = (self.view,)
        self.reply: Final = self.view[p.HEADER_BUFFER - replies.HEADER_SIZE :]
        self.grant: Grant | None = None
        self.unique = 0
        self.size = 0
        self.writes = False
        self.clearance = 0
        self.sent = 0  # This is 0 unless the disk has the transfer.


@final
class DirectLoop:
    """The direct loop of one mount. `watch` is None for a mount without a cluster."""

    def __init__(self, grants: Grants, device: Device, disk: RealDisk, watch: DiskWatch | None) -> None:
        self.reads = 0
        self.writes = 0
        self.read_bytes = 0
        self.write_bytes = 0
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
        self._fuse: FuseDevice
        self._hitters: HeavyHitters[int]
        self._may_reply: Callable[[], bool]
        self._serve: Callable[[int], None]
        self._answered: Callable[[], None]

    def attach(
        self,
        fuse: FuseDevice,
        hitters: HeavyHitters[int],
        may_reply: Callable[[], bool],
        serve: Callable[[int], None],
        answered: Callable[[], None],
    ) -> None:
        """Connects the session. `serve(length)` serves the request in the buffers of `fuse`."""
        self._fuse, self._hitters = fuse, hitters
        self._may_reply, self._serve, self._answered = may_reply, serve, answered

    @property
    def is_wanted(self) -> bool:
        """Returns whether requests should be read by `receive`."""
        return bool(self._granted) and self._is_usable and (self._queue is not None or self._open())

    def ages(self) -> list[tuple[Nanoseconds, bool]]:
        """Returns the age of each transfer that the disk has not answered, and whether it writes."""
        now = time.monotonic_ns()
        return [(now - slot.sent, slot.writes) for slot in self._slots if slot.sent] if self._under_way else []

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
        if self._queue is not None and not self._under_way:
            self._queue.close()
            self._queue = None
            self._disk.take_back()

    # --- requests ----------------------------------------------------------------------------------------------------

    def receive(self) -> int:
        """Serves the requests that grants cover. It returns and raises as `FuseDevice.receive` does, with the first
        other request."""
        queue, fd, granted = self._queue, self._fuse.fd, self._granted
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
                if length < p.HEADER_BUFFER or self._under_way == SLOTS - 1 or self._bytes >= BYTES_MAX:
                    break
                fields: tuple[int, int, int, int, int, int, int, int, int] = _unpack_request(slot.view)
                stated, opcode, unique, extensions, handle, offset, size, kind, flags = fields
                writes = opcode == p.WRITE
                if writes:
                    if kind & p.WRITE_CACHE or flags & _FOR_THE_FILESYSTEM or length != p.HEADER_BUFFER + size:
                        break
                elif opcode != p.READ or not kind & p.READ_LOCK_OWNER or size > len(slot.view) - p.HEADER_BUFFER:
                    break
                grant = granted.get(handle)
                if grant is None or stated != length or extensions:
                    break
                place = grant.admit(offset, size, writes)
                if not place:
                    break
                free.pop()
                slot.grant, slot.unique, slot.size, slot.writes = grant, unique, size, writes
                self._under_way += 1
                self._bytes += size
                queue.prepare(slot.index, writes, slot.at, size, place)
                batch.append(slot)
                length = 0
        finally:
            if batch:
                self._submit(queue, batch)
        if length:
            self._fuse.take(slot.view[:length])
            self._shrink(slot, length)
        return length

    def _clearances(self) -> tuple[int, int]:
        """Returns the clearance of reads and that of writes."""
        watch = self._watch
        return (1, 1) if watch is None else (watch.clearance(writes=False), watch.clearance(writes=True))

    def _submit(self, queue: Queue, batch: list[_Slot]) -> None:
        for_reads, for_writes = self._clearances()
        if not self._device.may_write():
            for_writes = 0
        now = time.monotonic_ns()
        refused: list[tuple[int, int]] = []
        for slot in batch:
            slot.clearance = for_writes if slot.writes else for_reads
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
        fd, hitters, device = self._fuse.fd, self._hitters, self._device
        may_reply = not self._is_closed and self._may_reply()
        clearance = self._clearances()[0]
        failed: list[tuple[int, int]] = []
        for index, result in results:
            slot = self._slots[index]
            size, grant = slot.size, slot.grant
            assert grant is not None
            if result != size or not may_reply or slot.clearance != clearance:
                failed.append((index, result))
                continue
            try:
                if slot.writes:
                    _write(fd, _pack_written(_WRITTEN.size, 0, slot.unique, size, 0))
                else:
                    _pack_header(slot.reply, 0, replies.HEADER_SIZE + size, 0, slot.unique)
                    _write(fd, slot.reply[: replies.HEADER_SIZE + size])
            except OSError:
                pass  # The caller or the connection has ended. The session learns of the latter when it reads.
            hitters.left -= 1
            if not hitters.left:
                hitters.take(time.monotonic_ns(), grant.number)
            hitter = hitters.get(grant.number)
            if slot.writes:
                self.writes += 1
                self.write_bytes += size
                device.writes += 1
                device.write_bytes += size
                if hitter is not None:
                    hitter.write_bytes += size
            else:
                self.reads += 1
                self.read_bytes += size
                device.reads += 1
                device.read_bytes += size
                if hitter is not None:
                    hitter.read_bytes += size
            self._free(slot)
        for index, result in failed:
            self._fail(self._slots[index], result)
        self._answered()

    def _fail(self, slot: _Slot, result: int) -> None:
        slot.sent = 0
        if -result in UNSUPPORTED:
            self._is_usable = False
        if result >= 0 or -result in _NOT_BEGUN or self._watch is None:
            self._pass_on(slot)
            return
        task = asyncio.get_running_loop().create_task(self._wait_after(self._watch, slot, -result))
        self._failures.add(task)
        task.add_done_callback(self._failures.discard)

    async def _wait_after(self, watch: DiskWatch, slot: _Slot, number: int) -> None:
        await watch.wait_after(OSError(number, os.strerror(number)), writes=slot.writes)
        self._pass_on(slot)

    def _pass_on(self, slot: _Slot) -> None:
        """Hands a request to the session. Its caller has no reply yet, so a write may be carried out again."""
        length = p.HEADER_BUFFER + slot.size * slot.writes
        self._fuse.take(slot.view[:length])
        self._free(slot)
        self._serve(length)

    def _free(self, slot: _Slot) -> None:
        grant, slot.grant = slot.grant, None
        assert grant is not None
        slot.sent = 0
        self._under_way -= 1
        self._bytes -= slot.size
        self._shrink(slot, slot.size)
        (self._large if slot.index < LARGE_SLOTS else self._small).append(slot)
        grant.end(slot.size)
        if self._is_closed:
            self.close()

    def _shrink(self, slot: _Slot, used: int) -> None:
        if used > SMALL + p.HEADER_BUFFER and slot.index >= LARGE_SLOTS:
            self._memory.madvise(mmap.MADV_DONTNEED, slot.at + SMALL, len(self._fuse.data) - SMALL)
