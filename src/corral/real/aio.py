"""Reads of a disk by the kernel's native asynchronous I/O (io_submit(2)), without a thread.

A read in a thread wakes that thread and then the loop, which takes longer than a fast disk needs for a block. Here the
kernel wakes the loop itself, through an eventfd. Only reads take this way: a write of a process that was killed must
not be under way when the process is gone, and the kernel promises that only for synchronous writes.

io_submit runs in the loop, and would sleep there while the queue of a device is full or frozen. So each request has
RWF_NOWAIT, with which it fails instead, and the caller repeats it in a thread. Where the kernel, the device or the
filesystem of an image does not support that flag, all reads go to threads.
"""

import asyncio
import ctypes
import errno
import mmap
import os
import platform
import struct
from typing import Any, Final, final

from corral.real.workers import Ended

SLOTS: Final = 32
SLOT_SIZE: Final = 64 << 10  # bytes; a longer read gains nothing

# io_setup, io_destroy, io_submit, io_getevents of asm/unistd.h. Other machines read in threads.
_CALLS: Final = {"x86_64": (206, 207, 209, 208), "aarch64": (0, 1, 2, 4), "riscv64": (0, 1, 2, 4)}

# struct iocb and struct io_event of linux/aio_abi.h, on a little-endian machine
_IOCB: Final = struct.Struct("=QIIHhIQQqQII")
_EVENT: Final = struct.Struct("=QQqq")
_PREAD: Final = 0
_RESFD: Final = 1
_NOWAIT: Final = 8  # RWF_NOWAIT
_UNSUPPORTED: Final = (errno.EOPNOTSUPP, errno.EINVAL)

_syscall: Final = ctypes.CDLL(None, use_errno=True).syscall


@final
class DirectReads:
    """The asynchronous reads of one event loop. `open_reads` makes them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, calls: tuple[int, int, int, int], context: int) -> None:
        self._loop = loop
        _, self._destroy, submit, events = map(ctypes.c_long, calls)
        self._context = ctypes.c_ulong(context)
        self._memory = memoryview(mmap.mmap(-1, SLOTS * SLOT_SIZE))  # aligned, as O_DIRECT requires
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._memory))
        self._iocb = ctypes.create_string_buffer(_IOCB.size)
        iocbs = (ctypes.c_void_p * 1)(ctypes.addressof(self._iocb))
        self._events = ctypes.create_string_buffer(SLOTS * _EVENT.size)
        self._submit = submit, self._context, ctypes.c_long(1), iocbs
        self._collect = events, self._context, ctypes.c_long(0), ctypes.c_long(SLOTS), self._events, None
        self._free = list(range(SLOTS))
        self._supported = True
        self._waiting: dict[int, tuple[asyncio.Future[bytearray | None], int, Ended]] = {}  # by slot, with the length
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        loop.add_reader(self._eventfd, self._completed)

    def read(self, fd: int, offset: int, length: int, ended: Ended) -> "asyncio.Future[bytearray | None] | None":
        """Starts a read and returns its future, or None if this read cannot take this way now. The future's result is
        None if the read failed, was short or would have had to wait: the same read in a thread then waits, or shows the
        error. `ended` is called when the read has ended, also if the awaiting task was cancelled before."""
        if not self._supported or not self._free or length > SLOT_SIZE:
            return None
        slot = self._free[-1]
        address = self._address + slot * SLOT_SIZE
        _IOCB.pack_into(
            self._iocb, 0, slot, 0, _NOWAIT, _PREAD, 0, fd, address, length, offset, 0, _RESFD, self._eventfd
        )
        if _syscall(*self._submit) != 1:
            self._supported = ctypes.get_errno() not in _UNSUPPORTED
            return None
        del self._free[-1]
        future: asyncio.Future[bytearray | None] = self._loop.create_future()
        self._waiting[slot] = future, length, ended
        return future

    def _completed(self) -> None:
        try:
            os.eventfd_read(self._eventfd)
        except BlockingIOError:
            return
        all_ended: list[Ended] = []
        for index in range(_syscall(*self._collect)):
            slot, _, result, _ = _EVENT.unpack_from(self._events, index * _EVENT.size)
            future, length, ended = self._waiting.pop(slot)
            if result < 0 and -result in _UNSUPPORTED:  # a device may refuse the flag only when it gets the request
                self._supported = False
            if not future.done():
                at = slot * SLOT_SIZE
                future.set_result(bytearray(self._memory[at : at + length]) if result == length else None)
            self._free.append(slot)
            all_ended.append(ended)
        for ended in all_ended:  # the last one may close this object
            ended(None, False)

    def close(self) -> None:
        """Releases the kernel's context. No read may be under way."""
        assert not self._waiting
        self._loop.remove_reader(self._eventfd)
        os.close(self._eventfd)
        _syscall(self._destroy, self._context)


def open_reads(loop: asyncio.AbstractEventLoop) -> DirectReads | None:
    """Returns the asynchronous reads of a loop, or None where the kernel, a container or the limit fs.aio-max-nr does
    not allow them."""
    calls = _CALLS.get(platform.machine())
    if calls is None:
        return None
    context: Any = ctypes.c_ulong(0)
    if _syscall(ctypes.c_long(calls[0]), ctypes.c_long(SLOTS), ctypes.byref(context)) != 0:
        return None
    return DirectReads(loop, calls, context.value)
