"""Parked extents on one mount whose families seem to be elsewhere: what they count for, and how they end."""

from contextlib import suppress
from errno import EDQUOT, EIO, ENOSPC, ENXIO, EROFS
from io import BytesIO
from random import Random
from unittest import mock

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, O_DIRECT, O_RDWR, ROOT
from corral.base.time import SECOND
from corral.fuse import protocol as p
from corral.gfs.admin.recovery import JournalRecovery
from corral.gfs.cache.grants import Grant
from corral.gfs.disk import extent
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import END, PARKED, SHARE, ExtentNode
from corral.gfs.disk.format import BLOCK
from corral.gfs.ops import parking
from corral.gfs.ops.clones import Clones
from corral.gfs.ops.content import SEEK_DATA, SEEK_HOLE
from corral.gfs.ops.parking import Parking
from corral.gfs.ops.releases import FULL_DELAY, Releases
from corral.gfs.ops.sharing import Sharing
from corral.gfs.space.families import Families
from corral.gfs.tools import dump
from corral.gfs.tools.fsck import check as fsck
from corral.gfs.tools.fsck import extents as found_extents
from corral.gfs.tools.fsck import verify
from corral.gfs.tools.fsck.families import Families as CheckedFamilies
from corral.gfs.volume import VolumeOptions
from tests.support.engines.direct_pump import SimulatedPump
from tests.support.engines.direct_threads import TwinThreads
from tests.support.engines.gfs.clones import newest_overtakes, overlaid
from tests.support.engines.gfs.crash import survey
from tests.support.engines.gfs.scrubs import found, scrub
from tests.support.gfs.aged import contents, fallocate
from tests.support.gfs.clones import CONTENT, MIB, clone, clone_whole, fill_disk, free, inode_of, twins
from tests.support.gfs.mounted import ME, O_RDONLY, fails
from tests.support.gfs.quotas import check_counted
from tests.support.plants import source
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.interpreted

UNIT = 16 * BLOCK
PUNCH = FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE


@pytest.fixture(autouse=True)
def elsewhere(monkeypatch):
    monkeypatch.setattr(Families, "is_here", lambda *_: False)


@pytest.fixture
def small_nodes(monkeypatch):
    monkeypatch.setattr(extent, "ROOT_ITEMS", 4)
    monkeypatch.setattr(extent, "NODE_ITEMS", 4)


def enabled():
    m = twins()
    assert m.run(m.fs.enable_parking())
    return m


def write(m, path, units, content=CONTENT):
    """Writes a block into each of these units of 64 KiB directly, and returns the new content."""
    _, handle = m.open(path, O_RDWR | O_DIRECT)
    try:
        for unit in units:
            m.put(handle, unit * UNIT, b"x" * BLOCK)
            content = overlaid(content, unit * UNIT, b"x" * BLOCK)
    finally:
        m.close(handle)
    return content


def parked(m, path):
    """Returns the first block in the file and the length of each parked extent."""
    inode = inode_of(m, path)
    m.run(m.volume.load_extents(inode.extents, PARKED, PARKED + END))
    return [(logical - PARKED, count) for logical, _, count in inode.extents.parked()]


def findings(m):
    m.sync()
    return [finding.message for finding in m.check().findings if finding.code != "journal"]


def cut_off(m):
    """Leaves a disk without a mount that has the parked extents in their places."""
    m.fs.content.releases._passes.clear()
    m.run(m.fs.destroy())


def test_parked_space_returns_after_a_crash_without_an_access_to_the_file():
    for slot in (0, 1):
        m = enabled()
        m.rm("a")
        m.sync()
        before = free(m)
        fallocate(m, "b", 16, 100, PUNCH)
        m.sync()
        assert free(m) == before
        m.world.abandon()
        m.mount(slot)
        m.run(m.world.sleep_until(m.world.now() + 2 * SECOND))
        assert free(m) >= before + 100, "GFS-194"


@caught_by("GFS-194", test_parked_space_returns_after_a_crash_without_an_access_to_the_file)
def test_plant_a_replay_forgets_parked_extents(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JournalRecovery, "note_parking", lambda *_: None)


