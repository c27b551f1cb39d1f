"""Changes become durable by fsync, by syncfs, and by the commits of the mount itself."""

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FLAG_NODUMP, O_DIRECT, O_RDONLY, ROOT
from corral.base.time import MILLISECOND, SECOND
from corral.gfs import filesystem
from corral.gfs.cache.grants import BlockRange, Grant, Grants
from corral.gfs.disk.format import BLOCK
from corral.gfs.filelocks.filelocks import FileLocks
from corral.gfs.ops.files import FileOperations
from corral.gfs.space.commits import PeriodicCommits
from corral.gfs.volume import Volume, VolumeOptions
from tests.support.engines.direct_pump import pass_through
from tests.support.gfs.mounted import ME, O_RDWR, Mounted
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import Pair

CONTENT = b"x" * 300_000


def wait(m, ns):
    m.run(m.world.sleep_until(m.world.now() + ns))


def check_everything_is_synced(sync):
    m = Mounted()
    m.mkdir("d")
    m.sync()
    m.write("d/f", CONTENT)
    m.run(sync(m.fs))
    m.crash()
    assert m.read("d/f") == CONTENT, "GFS-88"


def test_fsync_of_the_root_covers_files_in_other_directories():
    check_everything_is_synced(lambda fs: fs.fsyncdir(ROOT, 0, data_only=False))


def test_syncfs_covers_all_files():
    check_everything_is_synced(lambda fs: fs.syncfs())


@caught_by("GFS-88", test_fsync_of_the_root_covers_files_in_other_directories)
def test_plant_the_root_is_synced_alone(patch):
    patch.setattr(Volume, "sync", lambda volume: volume.sync_inode(volume.inodes.known(ROOT), data_only=False))


def test_a_running_mount_can_begin_to_commit_each_change():
    m = Mounted()
    m.write("image", bytes(4 * BLOCK))
    _, handle = m.open("image", O_RDWR | O_DIRECT)
    m.put(handle, 0, bytes(BLOCK))
    m.fs.commit_each_change()
    assert not m.volume.grants.by_handle[handle].admit(BlockRange(), 0, BLOCK, True), "FUSE-56"
    m.mkdir("d")
    m.write("d/f", CONTENT)
    m.crash()
    assert m.read("d/f") == CONTENT, "FUSE-56"


@caught_by("FUSE-56", test_a_running_mount_can_begin_to_commit_each_change)
def test_plant_grants_outlast_the_change_to_commits(patch):
    patch.setattr(Grant, "stop_writes", lambda _grant: None)


def test_only_files_whose_pages_a_mapping_can_have_changed_count_as_mapped():
    m = Mounted()
    for name in ("read", "image", "database"):
        m.write(name, CONTENT)
    m.open("read", O_RDONLY)
    _, handle = m.open("image", O_RDWR | O_DIRECT)
    m.put(handle, 0, bytes(BLOCK))
    database, _ = m.open("database", O_RDWR)
    assert m.fs.durability.mapped() == [database]


def needs_the_disk(m):
    before = m.volume.device.flushes
    m.run(m.fs.syncfs())
    return m.volume.device.flushes > before


def test_syncfs_does_not_wait_if_everything_is_durable():
    m = Mounted()
    m.write("f", CONTENT)
    assert needs_the_disk(m)
    with pytest.raises(StopIteration):
        m.fs.syncfs().send(None)


