"""The system calls of the direct loop: requests from /dev/fuse, their transfers on the disk, and their replies.

The memory is divided equally among the slots. A slot has the 80 bytes before the data at the end of its first page. So
the data begins on a page, as O_DIRECT requires, and is never copied. The first bytes of a request arrive in the slot's
stamp of the ledger. The slots behind the last stamp are those of the direct threads.
"""

import mmap
import os
import struct
from typing import Final, final

from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.direct.parts import Request
from corral.fuse.direct.table import Results
from corral.fuse.restart.ledger import STAMP
from corral.real.disk.aio import DSYNC, NOWAIT, Queue

PAGE: Final = mmap.PAGESIZE
# These are length, opcode, unique and the length of extensions, and then handle, offset, size and the two flags.
_REQUEST: Final = struct.Struct("=IIQ20xH2xQQII8xI4x")
_FSYNC_LENGTH: Final = p.HEADER_SIZE + 16  # Its flags lie in the lower half of the offset of the other requests.
_WRITTEN: Final = struct.Struct("=IiQII")
_FOR_THE_FILESYSTEM: Final = os.O_APPEND | os.O_SYNC & ~os.O_DSYNC


@final
class _Slot:
    def __init__(self, memory: memoryview, start: int, end: int, stamp: memoryview) -> None:
        self.at: Final = start + PAGE
        self.room: Final = end - self.at
        self.request: Final = memory[self.at - p.HEADER_BUFFER : end]
        self.buffers: Final = (stamp, self.request[STAMP:])
        self.reply: Final = memory[self.at - replies.HEADER_SIZE : end]
        self.opcode = 0
        self.unique = 0
        self.size = 0
        self.is_durable = False
        self.place = 0  # These three describe the transfer.
        self.moved = 0
        self.writes = False


@final
class Transfers:
    """Implements `direct.Calls` for the descriptors `fuse` and `disk`. The kernel signals each result to the eventfd
    `wake`. The constructor raises OSError if the kernel gives no asynchronous I/O."""

    def __init__(self, memory: memoryview, slots: int, fuse: int, disk: int, wake: int, stamps: memoryview) -> None:
        room = len(memory) // slots
        self._slots: Final = [
            _Slot(memory, index * room, (index + 1) * room, stamps[index * STAMP : (index + 1) * STAMP])
            for index in range(slots)
        ]
        self._fuse: Final = fuse
        self._queue: Final = Queue(memory, slots, wake)
        self._queue.fd = disk

    def receive(self, index: int) -> Request | None:
        slot = self._slots[index]
        try:
            length = os.readv(self._fuse, slot.buffers)
        except BlockingIOError, FileNotFoundError:  # The kernel may have withdrawn a request.
            return None
        if not length:
            return None
        slot.request[:STAMP] = slot.buffers[0]
        return self.examine(index, length)

    def examine(self, index: int, length: int) -> Request:
        slot = self._slots[index]
        stated, opcode, unique, extensions, handle, offset, size, kind, flags = _REQUEST.unpack_from(slot.request)
        if opcode == p.READ:
            is_transfer = length == p.HEADER_BUFFER and kind & p.READ_LOCK_OWNER and size <= slot.room
        elif opcode == p.WRITE:
            is_transfer = length == p.HEADER_BUFFER + size and not (kind & p.WRITE_CACHE or flags & _FOR_THE_FILESYSTEM)
        else:
            is_transfer = opcode == p.FSYNC and length == _FSYNC_LENGTH and offset & p.FSYNC_DATA_ONLY
            offset = size = 0
        if not is_transfer or stated != length or extensions:
            return length, 0, 0, 0, 0, False
        slot.opcode, slot.unique, slot.size = opcode, unique, size
        slot.is_durable = opcode == p.WRITE and flags & os.O_DSYNC != 0
        return length, opcode, handle, offset, size, slot.is_durable

    def prepare(self, index: int, place: int) -> None:
        slot = self._slots[index]
        slot.place, slot.moved, slot.writes = place, slot.size, slot.opcode == p.WRITE

    def prepare_unit(self, index: int, place: int, size: int, writes: bool) -> None:
        slot = self._slots[index]
        if not 0 <= size <= slot.room:
            raise ValueError("the transfer does not fit into the slot")
        slot.place, slot.moved, slot.writes = place, size, writes

    def submit(self, indexes: list[int], waits: bool) -> Results:
        for index in indexes:
            slot = self._slots[index]
            if slot.opcode == p.FSYNC:
                self._queue.prepare_flush(index)
            else:
                flags = (0 if waits else NOWAIT) | (DSYNC if slot.is_durable else 0)
                self._queue.prepare(index, slot.writes, slot.at, slot.moved, slot.place, flags)
        return self._queue.submit(indexes)

    def collect(self) -> Results:
        return self._queue.collect()

    def reply(self, index: int, error: int) -> bool:
        slot = self._slots[index]
        message: bytes | memoryview
        if error or slot.opcode == p.FSYNC:
            message = replies.HEADER.pack(replies.HEADER_SIZE, -error, slot.unique)
        elif slot.opcode == p.WRITE:
            message = _WRITTEN.pack(_WRITTEN.size, 0, slot.unique, slot.size, 0)
        else:
            message = slot.reply[: replies.HEADER_SIZE + slot.size]
            replies.HEADER.pack_into(message, 0, len(message), 0, slot.unique)
        try:
            os.write(self._fuse, message)
        except OSError:
            return False
        return True

    def context(self) -> int:
        return self._queue.context

    def close(self) -> None:
        self._queue.close()
