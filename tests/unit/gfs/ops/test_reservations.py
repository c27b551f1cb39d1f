"""Which unwritten blocks a punch and a truncation give back, and which stay reserved (GFS-54)."""

import errno

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE as KEEP
from corral.api.gfs import FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, O_DIRECT
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK
from corral.gfs.ops.content import SIZE_MAX
from tests.support.gfs.mounted import O_RDWR, Mounted
from tests.support.plants.beside import caught_by

PUNCH = FALLOC_PUNCH_HOLE | KEEP
MIB = 1 << 20
DATA = b"x" * 16 * BLOCK


class Image:
    def __init__(self, size=8 * MIB):
        self.m = Mounted(4096)
        self.m.touch("f")
        self.m.truncate("f", size)
        self.open()

    def open(self):
        self.ino, self.handle = self.m.open("f", O_RDWR | O_DIRECT)

    def crash(self):
        self.m.sync()
        self.m.crash()
        self.open()

    def write(self, offset):
        assert self.m.put(self.handle, offset, DATA) == len(DATA)

    def fallocate(self, offset, length, mode):
        self.m.run(self.m.fs.fallocate(self.ino, self.handle, offset, length, mode))

    @property
    def used(self):
        return self.m.stat("f").blocks * 512 - BLOCK

    def end(self):
        self.m.close(self.handle)
        self.m.unmount_clean()


def test_a_punch_of_the_last_written_block_frees_its_unit():
    image = Image()
    offsets = [0, MIB + 5 * BLOCK, 3 * MIB - len(DATA), 4 * MIB - BLOCK, 6 * MIB, 6 * MIB + 100 * BLOCK]
    for offset in offsets:
        image.write(offset)
    assert image.used == 6 * MIB
    image.crash()
    for offset in offsets[:-1]:
        image.fallocate(offset, len(DATA), PUNCH)
    assert image.used == MIB - len(DATA)
    image.fallocate(offsets[-1] + 1, len(DATA), PUNCH)
    assert image.m.get(image.handle, offsets[-1], BLOCK) == b"x".ljust(BLOCK, b"\0")
    image.fallocate(offsets[-1], BLOCK, PUNCH)
    assert image.used == 0
    image.end()


def keeps_its_reservation(mode=0):
    image = Image()
    image.write(0)
    image.fallocate(0, MIB, mode)  # The write has taken these blocks already.
    image.crash()
    image.fallocate(0, len(DATA), PUNCH)
    assert image.used == MIB - len(DATA), "GFS-54"
    image.end()


@pytest.mark.parametrize("mode", [0, KEEP, FALLOC_ZERO_RANGE])
def test_a_punch_leaves_the_reserved_blocks_beside_it(mode):
    keeps_its_reservation(mode)


@caught_by("GFS-54", lambda: keeps_its_reservation(0))
def test_plant_a_file_forgets_its_reservations(monkeypatch):
    monkeypatch.setattr(fmt, "RESERVED", 0)


@pytest.mark.parametrize("punch", [False, True])
def test_a_file_without_blocks_has_no_reservations(punch):
    image = Image()
    image.fallocate(0, 2 * MIB, 0)
    if punch:
        image.fallocate(0, 8 * MIB, PUNCH)
    else:
        image.m.truncate("f", 0)
        image.m.truncate("f", 8 * MIB)
    image.write(MIB)
    image.fallocate(MIB, len(DATA), PUNCH)
    assert image.used == 0
    image.end()


@pytest.mark.parametrize("size", [0, 5000, 2 * BLOCK])
def test_a_truncation_to_the_present_size_frees_the_blocks_behind_the_end(size):
    image = Image(0)
    image.m.put(image.handle, 0, b"x" * size)
    image.fallocate(0, 4 * MIB, KEEP)
    image.m.truncate("f", size)
    image.crash()
    assert (image.used, image.m.read("f")) == (size + -size % BLOCK, b"x" * size)
    image.end()


@pytest.mark.parametrize("flags", [0, O_DIRECT])
def test_a_write_across_the_largest_size_is_short(flags):
    m = Mounted(4096)
    m.touch("f")
    _, handle = m.open("f", O_RDWR | flags)
    assert m.put(handle, SIZE_MAX - BLOCK, DATA) == BLOCK
    assert (m.stat("f").size, m.get(handle, SIZE_MAX - BLOCK)) == (SIZE_MAX, DATA[:BLOCK])
    with pytest.raises(OSError, match="too large") as raised:
        m.put(handle, SIZE_MAX, DATA)
    assert raised.value.errno == errno.EFBIG
