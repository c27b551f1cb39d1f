"""Finds the data in files with holes. These functions block, and raise OSError."""

import errno
import os
from collections.abc import Iterator

from corral import ChangedRange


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


def data_in(descriptor: int, first: int, end: int, step: int) -> Iterator[tuple[int, int]]:
    """Yields the offset and the length of the data in a part of a file, at most `step` bytes at a time."""
    for offset, length, has_data in layout(descriptor, first, end):
        for at in range(offset, offset + length * has_data, step):
            yield at, min(step, offset + length - at)
