"""The contents that an image may have. This module shares no code with corral.

Each written sector names its place and its write. A sector may have the bytes of a write from the beginning of that
write, until another one has replaced them that began after its end. After a crash, only a durable write replaces any.
"""

import struct
import time
from itertools import count, pairwise
from math import inf

SECTOR = 512
SIZE = 4 << 20  # A shorter file counts as filled with zeros.
STAMP = struct.Struct("=QQ")  # the offset of the sector, and the number of its write
NUMBERS = count(1)  # No two writes of a run have the same number.

now = time.monotonic_ns


class Violation(AssertionError):
    """An image has a content that it must not have."""


class Write:
    """A write that has failed never ends, because any part of it may have reached the file."""

    def __init__(self, offset, data):
        self.offset, self.data = offset, data
        self.begun, self.ended, self.durable = now(), inf, inf

    def has(self, offset, data):
        return self.data.startswith(data, offset - self.offset)


def stamped(offset, length):
    number = next(NUMBERS)
    return b"".join(STAMP.pack(at, number) * (SECTOR // STAMP.size) for at in range(offset, offset + length, SECTOR))


def described(sector):
    offset, number = STAMP.unpack_from(sector)
    return "zeros" if not any(sector) else f"write {number} to {offset}" if offset < SIZE else repr(sector[:16])


class History:
    """The writes to an image since it had a durable content."""

    def __init__(self, name, content):
        self.name = name
        self.writes = []
        first = self.begin(0, content.ljust(SIZE, b"\0"))
        first.ended = first.durable = first.begun

    def begin(self, offset, data):
        self.writes.append(Write(offset, data))
        return self.writes[-1]

    def flushed(self, begun, ended):
        for write in self.writes:
            if write.ended < begun:
                write.durable = min(write.durable, ended)

    def check_read(self, offset, found, begun, ended):
        self._check("a read", offset, found, begun, ended, lambda write: write.ended)

    def check_clone(self, found, begun, ended):
        spans = self._check("a clone", 0, found.ljust(SIZE, b"\0"), begun, ended, lambda write: write.ended)
        if max(since for since, _ in spans) > min(until for _, until in spans):
            raise Violation(f"GFS-154 a clone of {self.name} has sectors of several moments")

    def check_crash(self, found, at):
        self._check("a crash", 0, found.ljust(SIZE, b"\0"), at, at, lambda write: write.durable)

    def _check(self, what, offset, found, begun, ended, settled):
        """Returns for each piece of the bytes from when until when the image may have had it. `settled(write)` is the
        time from which that write replaces the earlier ones."""

        def span(covering, at, length):
            piece = found[at - offset : at - offset + length]
            writers = [each for each in covering if each.has(at, piece)]
            if not writers:
                return None
            last = max(each.ended for each in writers)
            until = min((settled(each) for each in covering if each.begun > last), default=inf)
            return (writers[0].begun, until) if until >= begun else None

        end, spans = offset + len(found), []
        ranges = [(each.offset, each.offset + len(each.data), each) for each in self.writes if each.begun <= ended]
        ranges = [(max(low, offset), min(high, end), each) for low, high, each in ranges if low < end and high > offset]
        for start, stop in pairwise(sorted({border for each in ranges for border in each[:2]})):
            covering = [each for low, high, each in ranges if low <= start < high]
            if whole := span(covering, start, stop - start):
                spans.append(whole)
                continue
            for at in range(start, stop, SECTOR):
                spans.append(span(covering, at, SECTOR))
                if spans[-1] is None:
                    story = "".join(
                        f"\n  {described(each.data[at - each.offset :][:SECTOR])}, {len(each.data)} bytes: "
                        + ", ".join(f"{(time - begun) / 1e6:.1f}" for time in (each.begun, each.ended, each.durable))
                        for each in covering[-8:]
                    )
                    raise Violation(
                        f"{what} shows {described(found[at - offset :][:SECTOR])} at {at} of {self.name}. The last "
                        f"writes there began, ended and were durable after so many ms:{story}"
                    )
        return spans
