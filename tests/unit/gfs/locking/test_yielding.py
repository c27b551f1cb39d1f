"""No operation on a fragmented file or filesystem keeps the event loop for long (GFS-53)."""

import sys

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, O_DIRECT
from corral.gfs.disk.format import BLOCK
from corral.gfs.journal import journal
from corral.gfs.locking import yielding
from corral.gfs.ops import freeing
from corral.gfs.ops.content import SEEK_DATA, SEEK_HOLE
from tests.support.gfs.mounted import O_RDWR, Mounted
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.interpreted

EXTENTS = 300
END = 2 * EXTENTS * BLOCK
CALLS_MAX = 1000  # Without turns, each operation below makes at least five calls for each extent.
PUNCH = FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE


class Image:
    """A file in which every second block is a hole. The other blocks are unwritten."""

    def __init__(self):
        self.m = m = Mounted(4096)
        m.touch("f")
        self.ino, self.handle = m.open("f", O_RDWR | O_DIRECT)
        self.fallocate(0, END, 0)
        for offset in range(0, END, 2 * BLOCK):
            self.fallocate(offset, BLOCK, PUNCH)
        m.sync()

    def fallocate(self, offset, length, mode):
        self.m.run(self.m.fs.fallocate(self.ino, self.handle, offset, length, mode))

    def seek(self, whence):
        return self.m.run(self.m.fs.seek(self.ino, self.handle, 0, whence))

    def longest_turn(self, operation):
        """Returns the most calls of Python functions that one task or timer has made without a wait."""
        step, turns = self.m.world.step, [0]

        def count(_frame, event, _argument):
            turns[-1] += event == "call"

        def counted_step():
            turns.append(0)
            return step()

        self.m.world.step = counted_step
        sys.setprofile(count)
        try:
            operation()
            self.m.sync()
        finally:
            sys.setprofile(None)
        return max(turns)


def seek_data(image):
    image.m.put(image.handle, END - BLOCK, bytes(BLOCK))
    return lambda: image.seek(SEEK_DATA)


def seek_hole(image):
    for offset in range(END - BLOCK, -1, -BLOCK):
        image.m.put(image.handle, offset, bytes(BLOCK))
    return lambda: image.seek(SEEK_HOLE)


def behind_the_end(operation):
    """Moves the end of the file to its start, so that all extents lie behind it."""

    def prepare(image):
        image.m.volume.inodes.known(image.ino).size = 0
        return lambda: operation(image)

    return prepare


def remove(image):
    image.m.close(image.handle)
    return lambda: image.m.rm("f")


OPERATIONS = {
    "SEEK_DATA": seek_data,
    "SEEK_HOLE": seek_hole,
    "extending write": behind_the_end(lambda image: image.m.put(image.handle, END, bytes(BLOCK))),
    "extending truncate": behind_the_end(lambda image: image.m.truncate("f", END)),
    "fallocate": lambda image: lambda: image.fallocate(0, END, 0),
    "zero": lambda image: lambda: image.fallocate(0, END, FALLOC_ZERO_RANGE),
    "punch": lambda image: lambda: image.fallocate(0, END, PUNCH),
    "truncate": lambda image: lambda: image.m.truncate("f", BLOCK),
    "unlink": remove,
    "trim": lambda image: lambda: image.m.run(image.m.fs.trim(0, 1 << 62, 1 << 20)),
}


@pytest.fixture
def image(monkeypatch):
    monkeypatch.setattr(yielding, "STEPS", 8)
    monkeypatch.setattr(freeing, "STEP_EXTENTS", 8)
    monkeypatch.setattr(journal, "RELEASES_MAX", 32)
    return Image()


@pytest.mark.parametrize("name", OPERATIONS)
def test_the_work_between_two_turns_does_not_grow_with_the_extents(image, name):
    assert image.longest_turn(OPERATIONS[name](image)) < CALLS_MAX, "GFS-53"


@caught_by("GFS-53", lambda image: test_the_work_between_two_turns_does_not_grow_with_the_extents(image, "SEEK_DATA"))
def test_plant_a_walk_never_pauses(monkeypatch):
    async def step(_pace, _count=1): ...

    monkeypatch.setattr(yielding.Yielder, "step", step)
