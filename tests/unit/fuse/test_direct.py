"""The direct loop between a socket that stands for /dev/fuse and a real image."""

import asyncio
import ctypes
import errno
import os
import re
import select
import socket
import struct
import time
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from corral.base.hitters import HeavyHitters
from corral.base.world import Cache
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.device import FuseDevice
from corral.fuse.direct import loop as direct
from corral.fuse.direct.pump import RealPump, ThreadSetup
from corral.fuse.direct.transfers import PAGE
from corral.fuse.restart.ledger import Ledger
from corral.gfs.cache.grants import Grants
from corral.gfs.disk.device import Device
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.locking.glock import INODE, Glock
from corral.participant.filesystem.watcheddisk import CACHE_LOST, WatchedDisk
from corral.real.disk.aio import address_of
from corral.real.disk.device import BLOCK, RealDisk, open_disk
from corral.real.polling import Polling
from corral.real.workers import Workers
from tests.support.gfs.world import World
from tests.support.plants.beside import caught_by
from tests.support.real.stories import until

HANDLE, FIRST, BLOCKS = 5, 20, 64


class LoopWorld:
    def __init__(self):
        self.now, self._tasks = time.monotonic_ns, []

    def spawn(self, coroutine, name):
        self._tasks.append(asyncio.create_task(coroutine))

    async def sleep_until(self, instant):
        await asyncio.sleep((instant - self.now()) / 1e9)


class Rig:
    """Stands for the kernel, the session and the disk's watch. The file's blocks begin at block FIRST of the image."""

    has_left = False

    def __init__(self, disk, threads=None):
        self.kernel, ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.kernel.setblocking(False)
        ours.setblocking(False)
        self.fuse = FuseDevice(ours.detach(), 128 << 10)
        self.disk, self.has_lease, self.may_write, self.held, self.doubts = disk, True, True, False, 0
        self.served, self.errors, self.let_go = [], [], asyncio.Event()
        device = Device(World(), disk, None, lambda: self.may_write)
        extents, grants = ExtentTree(7, Glock(INODE, 7)), Grants(World(), device)
        extents.insert(None, 0, FIRST, BLOCKS - 1)
        extents.insert(None, BLOCKS - 1, FIRST + BLOCKS - 1, 1, False)
        self.grant = grants.grant(7, extents, BLOCKS * BLOCK, HANDLE)
        grants.allow_writes(self.grant)
        self.is_committed = self.is_marked = self.repeats = True
        self.hitters, self.world = HeavyHitters(), LoopWorld()
        ledger = Ledger()
        ledger.close()
        setup = threads and ThreadSetup(threads, ledger, None)
        self.pump = RealPump(self.fuse, disk, Polling(asyncio.get_running_loop()), setup)
        self.loop = direct.DirectLoop(self.world, grants, self, device, disk, self, self.pump, self)

    def may_reply(self):
        return self.has_lease

    def reply_in_thread(self, unique, data):
        self.fuse.send(replies.reply(unique, bytes(data)))
        return True

    def read_from(self, threads, queue_fd):
        pass

    def sample_use(self, file):
        self.hitters.take(0, file)

    def needs_only_a_flush(self, grant):
        return self.is_committed

    def mark_written(self, grant, offset, size):
        return self.is_marked

    def begin_copy(self, grant, entry, offset, size):
        return None

    def sync(self, unique, flags):
        request = p.HEADER.pack(56, p.FSYNC, unique, 7, 0, 0, 1, 0, 0) + struct.pack("=QII", HANDLE, flags, 0)
        self.kernel.send(request)
        return request

    def clearance(self, *, writes):
        return 0 if writes and self.held else self.doubts + 1

    async def wait_after(self, error, *, writes):
        self.errors.append(error.errno)
        await self.let_go.wait()
        return self.repeats

    def note_failure(self, error):
        self.doubts += 1

    def watch(self, cache):
        """Returns a real watch of the disk, and the list of the causes for which it ends the mount."""
        identity, lost = Mock(disk_timeout_ns=1 << 60, detect_ns=4, recover_ns=0), []
        self.disk.cache = cache
        watched = WatchedDisk(self.world, self.disk, lambda: identity, Mock(number=0), Mock(), lost.append)
        watched.bypass, self.clearance = self.loop, watched.clearance
        return watched, lost

    def falsify(self, *results):
        """Holds the results back until there are as many as `results`. Reports those in their place, in the order of
        the requests."""
        arrived, completed = [], self.loop.completed

        def report(batch):
            arrived.extend(batch)
            if len(arrived) == len(results):
                self.pump._completed = completed
                completed(sorted(zip(sorted((index for index, _ in arrived), reverse=True), results, strict=True)))

        self.pump._completed = report

    def serve(self, length):
        self.served.append((bytes(self.fuse.header) + bytes(self.fuse.data))[:length])

    def send(self, unique, offset, size, data=b"", *, handle=HANDLE, kind=p.READ_LOCK_OWNER, flags=0):
        body = struct.pack("=QQIIQII", handle, offset, size, kind, 0, flags, 0) + data
        request = p.HEADER.pack(40 + len(body), p.WRITE if data else p.READ, unique, 7, 0, 0, 1, 0, 0) + body
        self.kernel.send(request)
        return request

    def receive(self):
        while length := self.loop.receive(False):
            self.serve(length)

    async def drained(self):
        if self.grant.weight:
            self.grant.drained.append(asyncio.get_running_loop().create_future())
            await self.grant.drained[-1]

    def replies(self):
        found = {}
        while True:
            try:
                reply = self.kernel.recv(1 << 20)
            except BlockingIOError:
                return found
            length, error, unique = struct.unpack_from("=IiQ", reply)
            assert length == len(reply)
            found[unique] = error or reply[16:]


