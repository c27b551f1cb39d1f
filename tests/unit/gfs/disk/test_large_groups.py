"""Resource groups with several bitmaps: their geometry, their cost, crashes, and fsck."""

from random import Random

import msgspec
import pytest

from corral.api.gfs import Changes
from corral.base.time import MILLISECOND
from corral.gfs.disk import format as fmt
from corral.gfs.disk import superblock
from corral.gfs.disk.grown import GrownArea
from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.locking.glock import RGRP, Glock
from corral.gfs.space import allocation
from corral.gfs.tools import mkfs
from corral.gfs.volume import Volume
from tests.support.engines.gfs import crash
from tests.support.gfs.mounted import ME, Mounted, on_sparse_disk
from tests.support.gfs.world import BLOCK, MemoryDisk, SparseDisk, World
from tests.support.plants.beside import caught_by

GIB = 1 << 18  # blocks
KEEP_SIZE, PUNCH = 1, 3


def fallocate(m: Mounted, path: str, first: int, count: int, mode: int = 0) -> None:
    ino, handle = m.open(path)
    m.run(m.fs.fallocate(ino, handle, first * BLOCK, count * BLOCK, mode))
    m.close(handle)


def test_a_group_is_the_same_after_it_was_written_and_read() -> None:
    rng, disk = Random(1), {}
    rgrp = Rgrp(100, 104, 1024, 0, Glock(RGRP, 100))
    rgrp.make_empty()
    runs, seen = [], set()

    async def read(number: int) -> bytearray:
        return bytearray(disk[number])

    for _ in range(400):
        if runs and rng.random() < 0.47:
            number, count = runs.pop(rng.randrange(len(runs)))
            if rgrp.state(number) == fmt.DINODE_STATE:
                rgrp.unlink_dinode(number)
                rgrp.free_dinode(number)
            else:
                rgrp.release(number, count)
            rgrp.make_available(number, count)
        elif rgrp.available:
            runs.append(
                (rgrp.allocate_dinode(0), 1) if rng.random() < 0.2 else rgrp.allocate(rng.choice([9, 99, 400]), 0)
            )
        disk.update({meta.number: meta.seal() for meta in rgrp.changes()})
        again = Rgrp(100, 104, 1024, 0, rgrp.glock)
        stored = again.stored(bytearray(disk[100]))
        again.load(bytearray(disk[100]), [bytearray(disk[number]) for number in stored])
        assert (again.bits, again.clusters) == (rgrp.bits, rgrp.clusters)
        block = rng.randrange(104, 104 + 1024)
        assert World().run(again.recorded_state(block, read)) == rgrp.state(block)
        seen.add(len(stored))
    assert seen == {0, 1, 2, 3}


@pytest.mark.parametrize("rest", [0, 64, 200, 256, 257, 258, 514, 1027])
def test_the_groups_of_mkfs_fill_the_device(rest: int) -> None:
    blocks = fmt.SUPERBLOCK_AT + 1 + 5 * 1028 + rest + 1
    groups, at = mkfs.NewGroups(blocks, 1024, 4), fmt.SUPERBLOCK_AT + 1
    for rgrp in groups:
        assert rgrp.number == at
        assert rgrp.blocks == 256 * rgrp.bitmaps or (rgrp.bitmaps == 1 and rgrp.blocks < 256)
        at = rgrp.data0 + rgrp.blocks
    assert 0 < blocks - at <= 257
    assert groups.blocks == sum(rgrp.blocks for rgrp in groups)


def test_the_groups_of_grows_become_larger_with_the_filesystem() -> None:
    area, at = GrownArea(62 * GIB, 3000 * GIB, large=True), 62 * GIB
    for index, (address, data0, blocks) in enumerate(area):
        assert (address, blocks) == (at, (data0 - address) * fmt.RGRP_BLOCKS_MAX)
        at = data0 + blocks
        assert area.index_of(address) == area.index_of(at - 1) == index
    assert {data0 - address for address, data0, _ in area} == set(range(2, 33))
    assert area.blocks == sum(blocks for _, _, blocks in area)
    assert at <= 3000 * GIB < area.next_end == at + 32 * (1 + fmt.RGRP_BLOCKS_MAX)


@pytest.mark.parametrize(("gib", "asked", "bitmaps"), [(61, None, 1), (62, None, 2), (62, 1, 1)])
def test_only_large_devices_get_the_feature(gib: int, asked: int | None, bitmaps: int) -> None:
    world, disk = World(), SparseDisk(gib * GIB)
    made = world.run(mkfs.format(world, disk, cluster="c", name="n", bitmaps=asked))
    found = superblock.parse(world.run(disk.read(16 * BLOCK, BLOCK)), 16, gib * GIB)
    assert found.has_large_groups == made.large_groups == (bitmaps > 1)
    assert (found.bitmap_blocks + 1, found.rgrp_blocks) == (bitmaps, bitmaps * fmt.RGRP_BLOCKS_MAX)


def test_impossible_numbers_of_bitmaps_are_refused() -> None:
    world = World()
    for options in ({"bitmaps": 0}, {"bitmaps": 9}, {"bitmaps": 3, "rgrp_blocks": 1024}):
        with pytest.raises(OSError, match="bitmap"):
            world.run(mkfs.format(world, MemoryDisk(world, 8192), cluster="c", name="n", journal_blocks=256, **options))
    without_feature = msgspec.structs.replace(Mounted().volume.superblock, bitmap_blocks=3)
    with pytest.raises(fmt.BlockDamaged, match="number of bitmaps"):
        superblock.parse(without_feature.image(16), 16, 8192)


