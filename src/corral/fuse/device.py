"""One open /dev/fuse: requests in, replies out, and the buffers that contain the data of a WRITE.

`readv` puts a request into an 80-byte header buffer and a page-aligned mapping. So the data of a WRITE begins on a
page, and an O_DIRECT write can use it there. Invariant FUSE-2: a mapping that a handler may still use is not read into
again. `detach` takes it out of use, and the next request gets another one; `attach` returns it when the handler has
ended. Most requests finish at once and share one mapping.

At most `DETACHED_MAX` mappings are out at a time. A WRITE beyond that gets a copy of its data. window.py limits
the number of those.

The kernel itself writes the number of each request into a stamp of the ledger, so no kill can come in between.
"""

import errno
import mmap
import os
import select
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, final

from corral.base.world import Buffer
from corral.fuse import protocol
from corral.fuse.restart.ledger import STAMP, STAMPS

DETACHED_MAX: Final = 32
SPARES_MAX: Final = 4
IOV_MAX: Final = 1024

# The errors of a connection that was unmounted, aborted, or closed by this process.
CONNECTION_ENDED: Final = frozenset({errno.ENODEV, errno.ECONNABORTED, errno.ENOTCONN, errno.EBADF, errno.EPERM})
_AGAIN: Final = frozenset({errno.ENOENT, errno.EINTR})  # the kernel withdrew the request before it was read


@final
class FuseDevice:
    def __init__(self, fd: int, max_write: int, stamps: memoryview | None = None) -> None:
        self.fd = fd
        self.stamps: Final = memoryview(bytearray(STAMPS * STAMP)) if stamps is None else stamps
        self._stamp: Final = self.stamps[:STAMP]
        self.closed = False
        self.header = bytearray(protocol.HEADER_BUFFER)
        self._max_write = max_write
        self._out = 0
        self._spares: list[mmap.mmap] = []
        self._use(self._mapping())
        readable = select.poll()
        if fd >= 0:
            readable.register(fd, select.POLLIN)
        self.has_request: Final[Callable[[], object]] = partial(readable.poll, 0)  # This is cheaper than a failed read.

    def _mapping(self) -> mmap.mmap:
        # One page more than the largest WRITE: the kernel refuses a read with less room than header + max_write.
        return mmap.mmap(-1, self._max_write + mmap.PAGESIZE)

    def _use(self, mapping: mmap.mmap) -> None:
        self._map = mapping
        self.data = memoryview(mapping)
        self._buffers: list[memoryview] = [self._stamp, memoryview(self.header)[STAMP:], self.data]

    def receive(self) -> int:
        """Returns the length of the request now in `header` and `data`, or 0 if there is none. Raises OSError with an
        errno of `CONNECTION_ENDED` when the connection has ended."""
        while True:
            try:
                length = os.readv(self.fd, self._buffers)
            except BlockingIOError:
                return 0
            except OSError as error:
                if error.errno not in _AGAIN:
                    raise
            else:
                self.header[:STAMP] = self._stamp
                return length

    def request(self, length: int) -> bytes:
        """Returns a copy of the request in the buffers."""
        if length <= protocol.HEADER_BUFFER:
            return bytes(self.header[:length])
        return bytes(self.header) + bytes(self.data[: length - protocol.HEADER_BUFFER])

    def take(self, request: memoryview) -> None:
        """Copies a request that was read into another buffer to `header` and `data`."""
        head, rest = request[: protocol.HEADER_BUFFER], request[protocol.HEADER_BUFFER :]
        self.header[: len(head)] = head
        self.data[: len(rest)] = rest

    def detach(self) -> mmap.mmap | None:
        """Returns the current mapping, whose WRITE is not finished yet, or None when too many are out."""
        if self._out >= DETACHED_MAX:
            return None
        self._out += 1
        taken = self._map
        self._use(self._spares.pop() if self._spares else self._mapping())
        return taken

    def attach(self, mapping: mmap.mmap) -> None:
        self._out -= 1
        if len(self._spares) < SPARES_MAX:
            self._spares.append(mapping)  # otherwise it is freed with its last reference

    @property
    def crowded(self) -> bool:
        return self._out >= DETACHED_MAX

    def send(self, message: bytes) -> None:
        os.write(self.fd, message)

    def send_gathered(self, buffers: Sequence[Buffer]) -> None:
        if len(buffers) > IOV_MAX:
            buffers = [buffers[0], b"".join(buffers[1:])]
        os.writev(self.fd, buffers)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            fd, self.fd = self.fd, -1  # a late reply must not go to a file that reuses the number
            os.close(fd)
