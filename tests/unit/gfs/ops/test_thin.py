"""Unwritten extents: how holes are filled and blocks become written, and what a crash shows of them (GFS-41)."""

from random import Random
from zlib import crc32

import pytest

from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX
from corral.gfs.ops.thin import UNIT
from tests.support.gfs.mounted import Mounted, on_sparse_disk
from tests.support.plants.beside import caught_by


def used_disk(blocks: int = 8192) -> Mounted:
    """A filesystem with unwritten extents, whose free blocks have the content of a removed file."""
    m = Mounted(blocks)
    m.touch("old")
    _, handle = m.open("old")
    m.put(handle, 0, b"?" * blocks * BLOCK)
    m.sync()
    m.close(handle)
    m.rm("old")
    m.sync()
    assert m.run(m.fs.content.thin.enable())
    return m


def image(m: Mounted, name: str, blocks: int):
    m.touch(name)
    m.truncate(name, blocks * BLOCK)
    return m.volume.inodes.known(m.ino(name))


def held(m: Mounted, step, inode, first: int, end: int):
    m.run(m.volume.hold(inode, EX))
    try:
        return m.run(step(inode, first, end))
    finally:
        m.volume.drop(inode, EX)


def write_directly(m: Mounted, inode, block: int, content: bytes) -> None:
    ((_, physical, _),) = held(m, m.fs.content.thin.fill, inode, block, block + 1)
    m.run(m.volume.device.write(physical, [content]))
    held(m, m.fs.content.thin.mark_written, inode, block, block + 1)


@pytest.mark.slow
def test_units_that_are_filled_in_random_order_end_as_one_extent_each() -> None:
    m = used_disk()
    inodes = [image(m, name, 4 * UNIT) for name in "ab"]
    order = [(index, block) for index in range(2) for block in range(4 * UNIT)]
    Random(1).shuffle(order)
    for index, block in order:
        write_directly(m, inodes[index], block, bytes([block % 251]) * BLOCK)
    for inode in inodes:
        assert inode.extents.height
        assert all(count % UNIT == 0 for _, _, count in inode.extents.extents())
        assert inode.extents.written() == inode.extents.extents()
    m.remount()
    assert m.read("a") == m.read("b") == b"".join(bytes([block % 251]) * BLOCK for block in range(4 * UNIT))
    m.unmount_clean()


def test_only_a_large_file_gets_blocks_behind_its_end() -> None:
    m = used_disk()
    for name, blocks, expected in (("small", 10, 12), ("large", UNIT + 10, UNIT)):
        inode = image(m, name, blocks)
        held(m, m.fs.content.thin.fill, inode, blocks, blocks + 2)
        assert (inode.size, inode.blocks) == (blocks * BLOCK, 1 + expected)
    m.unmount_clean()


def test_a_crash_shows_zeros_around_what_was_written() -> None:
    m = used_disk()
    inode = image(m, "image", 2 * UNIT)
    write_directly(m, inode, 7, b"d" * BLOCK)
    m.write("image", b"buffered", 20 * BLOCK - 3)
    expected = bytearray(2 * UNIT * BLOCK)
    expected[7 * BLOCK : 8 * BLOCK] = b"d" * BLOCK
    expected[20 * BLOCK - 3 : 20 * BLOCK + 5] = b"buffered"
    m.sync()
    m.crash()
    assert crc32(m.read("image")) == crc32(expected), "GFS-41"
    m.unmount_clean()


@caught_by("GFS-41", test_a_crash_shows_zeros_around_what_was_written)
def test_plant_an_unwritten_extent_is_stored_as_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fmt, "UNWRITTEN", 0)


def test_files_that_are_filled_in_sequence_beside_each_other_get_long_extents() -> None:
    m = on_sparse_disk(1 << 18)
    m.run(m.fs.content.thin.enable())
    inodes = [image(m, f"image{number}", 1 << 20) for number in range(3)]
    for unit in range(100):
        for inode in inodes:
            held(m, m.fs.content.thin.fill, inode, unit * UNIT, unit * UNIT + 16)
    assert max(len(inode.extents.extents()) for inode in inodes) <= 30
    assert sum(rgrp.counted and rgrp.free < rgrp.blocks - 1 for rgrp in m.volume.rgrps) <= 6  # No space stays unused.
    m.unmount_clean()


def test_the_last_free_blocks_are_given_out_in_short_runs() -> None:
    m = used_disk(4096)
    inode = image(m, "image", 1 << 20)

    def fill_all() -> None:
        for unit in range(4096):
            held(m, m.fs.content.thin.fill, inode, unit * UNIT + 5, unit * UNIT + 9)

    with pytest.raises(OSError, match="no space left"):
        fill_all()
    assert m.run(m.fs.statfs()).blocks_free <= 4 * len(m.volume.rgrps)
    m.unmount_clean()
