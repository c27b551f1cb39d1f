"""Write-back: the buffer of a write under way does not change. A file may change before a pass collects its blocks."""

import asyncio
from random import Random
from typing import Any

import pytest

from corral.api.gfs import ROOT, Changes
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import Write
from corral.gfs.cache import data as cache
from corral.gfs.locking.glock import EX
from corral.gfs.mount import mount
from corral.gfs.tools import mkfs
from corral.gfs.volume import VolumeOptions
from tests.simulator.simulation import Simulation
from tests.support.gfs.mounted import ME, O_RDWR, Mounted
from tests.unit.gfs.pair import until


def test_a_write_into_a_block_being_written_leaves_the_buffer_alone() -> None:
    m = Mounted()
    m.touch("file")
    ino = m.ino("file")
    handle = m.run(m.fs.open(ino, O_RDWR, ME)).handle

    def write(content: bytes) -> Any:
        return m.fs.write(ino, handle, 0, content, append=False, from_cache=False, kill_suidgid=False)

    m.run(write(b"a" * 9000))
    data = m.volume.inodes.by_number[ino].data
    assert data is not None
    runs = m.volume.data.take()
    m.run(write(b"b" * 9000))
    m.run(write(b"c" * 9000))
    assert bytes(runs[0][1][:9000]) == b"a" * 9000
    assert m.run(m.fs.read(ino, handle, 0, 9000))[0] == b"c" * 9000
    m.volume.data.taken_ended()
    m.run(m.fs.release(ino, handle, None))
    m.unmount_clean()


def test_two_flushes_at_once_do_not_stand_for_one_to_come() -> None:
    m = Mounted()
    device = m.volume.device
    m.run(device.write(8000, [bytes(4096)]))
    flushes = [m.world.spawn(device.flush(), "flush") for _ in range(2)]
    while not all(flush.done() for flush in flushes):
        m.world.step()
    assert not device.unflushed
    m.run(device.write(8000, [bytes(4096)]))
    assert device.unflushed, "GFS-6"


def test_overwritten_data_is_made_durable_by_the_flush_of_the_commit() -> None:
    m = Mounted()
    m.write("file", b"a" * 9000)
    m.sync()
    device = m.volume.device
    ino, handle = m.open("file")

    def flushes(offset: int) -> int:
        before = device.flushes
        m.put(handle, offset, b"b" * 4096)
        m.run(m.fs.fsync(ino, handle, data_only=False))
        assert not device.unflushed
        return device.flushes - before

    assert flushes(0) == 1
    assert flushes(8192) == 2, "the file has grown, so its data is durable before its size"
    m.close(handle)
    m.unmount_clean()


def test_a_flush_that_began_during_the_write_does_not_make_its_data_durable() -> None:
    m = Mounted()
    m.write("file", b"a" * 8192)
    m.sync()
    _, handle = m.open("file")
    m.put(handle, 0, b"b" * 8192)
    device, m.disk.log = m.volume.device, []
    before = device.writes
    synced = m.world.spawn(m.fs.fsync(0, handle, data_only=True), "fdatasync")
    while device.writes == before:
        m.world.step()
    m.world.spawn(device.flush(), "a flush for another process")
    while not synced.done():
        m.world.step()
    written = max(at for at, (what, _, _) in enumerate(m.disk.log) if what == "write")
    assert any(what == "flush" and covered > written for what, covered, _ in m.disk.log)


def test_a_change_that_waited_longer_than_the_time_between_commits_is_committed_too() -> None:
    """For example while another node was recovered."""
    m = Mounted(options=VolumeOptions(commit_ns=5 * SECOND))
    m.run(m.world.sleep_until(m.world.now() + 100 * SECOND))
    glock = m.volume.inodes.by_number[m.volume.root].glock
    assert m.run(m.volume.locks.hold(glock, EX))
    making = m.world.spawn(m.fs.mkdir(ROOT, b"late", 0o755, ME), "mkdir")
    m.run(m.world.sleep_until(m.world.now() + 30 * SECOND))
    m.volume.locks.drop(glock, EX)
    m.run(until(making))
    m.run(m.world.sleep_until(m.world.now() + 6 * SECOND))
    m.crash()
    assert m.ls("/") == ["late"]


def test_a_file_may_be_emptied_between_the_order_to_write_and_the_pass() -> None:
    m = Mounted()
    m.write("other", b"o" * 9000)
    m.touch("file")
    ino, handle = m.open("file")
    m.put(handle, 0, b"x" * 9000)
    m.volume.data.start_pass()
    with pytest.raises(StopIteration):  # nothing to wait for, so the pass has not begun
        m.fs.setattr(ino, Changes(size=0), None, ME).send(None)
    m.close(handle)
    m.remount()
    assert (m.read("file"), m.read("other")) == (b"", b"o" * 9000)
    m.unmount_clean()