@asynccontextmanager
async def rigged(path, *, read_only=False, threads=None):
    path.write_bytes(bytes((FIRST + BLOCKS) * BLOCK))
    workers = Workers(asyncio.get_running_loop(), "disk", 1)
    disk = await open_disk(workers, str(path), read_only=read_only)
    rig = Rig(disk, threads)
    try:
        if not rig.loop.is_wanted:
            pytest.skip("this kernel or filesystem has no asynchronous direct reads")
        async with asyncio.timeout(60):
            yield rig
    finally:
        rig.let_go.set()
        rig.loop.close()
        disk.close()
        await disk.wait_quiet()
        workers.close()
        rig.fuse.close()
        rig.kernel.close()


def test_a_batch_is_written_to_its_blocks_and_read_back(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            for block in range(1, 11):
                rig.send(block, block * BLOCK, BLOCK, bytes([block]) * BLOCK)
            rig.receive()
            assert [writes for _, writes in rig.loop.ages()] == [True] * 10
            await rig.drained()
            assert rig.replies() == dict.fromkeys(range(1, 11), struct.pack("=II", BLOCK, 0))
            rig.send(20, 2 * BLOCK, 2 * BLOCK)
            rig.receive()
            await rig.drained()
            assert rig.replies() == {20: b"\2" * BLOCK + b"\3" * BLOCK}
            assert (rig.served, rig.loop.ages()) == ([], [])

    asyncio.run(body())
    assert (tmp_path / "image").read_bytes()[(FIRST + 10) * BLOCK :][:BLOCK] == b"\x0a" * BLOCK


def test_other_requests_reach_the_session_unchanged_and_in_order(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            data = os.urandom(BLOCK)
            sent = [
                rig.send(1, 0, BLOCK, handle=6),
                rig.send(2, 0, BLOCK, kind=0),
                rig.send(3, 100, BLOCK, data),
                rig.send(4, 0, BLOCK, data, kind=p.WRITE_CACHE),
                rig.send(5, 0, BLOCK, data, flags=os.O_APPEND),
                rig.send(6, 0, BLOCK, data, flags=os.O_SYNC),
                rig.send(7, 0, 2 * BLOCK, data),
                rig.send(8, 0, BLOCKS * BLOCK),
            ]
            rig.receive()
            assert (rig.served, rig.grant.weight) == (sent, 0)

    asyncio.run(body())


def test_no_write_begins_without_the_lease_or_during_a_hold(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            sent = []
            for rig.may_write, rig.held in ((False, False), (True, True)):
                sent.append(rig.send(1, 0, BLOCK, b"x" * BLOCK))
                rig.receive()
                await rig.drained()
            assert (rig.served, rig.replies()) == (sent, {})

    asyncio.run(body())
    assert b"x" not in (tmp_path / "image").read_bytes()


def test_a_held_write_and_the_request_that_ends_its_batch_both_reach_the_session(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.held = True
            sent = [rig.send(1, 0, BLOCK, b"x" * BLOCK), rig.send(2, 0, BLOCK, b"y" * BLOCK, handle=6)]
            rig.receive()
            assert rig.served == sent

    asyncio.run(body())


@caught_by("FUSE-12", lambda tmp_path: test_no_write_begins_without_the_lease_or_during_a_hold(tmp_path))
def test_plant_the_loop_ignores_a_hold(monkeypatch):
    monkeypatch.setattr(direct.DirectLoop, "_clearance", lambda self, writes: 1)


@pytest.mark.parametrize(("name", "value"), [("has_lease", False), ("doubts", 1)])
def test_no_reply_follows_a_lapse_of_the_lease_or_a_doubt_about_the_cache(tmp_path, name, value):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            sent = {rig.send(1, 0, BLOCK), rig.send(2, 0, BLOCK, b"x" * BLOCK)}
            rig.receive()
            setattr(rig, name, value)
            await rig.drained()
            assert (set(rig.served), rig.replies()) == (sent, {})

    asyncio.run(body())


@pytest.mark.interpreted
def test_a_flush_does_not_count_beside_an_error_of_the_same_batch(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.falsify(-errno.EIO, 0)
            sent = {rig.send(1, 0, BLOCK), rig.sync(2, p.FSYNC_DATA_ONLY)}
            rig.let_go.set()
            rig.receive()
            await rig.drained()
            assert (rig.replies(), set(rig.served)) == ({}, sent)

    asyncio.run(body())


@pytest.mark.interpreted
@pytest.mark.parametrize("cache", [Cache.VOLATILE, Cache.HOST])
def test_a_flush_by_python_does_not_pass_an_error_that_the_loop_has_not_collected(tmp_path, cache):
    """An array may lose its cache with any error, and an image loses it with a failed flush."""

    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.send(1, 0, BLOCK, b"x" * BLOCK)
            rig.receive()
            await rig.drained()
            watched, lost = rig.watch(cache)
            rig.note_failure = watched.note_failure
            rig.sync(2, p.FSYNC_DATA_ONLY) if cache is Cache.HOST else rig.send(2, 0, BLOCK)
            rig.receive()
            while not (ended := rig.loop._calls.collect()):
                pass  # The event loop gets no turn, as when it is busy.
            rig.loop._calls = Mock(collect=lambda: [(ended.pop()[0], -errno.ENOLINK)] if ended else [])
            try:
                with pytest.raises(OSError, match="flush failed" if cache is Cache.HOST else "volatile cache"):
                    await watched.flush()
            finally:
                rig.loop.completed(rig.loop._calls.collect())
            assert lost == ([] if cache is Cache.HOST else [CACHE_LOST]), "DISK-3"

    asyncio.run(body())


@pytest.mark.interpreted
@pytest.mark.parametrize("has_threads", [False, True])
def test_no_flush_passes_the_error_of_a_short_read_that_python_has_not_collected(tmp_path, threads_in_c, has_threads):
    async def body():
        async with rigged(tmp_path / "image", threads=threads_in_c if has_threads else None) as rig:
            rig.send(1, 0, BLOCK, b"x" * BLOCK)
            rig.receive()
            await rig.drained()
            rig.replies()
            reads = rig.disk._reads
            reading = reads.read(rig.disk._fd, 0, BLOCK, rig.disk._short_read_ended)
            rig.disk._began()
            select.select([reads._eventfd], [], [], 60)
            ctypes.c_int64.from_address(reads.queue.context + 48).value = -errno.ENOLINK  # the first result of its ring
            sent = rig.sync(2, p.FSYNC_DATA_ONLY)
            while not (answered := rig.replies()) and not rig.served:  # The event loop gets no turn.
                rig.receive()
                rig.pump._woken()
            assert (answered, rig.served, await reading) == ({}, [sent], None), "DISK-3"

    asyncio.run(body())


@pytest.mark.interpreted
@pytest.mark.parametrize("has_threads", [False, True])
def test_no_flush_passes_an_error_that_is_on_its_way_to_the_watch(tmp_path, threads_in_c, monkeypatch, has_threads):
    """The event loop is busy while a read fails in a thread of the disk and a flush ends. It then gets both at once."""

    def stay_busy(rig):
        until(lambda: rig.disk._workers._done, "the error")
        if has_threads:
            rig.sync(2, p.FSYNC_DATA_ONLY)
            until(lambda: rig.receive() or rig.served or rig.loop.flushing, "the flush")
        if rig.loop.flushing:
            select.select([rig.pump._wake], [], [], 60)

    async def body():
        async with rigged(tmp_path / "image", threads=threads_in_c if has_threads else None) as rig:
            rig.send(1, 0, BLOCK, b"x" * BLOCK)
            rig.receive()
            await rig.drained()
            assert (list(rig.replies()), rig.loop.threads.reading is not None) == ([1], has_threads)
            watched, lost = rig.watch(Cache.VOLATILE)
            monkeypatch.setattr(os, "preadv", Mock(side_effect=[OSError(errno.ENOLINK, "the array restarts"), BLOCK]))
            reading = asyncio.create_task(watched.read_into(0, [memoryview(bytearray(BLOCK))]))
            if not has_threads:  # The flush of the loop begins before the error, and that of the threads after it.
                rig.sync(2, p.FSYNC_DATA_ONLY)
                rig.receive()
            asyncio.get_running_loop().call_soon(stay_busy, rig)
            await asyncio.wait([reading])
            await rig.drained()
            assert (rig.replies(), len(rig.served), lost) == ({}, 1, [CACHE_LOST]), "DISK-3"
            assert reading.exception().errno == errno.EIO

    asyncio.run(body())


@pytest.mark.interpreted
@pytest.mark.parametrize("number", [errno.ETIMEDOUT, errno.EAGAIN])
def test_the_watch_learns_of_the_error_of_a_short_read_whose_repeat_succeeds(tmp_path, number):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.send(1, 0, BLOCK, b"x" * BLOCK)
            rig.receive()
            await rig.drained()
            watched, lost = rig.watch(Cache.VOLATILE)
            queue = rig.disk._reads.queue
            collect, queue.collect = queue.collect, lambda: [(slot, -number) for slot, _ in collect()]
            await asyncio.gather(watched.read(0, BLOCK), return_exceptions=True)
            assert lost == ([] if number == errno.EAGAIN else [CACHE_LOST]), "DISK-3"

    asyncio.run(body())


@pytest.mark.interpreted
def test_a_flush_with_a_final_error_fails_and_is_not_repeated(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.falsify(-errno.ENODATA)
            rig.repeats = False
            rig.sync(1, p.FSYNC_DATA_ONLY)
            rig.let_go.set()
            rig.receive()
            await rig.drained()
            assert (rig.replies(), rig.served) == ({1: -errno.EIO}, [])

    asyncio.run(body())


@pytest.mark.interpreted
@pytest.mark.parametrize("refusal", [errno.EAGAIN, errno.EOPNOTSUPP])
def test_a_thread_submits_what_a_device_does_not_take_without_waiting(tmp_path, monkeypatch, refusal):
    monkeypatch.setattr(RealDisk, "is_device", True)

    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.falsify(-refusal)
            for unique in (1, 2):
                rig.send(unique, 0, BLOCK)
                rig.receive()
                await rig.drained()
            assert (rig.replies(), rig.served) == ({1: bytes(BLOCK), 2: bytes(BLOCK)}, [])
            assert rig.loop._in_thread == (refusal == errno.EOPNOTSUPP)

    asyncio.run(body())


def test_a_failed_write_keeps_its_grant_until_the_watch_lets_it_go(tmp_path):
    async def body():
        async with rigged(tmp_path / "image", read_only=True) as rig:
            sent = rig.send(1, 0, BLOCK, b"x" * BLOCK)
            rig.receive()
            await asyncio.sleep(0)
            assert (rig.errors, rig.served, bool(rig.grant.weight)) == ([errno.EBADF], [], True)
            rig.let_go.set()
            await rig.drained()
            assert rig.served == [sent]

    asyncio.run(body())


def test_only_an_fdatasync_without_changed_metadata_is_a_flush_of_the_loop(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.send(1, 0, BLOCK, b"x" * BLOCK)
            rig.receive()
            await rig.drained()
            rig.sync(2, p.FSYNC_DATA_ONLY)
            others = [rig.sync(3, 0)]
            rig.receive()
            await rig.drained()
            rig.is_committed = False
            others.append(rig.sync(4, p.FSYNC_DATA_ONLY))
            rig.receive()
            assert (list(rig.replies()), rig.served, rig.loop.count_writes()) == ([1, 2], others, (1, 1))

    asyncio.run(body())


@pytest.mark.parametrize("is_marked", [True, False])
def test_a_write_into_unwritten_blocks_is_answered_only_when_they_are_marked(tmp_path, is_marked):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.is_marked = is_marked
            read = rig.send(1, (BLOCKS - 1) * BLOCK, BLOCK)
            write = rig.send(2, (BLOCKS - 1) * BLOCK, BLOCK, b"x" * BLOCK)
            rig.receive()
            await rig.drained()
            assert (list(rig.replies()), rig.served) == (([2], [read]) if is_marked else ([], [read, write]))

    asyncio.run(body())


@pytest.mark.interpreted
def test_the_loop_lingers_only_after_a_transfer_and_only_until_the_session_has_work(tmp_path, monkeypatch):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.loop._now = lambda: 1
            answers, sent = {}, []

            def linger(pump, is_idle):
                answers.update(rig.replies())
                if len(answers) == 1 and not sent:
                    sent.append(rig.send(2, 0, BLOCK))
                elif len(answers) == 2:
                    sent.append(rig.send(3, 0, BLOCK, handle=6))
                return True

            monkeypatch.setattr(RealPump, "linger", linger)
            assert rig.loop.receive(True) == 0
            rig.send(1, 0, BLOCK)
            rig.serve(rig.loop.receive(True))
            assert (answers, rig.served) == ({1: bytes(BLOCK), 2: bytes(BLOCK)}, sent[1:])
            rig.send(4, 0, BLOCK)
            rig.has_lease = False
            answers.clear()
            assert (rig.loop.receive(True), len(rig.served)) == (0, 2)

    asyncio.run(body())


def test_the_loop_says_why_it_is_off(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    async def body():
        workers = Workers(asyncio.get_running_loop(), "disk", 1)
        disk = await open_disk(workers, str(tmp_path / "image"))
        monkeypatch.setattr("corral.fuse.direct.transfers.Queue", refuse)
        rig = Rig(disk)
        assert not rig.loop.is_wanted
        assert ("fs.aio-max-nr" if disk.direct else "O_DIRECT") in rig.loop.off_because
        rig.loop.close()
        disk.close()
        await asyncio.wait_for(disk.wait_quiet(), 60)
        workers.close()
        rig.fuse.close()
        rig.kernel.close()

    (tmp_path / "image").write_bytes(bytes(BLOCK))
    asyncio.run(body())


@pytest.mark.parametrize("limit", ["fs.aio-max-nr", "tasks"])
def test_the_loop_serves_alone_and_has_the_cause_if_the_threads_cannot_start(tmp_path, limit):
    threads = Mock(**{f"{name}.return_value": None for name in ("stop", "close", "errors_handled")})
    make = Mock(return_value=threads)
    (threads.start if limit == "tasks" else make).side_effect = OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    async def body():
        async with rigged(tmp_path / "image", threads=make) as rig:
            for unique in (1, 2):
                rig.send(unique, 0, BLOCK)
                rig.receive()
                await rig.drained()
            assert (list(rig.replies()), rig.loop.off_because) == ([1, 2], "")
            assert limit in rig.loop.threads.off_because
            assert threads.start.call_count == threads.stop.call_count == (limit == "tasks")

    asyncio.run(body())


@pytest.mark.interpreted
def test_shrinking_a_slot_leaves_its_first_bytes_and_its_neighbours_alone(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            room, kept = rig.pump._room, PAGE + direct.SMALL
            memory = rig.pump._memory[29 * room : 32 * room]
            memory[:] = b"x" * len(memory)
            rig.pump.shrink(30)
            found = bytes(memory)
            assert (found.find(0), found.rfind(0), found.count(0)) == (room + kept, 2 * room - 1, room - kept)

    asyncio.run(body())


@pytest.mark.parametrize("has_room", [True, False])
def test_the_loop_writes_no_reply_that_could_wait_for_a_mapped_page(tmp_path, has_room):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            offered = []
            rig.reply_in_thread = lambda unique, data: offered.append((unique, bytes(data))) or has_room
            for unique, data in ((1, b"x" * BLOCK), (2, b"")):
                request = rig.send(unique, 0, BLOCK, data)
                rig.receive()
                await rig.drained()
            assert (list(rig.replies()), offered) == ([1], [(2, b"x" * BLOCK)]), "FUSE-41"
            assert rig.served == [request] * (not has_room)

    asyncio.run(body())


@pytest.mark.interpreted
def test_a_child_gets_none_of_the_slots(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            start = address_of(memoryview(rig.pump._mapping))
            areas = re.findall(r"^(\w+)-(\w+) .*?^VmFlags:(.*?)$", maps(), re.MULTILINE | re.DOTALL)
            assert [" dc" in flags for low, end, flags in areas if int(low, 16) <= start < int(end, 16)] == [True]

    maps = Path("/proc/self/smaps").read_text
    asyncio.run(body())


def test_sectors_go_to_the_disk_until_it_refuses_them(tmp_path):
    async def body():
        async with rigged(tmp_path / "image") as rig:
            rig.send(1, BLOCK + 512, 512, b"s" * 512)
            rig.receive()
            await rig.drained()
            if not rig.served:  # Otherwise the disk below this test has larger sectors.
                assert (tmp_path / "image").read_bytes()[(FIRST + 1) * BLOCK :][511:1025] == b"\0" + b"s" * 512 + b"\0"
                rig.falsify(-errno.EINVAL)
                rig.send(2, 512, 512)
                rig.receive()
                await rig.drained()
            rig.send(3, 512, 512)
            rig.send(4, 0, BLOCK)
            rig.receive()
            await rig.drained()
            assert (len(rig.served), 4 in rig.replies(), rig.loop.off_because) == (2, True, "")

    asyncio.run(body())
