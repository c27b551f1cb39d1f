"""Direct requests in a clone, in sectors, beside a buffered reader, and in a file that grows."""

from errno import EDQUOT, ENOSPC
from random import Random

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, O_DIRECT, ROOT
from corral.fuse import protocol as p
from corral.fuse.direct.loop import BATCH_BYTES, LARGE_SLOTS
from corral.gfs.cache.grants import Grant, Grants
from corral.gfs.cache.kernel.readpages import ReadPages
from corral.gfs.disk import extent
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX
from corral.gfs.ops.copies import UNIT, Copies
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump, pass_through
from tests.support.engines.gfs import images
from tests.support.forms import sized
from tests.support.gfs.clones import CONTENT, MIB, clone, fill_disk, free, inode_of, twins
from tests.support.gfs.mounted import ME, O_RDONLY, O_RDWR, Mounted, fails
from tests.support.gfs.quotas import check_counted
from tests.support.plants.beside import caught_by
from tests.support.plants.gfs_plants import every_range_is_alone
from tests.support.plants.source import rewrite
from tests.unit.gfs.pair import Pair

DIRECT = O_RDWR | O_DIRECT
PUNCH = FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE


@pytest.mark.slow
@pytest.mark.interpreted
def test_guests_on_clones_beside_everything_else():
    assert sum(images.run(seed, cuts=2)["operations"] for seed in range(2)) > 100


def play_more_seeds(*, first, end=22):
    for seed in sorted(range(2, end), key=lambda seed: seed != first):
        images.run(seed, cuts=2)


@pytest.mark.slow
def test_more_seeds_of_guests_on_clones():
    play_more_seeds(first=2, end=sized(6, 22))


@caught_by("GFS-141", lambda: play_more_seeds(first=2))
def test_plant_every_range_is_alone(monkeypatch):
    every_range_is_alone(monkeypatch)


@caught_by("GFS-142", lambda: play_more_seeds(first=2))
def test_plant_a_write_leaves_the_pages_of_a_reader(monkeypatch):
    monkeypatch.setattr(ReadPages, "overlaps", lambda *_: False)


@caught_by("FUSE-40", lambda: play_more_seeds(first=2))
def test_plant_the_threads_keep_an_exclusive_range(monkeypatch):
    rewrite(monkeypatch, Grant, "overlapping", "self.table is not None", "False")


@caught_by("FUSE-40", lambda: play_more_seeds(first=2))
def test_plant_the_threads_get_an_exclusive_range(monkeypatch):
    rewrite(monkeypatch, Grant, "alike_around", "self._exclusive", "()")


@caught_by("FUSE-40", lambda: play_more_seeds(first=2))
def test_plant_the_threads_write_beside_a_new_reader(monkeypatch):
    rewrite(monkeypatch, Grant, "pages_read", "self.table is not None", "False")


@caught_by("FUSE-40", lambda: play_more_seeds(first=11))
def test_plant_the_threads_get_the_blocks_of_a_reader(monkeypatch):
    rewrite(monkeypatch, Grant, "alike_around", "self.pages is None", "True")


def test_all_bytes_that_are_alike_have_pages_or_none():
    rng = Random(1)
    for _ in range(500):
        pages, (offset, at, last) = ReadPages(), sorted(rng.randrange(12 * MIB) for _ in range(3))
        for _ in range(rng.randrange(8)):
            first = rng.randrange(10 * MIB)
            rng.choice((pages.add, pages.add, pages.drop_begun))(first, first + rng.randrange(1, 2 * MIB))
        low, high = pages.alike_around(at, offset, last + 1)
        assert offset <= low <= at < high <= last + 1
        assert len({pages.overlaps(each, each + 1) for each in (*range(low, high, MIB), high - 1)}) == 1


def written(content, offset, data):
    return content[:offset] + data + content[offset + len(data) :]


