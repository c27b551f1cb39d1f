"""Direct reads and writes: their grants, their times, and their turns at the device."""

import pytest

from corral.api.gfs import O_DIRECT, Changes
from corral.fuse import protocol as p
from corral.fuse.direct.table import Table
from corral.gfs.cache import grants
from corral.gfs.cache.data import FileData
from corral.gfs.locking import ioqueue
from corral.gfs.ops.direct import Direct
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump, pass_through
from tests.support.engines.gfs import direct
from tests.support.forms import sized
from tests.support.gfs.mounted import ME, O_RDWR, Mounted
from tests.support.gfs.world import BLOCK, World
from tests.support.plants.beside import caught_by
from tests.support.plants.gfs_plants import withdraw_without_a_drain
from tests.support.plants.source import rewrite


@pytest.mark.slow
def test_direct_requests_beside_everything_that_ends_a_grant():
    assert sum(direct.run(seed)["operations"] for seed in range(2)) > 100


def play_more_seeds(*, first, end=30):
    for seed in dict.fromkeys((first, *range(2, end))):
        direct.run(seed)


@pytest.mark.slow
def test_more_seeds_of_direct_requests():
    play_more_seeds(first=2, end=sized(9, 30))


@caught_by("GFS-38", lambda: play_more_seeds(first=2))
def test_plant_a_hand_over_does_not_drain_the_grant(monkeypatch):
    withdraw_without_a_drain(monkeypatch, in_hand_overs=True)


@caught_by("GFS-38", lambda: play_more_seeds(first=2))
def test_plant_blocks_are_freed_before_the_grant_is_drained(monkeypatch):
    withdraw_without_a_drain(monkeypatch, in_hand_overs=False)


@caught_by("FUSE-40", lambda: play_more_seeds(first=2))
def test_plant_the_threads_keep_a_withdrawn_grant(monkeypatch):
    monkeypatch.setattr(Table, "remove", lambda self, grant: setattr(grant, "table", None))


@caught_by("FUSE-40", lambda: play_more_seeds(first=2))
def test_plant_the_threads_flush_in_place_of_a_commit(monkeypatch):
    rewrite(monkeypatch, grants.Grant, "require_commit", "self.table.update(self)", "pass")


@caught_by("GFS-39", lambda: play_more_seeds(first=61))
def test_plant_a_grant_leaves_blocks_in_the_cache(monkeypatch):
    allow = Direct._allow_writes

    def keeping(self, inode, grant):
        with monkeypatch.context() as patch:
            patch.setattr(FileData, "drop_all", lambda self: None)
            allow(self, inode, grant)

    monkeypatch.setattr(Direct, "_allow_writes", keeping)


@caught_by("GFS-40", lambda: play_more_seeds(first=2))
def test_plant_a_direct_write_stays_in_the_cache(monkeypatch):
    async def nothing(self, inode):
        pass

    monkeypatch.setattr(Direct, "_write_back", nothing)


def image(m, blocks=16):
    """Returns the inode, the handle and the grant of a file that was just written directly."""
    m.write("image", bytes(blocks * BLOCK))
    ino, handle = m.open("image", O_RDWR | O_DIRECT)
    m.put(handle, 0, b"a" * BLOCK)
    return ino, handle, m.volume.grants.by_handle[handle]


def admits(grant, offset=0, size=BLOCK, *, write=True):
    return bool(pass_through(grant, offset, size, write))


@pytest.mark.parametrize(("offset", "size"), [(0, 0), (15 * BLOCK + 512, BLOCK), (1 << 63, BLOCK)])
def test_a_grant_covers_only_bytes_within_the_file(offset, size):
    _, _, grant = image(Mounted())
    assert pass_through(grant, 15 * BLOCK + 512, 512, True) == pass_through(grant, 15 * BLOCK, BLOCK, True) + 512
    assert not admits(grant, offset, size)
    assert not admits(grant, offset, size, write=False)


def test_the_first_write_after_a_stat_goes_to_the_filesystem_and_changes_the_times():
    m = Mounted()
    _, handle, grant = image(m)
    before = m.stat("image").mtime_ns
    assert not admits(grant)
    assert admits(grant, write=False)
    m.put(handle, 0, b"b" * BLOCK)
    assert admits(grant)
    assert m.stat("image").mtime_ns > before


@pytest.mark.parametrize("threads", [False, True])
@pytest.mark.parametrize("closes", [False, True])
def test_a_write_after_a_pause_stays_on_the_direct_path_and_gets_its_time_and_its_sync(threads, closes):
    m = Mounted()
    ino, handle, _ = image(m)
    pump = SimulatedPump(m.world, m.fs, threads=threads)
    m.run(pump.call(p.WRITE, handle, 0, BLOCK, b"b" * BLOCK))
    m.run(m.world.sleep_until(m.world.now() + 3 * grants.TIMES_NS))
    m.sync()
    assert not m.volume.grants.unflushed
    pump.has_news, before = lambda: None, m.world.wall_ns()  # The report of the threads has not arrived yet.
    pump.loop.permit_threads()
    assert m.run(pump.call(p.WRITE, handle, 0, BLOCK, b"c" * BLOCK)) is None
    if closes:
        m.run(m.fs.release(ino, handle, None))
    assert m.volume.grants.unflushed
    assert m.stat("image").mtime_ns >= before
    pump.loop.count_threads()
    assert (pump.loop.writes, pump.loop.by_threads) == (2, threads)