@pytest.mark.parametrize("size", [0, 5000])
def test_what_a_commit_promises_is_written_though_the_file_is_shortened_meanwhile(size: int) -> None:
    """Else power lost before the next commit leaves a synced file with what was in its blocks before."""
    m = Mounted()
    m.write("secret", b"s" * 40_000)
    m.rm("secret")
    m.remount()
    m.touch("file")
    ino, handle = m.open("file")
    m.put(handle, 0, b"x" * 40_000)
    synced = m.world.spawn(m.fs.fsync(ino, handle, data_only=False), "fsync")
    m.world.step()
    m.world.spawn(m.fs.setattr(ino, Changes(size=size), None, ME), "truncate")
    while not synced.done():
        m.world.step()
    m.crash()
    assert m.read("file") == b"x" * 40_000


def test_a_truncation_that_was_not_committed_leaves_the_synced_bytes_alone() -> None:
    m = Mounted()
    m.write("file", b"x" * 8000)
    m.sync()
    m.write("file", b"y", offset=8000)
    m.truncate("file", 5000)
    m.run(m.volume.data.write_all())
    m.crash()
    assert m.read("file") == b"x" * 8000


def test_what_follows_a_truncation_goes_over_nothing_that_is_still_the_files() -> None:
    m = Mounted()
    m.write("file", b"x" * 8000)
    m.sync()
    m.truncate("file", 5000)
    m.write("file", b"y" * 100, offset=5000)
    m.run(m.volume.data.write_all())
    m.crash()
    assert m.read("file") == b"x" * 5000


def test_a_write_before_the_new_end_leaves_what_was_cut_off_alone_until_the_truncation_is_committed() -> None:
    m = Mounted()
    m.write("file", b"a" * 10_000)
    m.sync()
    m.truncate("file", 9000)
    m.write("file", b"b", offset=8500)
    m.run(m.volume.data.write_all())
    m.crash()
    content = m.read("file")
    assert content in (b"a" * 10_000, b"a" * 8500 + b"b" + b"a" * 499, b"a" * 9000)


def test_both_ends_of_a_write_are_in_memory_at_the_same_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    m = Mounted()
    m.write("file", b"x" * 20_000)
    m.remount()
    _, handle = m.open("file")
    monkeypatch.setattr(cache, "CLEAN_MAX", 0)
    write = m.fs.write(0, handle, 100, b"y" * 8000, append=False, from_cache=False, kill_suidgid=False)
    written = m.world.spawn(write, "write")
    while not written.done():
        m.world.step()
        m.volume.data.shrink()  # as others do who need room
    assert m.get(handle) == b"x" * 100 + b"y" * 8000 + b"x" * 11_900
    m.close(handle)
    m.unmount_clean()


def test_space_kept_beyond_the_end_goes_when_the_file_grows_past_it() -> None:
    m = Mounted()
    m.write("file", b"x" * 5000)
    _, handle = m.open("file")
    m.run(m.fs.fallocate(0, handle, 0, 1 << 20, 1))
    m.put(handle, 600_000, b"y")
    m.close(handle)
    m.remount()
    assert m.read("file") == b"x" * 5000 + bytes(595_000) + b"y"
    m.unmount_clean()


