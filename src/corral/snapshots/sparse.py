"""Finds the data in files with holes, and keeps the holes of a copy. These functions block, and raise OSError."""

import errno
import fcntl
import os
from collections.abc import Iterator
from typing import Final

from corral import ChangedRange

DROP_ZEROS: Final = ord("j") << 8 | 20  # This ioctl is described in docs/internals/format/mounts.md.


def layout(descriptor: int, at: int, end: int) -> Iterator[ChangedRange]:
    """Yields the data and the holes in a part of a file."""
    while at < end:
        try:
            first = min(end, os.lseek(descriptor, at, os.SEEK_DATA))
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            first = end
        if first > at:
            yield ChangedRange(at, first - at, has_data=False)
        if (at := first) < end:
            at = min(end, os.lseek(descriptor, first, os.SEEK_HOLE))
            yield ChangedRange(first, at - first, has_data=True)


def covered(descriptor: int, unit: int) -> int:
    """Returns the size of all aligned units of a file that have data."""
    total, end, size = 0, 0, os.fstat(descriptor).st_size
    for offset, length, has_data in layout(descriptor, 0, size):
        if has_data:
            first, end = max(end, offset - offset % unit), min(size, offset + length + -(offset + length) % unit)
            total += end - first
    return total


def data_in(descriptor: int, first: int, end: int, step: int) -> Iterator[tuple[int, int]]:
    """Yields the offset and the length of the data in a part of a file, at most `step` bytes at a time."""
    for offset, length, has_data in layout(descriptor, first, end):
        for at in range(offset, offset + (length if has_data else 0), step):
            yield at, min(step, offset + length - at)


def drop_zeros(descriptor: int) -> None:
    """Until `descriptor` is closed, zeros that any program of this host writes into a hole take no space."""
    fcntl.ioctl(descriptor, DROP_ZEROS)