def test_the_session_serves_each_flush_until_the_watch_can_know_of_an_error():
    m = Mounted()
    _, handle, _ = image(m)
    m.sync()
    pump, flushes = SimulatedPump(m.world, m.fs, threads=True), []
    m.run(pump.call(p.FSYNC, handle))
    pump.failing()
    for _ in range(4):
        is_direct = m.run(pump.call(p.FSYNC, handle)) is None
        flushes.append((is_direct, len(pump.threads.take_usage()[0])))
        pump.loop.threads.renew()
    assert flushes == [(False, 0)] * 3 + [(True, 1)]


def test_the_timer_keeps_the_threads_until_their_last_transfer_has_ended():
    """Threads that are stopped beside a transfer cannot end, and nothing would stop them again."""
    m = Mounted()
    _, handle, _ = image(m)
    pump = SimulatedPump(m.world, m.fs, threads=True)
    m.run(pump.call(p.READ, handle, 0, BLOCK))
    end, in_use = pump.threads.end, []

    def withdraw_and_end(transfer, result):
        m.volume.grants.close()
        in_use.append(pump.loop.has_grants)
        return end(transfer, result)

    pump.threads.end = withdraw_and_end
    m.run(pump.call(p.READ, handle, 0, BLOCK))
    assert (in_use, pump.loop.has_grants) == ([True], False)


def test_the_threads_leave_the_first_write_after_a_stat_to_the_filesystem():
    m = Mounted()
    _, handle, _ = image(m)
    pump = SimulatedPump(m.world, m.fs, threads=True)
    assert m.run(pump.call(p.WRITE, handle, 0, BLOCK, b"b" * BLOCK)) is None
    m.stat("image")
    assert m.run(pump.call(p.WRITE, handle, 0, BLOCK, b"c" * BLOCK)) is PASSED_ON


@caught_by("FUSE-40", test_the_threads_leave_the_first_write_after_a_stat_to_the_filesystem)
def test_plant_the_threads_write_after_a_stat(monkeypatch):
    rewrite(monkeypatch, grants.Grant, "stop_writes", "self.table.update(self)", "pass")


def test_fdatasync_after_an_overwrite_is_one_flush():
    m = Mounted()
    ino, handle, _ = image(m)
    m.sync()
    m.run(m.fs.write(ino, handle, 0, b"b" * BLOCK, append=False, from_cache=False, kill_suidgid=True))
    m.disk.log = []
    m.run(m.fs.fsync(ino, handle, data_only=True))
    assert [entry[0] for entry in m.disk.log] == ["flush"]


def test_a_setuid_file_gets_no_grant_for_writes():
    m = Mounted()
    ino, handle, grant = image(m)
    m.run(m.fs.setattr(ino, Changes(mode=0o4755), None, ME))
    assert not admits(grant)
    m.run(m.fs.write(ino, handle, 0, b"b" * BLOCK, append=False, from_cache=False, kill_suidgid=True))
    assert m.stat("image").mode & 0o7777 == 0o755


def test_a_file_that_can_be_mapped_loses_its_grant():
    m = Mounted()
    _, _, grant = image(m)
    m.open("image", O_RDWR)
    assert not admits(grant, write=False)


def test_a_freeze_withdraws_the_grants():
    m = Mounted()
    _, _, grant = image(m)
    m.run(m.fs.freezing.drain())
    assert not admits(grant)


def test_one_file_cannot_take_more_than_its_weight():
    _, _, grant = image(Mounted())
    begun = sum(bool(grant.admit(grants.BlockRange(), 0, BLOCK, True)) for _ in range(1000))
    assert begun == grants.WEIGHT_MAX // grants.WEIGHT_MIN


def test_an_image_that_grows_by_direct_writes_gets_long_extents():
    m = Mounted()
    for name in "ab":
        m.touch(name)
    opened = [m.open(name, O_RDWR | O_DIRECT) for name in "ab"]
    for at in range(0, 4 << 20, 64 << 10):
        for _, handle in opened:
            m.put(handle, at, b"x" * (64 << 10))
    for ino, _ in opened:
        runs = m.volume.inodes.known(ino).extents.runs(512, 512)
        assert all(physical and count >= 256 for _, physical, count in runs)
    m.unmount_clean()


def test_files_take_turns_at_the_device():
    world, order = World(), []
    gate = ioqueue.DeviceQueue(world)

    async def transfer(file):
        await gate.take(file)
        order.append(file)
        await world.sleep_until(world.now() + 1)
        gate.give()

    for file in [1] * 100 + [2] * 2:
        world.spawn(transfer(file), "transfer")
    world.run(world.sleep_until(1000))
    assert order[ioqueue.TURNS : ioqueue.TURNS + 4] == [1, 2, 1, 2]
    assert len(order) == 102