def test_each_kind_of_change_parks_and_a_second_later_the_space_returns():
    m = enabled()
    family, blocks = m.fs.content.sharing.families.cached(inode_of(m, "b")), m.stat("b").blocks
    runs = family.counts.extents()
    content = write(m, "b", [1, 2, 5])
    m.write("b", b"y", MIB)
    fallocate(m, "b", 100, 4, FALLOC_ZERO_RANGE)
    assert m.stat("b").blocks == blocks, "GFS-190"
    fallocate(m, "b", 120, 3, PUNCH)
    content = overlaid(overlaid(content, MIB, b"y"), 100 * BLOCK, bytes(4 * BLOCK))
    content = overlaid(content, 120 * BLOCK, bytes(3 * BLOCK))
    assert parked(m, "b") == [(16, 32), (80, 16), (100, 4), (120, 3), (256, 256)]
    assert family.counts.extents() == runs
    assert (m.read("a"), m.read("b"), m.stat("b").blocks) == (CONTENT, content, blocks - 3 * 8), "GFS-190"
    assert findings(m) == []
    assert found(m.run(scrub(m.fs))) == []
    m.rm("a")
    before = free(m)
    m.run(m.world.sleep_until(m.world.now() + SECOND + 1))
    assert (parked(m, "b"), inode_of(m, "b").flags & fmt.PARKS) == ([], 0)
    assert (free(m) - before, m.read("b")) == (32 + 16 + 4 + 3 + 256, content)
    m.unmount_clean()


@caught_by("GFS-190", test_each_kind_of_change_parks_and_a_second_later_the_space_returns)
def test_plant_parked_blocks_count_for_the_file(monkeypatch):
    source.rewrite(monkeypatch, Parking, "_park", "inode.blocks -= count", "pass")


def test_a_full_list_is_released_at_once_and_a_write_beyond_it_takes_the_family(monkeypatch):
    monkeypatch.setattr(parking, "PARKED_MAX", 4)
    m = enabled()
    content = write(m, "b", [1, 3])
    m.run(m.world.sleep_until(m.world.now() + 1))
    assert parked(m, "b") == []
    m.volume.report_parked = lambda *_: None
    content = write(m, "b", range(5, 20, 2), content)
    assert (len(parked(m, "b")), m.read("b")) == (4, content), "GFS-191"
    assert findings(m) == []


@caught_by("GFS-191", test_a_full_list_is_released_at_once_and_a_write_beyond_it_takes_the_family)
def test_plant_the_list_has_no_bound(monkeypatch):
    source.rewrite(monkeypatch, Parking, "has_room", "< PARKED_MAX", "< 1 << 20")


def test_a_clone_and_a_difference_see_only_the_content():
    m = enabled()
    content = write(m, "b", [1, 5])
    handles = [m.open(name, O_RDONLY)[1] for name in "ab"]
    ranges = m.run(m.fs.difference(*handles, 0)).ranges
    assert ranges == [(UNIT, UNIT, True), (5 * UNIT, UNIT, True), (2 * MIB, 4, True)], "GFS-190"
    assert m.run(m.fs.exclusive_bytes(handles[1], 0)) == (2 * UNIT, 0), "GFS-190"
    assert clone_whole(m, "b", "c") == len(content)
    assert (findings(m), parked(m, "b"), parked(m, "c")) == ([], [], []), "GFS-191"
    fallocate(m, "c", 10, 300, PUNCH)
    assert clone(m, "a", "c", 128 * BLOCK, 10 * BLOCK) == 300 * BLOCK
    assert findings(m) == [], "GFS-191"
    assert m.read("c") == overlaid(content, 10 * BLOCK, CONTENT[128 * BLOCK : 428 * BLOCK])


@caught_by("GFS-191", test_a_clone_and_a_difference_see_only_the_content)
def test_plant_a_clone_leaves_the_list(monkeypatch):
    source.rewrite(monkeypatch, Clones, "_step", "& fmt.PARKS", "& 0")


