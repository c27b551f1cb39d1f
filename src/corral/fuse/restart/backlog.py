"""Requests that were read from the kernel and wait for the next process: a file in memory with their bytes, one request
after the other. Each begins with its length."""

import os
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.negotiation import FuseLimits
from corral.real import syscalls

_REQUEST_MAX: Final = FuseLimits().max_write + (1 << 16)
_INTERRUPT: Final = struct.Struct("=IIQ24xQ")


def write_backlog(requests: Iterable[bytes]) -> int:
    """Returns the descriptor of a new file."""
    fd = syscalls.memfd_create("corral-backlog")
    with open(fd, "wb", closefd=False) as file:
        file.writelines(requests)
    return fd


def append_pending(connection: int, backlog: int) -> None:
    """Moves the requests that wait in the kernel to the end of a backlog, and answers a DESTROY among them."""
    with suppress(OSError):  # No request is left, or the connection has ended.
        while True:
            request = os.read(connection, _REQUEST_MAX)
            if (head := head_of(request))[1] == p.DESTROY:
                os.write(connection, replies.reply(head[2], b""))
            else:
                os.pwrite(backlog, request, os.fstat(backlog).st_size)


def read_backlog(fd: int) -> list[bytes]:
    """Returns the requests up to the first one that is not whole."""
    requests, at = [], 0
    size = os.fstat(fd).st_size
    while p.HEADER_SIZE <= (length := int.from_bytes(os.pread(fd, 4, at), sys.byteorder)) <= size - at:
        requests.append(os.pread(fd, length, at))
        at += length
    return requests


def head_of(request: bytes) -> p.Head:
    head: p.Head = p.HEADER.unpack_from(request)
    return head


def interrupt_of(unique: int) -> bytes:
    """Returns the request with which the kernel has reported a signal. It does so only once."""
    return _INTERRUPT.pack(_INTERRUPT.size, p.INTERRUPT, unique | 1, unique)
