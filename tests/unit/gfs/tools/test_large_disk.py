"""mkfs, fsck and a mount of a large device: how much of it they have in memory at a time."""

import gc
from collections.abc import Sequence
from typing import Any

import pytest

from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.space import allocation
from corral.gfs.tools import mkfs
from corral.gfs.tools.fsck import check as fsck
from corral.gfs.tools.fsck import claims, groups
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK, SparseDisk, World

GROUPS = 4000
SAMPLED = 500  # transfers between two looks at the memory


def in_memory() -> int:
    """Resource groups with their bitmaps."""
    return sum(type(found) is Rgrp and found.loaded for found in gc.get_objects())


class SampledDisk(SparseDisk):
    def __init__(self, blocks: int) -> None:
        super().__init__(blocks)
        self._transfers = 0
        gc.collect()
        self._others = in_memory()  # of earlier tests in this process
        self.bitmaps = 0  # most that were in memory at a time

    def _look(self) -> None:
        self._transfers += 1
        if self._transfers % SAMPLED == 0:
            self.bitmaps = max(self.bitmaps, in_memory() - self._others)

    async def read(self, offset: int, length: int) -> bytearray:
        self._look()
        return await super().read(offset, length)

    async def write(self, offset: int, buffers: Sequence[Any], *, flush: bool = False) -> None:
        self._look()
        await super().write(offset, buffers)


@pytest.mark.slow
def test_bitmaps_in_memory_do_not_grow_with_the_disk() -> None:
    world: Any = World()
    disk: Any = SampledDisk(GROUPS * 257)
    made = world.run(mkfs.format(world, disk, cluster="c", name="n", journals=1, journal_blocks=256, rgrp_blocks=256))
    assert made.rgrps >= GROUPS - 1
    assert disk.bitmaps < 20, "mkfs"
    report = world.run(fsck.check(world, disk))
    assert report.clean
    assert report.blocks_free + report.blocks_used == mkfs.NewGroups(GROUPS * 257, 256).blocks
    assert disk.bitmaps < 20, "fsck"


@pytest.mark.interpreted
def test_fsck_finds_the_same_with_few_claimed_bitmaps_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    m = Mounted()
    for number in range(40):
        m.write(f"f{number}", b"x" * 400_000)
    m.run(m.fs.destroy())
    whole = m.check()
    monkeypatch.setattr(claims, "OPEN_MAX", 1)
    monkeypatch.setattr(groups, "STEP", 2)
    assert m.check() == whole
    assert whole.clean
    assert whole.blocks_used > 40 * 97


@pytest.mark.interpreted
def test_a_mount_keeps_few_bitmaps_and_reads_none_again_to_find_no_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(allocation, "BITMAPS_MAX", 2)
    m = Mounted()
    m.run(m.fs.references.scan_unlinked())
    assert sum(rgrp.loaded for rgrp in m.volume.rgrps) == 2
    m.touch("file")
    _, handle = m.open("file")
    size = m.put(handle, 0, bytes(8192 * BLOCK))
    m.sync()
    before = m.volume.device.reads
    with pytest.raises(OSError, match="no space left"):
        m.put(handle, size, bytes(BLOCK))
    assert m.volume.device.reads == before
    m.close(handle)
    m.rm("file")
    m.write("again", bytes(size))
    m.unmount_clean()


@pytest.mark.interpreted
def test_a_bitmap_stays_until_the_blocks_freed_in_it_may_be_used(monkeypatch: pytest.MonkeyPatch) -> None:
    """The commit has taken its snapshot, so the group is not dirty any more, but the commit is not durable."""
    monkeypatch.setattr(allocation, "BITMAPS_MAX", 0)
    m = Mounted()
    m.write("file", bytes(10 * BLOCK))
    m.sync()
    m.truncate("file", 0)
    (freed,) = (rgrp for rgrp in m.volume.rgrps if rgrp.pending)
    m.disk.fail_writes = lambda offset: True
    with pytest.raises(OSError, match="cannot be written"):
        m.run(m.volume.journal.commit())
    assert not freed.dirty
    for _ in range(10):
        m.fs.allocation._shed()
    assert freed.loaded


def test_a_short_last_group_is_counted_as_it_was_made() -> None:
    for blocks in (100_000, 100_001, 100_063, 100_070):
        made = mkfs.NewGroups(blocks, 1024)
        last = made.empty(len(made) - 1)
        assert made.blocks == sum(made.empty(index).blocks for index in range(len(made)))
        assert last.blocks % 4 == 0
        assert blocks - 64 - 4 <= last.data0 + last.blocks <= blocks - 1