def test_a_prepared_clone_of_a_guest_that_parks_has_its_last_content(small_nodes):
    m = enabled()
    m.touch("c")
    source, target = m.open("b", O_RDWR | O_DIRECT)[1], m.open("c")[1]
    content = write(m, "b", [1, 9])
    m.run(m.fs.prepare_whole(source, target))
    content = write(m, "b", [1, 2, 20], content)
    fallocate(m, "b", 100, 7, PUNCH)
    assert len(parked(m, "b")) > 2
    m.run(m.fs.clone_whole(source, target, kill_suidgid=False))
    content = overlaid(content, 100 * BLOCK, bytes(7 * BLOCK))
    assert (m.read("b"), m.read("c"), parked(m, "b"), findings(m)) == (content, content, [], []), "GFS-191"


def test_a_seek_finds_no_data_in_parked_extents():
    m = enabled()
    fallocate(m, "b", 500, 20, PUNCH)
    ino, handle = m.open("b")
    assert (parked(m, "b"), m.run(m.fs.seek(ino, handle, 0, SEEK_HOLE))) == ([(500, 13)], 500 * BLOCK), "GFS-190"
    with fails(ENXIO):
        m.run(m.fs.seek(ino, handle, 500 * BLOCK, SEEK_DATA))


def test_a_freeze_defers_the_release_until_the_thaw():
    m = enabled()
    write(m, "b", [1, 3])
    for step in (m.fs.freezing.drain, m.fs.freezing.settle, m.fs.freezing.close):
        m.run(step())
    m.disk.log = []
    m.run(m.volume.deletions.hurry(m.world.now()))
    m.run(m.world.sleep_until(m.world.now() + 5 * SECOND))
    assert m.disk.log == []
    assert (len(parked(m, "b")), m.check().findings) == (2, [])
    m.run(m.fs.freezing.thaw())
    m.run(m.world.sleep_until(m.world.now() + 2 * SECOND))
    assert parked(m, "b") == []


def test_a_read_only_mount_does_not_set_the_bit_and_a_second_call_changes_nothing():
    m = twins()
    m.run(m.fs.destroy())
    m.mount(options=VolumeOptions(read_only=True))
    with fails(EROFS):
        m.run(m.fs.enable_parking())
    m.remount()
    assert [m.run(m.fs.enable_parking()) for _ in range(2)] == [True, False], "GFS-192"