def test_syncfs_flushes_the_writes_of_the_direct_loop():
    m = Mounted()
    m.write("f", bytes(4 * BLOCK))
    _, handle = m.open("f", O_RDWR | O_DIRECT)
    m.put(handle, 0, bytes(BLOCK))
    m.sync()
    grant = m.volume.grants.by_handle[handle]
    assert grant.admit(BlockRange(), 0, BLOCK, True)
    wait(m, 3 * SECOND // 2)
    assert needs_the_disk(m), "GFS-88"
    grant.end(BLOCK)
    wait(m, SECOND)
    assert needs_the_disk(m), "GFS-88"
    assert not needs_the_disk(m)


@caught_by("GFS-88", test_syncfs_flushes_the_writes_of_the_direct_loop)
def test_plant_syncfs_overlooks_grants(patch):
    patch.setattr(Grants, "unflushed", False)


def test_fsync_covers_the_changes_of_another_node():
    pair = Pair()
    one, two = pair.one, pair.two
    for each in (one, two):
        each.commits.stop()
        each.volume.options.idle_commit = False
        each.volume.options.commit_ns = 5 * SECOND
    directory = pair.run(one.mkdir(ROOT, b"d", 0o755, ME)).ino
    file, mine = pair.run(one.create(directory, b"log", 0o644, O_RDWR, ME))
    pair.run(two.lookup(pair.run(two.lookup(ROOT, b"d", ME)).ino, b"log", ME))
    theirs = pair.run(two.open(file.ino, O_RDWR, ME))
    pair.run(pair.write(two, theirs.handle, CONTENT))
    pair.run(one.fsync(file.ino, mine.handle, data_only=True))
    assert two.volume.journal.all_durable, "GFS-89"
    pair.run(two.mkdir(directory, b"name", 0o755, ME))
    pair.run(one.fsyncdir(directory, 0, data_only=False))
    assert two.volume.journal.all_durable, "GFS-89"
    pair.run(pair.cluster.recover(pair.cluster.kill(pair.cluster.nodes[1]), []))
    assert pair.read(one, file.ino) == CONTENT
    pair.run(one.lookup(directory, b"name", ME))


@caught_by("GFS-89", test_fsync_covers_the_changes_of_another_node)
def test_plant_fsync_takes_no_glock(patch):
    async def nothing(_files, _inode):
        pass

    patch.setattr(FileOperations, "_take_over", nothing)


@pytest.mark.parametrize("idle_commit", [True, False])
def test_a_pause_of_the_changes_makes_them_durable(idle_commit):
    m = Mounted(options=VolumeOptions(idle_commit=idle_commit))
    m.touch("f")
    m.sync()
    m.put(m.open("f")[1], 0, CONTENT)
    wait(m, 80 * MILLISECOND)
    m.crash()
    assert (m.read("f") == CONTENT) == idle_commit, "GFS-92"


@caught_by("GFS-92", lambda: test_a_pause_of_the_changes_makes_them_durable(idle_commit=True))
def test_plant_a_mount_is_always_busy(patch):
    patch.setattr(PeriodicCommits, "_is_busy", lambda _commits: True)


@pytest.mark.parametrize("flags", [0, O_DIRECT])
def test_steady_writes_cause_no_commit(flags):
    m = Mounted()
    m.write("f", bytes(4 * BLOCK))
    _, handle = m.open("f", O_RDWR | flags)
    m.put(handle, 0, bytes(BLOCK))
    m.sync()
    before = m.volume.journal.counts["commits"]
    for _ in range(100):
        grant = m.volume.grants.by_handle.get(handle)
        if grant is None or not pass_through(grant, 0, BLOCK, True):
            m.put(handle, 0, bytes(BLOCK))
        wait(m, 40 * MILLISECOND)
    assert m.volume.journal.counts["commits"] == before, "GFS-92"


def fill_image(m, handle, milliseconds):
    """Writes into a hole of `image` every 5 ms, as a guest does."""
    for _ in range(milliseconds // 5):
        m.put(handle, m.volume.inodes.by_number[m.ino("image")].size + BLOCK, b"g" * BLOCK)
        wait(m, 5 * MILLISECOND)


def with_guest(**options):
    m = Mounted(options=VolumeOptions(**options))
    m.write("f", CONTENT)
    m.touch("image")
    m.sync()
    return m, m.open("image", O_RDWR | O_DIRECT)[1]


def overwrite(m, close):
    ino, handle = m.open("f")
    m.put(handle, 0, b"new")
    m.run(close(ino, handle, 1))


FINISHED = {
    "close of one descriptor": lambda m: overwrite(m, m.fs.flush),
    "end of the open file": lambda m: overwrite(m, m.fs.release),
    "new file": lambda m: m.write("g", CONTENT),
    "rename": lambda m: m.mv("f", "g"),
    "unlink": lambda m: m.rm("f"),
}


@pytest.mark.parametrize(("after", "idle_commit"), [(0, True), (30, True), (45, True), (30, False)])
@pytest.mark.parametrize("change", FINISHED)
def test_a_finished_change_is_soon_durable_beside_a_guest(change, after, idle_commit):
    def state():
        return {name: m.read(name) for name in m.ls("") if name != "image"}

    m, image = with_guest(idle_commit=idle_commit)
    fill_image(m, image, after)
    FINISHED[change](m)
    fill_image(m, image, 55)
    confirmed = state()
    m.crash()
    assert (state() == confirmed) == idle_commit, "GFS-157"


@caught_by("GFS-157", lambda: test_a_finished_change_is_soon_durable_beside_a_guest("end of the open file", 30, True))
def test_plant_a_closed_file_waits_for_a_pause(patch):
    patch.setattr(FileLocks, "_note_close", lambda *_: None)


def test_finished_changes_share_their_commits_and_a_guest_causes_none():
    def commits_in_half_a_second(work):
        before = m.volume.journal.durable
        for index in range(100):
            work(index)
            fill_image(m, image, 5)
        return m.volume.journal.durable - before

    def close_without_a_change(_index):
        m.run(m.fs.release(*m.open("image", O_RDONLY | O_DIRECT), None))
        m.run(m.fs.release(*m.open("f"), None))

    m, image = with_guest()
    fill_image(m, image, 100)
    assert commits_in_half_a_second(close_without_a_change) == 0, "GFS-92"
    assert 9 <= commits_in_half_a_second(lambda index: m.write(str(index), b"x")) <= 10, "GFS-157"
    assert commits_in_half_a_second(close_without_a_change) <= 1, "GFS-92"


def test_a_slow_disk_has_a_rest_between_two_commits_of_finished_changes():
    m, times = Mounted(), []

    async def slow_flush():
        times.append(m.world.now())
        await m.world.sleep_until(m.world.now() + 40 * MILLISECOND)

    m.disk.flush = slow_flush
    for index in range(60):
        m.write(str(index), bytes(BLOCK))
        wait(m, 5 * MILLISECOND)
    for first in (2, 4):  # Each commit has two flushes.
        assert 25 <= (times[first] - times[first - 1]) // MILLISECOND - 40 <= 50, "GFS-157"


def punch(m, handle):
    m.run(m.fs.fallocate(0, handle, 0, BLOCK, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE))


def clone(m, handle):
    m.run(m.fs.clone(m.open("source")[1], 0, handle, 1 << 20, 1 << 20, kill_suidgid=False))


CHANGES = {
    "overwrite": lambda m, handle: m.put(handle, 0, b"new"),
    "append": lambda m, handle: m.put(handle, 0, CONTENT, append=True),
    "reserve": lambda m, handle: m.run(m.fs.fallocate(0, handle, 0, 1 << 20, 0)),
    "punch": punch,
    "clone": clone,
    "chattr": lambda m, _: m.run(m.fs.set_flags(m.ino("f"), FLAG_NODUMP, ME)),
    "truncate": lambda m, _: m.truncate("f", 7),
    "mkdir": lambda m, _: m.mkdir("d"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_with_the_option_sync_a_crash_loses_no_change(change):
    def state():
        return sorted(m.ls("")), m.read("f"), m.run(m.fs.get_flags(m.ino("f")))

    m = Mounted(options=VolumeOptions(sync=True))
    m.write("f", CONTENT)
    m.write("source", b"s" * (1 << 20))
    before = state()
    CHANGES[change](m, m.open("f")[1])
    confirmed = state()
    m.crash()
    assert before != state() == confirmed, "GFS-93"


@caught_by("GFS-93", lambda: test_with_the_option_sync_a_crash_loses_no_change("append"))
def test_plant_the_option_sync_covers_only_names(patch):
    patch.setattr(filesystem, "synced", lambda _volume, change: change)


def test_with_the_option_sync_the_direct_loop_only_reads():
    m = Mounted(options=VolumeOptions(sync=True))
    m.write("f", bytes(4 * BLOCK))
    _, handle = m.open("f", O_RDWR | O_DIRECT)
    m.put(handle, 0, bytes(BLOCK))
    assert not m.volume.device.unflushed, "GFS-93"
    grant = m.volume.grants.by_handle[handle]
    assert not pass_through(grant, 0, BLOCK, True), "GFS-93"
    assert pass_through(grant, 0, BLOCK, False)
