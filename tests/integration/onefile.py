"""One file worked on through several mounts in turn, beside a model in memory: the result of every read is known.

In the manner of fsx (Apple, 1991): random writes, appends, truncations, mappings, reservations, holes, and reads.
Each operation has returned before the next one begins, perhaps on another node, so nothing may be old or missing.
"""

import ctypes
import mmap
import os
import random
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

PAGE: Final = mmap.PAGESIZE
SIZE_MAX: Final = 300_000
LENGTHS: Final = (1, 100, PAGE, 5000, 40_000)
PUNCH, ZERO, KEEP_SIZE = 0x02, 0x10, 0x01

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


class OneFile:
    def __init__(self, paths: Sequence[Path], seed: int) -> None:
        self.rng = random.Random(seed)
        self.model = bytearray()
        paths[0].touch()
        self.files = [os.open(path, os.O_RDWR) for path in paths]
        self.ends = [os.open(path, os.O_WRONLY | os.O_APPEND) for path in paths]
        self.done: list[str] = []  # to investigate a failure

    def run(self, seconds: float) -> None:
        operations = [self.write, self.append, self.truncate, self.map, self.reserve, self.clear, *[self.read] * 3]
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.rng.choice(operations)(self.rng.randrange(len(self.files)))
        for node in range(len(self.files)):
            self.compare(node, 0, SIZE_MAX)
        for file in (*self.files, *self.ends):
            os.close(file)

    def draw(self) -> tuple[int, int]:
        offset = self.rng.randrange(self.rng.choice((SIZE_MAX, len(self.model) + 1)))
        return offset, min(self.rng.choice(LENGTHS), SIZE_MAX - offset)

    def note(self, what: str, node: int, offset: int, length: int) -> None:
        self.done = [*self.done[-30:], f"{what} on {node}: {length} at {offset} of {len(self.model)}"]

    def grow(self, size: int) -> None:
        self.model.extend(bytes(max(0, size - len(self.model))))

    def compare(self, node: int, offset: int, length: int) -> None:
        self.note("read", node, offset, length)
        found = os.pread(self.files[node], length, offset)
        assert found == self.model[offset : offset + length], "\n".join(self.done)

    def read(self, node: int) -> None:
        self.compare(node, *self.draw())

    def write(self, node: int) -> None:
        offset, length = self.draw()
        self.note("write", node, offset, length)
        data = self.rng.randbytes(length)
        assert os.pwrite(self.files[node], data, offset) == length
        self.grow(offset)
        self.model[offset : offset + length] = data

    def append(self, node: int) -> None:
        offset, length = len(self.model), self.rng.choice(LENGTHS)
        if offset + length <= SIZE_MAX:
            self.note("append", node, offset, length)
            data = self.rng.randbytes(length)
            assert os.write(self.ends[node], data) == length
            self.model += data
            self.compare(node, max(0, offset - PAGE), PAGE + length)

    def truncate(self, node: int) -> None:
        size, _ = self.draw()
        self.note("truncate", node, size, 0)
        os.ftruncate(self.files[node], size)
        del self.model[size:]
        self.grow(size)
        for file in self.files:
            os.fstat(file)  # a kernel that writes before it asks goes on with the old size (reference/posix.md)

    def map(self, node: int) -> None:
        if self.model:
            first = self.rng.randrange(len(self.model)) // PAGE * PAGE
            length = min(self.rng.choice(LENGTHS), len(self.model) - first)
            self.note("map", node, first, length)
            with mmap.mmap(self.files[node], length, offset=first) as mapped:
                assert mapped[:] == self.model[first : first + length], "\n".join(self.done)
                at = self.rng.randrange(length)
                mapped[at:] = self.model[first + at : first + length] = self.rng.randbytes(length - at)

    def reserve(self, node: int) -> None:
        offset, length = self.draw()
        if length:
            self.note("reserve", node, offset, length)
            os.posix_fallocate(self.files[node], offset, length)
            self.grow(offset + length)

    def clear(self, node: int) -> None:
        offset, length = self.draw()
        mode = self.rng.choice((PUNCH | KEEP_SIZE, ZERO | KEEP_SIZE, ZERO))
        if length:
            self.note(f"fallocate {mode:#x}", node, offset, length)
            assert _libc.fallocate(self.files[node], mode, offset, length) == 0, os.strerror(ctypes.get_errno())
            if mode == ZERO:
                self.grow(offset + length)
            self.model[offset : offset + length] = bytes(len(self.model[offset : offset + length]))
