"""A grow is whole or absent after a power loss (GFS-31), and every mount and tool knows the new size (GFS-34)."""

import errno
from random import Random
from typing import Any

import msgspec
import pytest

from corral.api.gfs import ROOT
from corral.base.time import MILLISECOND
from corral.gfs.admin.grow import Grower
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.grown import GrownArea
from corral.gfs.disk.superblock import DeviceTooSmall, MountRefused, Superblock
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.tools import grow as unmounted
from corral.gfs.tools import tune
from corral.gfs.tools.fsck import check as fsck
from corral.gfs.volume import Volume, VolumeOptions
from tests.support.engines.gfs.crash import Log, crash_image, survey
from tests.support.engines.gfs.nodes import ME, Cluster
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK, MemoryDisk, World
from tests.support.plants.beside import caught_by

FIRST = 4096  # blocks


def small() -> Mounted:
    return Mounted(blocks=FIRST, journal_blocks=64)


def enlarge(disk: MemoryDisk, blocks: int) -> None:
    disk.content += b"\xa5" * (blocks * BLOCK)


def superblock_of(image: bytearray) -> Superblock:
    world: Any = World()
    superblock: Superblock = world.run(read_superblock(Device(world, MemoryDisk(world, 0, image))))[0]
    return superblock


def fill(m: Mounted, name: str) -> int:
    """Writes until no block is free; returns the bytes."""
    m.touch(name)
    _, handle = m.open(name)
    size = 0
    for step in (1 << 20, BLOCK):
        with pytest.raises(OSError, match="no space"):  # noqa: PT012
            while True:
                size += m.put(handle, size, b"x" * step)
    m.close(handle)
    return size


@pytest.mark.parametrize(("start", "end"), [(4096, 4095), (4096, 4353), (5000, 90_000), (900_000, 3_000_000)])
def test_the_new_groups_fill_the_area_and_stay_in_place(start: int, end: int) -> None:
    area, at = GrownArea(start, end), start
    for index, (address, data0, blocks) in enumerate(area):
        assert (address, data0) == (at, at + 1)
        at = data0 + blocks
        assert area.index_of(address) == area.index_of(at - 1) == index
    assert area.index_of(at) == area.index_of(start - 1) == -1
    assert area.blocks == sum(blocks for _, _, blocks in area)
    assert at <= max(start, end) < area.next_end
    assert list(GrownArea(start, area.next_end - 1)) == list(area) == list(GrownArea(start, area.next_end))[:-1]


def test_a_mount_learns_of_64_tib_without_an_object_for_each_group() -> None:
    m = small()
    m.volume.rgrps.take_grown(GrownArea(FIRST, 64 << 28))
    assert len(m.volume.rgrps) > 1_000_000
    assert m.volume.rgrp_of((63 << 28) + 5).contains((63 << 28) + 5)
    assert len(m.volume.rgrps.used) < 10


def test_a_full_filesystem_grows_again_and_again() -> None:
    m = small()
    for number in range(4):
        fill(m, f"file{number}")
        before = m.run(m.fs.statfs())
        enlarge(m.disk, 600 + number)
        growth = m.run(m.fs.grow())
        after = m.run(m.fs.statfs())
        assert growth.new_bytes == m.disk.size
        assert after.blocks - before.blocks == after.blocks_free - before.blocks_free == growth.added_bytes // BLOCK > 0
    assert fill(m, "last") > growth.added_bytes - 10 * BLOCK
    m.unmount_clean()
    m.mount()
    assert set(m.read("last")) == {ord("x")}


def test_sixty_grows_of_one_group_each() -> None:
    """Each time the superblock's first copy lies where the next header belongs."""
    m = small()
    m.disk.content += bytes(72 << 20)
    for _ in range(60):
        least = m.run(m.fs.grow(m.volume.superblock.blocks * BLOCK)).least_bytes
        assert m.run(m.fs.grow(least - BLOCK)).added_groups == 0
        assert m.run(m.fs.grow(least)).added_groups == 1
    m.unmount_clean()