def stall_writes(world, disk, count):
    """Returns a list that gets the block of each of the next writes, and a future for which its end waits."""
    stalled, write = [], disk.write

    async def stalling(offset, buffers, *, flush=False):
        await write(offset, buffers, flush=flush)
        if len(stalled) < count:
            stalled.append((offset // BLOCK, world.future()))
            await stalled[-1][1]

    disk.write = stalling
    return stalled


def test_a_first_write_copies_one_unit_and_keeps_the_grant():
    m = twins()
    ino, handle = m.open("b", DIRECT)
    m.put(handle, 0, CONTENT[:BLOCK])
    device, before, withdrawals = m.volume.device, free(m), m.volume.grants.withdrawals
    read, stored = device.read_bytes, device.write_bytes
    m.put(handle, MIB + 5 * BLOCK + 512, b"x" * 512)
    assert (device.read_bytes - read, device.write_bytes - stored) == (UNIT * BLOCK, UNIT * BLOCK)
    assert (before - free(m), m.volume.grants.withdrawals) == (UNIT, withdrawals)
    assert pass_through(m.volume.grants.by_file[ino], MIB, 512, True)
    m.remount()
    assert (m.read("a"), m.read("b")) == (CONTENT, written(CONTENT, MIB + 5 * BLOCK + 512, b"x" * 512))


def guest_of_a_clone(m, megabytes):
    """Returns the direct loop and a handle of a new clone, on a new mount that has loaded few groups."""
    m.write("a", CONTENT[:MIB] * megabytes)
    clone(m, "a", "b")
    m.remount()
    handle = m.open("b", DIRECT)[1]
    m.put(handle, 0, CONTENT[:BLOCK])
    return SimulatedPump(m.world, m.fs), handle


@pytest.mark.parametrize(
    ("offset", "size", "units"),
    [(-512, 1024, 2), (BLOCK, UNIT * BLOCK, 2), (0, 4 * UNIT * BLOCK, 4), (-512, UNIT * BLOCK + 1024, 0)],
)
def test_the_loop_copies_whole_units_or_the_two_around_a_write(offset, size, units):
    m, offset = Mounted(), offset + MIB + 3 * UNIT * BLOCK
    pump, handle = guest_of_a_clone(m, 2)
    before = free(m)
    assert m.run(pump.call(p.WRITE, handle, offset, size, b"x" * size)) is (None if units else PASSED_ON)
    assert before - free(m) == units * UNIT
    assert m.read("b") == written(CONTENT[:MIB] * 2, offset, b"x" * size * bool(units))
    m.unmount_clean()


def test_a_deep_queue_of_copies_begins_in_parts_and_keeps_only_the_memory_of_the_large_slots():
    m, batches, shrunk = Mounted(journals=1), [], []
    pump, handle = guest_of_a_clone(m, 4)
    pump.shrink, submit = shrunk.append, pump.submit
    pump.submit = lambda indexes, waits: batches.append(len(indexes)) or submit(indexes, waits)
    units = range(16, 64, 2)
    calls = [pump.call(p.WRITE, handle, (unit + 1) * UNIT * BLOCK - 512, 1024, b"x" * 1024) for unit in units]
    for call in calls:
        m.world.spawn(call, "write")
    m.run(m.world.sleep_until(m.world.now() + 100))
    assert pump.loop.writes == len(units)
    assert batches[0] == BATCH_BYTES // (2 * UNIT * BLOCK)
    assert len(shrunk) == len(units) - LARGE_SLOTS
    assert min(shrunk) >= LARGE_SLOTS


def test_scattered_first_writes_find_their_next_groups_loaded():
    """Each write takes a window, and a group has fewer than four."""
    m = Mounted(12288, journals=1)
    pump, handle = guest_of_a_clone(m, 16)
    results = []
    for megabyte in range(1, 16):
        results.append(m.run(pump.call(p.WRITE, handle, megabyte * MIB, BLOCK, b"x" * BLOCK)))
        m.world.settle()
    assert results == [None] * 15


def test_the_units_of_a_megabyte_merge_in_any_order():
    m = Mounted()
    m.write("a", CONTENT)
    handles = [clone(m, "a", name) and m.open(name, DIRECT)[1] for name in "bc"]
    for unit in Random(1).sample(range(32), 32):
        for handle in handles:
            m.put(handle, unit * UNIT * BLOCK, bytes(UNIT * BLOCK))
    for name in "bc":
        assert all(count >= 256 for _, _, count in inode_of(m, name).extents.runs(0, 512))
    m.unmount_clean()


@pytest.mark.interpreted
def test_writes_that_end_together_are_remapped_in_one_step(monkeypatch):
    m, batches, remap = twins(), [], Copies._remap_batch
    ino, handle = m.open("b", DIRECT)
    m.put(handle, MIB, b"x" * BLOCK)
    monkeypatch.setattr(Copies, "_remap_batch", lambda *arguments: batches.append(1) or remap(*arguments))
    stalled = stall_writes(m.world, m.disk, 3)
    for unit in range(3):
        call = m.fs.write(ino, handle, unit * UNIT * BLOCK, b"x", append=False, from_cache=False, kill_suidgid=False)
        m.world.spawn(call, "write")
    m.world.settle()
    for _, future in stalled:
        future.set_result(None)
    m.world.settle()
    assert (len(batches), inode_of(m, "b").extents.first_shared(0, 256)) == (1, 3 * UNIT)


def test_a_copy_is_flushed_before_the_commit_of_its_remap():
    m = twins()
    ino, handle = m.open("b", DIRECT)
    m.sync()
    m.put(handle, 0, b"x" * BLOCK)
    m.disk.log = []
    m.run(m.fs.fsync(ino, handle, data_only=True))
    assert [entry[0] for entry in m.disk.log] == ["flush", "write", "flush"], "GFS-141"


def test_a_group_is_given_up_only_after_the_copies_into_it():
    pair = Pair()
    ino, world = pair.file(CONTENT[: 32 * BLOCK]), pair.world
    pair.one.clones.least = 1
    target = pair.run(pair.one.create(ROOT, b"clone", 0o644, DIRECT, ME))[1].handle
    source = pair.run(pair.one.open(ino, O_RDONLY, ME)).handle
    pair.run(pair.one.clone(source, 0, target, 0, MIB, kill_suidgid=False))
    pair.run(pair.one.content.thin.enable())
    pair.run(pair.one.sync())
    stalled = stall_writes(world, pair.one.volume.device.disk, 1)
    writing = world.spawn(pair.write(pair.one, target, b"x" * BLOCK), "write")
    world.settle()
    group = pair.two.volume.rgrp_of(stalled[0][0])
    taking = world.spawn(pair.two.allocation.hold_rgrp(group), "take the group")
    world.settle()
    assert not taking.done(), "GFS-141 another mount can take the blocks of a copy that is under way"
    stalled[0][1].set_result(None)
    world.settle()
    pair.two.volume.locks.drop(group.glock, EX)
    world.settle()
    assert writing.done()
    assert b"".join(pair.run(pair.one.read(0, target, 0, 2 * BLOCK))) == b"x" * BLOCK + CONTENT[BLOCK : 2 * BLOCK]


@caught_by("GFS-141", test_a_group_is_given_up_only_after_the_copies_into_it)
def test_plant_a_group_leaves_under_a_copy(monkeypatch):
    async def nothing(*_):
        pass

    monkeypatch.setattr(Grants, "withdraw_copying", nothing)


def test_sectors_of_one_new_block_from_several_requests_are_all_kept():
    m = Mounted()
    m.touch("thin")
    m.truncate("thin", MIB)
    ino, handle = m.open("thin", DIRECT)
    for sector in range(8):
        data = bytes([sector + 1]) * 512
        call = m.fs.write(ino, handle, sector * 512, data, append=False, from_cache=False, kill_suidgid=False)
        m.world.spawn(call, "write")
    m.world.settle()
    assert list(m.get(handle, 0, BLOCK)[::512]) == list(range(1, 9)), "GFS-143"
    assert not m.volume.grants.withdrawals


@caught_by("GFS-143", test_sectors_of_one_new_block_from_several_requests_are_all_kept)
def test_plant_a_part_of_a_block_is_filled_beside_another_write(monkeypatch):
    monkeypatch.setattr(Grant, "excluding", lambda *_: None)
    monkeypatch.setattr(Grant, "overlapping", lambda *_: None)


def test_the_last_file_takes_all_its_blocks_back_without_a_copy(monkeypatch):
    monkeypatch.setattr(extent, "ROOT_ITEMS", 4)
    monkeypatch.setattr(extent, "NODE_ITEMS", 6)
    m = twins()
    places, handle = inode_of(m, "a").extents.extents(), m.open("b", DIRECT)[1]
    for unit in range(0, 32, 2):
        m.put(handle, unit * UNIT * BLOCK, b"x" * BLOCK)
    m.close(handle)
    m.rm("b")
    ino, handle = m.open("a", DIRECT)
    read = m.volume.device.read_bytes
    m.put(handle, MIB, b"y" * BLOCK)
    m.world.settle()
    inode = inode_of(m, "a")
    assert (inode.family, inode.extents.shared(), m.volume.device.read_bytes) == (0, [], read)
    assert inode.extents.places(0, 1)[0][1] == places[0][1]
    assert m.volume.grants.by_file[ino].is_active
    assert m.read("a") == written(CONTENT, MIB, b"y" * BLOCK)
    m.unmount_clean()


def test_the_search_for_last_references_leaves_what_another_file_has():
    m = twins()
    clone(m, "a", "c", MIB, MIB)
    m.rm("b")
    m.put(m.open("a", DIRECT)[1], 0, b"y" * BLOCK)
    m.world.settle()
    assert inode_of(m, "a").extents.first_shared(0, 513) == 256
    m.write("a", b"z" * MIB, MIB)
    assert m.read("c")[MIB:] == CONTENT[MIB:]
    m.unmount_clean()


@pytest.mark.slow
def test_a_clone_of_many_extents_has_them_all_whichever_are_shared_already(monkeypatch):
    monkeypatch.setattr(extent, "ROOT_ITEMS", 4)
    monkeypatch.setattr(extent, "NODE_ITEMS", 6)
    rng, m = Random(2), twins()
    ino, handle = m.open("a", DIRECT)
    for _ in range(12):
        for block in rng.sample(range(100), 10):
            m.run(m.fs.fallocate(*m.open("b"), block * BLOCK, BLOCK, PUNCH))
            m.put(handle, block * BLOCK, rng.randbytes(BLOCK))
        m.run(m.fs.fallocate(ino, handle, rng.randrange(100) * BLOCK, BLOCK, PUNCH))
        m.truncate("b", 0)
        assert clone(m, "a", "b") == len(CONTENT)
        assert m.read("b") == m.read("a")
    m.unmount_clean()


@pytest.mark.parametrize("flags", [O_RDWR, DIRECT])
@pytest.mark.interpreted
def test_a_clone_can_be_overwritten_at_its_quota_also_if_that_needs_nodes(flags, monkeypatch):
    monkeypatch.setattr(extent, "ROOT_ITEMS", 2)
    m = Mounted()
    m.write("a", CONTENT * 3)
    clone(m, "a", "b")
    m.run(m.fs.switch_quotas(on=True))
    m.run(m.fs.set_quota("user", ME.uid, m.run(m.fs.get_quota("user", ME.uid)).used_bytes, 0))
    handle = m.open("b", flags)[1]
    for megabyte in (1, 3, 5):
        assert m.put(handle, megabyte * MIB, b"x" * BLOCK) == BLOCK
    assert inode_of(m, "b").extents.height
    m.run(check_counted(m.fs))
    m.unmount_clean()


def test_only_a_direct_write_at_a_directory_quota_gets_enospc():
    m = Mounted()
    m.run(m.fs.switch_quotas(on=True))
    m.run(m.fs.set_quota("directory", m.mkdir("tenant"), MIB, 0))
    for name in ("tenant/image", "image"):
        m.touch(name)
        m.truncate(name, 8 * MIB)
    ino, direct = m.open("tenant/image", DIRECT)
    with fails(ENOSPC):
        m.put(direct, 0, bytes(2 * MIB))
    with fails(ENOSPC):
        m.run(m.fs.fallocate(ino, direct, 4 * MIB, MIB, FALLOC_ZERO_RANGE))
    with fails(EDQUOT):
        m.run(m.fs.fallocate(ino, direct, 4 * MIB, MIB, 0))
    with fails(EDQUOT):
        m.write("tenant/image", b"x", 4 * MIB)
    m.run(m.fs.set_quota("user", ME.uid, MIB, 0))
    with fails(EDQUOT):
        m.put(m.open("image", DIRECT)[1], 0, bytes(2 * MIB))


def test_a_full_disk_refuses_a_direct_write_into_a_clone_and_loses_no_block():
    m = twins()
    m.write("spare", bytes(3 * BLOCK))
    fill_disk(m)
    handle = m.open("b", DIRECT)[1]
    with fails(ENOSPC):
        m.put(handle, 0, b"x" * BLOCK)
    m.rm("spare")
    m.put(handle, 0, b"x" * BLOCK)
    assert (m.read("a"), m.read("b")) == (CONTENT, written(CONTENT, 0, b"x" * BLOCK))
    m.unmount_clean()


def test_a_buffered_reader_leaves_the_grant_and_loses_only_the_pages_that_are_written():
    pair = Pair()
    ino = pair.file(CONTENT)
    guest, reader = (pair.run(pair.one.open(ino, flags, ME)).handle for flags in (DIRECT, O_RDONLY))
    pair.run(pair.write(pair.one, guest, b"x" * BLOCK))
    grant, sent = pair.one.volume.grants.by_file[ino], len(pair.kernel.inodes)
    assert b"".join(pair.run(pair.one.read(ino, reader, 0, 2 * BLOCK))) == b"x" * BLOCK + CONTENT[BLOCK : 2 * BLOCK]
    assert [bool(pass_through(grant, offset, BLOCK, True)) for offset in (BLOCK, MIB)] == [False, True]
    pair.run(pair.write(pair.one, guest, b"y" * BLOCK))
    assert len(pair.kernel.inodes) == sent + 1
    assert pass_through(grant, BLOCK, BLOCK, True)


def test_a_new_cluster_of_qcow2_withdraws_no_grant():
    m = Mounted()
    m.write("qcow2", bytes(16 * BLOCK))
    ino, handle = m.open("qcow2", DIRECT)
    m.put(handle, 0, b"x" * BLOCK)
    grant = m.volume.grants.by_file[ino]
    for cluster in range(1, 40):
        m.run(m.fs.fallocate(ino, handle, cluster << 16, 1 << 16, FALLOC_ZERO_RANGE))
        assert pass_through(grant, cluster << 16, BLOCK, True, False)
    m.run(m.fs.fallocate(ino, handle, 0, 1 << 16, FALLOC_ZERO_RANGE))
    assert (grant.is_active, m.get(handle)) == (False, bytes(40 << 16))
    m.unmount_clean()
