"""Single writes through libaio and io_uring. Each returns its result, which is a negative errno after a failure."""

import ctypes
import mmap
import os
import struct
from collections.abc import Callable
from typing import Final

from tests.support.real.directio import DESTROY, EVENT, EVENTS, SETUP, SUBMIT, libc

_RING_SETUP, _RING_ENTER = 425, 426
_IOCB: Final = struct.Struct("=12xIH2xIQQq16x")  # flags, operation, file, buffer, length, offset
_SQE: Final = struct.Struct("=B3xiqQII32x")  # operation, file, offset, buffer, length, flags
_PARAMETERS: Final = struct.Struct("=44xI16xI32xI16x")  # the offsets of the tail, the indexes and the results
_TIMEOUT: Final = 11  # an operation of io_uring
_ONE: Final = ctypes.c_long(1)


def _address(data: bytes) -> tuple[object, int]:
    buffer = ctypes.create_string_buffer(data)
    return buffer, ctypes.addressof(buffer)


def by_libaio(file: int, data: bytes, offset: int, flags: int, meanwhile: Callable[[], object] = int) -> int:
    context, event, (_buffer, address) = ctypes.c_long(), ctypes.create_string_buffer(EVENT.size), _address(data)
    block = ctypes.create_string_buffer(_IOCB.pack(flags, 1, file, address, len(data), offset))
    assert libc.syscall(SETUP, _ONE, ctypes.byref(context)) == 0
    try:
        assert libc.syscall(SUBMIT, context, _ONE, ctypes.byref(ctypes.c_void_p(ctypes.addressof(block)))) == 1
        meanwhile()
        while libc.syscall(EVENTS, context, _ONE, _ONE, event, None) != 1:
            pass
        return int(EVENT.unpack(event.raw)[1])
    finally:
        libc.syscall(DESTROY, context)


def by_io_uring(file: int, data: bytes, offset: int, flags: int) -> int:
    _buffer, address = _address(data)
    return _run_in_ring(_SQE.pack(23, file, offset, address, len(data), flags))


def sleep_in_ring(nanoseconds: int) -> None:
    """Waits as an event loop on io_uring does."""
    _buffer, address = _address(struct.pack("qq", 0, nanoseconds))
    _run_in_ring(_SQE.pack(_TIMEOUT, -1, 0, address, 1, 0))


def _run_in_ring(entry: bytes) -> int:
    parameters = ctypes.create_string_buffer(_PARAMETERS.size)
    ring = libc.syscall(_RING_SETUP, _ONE, parameters)
    assert ring >= 0, os.strerror(ctypes.get_errno())
    tail, _, results = _PARAMETERS.unpack(parameters.raw)
    try:
        with mmap.mmap(ring, results + 16) as queues, mmap.mmap(ring, _SQE.size, offset=0x10000000) as entries:
            entries[:] = entry
            struct.pack_into("I", queues, tail, 1)
            assert libc.syscall(_RING_ENTER, *map(ctypes.c_long, (ring, 1, 1, 1, 0, 0))) == 1
            return int(struct.unpack_from("i", queues, results + 8)[0])
    finally:
        os.close(ring)