def test_refusals_and_a_dry_run_write_nothing() -> None:
    m = small()
    m.sync()
    m.disk.log = log = []
    enlarge(m.disk, 100)
    too_little = m.run(m.fs.grow())
    assert (too_little.added_bytes, too_little.new_bytes) == (0, FIRST * BLOCK)
    enlarge(m.disk, 1000)
    assert m.run(m.fs.grow(dry_run=True)).added_bytes == m.run(m.fs.grower.spare_bytes()) > 0
    with pytest.raises(OSError, match="cannot shrink"):
        m.run(m.fs.grow(1 << 20))
    with pytest.raises(OSError, match=r"only [\d,]+ bytes on this node.*rescan"):
        m.run(m.fs.grow(1 << 70))
    del m.disk.content[(FIRST - 1) * BLOCK :]
    with pytest.raises(OSError, match="has shrunk"):
        m.run(m.fs.grow())
    assert [entry for entry in log if entry[0] == "write"] == []


def test_a_read_only_mount_does_not_grow() -> None:
    m = small()
    m.run(m.fs.destroy())
    m.mount(options=VolumeOptions(read_only=True))
    enlarge(m.disk, 1000)
    assert m.run(m.fs.grow(dry_run=True)).added_groups
    with pytest.raises(OSError, match="read-only") as refused:
        m.run(m.fs.grow())
    assert refused.value.errno == errno.EROFS


def test_a_disk_that_fails_in_the_new_area_leaves_the_mount_working() -> None:
    m = small()
    enlarge(m.disk, 2000)
    m.disk.fail_writes = lambda offset: (FIRST + 500) * BLOCK < offset < (FIRST + 1000) * BLOCK
    with pytest.raises(OSError, match="planted"):
        m.run(m.fs.grow())
    m.write("file", b"content")
    m.disk.fail_writes = None
    assert m.run(m.fs.grow()).added_groups
    m.unmount_clean()


