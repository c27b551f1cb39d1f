"""A kernel keeps its references through a failure of the mount. They find no other file, and no damage."""

from errno import EIO, ESTALE

import pytest

from corral.api.gfs import O_RDWR, ROOT
from corral.gfs.admin.resuming import Resuming
from corral.gfs.cache.restartstate import KernelState, KnownFile
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX, INODE
from corral.gfs.space.creation import Creation
from corral.gfs.volume import Volume
from tests.support.gfs.mounted import ME, Mounted, fails
from tests.support.gfs.world import MemoryDisk
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import Pair


def make(m, name):
    return m.run(m.fs.mknod(ROOT, name, 0o100644, 0, ME))


def inherit(fs, *entries):
    files = [KnownFile(each.ino, each.generation, 1) for each in entries]
    fs.resuming.inherit(KernelState(files, [], [], 1), has_failed=True)


def test_a_lost_file_is_not_found_in_the_file_that_has_got_its_block():
    m = Mounted()
    lost = make(m, b"lost")
    m.crash()
    other = make(m, b"other")
    assert other.ino == lost.ino
    m.remount()
    inherit(m.fs, lost)
    with fails(ESTALE):
        m.run(m.fs.getattr(lost.ino, None))
    assert other.generation != lost.generation, "GFS-90"


@caught_by("GFS-90", test_a_lost_file_is_not_found_in_the_file_that_has_got_its_block)
def test_plant_a_range_is_used_before_its_commit(patch):
    right = Creation._next_range

    async def nothing():
        pass

    async def next_range(self):
        self.volume.journal.commit = nothing
        await right(self)
        del self.volume.journal.commit

    patch.setattr(Creation, "_next_range", next_range)


def test_a_replay_erases_neighbouring_freed_dinodes_together():
    pair = Pair()
    disk, names = pair.cluster.disk, [b"%d" % number for number in range(20)]
    inos = [pair.run(pair.one.mknod(ROOT, name, 0o100644, 0, ME)).ino for name in names]
    for name, ino in zip(names, inos, strict=True):
        pair.one.forget(ino, 1)
        pair.run(pair.one.unlink(ROOT, name, ME))
    pair.world.settle()
    pair.run(pair.one.volume.journal.commit())
    failed = pair.cluster.kill(pair.cluster.nodes[0])
    for ino in inos:
        disk.content[ino * BLOCK] = 1
    disk.log = []
    pair.run(pair.cluster.recover(failed, []))
    assert all(disk.content[ino * BLOCK : (ino + 1) * BLOCK] == fmt.ZERO_BLOCK for ino in inos)
    assert sum(kind == "write" and offset // BLOCK in inos for kind, offset, _ in disk.log) < 5


def test_no_number_is_shared_with_a_mount_of_an_earlier_version():
    """Such a mount continues the range of its slot, and then takes the next one of `inum`, without a commit."""

    def earlier_numbers():
        inum = m.run(m.volume.hold_system(b"inum", EX))
        m.volume.drop(inum, EX)
        start = inum.record(fmt.INUM)[0]
        return range(*m.fs.creation._range.record(fmt.INUM_RANGE)), range(start, start + fmt.INUM_RANGE_LENGTH)

    m = Mounted()
    fmt.INUM_RANGE.pack_into(m.fs.creation._range.payload, 0, 500, 600)
    maybe_used = earlier_numbers()
    formal = make(m, b"new").generation
    m.crash()
    rest, following = earlier_numbers()
    assert not any(formal in each for each in (*maybe_used, following)), "GFS-90"
    assert not rest, "GFS-90"


def test_a_dinode_that_is_in_its_place_without_its_commit_is_no_file():
    """A power loss of the disk during a hand-over can leave that (GFS-84)."""
    m = Mounted()
    kept = make(m, b"kept")
    m.sync()
    lost = make(m, b"lost")
    m.disk.content[lost.ino * BLOCK : (lost.ino + 1) * BLOCK] = m.volume.inodes.known(lost.ino).seal()
    inherit(m.crash(), kept, lost)
    with fails(ESTALE):
        m.run(m.fs.getattr(lost.ino, None))
    assert m.run(m.fs.getattr(kept.ino, None))[0].nlink == 1


@caught_by("GFS-90", test_a_dinode_that_is_in_its_place_without_its_commit_is_no_file)
def test_plant_a_dinode_needs_no_bitmap(patch):
    right = Resuming.inherit
    patch.setattr(Resuming, "inherit", lambda self, state, has_failed: right(self, state, has_failed=False))


def test_a_removed_file_is_no_damage_while_its_new_bitmap_is_in_the_journal_of_another_node():
    pair = Pair()
    one, two = pair.one, pair.two
    entry, opened = pair.run(two.create(ROOT, b"file", 0o644, O_RDWR, ME))
    pair.run(two.release(entry.ino, opened.handle, None))
    pair.run(two.sync())
    pair.run(two.volume.journal.checkpoint())
    pair.run(two.unlink(ROOT, b"file", ME))
    two.forget(entry.ino, 1)
    pair.run(two.volume.wait_freed(10**9))
    pair.run(two.sync())
    # The glock of the block goes ahead, and then the block gets the data of another file.
    glock = one.volume.locks.table.get(INODE, entry.ino)
    rgrp = two.volume.rgrp_of(entry.ino)
    old_bitmap = pair.cluster.disk.content[rgrp.number * BLOCK : rgrp.data0 * BLOCK]
    pair.run(one.volume.locks.hold(glock, EX))
    one.volume.locks.drop(glock, EX)
    pair.run(two.allocation.hold_rgrp(rgrp))
    two.volume.touch_group(rgrp)
    two.volume.journal.add(rgrp)
    two.volume.locks.drop(rgrp.glock, EX)
    pair.cluster.disk.content[rgrp.number * BLOCK : rgrp.data0 * BLOCK] = old_bitmap
    pair.cluster.disk.content[entry.ino * BLOCK : (entry.ino + 1) * BLOCK] = b"y\n" * (BLOCK // 2)
    inherit(one, entry)
    with fails(ESTALE):
        pair.run(one.getattr(entry.ino, None))
    assert not one.volume.damaged, "GFS-91"


@caught_by("GFS-91", test_a_removed_file_is_no_damage_while_its_new_bitmap_is_in_the_journal_of_another_node)
def test_plant_the_bitmap_is_read_without_its_lock(patch):
    async def is_dinode(volume, number):
        return await volume.rgrp_of(number).recorded_state(number, volume.read_block) != fmt.FREE

    patch.setattr(Volume, "is_dinode", is_dinode)


@pytest.mark.parametrize("bad_reads", [1, 2])
def test_only_a_block_that_is_wrong_twice_is_damaged(bad_reads, monkeypatch):
    m = Mounted()
    ino = m.touch("f")
    m.remount()
    right, left = MemoryDisk.read, [bad_reads]

    async def read(disk, offset, length):
        content = await right(disk, offset, length)
        if offset == ino * BLOCK and left[0]:
            left[0] -= 1
            content[100] ^= 1
        return content

    monkeypatch.setattr(MemoryDisk, "read", read)
    if bad_reads == 1:
        m.stat("f")
    else:
        with fails(EIO):
            m.stat("f")
    assert list(m.volume.damaged) == [ino] * (bad_reads - 1), "GFS-91"
