"""A thread that sends overlapping direct requests to an image, as QEMU does with Linux's AIO, and records them."""

import ctypes
import mmap
import os
import struct
import threading
import time
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

from tests.integration.direct.model import SECTOR, SIZE, now, stamped
from tests.support.real import directio
from tests.support.real.directio import EVENT, MIB, PAGE, RWF_DSYNC, libc
from tests.support.real.stories import TIMEOUT, until

IOCB = struct.Struct("=Q4xiHhIQQq24x")  # This is `directio.IOCB` with the flags of pwritev2 as its second field.
OPERATIONS = {"read": 0, "write": 1, "dsync": 1, "flush": 3}
MODES = {"punch": directio.PUNCH_HOLE, "zero": directio.ZERO_RANGE}
STROLL_S = 0.02  # A guest that has reached its goal pauses before each request, so that a long trouble costs little.


class Habit(NamedTuple):
    depth: int
    alignment: int
    lengths: tuple[int, ...]
    kinds: dict[str, int]  # These are weights.


ALL_KINDS = {"write": 50, "read": 30, "flush": 6, "dsync": 3, "punch": 1, "zero": 1}
# The direct loop serves these requests alone. Any other write makes the next commit flush, and so can hide a bug.
PLAIN = Habit(4, PAGE, (PAGE,), {"write": 8, "read": 1, "flush": 2})
WILD = Habit(128, SECTOR, (*(SECTOR, 3 * SECTOR, PAGE, 17 * PAGE) * 12, MIB + SECTOR, 2 * MIB), ALL_KINDS)
CLUSTERS = Habit(32, 16 * PAGE, (SECTOR, PAGE, 16 * PAGE, 64 * PAGE), ALL_KINDS)
HABITS = (PLAIN, WILD, CLUSTERS, PLAIN._replace(depth=64), WILD._replace(depth=8))


class Guest:
    def __init__(self, path, history, habit, rng):
        self.history, self.habit, self.rng = history, habit, rng
        self.fd = os.open(path, os.O_RDWR | os.O_DIRECT)
        os.fstat(self.fd)  # Otherwise reads would end at the size that this node knew last. QEMU asks too.
        self.reads, self.errors = [], Counter()
        self.begun = self.ended = self.goal = 0
        self.ending = threading.Event()
        self._context, self._flying = ctypes.c_long(), {}

    def hurry(self, requests):
        """Returns in the middle of so many requests."""
        self.goal, half = self.begun + requests + self.habit.depth, self.ended + requests // 2
        until(lambda: self.ended >= half, f"the guest of {self.history.name} to go on")

    def run(self):
        assert libc.syscall(directio.SETUP, ctypes.c_long(self.habit.depth), ctypes.byref(self._context)) == 0
        while not self.ending.is_set():
            self._begin()
            self._collect(least=int(len(self._flying) == self.habit.depth))
            if self.begun > self.goal:
                time.sleep(STROLL_S)
        while self._flying:
            self._collect(least=1)
        libc.syscall(directio.DESTROY, self._context)
        with suppress(OSError):  # The mount may be dead.
            os.close(self.fd)

    def _begin(self):
        rng, habit, write = self.rng, self.habit, None
        (kind,) = rng.choices(list(habit.kinds), list(habit.kinds.values()))
        length = rng.choice(habit.lengths)
        offset = rng.randrange(0, SIZE - length + 1, habit.alignment)
        self.begun += 1
        if kind in MODES:
            self._clear(MODES[kind], offset, length)
            return
        buffer = mmap.mmap(-1, length)
        if kind in ("write", "dsync"):
            write = self.history.begin(offset, stamped(offset, length))
            buffer[:] = write.data
        where = (0, 0, 0) if kind == "flush" else (ctypes.addressof(ctypes.c_char.from_buffer(buffer)), length, offset)
        request = IOCB.pack(self.begun, RWF_DSYNC * (kind == "dsync"), OPERATIONS[kind], 0, self.fd, *where)
        self._flying[self.begun] = kind, offset, buffer, write, now()
        if libc.syscall(directio.SUBMIT, self._context, ctypes.c_long(1), ctypes.byref(ctypes.c_char_p(request))) != 1:
            self._end(self.begun, -ctypes.get_errno())

    def _clear(self, mode, offset, length):
        write = self.history.begin(offset, bytes(length))
        try:
            directio.fallocate(self.fd, mode, offset, length)
            write.ended = now()
        except OSError as error:
            self.errors[error.errno] += 1
        self.ended += 1

    def _collect(self, least):
        most, long = self.habit.depth, ctypes.c_long
        events, limit = ctypes.create_string_buffer(most * EVENT.size), struct.pack("=qq", int(TIMEOUT), 0)
        count = libc.syscall(directio.EVENTS, self._context, long(least), long(most), events, limit)
        assert count or not least, f"a request to {self.history.name} has no answer"
        for index in range(count):
            self._end(*EVENT.unpack_from(events, index * EVENT.size))

    def _end(self, number, result):
        kind, offset, buffer, write, begun = self._flying.pop(number)
        if result < 0:
            self.errors[-result] += 1
        elif kind == "flush":
            self.history.flushed(begun, now())
        elif kind == "read":
            self.reads.append((offset, buffer[:result].ljust(len(buffer), b"\0"), begun, now()))
        elif result < len(buffer):
            self.errors["short"] += 1
        else:
            write.ended = now()
            if kind == "dsync":
                write.durable = write.ended
        self.ended += 1