@pytest.mark.slow
def test_power_lost_at_every_write_leaves_a_whole_grow_or_none() -> None:
    """The new area contains an earlier filesystem, and the second grow overwrites the first one's copy."""
    m = small()
    m.write("file", b"synced" * 1000)
    m.sync()
    m.run(m.volume.journal.checkpoint())
    m.disk.content += small().disk.content[17 * BLOCK : 1200 * BLOCK]
    base, sizes, ends = bytearray(m.disk.content), [FIRST, FIRST + 2 * 257 + 1, m.disk.size // BLOCK], []
    log: Log = []
    m.disk.log = log
    for size in sizes[1:]:
        m.run(m.fs.grow(size * BLOCK))
        ends.append(len(log))
    rng, seen = Random(1), set()
    for cut in range(len(log) + 1):
        image = crash_image(base, log, cut, rng)
        size = superblock_of(image).blocks
        assert size in sizes[sum(end <= cut for end in ends) :], "GFS-31"
        seen.add(size)
        if cut % 3 == 0:
            world: Any = World()
            found = world.run(fsck.check(world, MemoryDisk(world, 0, image), repair=True)).findings
            assert {finding.code for finding in found} <= {"superblock copy"}, "GFS-31"
        assert survey(image, slot=cut % 2)[1][b"/file"] == b"synced" * 1000
    assert seen == set(sizes)


def test_tools_know_the_new_size() -> None:
    m = small()
    m.touch("file")
    m.sync()
    m.world.abandon()
    enlarge(m.disk, 2000)
    world: Any = m.world
    assert m.run(unmounted.grow(world, m.disk, None, None, dry_run=False)).new_bytes == m.disk.size
    m.mount()
    fill(m, "large")
    m.run(m.fs.destroy())
    m.run(tune.new_identity(world, m.disk, None, None))
    for number in (fmt.SUPERBLOCK_AT, m.volume.superblock.master, m.volume.rgrps[-1].number):
        m.disk.content[number * BLOCK + 700] ^= 3
        assert m.check(repair=True).repaired
        assert m.check().findings == []
    m.mount()
    assert sorted(m.ls("/")) == ["file", "large"]
    with pytest.raises(DeviceTooSmall, match="rescan"):
        superblock_of(m.disk.content[:-BLOCK])


def test_the_copy_of_an_earlier_filesystem_is_not_taken() -> None:
    m = small()
    m.run(m.fs.destroy())
    copy = msgspec.structs.replace(m.volume.superblock, created_ns=1, blocks=2 * FIRST, copy_1=2 * FIRST - 1)
    m.disk.content += bytes((FIRST - 1) * BLOCK) + copy.image(copy.copy_1)
    m.disk.content[fmt.SUPERBLOCK_AT * BLOCK + 700] ^= 1
    with pytest.raises(MountRefused, match="earlier filesystem"):
        superblock_of(m.disk.content)


def two_nodes(seed: int) -> tuple[World, Cluster]:
    world = World()
    cluster = Cluster(world, Random(seed))
    world.run(cluster.begin(2))
    enlarge(cluster.disk, 3000)
    return world, cluster


def test_another_node_reads_and_frees_what_lies_in_the_new_area() -> None:
    world, cluster = two_nodes(1)
    one, two = (node.filesystem for node in cluster.nodes)
    before = world.run(one.statfs())
    growth = world.run(two.grow())
    entry, opened = world.run(two.create(ROOT, b"file", 0o644, 2, ME))
    world.run(two.fallocate(entry.ino, opened.handle, 0, 34 << 20, 0))
    world.run(two.release(entry.ino, opened.handle, None))
    assert world.run(one.lookup(ROOT, b"file", ME)).attributes.size == 34 << 20, "GFS-34"
    assert world.run(one.statfs()).blocks == before.blocks + growth.added_bytes // BLOCK, "GFS-34"
    world.run(one.unlink(ROOT, b"file", ME))
    world.run(cluster.unmount())
    world.run(cluster.check())


def test_two_grows_and_a_jadd_at_once() -> None:
    world, cluster = two_nodes(2)
    one, two = (node.filesystem for node in cluster.nodes)
    tasks = [world.spawn(work, "change") for work in (one.grow(), two.grow(), two.add_journals(2), one.add_journals(1))]
    results = [world.run(_wait(task)) for task in tasks]
    assert sorted(bool(growth.added_groups) for growth in results[:2]) == [False, True]
    world.run(cluster.unmount())
    world.run(cluster.check())
    superblock = superblock_of(cluster.disk.content)
    assert (superblock.blocks * BLOCK, superblock.journals) == (cluster.disk.size, 5)


async def _wait(future: Any) -> Any:
    return await future


@pytest.mark.slow
def test_a_node_that_dies_in_a_grow_leaves_a_whole_one_or_none() -> None:
    grown = set()
    for steps in range(10, 320, 29):
        world, cluster = two_nodes(steps)
        one, two = cluster.nodes
        one.world.spawn(one.filesystem.grow(), "grow")
        for _ in range(steps):
            world.step()
        world.run(cluster.recover(failed=cluster.kill(one), joined=[]))
        world.run(world.sleep_until(world.now() + MILLISECOND))
        grown.add(bool(world.run(two.filesystem.grow()).added_groups))
        world.run(cluster.unmount())
        world.run(cluster.check())
    assert grown == {False, True}


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("GFS-31", test_power_lost_at_every_write_leaves_a_whole_grow_or_none)
def test_plant_the_new_headers_are_not_written(patch: pytest.MonkeyPatch) -> None:
    async def prepare(*_: Any) -> None:
        return

    patch.setattr(Grower, "_prepare", prepare)


@caught_by("GFS-34", test_another_node_reads_and_frees_what_lies_in_the_new_area)
def test_plant_the_size_is_read_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Volume, "knows_size", True)