async def cancelled(sim: Simulation) -> None:
    device = sim.disk("/dev/shared", 16 << 20)
    world = sim.machine(1, hosts=("n1",)).attach("mount").world
    disk = await world.disk("/dev/shared")
    await mkfs.format(world, disk, cluster="c", name="n", journals=1, journal_blocks=128)
    fs = await mount(world, disk, None, slot=0)
    await fs.start(None)
    fs.finish(None)
    await fs.go_live()
    entry, opened = await fs.create(ROOT, b"file", 0o100644, O_RDWR, ME)
    await fs.write(entry.ino, opened.handle, 0, b"x" * 9000, append=False, from_cache=False, kill_suidgid=False)
    device.slowness = 1000
    loop = asyncio.get_running_loop()
    given_up = loop.create_task(fs.volume.data.write_all())
    others = [loop.create_task(fs.fsync(entry.ino, opened.handle, data_only=False)) for _ in range(2)]
    await sim.wait_until(sim.now + SECOND // 1000)
    given_up.cancel()
    device.slowness = 1
    await asyncio.wait_for(asyncio.gather(*others), 60)
    await fs.destroy()


def test_a_caller_killed_while_it_waits_for_a_pass_stops_no_other() -> None:
    with Simulation(1) as sim:
        sim.run(cancelled(sim))


def test_an_fsync_and_a_hand_over_are_one_job_of_the_disk() -> None:
    """Each job wakes a thread and then the loop."""
    m = Mounted()
    m.write("file", b"a" * 9000)
    m.sync()
    m.run(m.volume.journal.checkpoint())
    ino, handle = m.open("file")
    jobs: list[list[bool]] = []
    real = m.disk.write_in_order

    async def write_in_order(writes: Any, may_go_on: Any) -> int:
        jobs.append([write.flush for write in writes])
        return await real(writes, may_go_on)

    m.disk.write_in_order = write_in_order  # type: ignore[method-assign]
    before = m.volume.device.writes
    m.put(handle, 0, b"b" * 4096)
    m.run(m.fs.fsync(ino, handle, data_only=False))
    assert jobs == [[False, True]], "data, then the journal"
    m.put(handle, 0, b"c" * 4096)
    m.run(m.volume.journal.handover(m.volume.inodes.by_number[ino].glock))
    assert jobs[1:] == [[False, True, True, False]], "data, journal, the inode in its place, the new tail"
    assert m.volume.device.writes - before == 6
    m.close(handle)
    m.unmount_clean()


def test_writes_in_order_wait_where_the_lease_has_lapsed_between_two_of_them() -> None:
    m = Mounted()
    device = m.volume.device
    lapsed = m.world.future()
    asked: list[int] = []

    def may_write() -> bool:
        asked.append(device.writes)
        return len(asked) != 2

    device.may_write = may_write
    device.guard = lambda: lapsed if len(asked) == 2 and not lapsed.done() else None  # type: ignore[assignment,return-value]
    m.disk.log = []
    writes = [Write(8000 * 4096 + at * 4096, [bytes([at]) * 4096], flush=at == 3) for at in range(4)]
    written = m.world.spawn(device.write_in_order(writes), "writes")
    m.world.settle()
    m.run(m.world.sleep_until(m.world.now() + SECOND))
    assert [what for what, _, _ in m.disk.log] == ["write", "write"]
    assert device.unflushed
    lapsed.set_result(None)
    m.run(until(written))
    assert [what for what, _, _ in m.disk.log] == ["write"] * 4 + ["flush"]
    assert not device.unflushed


def test_a_block_read_at_random_takes_no_more_memory_than_itself() -> None:
    m = Mounted()
    m.write("file", b"".join(bytes([at]) * 4096 for at in range(64)))
    m.remount()
    _, handle = m.open("file")
    for at in (50, 51, 20):
        assert m.get(handle, at * 4096, 4096) == bytes([at]) * 4096
        if at == 50:
            assert m.volume.data.bytes == 4096
    order = list(range(64))
    Random(1).shuffle(order)
    for at in order:
        assert m.get(handle, at * 4096, 4096) == bytes([at]) * 4096
        m.put(handle, at * 4096 + 5, b"new")
    m.sync()
    m.close(handle)
    m.remount()
    assert m.read("file") == b"".join(bytes([at]) * 5 + b"new" + bytes([at]) * 4088 for at in range(64))
    m.unmount_clean()


def test_a_sync_ends_although_another_program_goes_on_writing() -> None:
    """And so does one of another file, whose commit needs its turn."""

    async def main(simulation: Simulation) -> None:
        simulation.disk("/dev/shared", 16 << 20)
        simulation.knobs.flush_low, simulation.knobs.flush_high = 8 * MILLISECOND, 12 * MILLISECOND
        world = simulation.machine(1, hosts=("n1",)).attach("mount").world
        disk = await world.disk("/dev/shared")
        await mkfs.format(world, disk, cluster="c", name="n", journals=1, journal_blocks=128)
        filesystem = await mount(world, disk, None, slot=0)
        await filesystem.start(None)
        filesystem.finish(None)
        await filesystem.go_live()

        async def write(handle: int, at: int) -> None:
            await filesystem.write(0, handle, at, b"x" * 4096, append=False, from_cache=False, kill_suidgid=False)

        handles = [(await filesystem.create(ROOT, name, 0o100644, O_RDWR, ME))[1].handle for name in (b"a", b"b")]
        for at in range(16):
            await write(handles[0], at * 4096)
        await filesystem.fsync(0, handles[0], data_only=False)
        syncs = [asyncio.ensure_future(filesystem.fsync(0, handles[0], data_only=True))]
        at = 0
        end = simulation.now + SECOND
        while not all(sync.done() for sync in syncs) or len(syncs) == 1:
            assert simulation.now < end, "a sync waits for ever"
            await write(handles[0], at % 16 * 4096)
            at += 1
            if at == 3:
                await write(handles[1], 0)
                syncs.append(asyncio.ensure_future(filesystem.fsync(0, handles[1], data_only=False)))
            await simulation.wait_until(simulation.now + 3 * MILLISECOND)
        await filesystem.destroy()

    with Simulation(1) as simulation:
        simulation.run(main(simulation))


def test_the_data_of_removed_files_does_not_count_as_cached() -> None:
    """A commit is writing it while the file is removed, and the next file gets the same block."""
    m = Mounted()
    for _ in range(10):
        m.write("file", b"x" * 200_000)
        syncing = m.world.spawn(m.fs.sync(), "sync")
        for _ in range(3):
            m.world.step()
        m.rm("file")
        m.run(until(syncing))
        m.sync()
    assert m.volume.data.bytes == 0
    m.unmount_clean()