def test_a_large_reservation_and_its_removal_write_few_blocks_and_keep_few_bitmaps() -> None:
    m = on_sparse_disk(200 * GIB, bitmaps=32)
    m.touch("image")
    journal, device, groups = m.volume.journal, m.volume.device, len(m.volume.rgrps)
    free, reads = m.run(m.fs.totals.usage()).blocks_free, device.reads
    fallocate(m, "image", 0, 190 * GIB)
    assert sum(rgrp.bitmaps for rgrp in m.volume.rgrps if rgrp.loaded) <= allocation.BITMAPS_MAX + journal.limit
    m.rm("image")
    m.world.settle()
    m.sync()
    assert m.run(m.fs.totals.usage()).blocks_free == free + 1
    assert journal.counts["commit_blocks"] < 6 * groups
    assert device.reads - reads < 4 * groups
    m.unmount_clean()


def test_a_filesystem_with_large_groups_grows_and_is_trimmed() -> None:
    m = on_sparse_disk(62 * GIB, bitmaps=32)
    m.disk.size = 63 * GIB * BLOCK
    assert m.run(m.fs.grow()).added_groups == 8
    m.touch("image")
    fallocate(m, "image", 0, 62 * GIB + GIB // 2)
    fallocate(m, "image", 62 * GIB, GIB // 4, PUNCH)
    m.sync()
    assert m.run(m.fs.trim(0, 1 << 60, 0)) == m.run(m.fs.totals.usage()).blocks_free * BLOCK
    m.unmount_clean()


@pytest.mark.slow
def test_every_cut_of_reservations_leaves_right_bitmaps() -> None:
    m, rng = Mounted(crash.BLOCKS, bitmaps=4), Random(1)
    m.touch("image")
    fallocate(m, "image", 0, 1)
    m.remount()
    base, m.disk.log = bytearray(m.disk.content), []
    for first, count, mode in ((0, 2500, 0), (700, 30, PUNCH), (200, 1500, PUNCH), (0, 2500, KEEP_SIZE)):
        fallocate(m, "image", first, count, mode)
        m.sync()
    m.run(m.volume.journal.checkpoint())
    m.rm("image")
    m.run(m.fs.destroy())
    for cut in range(0, len(m.disk.log) + 1, 2):
        crash.survey(crash.crash_image(base, m.disk.log, cut, rng), cut % 2)


@pytest.mark.parametrize("damage", ["bitmap", "header", "state", "lost write"])
def test_fsck_repairs_a_large_group(damage: str) -> None:
    m = Mounted(bitmaps=4)
    m.write("first", b"1" * 1500 * BLOCK)
    m.run(m.fs.destroy())
    before = bytes(m.disk.content)
    m.mount()
    m.write("second", b"2" * 10 * BLOCK)
    rgrp = m.volume.rgrp_of(m.volume.inodes.known(m.ino("second")).goal_data)
    m.run(m.fs.destroy())
    at = rgrp.number * BLOCK
    header = m.disk.content[at : at + BLOCK]
    stored = [slice(number * BLOCK, (number + 1) * BLOCK) for number in rgrp.stored(header)]
    changed = next(block for block in stored if before[block] != m.disk.content[block])
    if damage == "state":
        header[fmt.BITMAP_AT - 31] = 3
        m.disk.content[at : at + BLOCK] = fmt.seal(header, fmt.RGRP, rgrp.number, 1)
    elif damage == "lost write":
        m.disk.content[changed] = before[changed]
    else:
        m.disk.content[(at if damage == "header" else changed.start) + 200] ^= 3
    assert "resource group" in {finding.code for finding in m.check().findings}
    assert m.check(repair=True).repaired
    m.mount()
    assert m.read("second") == b"2" * 10 * BLOCK
    m.unmount_clean()


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("GFS-48", test_every_cut_of_reservations_leaves_right_bitmaps)
def test_plant_only_the_header_is_journaled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Volume, "touch_group", lambda self, rgrp: self.journal.add(rgrp.changes()[-1]))


@pytest.mark.slow
def test_truncations_that_have_waited_together_do_not_overflow_the_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each file has a group of its own, and its truncation changes all 32 bitmaps."""
    m, files = on_sparse_disk(2080 * 120, bitmaps=32, rgrp_blocks=2048), []
    for number in range(100):
        m.touch(f"f{number}")
        fallocate(m, f"f{number}", 0, 2048)
        ino, handle = m.open(f"f{number}")
        for part in range(32):
            m.put(handle, (64 * part + 10) * BLOCK, b"x" * BLOCK)
        m.close(handle)
        files.append(ino)
    m.sync()
    monkeypatch.setattr(m.disk, "flush", lambda: m.world.sleep_until(m.world.now() + MILLISECOND))

    async def truncate_all() -> None:
        for task in [m.world.spawn(m.fs.setattr(ino, Changes(size=0), None, ME), "truncate") for ino in files]:
            await task

    m.run(truncate_all())
    m.unmount_clean()