def test_the_direct_threads_get_no_parked_extent(monkeypatch):
    def publish(threads, file, first, end, *rest):
        published.append((first, end, rest[1][-1]))
        right(threads, file, first, end, *rest)

    published, right = [], TwinThreads.publish
    monkeypatch.setattr(TwinThreads, "publish", publish)
    m = enabled()
    write(m, "b", [1])
    pump, (_, handle) = SimulatedPump(m.world, m.fs, threads=True), m.open("b", O_RDWR | O_DIRECT)
    m.get(handle, 0, BLOCK)
    for _ in range(2):
        m.run(pump.call(p.READ, handle, MIB, BLOCK))
    assert set(published) == {(0, len(CONTENT) // BLOCK, PARKED + 16)}, (
        "GFS-190"
    )  # They take only this range of a leaf.


@caught_by("GFS-190", test_the_direct_threads_get_no_parked_extent)
def test_plant_the_threads_get_a_whole_leaf(monkeypatch):
    monkeypatch.setattr(Grant, "alike_around", lambda _self, _block, first, end: (first, end, True))


@pytest.mark.parametrize("size", [0, UNIT + BLOCK, 4 * UNIT, 3 * MIB])
def test_a_truncation_leaves_no_piece_of_a_run_behind_the_end(size, small_nodes):
    m = enabled()
    content = write(m, "b", [1, 3, 9])
    m.truncate("b", size)
    assert size > len(content) or not inode_of(m, "b").flags & fmt.PARKS
    assert (m.read("a"), m.read("b"), findings(m)) == (CONTENT, content[:size].ljust(size, b"\0"), [])


def test_a_punch_parks_the_last_content_of_a_leaf_without_the_leaf_before(small_nodes):
    m = enabled()
    content = write(m, "b", range(1, 32, 4))
    m.run(m.fs.content.releases.release_all())
    for first, _, count in reversed(inode_of(m, "b").extents.extents()[1:]):  # A guest trims its disk from the end.
        m.sync()
        m.crash()  # The next mount loads only the leaves that it needs.
        fallocate(m, "b", first, count, PUNCH)
    assert (m.read("b"), findings(m)) == (content[:UNIT].ljust(len(content), b"\0"), [])
    assert parked(m, "b")


def fill_and_keep_parked(m):
    with mock.patch.object(m.volume.deletions, "hurry", mock.AsyncMock(return_value=False)):
        fill_disk(m)


def twice_and_full():
    """Returns a full disk whose file b has parked parts of two references to the same runs."""
    m = enabled()
    clone(m, "a", "b", 0, 3 * MIB)
    for name in "cde":
        m.touch(name)
        clone(m, "a", name, 0, 0, MIB + "cde".index(name) * 100 * BLOCK)
    write(m, "b", [9, 1, 3, 2, 20, 31, 48, 49, 51, 60, 70])
    fill_and_keep_parked(m)
    return m


def test_a_full_disk_lets_a_file_with_parked_extents_be_removed(small_nodes):
    m = twice_and_full()
    family = m.fs.content.sharing.families.cached(inode_of(m, "b"))
    with fails(ENOSPC):
        m.truncate("b", MIB // 2)
    with fails(ENOSPC):
        write(m, "b", [12])
    assert (m.stat("b").size, len(parked(m, "b")) > 5) == (3 * MIB + len(CONTENT), True)
    borders = [run[::2] for run in family.counts.extents()]
    m.rm("b")
    assert (m.volume.counts["reclaimed"], m.volume.counts.get("reclaim_failed")) == (1, None), "GFS-69"
    assert [run[::2] for run in family.counts.extents()] == borders, "GFS-69"
    assert m.read("a") == CONTENT
    m.unmount_clean()


@caught_by("GFS-69", test_a_full_disk_lets_a_file_with_parked_extents_be_removed)
def test_plant_a_removal_drops_the_pieces_one_by_one(monkeypatch):
    source.rewrite(monkeypatch, Parking, "gather", "start < border", "False")


def test_a_release_on_a_full_disk_goes_on_when_there_is_space(small_nodes):
    m = twice_and_full()
    content = m.read("b")
    m.run(m.fs.content.releases.release_all())
    assert (parked(m, "b") != [], findings(m)) == (True, [])
    assert not m.run(m.volume.deletions.hurry(m.world.now())), "GFS-187"
    m.truncate("ballast", 0)
    m.run(m.world.sleep_until(m.world.now() + FULL_DELAY + SECOND))
    assert (parked(m, "b"), m.read("b")) == ([], content)


@pytest.mark.parametrize(("path", "append"), [("c", False), ("b", False), ("b", True)])
def test_a_write_that_lacks_space_gets_that_of_parked_extents_at_once(path, append):
    m = enabled()
    m.touch("c")
    write(m, "b", range(0, 16, 2))
    m.rm("a")
    fill_and_keep_parked(m)
    assert parked(m, "b")
    began, (ino, handle) = m.world.now(), m.open(path, O_RDWR)
    options = {"append": append, "from_cache": False, "kill_suidgid": False}
    assert m.run(m.fs.write(ino, handle, len(CONTENT), b"n" * UNIT, **options)) == UNIT, "GFS-186"
    assert m.world.now() - began < SECOND // 10, "GFS-186"


def test_an_attribute_gets_the_space_that_its_own_file_has_parked():
    m = enabled()
    m.run(m.fs.setxattr(m.ino("b"), b"user.a", b"", 0, ME))
    write(m, "b", range(0, 16, 2))
    m.rm("a")
    fill_and_keep_parked(m)
    began = m.world.now()
    m.run(m.fs.setxattr(m.ino("b"), b"user.a", bytes(BLOCK), 0, ME))
    assert m.world.now() - began < SECOND // 10, "GFS-186"


def test_an_append_does_not_wait_for_the_pass_that_waits_for_its_file(monkeypatch):
    async def hold_later(families, inode, hold=Families.hold):
        await m.world.sleep_until(m.world.now() + 1)
        return await hold(families, inode)

    m = enabled()
    write(m, "b", [1])
    fill_and_keep_parked(m)
    monkeypatch.setattr(Families, "hold", hold_later)
    began, (_, handle) = m.world.now(), m.open("b", O_RDWR)
    with fails(ENOSPC):
        m.put(handle, len(CONTENT), b"n" * UNIT, append=True)
    assert (parked(m, "b"), m.world.now() - began < SECOND // 10) == ([], True), "GFS-187"


@caught_by("GFS-186", lambda: test_a_write_that_lacks_space_gets_that_of_parked_extents_at_once("c", False))
def test_plant_no_release_is_hurried(monkeypatch):
    monkeypatch.setattr(Releases, "_hurry", lambda _: None)


def test_a_failed_reservation_returns_its_blocks_beside_parked_extents():
    m = enabled()
    write(m, "b", [1])
    m.run(m.fs.switch_quotas(on=True))
    before = free(m)
    m.run(m.fs.set_quota("user", ME.uid, m.run(m.fs.get_quota("user", ME.uid)).used_bytes + MIB, 0))
    m.fs.allocation.quotas.require = lambda *_: m.world.sleep_until(0)  # Another file takes the room meanwhile.
    with fails(EDQUOT):
        fallocate(m, "b", 1000, 600, FALLOC_KEEP_SIZE)
    assert (before - free(m) < 3, parked(m, "b"), findings(m)) == (True, [(16, 16)], [])


def test_a_file_parks_at_the_limit_of_its_quota(small_nodes):
    m = enabled()
    m.run(m.fs.switch_quotas(on=True))
    used = m.run(m.fs.get_quota("user", ME.uid)).used_bytes
    m.run(m.fs.set_quota("user", ME.uid, used, 0))
    content = write(m, "b", range(1, 16, 2))
    m.write("b", b"y", MIB)
    nodes = len(inode_of(m, "b").extents.nodes())
    assert (len(parked(m, "b")), m.run(m.fs.get_quota("user", ME.uid)).used_bytes) == (8, used + nodes * BLOCK)
    m.run(check_counted(m.fs))
    m.run(m.fs.content.releases.release_all())
    m.run(check_counted(m.fs))
    assert (parked(m, "b"), m.read("b")) == ([], overlaid(content, MIB, b"y"))
    m.unmount_clean()


def test_the_last_file_takes_over_only_its_part_of_a_run():
    m = enabled()
    content = write(m, "b", [2])
    m.rm("a")
    place = inode_of(m, "b").extents.find(0)[1]
    content = write(m, "b", [1], content)
    assert (inode_of(m, "b").extents.find(16)[:2], parked(m, "b")) == ((0, place), [(32, 16)])
    assert (findings(m), m.read("b")) == ([], content), "GFS-68"


@caught_by("GFS-68", test_the_last_file_takes_over_only_its_part_of_a_run)
def test_plant_a_parked_piece_is_taken_over(monkeypatch):
    source.rewrite(monkeypatch, Sharing, "_take_span", "inode.flags & PARKS", "False")


def test_the_next_mount_that_may_write_releases_the_list_and_so_does_an_unmount():
    m = enabled()
    content = write(m, "b", [1, 3])
    m.sync()
    m.world.abandon()
    for options, left in ((VolumeOptions(read_only=True), 2), (None, 0)):
        m.mount(options=options)
        assert m.read("b") == content
        m.run(m.world.sleep_until(m.world.now() + 2 * SECOND))
        assert len(parked(m, "b")) == left
        write(m, "b", [] if left else [5])
        m.unmount_clean()
    m.mount()
    assert parked(m, "b") == []


@pytest.mark.slow
def test_power_fails_at_each_write_of_a_parking_a_release_and_a_removal(small_nodes):
    m, rng = enabled(), Random(1)
    m.remount()
    base, log, versions = bytearray(m.disk.content), [], [(0, CONTENT)]
    m.disk.log = log
    for unit in (1, 9, 3, 0, 20, 22):
        content = write(m, "b", [unit], versions[-1][1])
        m.run(m.volume.journal.commit())
        versions.append((len(log), content))
        if unit == 3:
            m.rm("a")
            m.sync()
            m.fs.content.sharing.families.known_references = lambda *_: 0
            m.run(m.fs.content.releases.release_all())
    assert (m.volume.counts["parked"], len(parked(m, "b"))) == (6, 3)
    step = m.volume.yielder.step
    m.volume.yielder.step = lambda *_: m.volume.journal.commit()
    m.rm("b")
    m.volume.yielder.step = step
    for cut in range(len(log) + 1):
        files = survey(newest_overtakes(base, log, cut, rng), 0)[1]  # Its fsck also finds each leaked block.
        flushed = sum(at <= cut for at, _ in versions) - 1
        allowed = [content for _, content in versions[flushed : flushed + 2]] + [None] * (cut > versions[-1][0])
        assert files.get(b"/b") in allowed, "GFS-141"
        assert files.get(b"/a", CONTENT) == CONTENT


@pytest.mark.slow
def test_power_fails_at_each_write_of_a_punch_a_truncation_and_a_hurried_removal(small_nodes):
    m, rng = enabled(), Random(2)
    m.remount()
    base, log, versions = bytearray(m.disk.content), [], [(0, CONTENT)]
    m.disk.log = log
    m.volume.yielder.step = lambda *_: m.volume.journal.commit()

    def flush(content):
        m.sync()
        versions.append((len(log), content))

    for first, mode in ((20, PUNCH), (40, FALLOC_ZERO_RANGE), (90, PUNCH)):
        fallocate(m, "b", first, 3, mode)
        flush(overlaid(versions[-1][1], first * BLOCK, bytes(3 * BLOCK)))
    m.write("b", b"y", MIB)
    flush(overlaid(versions[-1][1], MIB, b"y"))
    assert len(parked(m, "b")) == 4
    m.truncate("b", 60 * BLOCK)
    flush(versions[-1][1][: 60 * BLOCK])
    flush(write(m, "b", [0], versions[-1][1]))
    m.volume.deletions.is_hurried, removed_at = True, len(log)
    m.rm("a")
    m.sync()
    for cut in range(len(log) + 1):
        files = survey(newest_overtakes(base, log, cut, rng), 0)[1]  # Its fsck also finds each leaked block.
        flushed = sum(at <= cut for at, _ in versions) - 1
        assert files[b"/b"] in [content for _, content in versions[flushed : flushed + 2]], "GFS-190"
        assert files.get(b"/a") in [CONTENT] + [None] * (cut > removed_at)


# --- check and repair ------------------------------------------------------------------------------------------------


def test_fsck_accepts_a_border_inside_a_run_only_beside_a_parked_extent():
    m = enabled()
    write(m, "b", [1])
    assert findings(m) == []
    inode = inode_of(m, "b")
    inode.extents.divide(m.fs.content.thin.no_blocks, 200)
    m.volume.touch(inode)
    assert any("its runs differ" in each for each in findings(m)), "GFS-69"


@caught_by("GFS-69", test_fsck_accepts_a_border_inside_a_run_only_beside_a_parked_extent)
def test_plant_fsck_ignores_all_borders_of_a_family_that_parks(monkeypatch):
    source.rewrite(
        monkeypatch,
        CheckedFamilies,
        "_borders",
        "return borders",
        "return Counter({at: by for at, by in borders.items() if by})",
    )


@pytest.mark.parametrize("removed", ["a", "b"])
def test_a_removed_file_that_a_dead_mount_had_open_is_sound_and_is_freed(removed):
    m = enabled()
    kept = {"a": CONTENT, "b": write(m, "b", [1, 5])}
    m.open(removed)
    m.run(m.fs.unlink(ROOT, removed.encode(), ME))
    del kept[removed]
    assert findings(m) == [], "GFS-190"
    before = free(m)
    m.crash()
    m.run(m.fs.references.scan_unlinked())
    assert {name: m.read(name) for name in kept} == kept
    m.run(m.fs.content.releases.release_all())
    assert free(m) - before == 1 + 2 * 16
    m.unmount_clean()


def test_a_repair_gives_a_damaged_file_the_blocks_that_its_clone_has_parked(small_nodes):
    m = enabled()
    content = CONTENT
    for block in range(300, 320, 2):
        fallocate(m, "a", block, 1, PUNCH)
        content = overlaid(content, block * BLOCK, bytes(BLOCK))
    m.run(m.fs.content.releases.release_all())
    write(m, "b", [1, 5])
    leaf = inode_of(m, "a").extents.leaf_of(0).number
    cut_off(m)
    m.disk.content[leaf * BLOCK : (leaf + 1) * BLOCK] = bytes(BLOCK)  # The journal still has an image of it.
    report = m.check(repair=True)
    assert (report.repaired, m.check().findings) == (True, [])
    m.mount()
    assert content in [data for _, data in contents(m).values()], "GFS-190"
    m.unmount_clean()


def test_a_dump_has_the_parked_extents(small_nodes):
    m, out = enabled(), BytesIO()
    write(m, "b", [1, 3, 5])
    cut_off(m)
    m.run(dump.dump(verify.Means(m.world, fsck.silent, BytesIO, lambda *_: False), m.disk, out, keeps_names=False))
    report = m.run(fsck.check(m.world, dump.DumpDisk(BytesIO(out.getvalue()), BytesIO())))
    assert (report.findings, report.blocks_used) == ([], m.check().blocks_used)


def repair_after_loss(lost):
    m = enabled()
    content = write(m, "b", range(1, 16, 2))
    m.rm("a")
    inode = inode_of(m, "b")
    leaves = [node for node in inode.extents.nodes() if not node.level]
    assert leaves[-1].starts[0] >= PARKED
    cut_off(m)
    m.ruin({"dinode": inode.number, "index": inode.extents.root.children[-1].number, "list": leaves[-1].number}[lost])
    report = m.check(repair=True)
    assert (report.repaired, [each for each in report.findings if each.lost], m.check().findings) == (True, [], [])
    m.mount()
    ((path, (_, repaired)),) = [each for each in contents(m).items() if each[1][1] is not None]
    assert m.stat(path).size <= len(content) + BLOCK, "GFS-190"
    assert (repaired[: len(content)], parked(m, path)) == (content, []), "GFS-190"
    m.rm(path)
    m.unmount_clean()


@pytest.mark.parametrize("lost", ["index", "list"])
def test_a_repair_builds_a_file_without_its_parked_extents(lost, small_nodes):
    repair_after_loss(lost)


def test_a_repair_takes_no_size_from_parked_extents(small_nodes):
    repair_after_loss("dinode")


@caught_by("GFS-190", test_a_repair_takes_no_size_from_parked_extents)
def test_plant_a_repair_takes_parked_extents_for_content(monkeypatch):
    monkeypatch.setattr(found_extents, "content_of", lambda items: items)


def files_without_a_bitmap(m, lost):
    """Returns the files after the loss of these blocks, and of the headers of all groups."""
    headers = [group.number for group in m.volume.rgrps]
    cut_off(m)
    for number in (*lost, *headers):
        m.ruin(number)
    with mock.patch.object(verify, "PASSES", 2):
        assert m.check(repair=True).repaired, "GFS-100"
    m.mount()
    files = {path: data for path, (_, data) in contents(m).items() if data is not None}
    m.unmount_clean()
    return files


def add_freed_leaf(m, inode, number, items):
    """Writes a leaf of this file into a free block, as if the file had given it up."""
    leaf = ExtentNode(number, inode.glock, inode.number, 0, is_loaded=True, stamp=inode.stamp)
    leaf.replace(0, 0, items)
    block = fmt.seal(leaf.pack(), fmt.EXTENT_NODE, number, 1, m.volume.superblock.fsid)
    m.disk.content[number * BLOCK : (number + 1) * BLOCK] = block


@pytest.mark.parametrize("has_content", [False, True])
def test_the_second_version_of_a_file_gets_no_parked_extent(has_content, small_nodes):
    m = enabled()
    write(m, "b", range(1, 16, 2))
    inode, spare = inode_of(m, "b"), m.volume.superblock.blocks - 40
    for number in (spare, spare + 1):  # They overlap, so the file gets at most one of them.
        items = [(1000, number + 2, 1)] * has_content + [(PARKED + 900, number + 4 | SHARE, 1)]
        add_freed_leaf(m, inode, number, items)
    sizes = [len(data) for data in files_without_a_bitmap(m, [inode.number]).values()]
    assert max(sizes) <= max(len(CONTENT) + BLOCK, 1001 * BLOCK * has_content), "GFS-190"


def test_the_second_version_of_a_file_gets_the_blocks_that_a_clone_has_only_parked(small_nodes):
    m = enabled()
    for block in range(300, 320, 2):
        fallocate(m, "a", block, 1, PUNCH)
    m.run(m.fs.content.releases.release_all())
    write(m, "b", [1])
    inode = inode_of(m, "a")
    spare = next(at for at in range(inode.number + 1, inode.number + 64) if m.volume.rgrp_of(at).state(at) == fmt.FREE)
    assert spare < inode.extents.leaf_of(0).number  # The search finds it first.
    add_freed_leaf(m, inode, spare, [(0, m.volume.superblock.blocks - 40, 1)])
    files = files_without_a_bitmap(m, [inode.number, *(node.number for node in inode.extents.nodes() if node.level)])
    del files["/b"]
    assert CONTENT[UNIT : 2 * UNIT] in [data[UNIT : 2 * UNIT] for data in files.values()], "GFS-106"


def test_an_outdated_file_with_a_block_that_another_has_parked_is_in_doubt():
    m = enabled()
    m.write("c", CONTENT[:UNIT], UNIT)
    former, inode = inode_of(m, "b").extents.find(0)[1] + UNIT // BLOCK, inode_of(m, "c")
    write(m, "b", [1])
    m.rm("a")
    inode.extents.insert(m.fs.content.thin.no_blocks, 0, former, 1)  # The write that has freed this block is lost.
    inode.blocks += 1
    m.volume.touch(inode)
    cut_off(m)
    assert m.check(repair=True).repaired
    m.mount()
    assert set(contents(m)) == {"/b", "/lost+found", f"/lost+found/#{inode.number}"}, "GFS-144"
    m.unmount_clean()


@pytest.mark.parametrize("damage", ["flag", "overlap", "foreign", "own"])
def test_fsck_finds_a_wrong_list_and_keeps_all_content(damage):
    m = enabled()
    m.write("c", CONTENT[:UNIT])
    content, inode, blocks = write(m, "b", [1]), inode_of(m, "b"), m.fs.content.thin.no_blocks
    if damage == "flag":
        inode.flags &= ~fmt.PARKS
    elif damage == "overlap":
        inode.extents.insert_shared(blocks, PARKED + 40, inode.extents.find(0)[1] + 40, 1)
    elif damage == "foreign":
        inode.extents.insert_shared(blocks, PARKED + 600, inode_of(m, "c").extents.find(0)[1], 1)
    else:
        inode.extents.insert(blocks, PARKED + 600, inode_of(m, "c").extents.find(0)[1], 1)
    m.volume.touch(inode)
    cut_off(m)
    report = m.check(repair=True)
    assert (report.found > 0, report.repaired, m.check().findings) == (True, True, [])
    m.mount()
    files = {path: data for path, (_, data) in contents(m).items() if data is not None}
    assert (files.pop("/a"), files.pop("/c")) == (CONTENT, CONTENT[:UNIT])
    assert damage == "own" or list(files.values()) == [content]  # Such an item makes its whole block damaged.
    m.unmount_clean()


def test_damaged_counts_leave_the_list_and_the_file_usable():
    m = enabled()
    number = inode_of(m, "b").family
    m.run(m.fs.destroy())
    m.ruin(number)
    m.mount()
    content = write(m, "b", [1])
    m.run(m.fs.content.releases.release_all())
    assert (parked(m, "b"), number in m.volume.damaged) == ([(16, 16)], True)
    with fails(EIO):
        m.truncate("b", MIB)
    with suppress(OSError):
        m.run(m.fs.destroy())
    assert m.check(repair=True).repaired
    m.mount()
    assert (m.read("b"), parked(m, "b")) == (content, [(16, 16)])
    m.unmount_clean()
