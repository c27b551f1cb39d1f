"""GFS-29: greedy writers delay no other program for long, whatever the depth of their queues and the speed of the
disk."""

from random import Random

import pytest

from corral.api.gfs import O_DIRECT, ROOT
from corral.base.time import MILLISECOND, SECOND
from corral.gfs.cache import dirtylimit
from corral.gfs.cache.data import Pass
from corral.gfs.cache.dirtylimit import DirtyLimit
from corral.gfs.disk.format import BLOCK
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import World
from tests.unit.gfs.pair import ME, O_RDWR, Pair, until

FILE_BLOCKS = 512


class Busy:
    """Two mounts on a disk that does one thing at a time. A write takes 1 ms, and 0.1 ms more for each block."""

    def __init__(self) -> None:
        self.pair = Pair()
        self.world, self.one, self.two = self.pair.world, self.pair.one, self.pair.two
        self.room = self.one.volume.data.dirty_limit
        self.most_load = 0
        self.going = True
        self.is_cached = True  # Floods go through the cache, because their files are also open without O_DIRECT.
        self.written: dict[int, int] = {}
        self._free_at = 0
        disk = self.one.volume.device.disk
        real = disk.write

        async def write(offset, buffers, *, flush=False):
            blocks = sum(map(len, buffers)) // BLOCK
            self._free_at = max(self._free_at, self.world.now()) + MILLISECOND + blocks * MILLISECOND // 10
            await self.world.sleep_until(self._free_at)
            self.most_load = max(self.most_load, self.room.load)
            await real(offset, buffers, flush=flush)

        disk.write = write

    def file(self, name: bytes, flags: int = O_RDWR, blocks: int = 0) -> tuple[int, int]:
        entry, opened = self.pair.run(self.one.create(ROOT, name, 0o644, flags, ME))
        self.pair.run(self.write(opened.handle, 0, blocks))
        self.pair.run(self.one.sync())
        return entry.ino, opened.handle

    async def write(self, handle: int, block: int, blocks: int) -> None:
        data = b"x" * (blocks * BLOCK)
        await self.one.write(0, handle, block * BLOCK, data, append=False, from_cache=False, kill_suidgid=False)
        self.written[handle] = self.written.get(handle, 0) + blocks
        self.most_load = max(self.most_load, self.room.load)

    def flood(self, name: bytes, depth: int, blocks: int) -> tuple[int, int]:
        ino, handle = self.file(name, O_RDWR | O_DIRECT, FILE_BLOCKS)
        if self.is_cached:
            self.pair.run(self.one.open(ino, O_RDWR, ME))
        rng = Random(depth)

        async def writer() -> None:
            while self.going:
                await self.write(handle, rng.randrange(FILE_BLOCKS // blocks) * blocks, blocks)
                await self.world.sleep_until(self.world.now() + 10 * MILLISECOND)

        for _ in range(depth):
            self.world.spawn(writer(), "greedy")
        return ino, handle

    def passes(self, time: int) -> None:
        self.pair.run(self.world.sleep_until(self.world.now() + time))

    def took(self, coroutine) -> int:
        began = self.world.now()
        task = self.world.spawn(coroutine, "modest")
        while not task.done() and self.world.now() < began + 5 * SECOND:
            self.world.step()
        assert not self.world.failures
        return self.world.now() - began


@pytest.fixture
def busy(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(dirtylimit, "LOAD_MAX", 200)
    made = Busy()
    yield made
    made.world.abandon()


def longest_waits(busy: Busy, depth: int) -> list[int]:
    note, handle = busy.file(b"note")
    busy.flood(b"copy", depth, 16)
    busy.flood(b"guest", depth, 1)
    busy.most_load = 0
    busy.passes(SECOND // 2)

    async def sync() -> None:
        await busy.write(handle, 0, 2)
        await busy.one.fsync(note, handle, data_only=False)

    async def hand_over(name: bytes) -> None:
        await busy.two.getattr((await busy.two.lookup(ROOT, name, ME)).ino, None)

    steps = (sync(), hand_over(b"note"), hand_over(b"guest"))
    return [busy.took(step) for step in steps]


@pytest.mark.interpreted
@pytest.mark.parametrize("depth", [30, 500])
@pytest.mark.parametrize("is_cached", [True, False])
def test_an_fsync_and_a_hand_over_get_their_turn(busy: Busy, depth: int, is_cached: bool) -> None:
    busy.is_cached = is_cached
    assert max(longest_waits(busy, depth)) < SECOND, "GFS-29"
    assert busy.most_load < 2 * 200


@pytest.mark.interpreted
def test_these_floods_exceed_a_room_without_a_limit(busy: Busy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DirtyLimit, "has_room", lambda *_: True)
    longest_waits(busy, 30)
    assert busy.most_load > 2 * 200


@pytest.mark.interpreted
@pytest.mark.parametrize("is_cached", [True, False])
def test_a_writer_with_one_request_gets_its_share_beside_a_deep_queue(busy: Busy, is_cached: bool) -> None:
    busy.is_cached = is_cached
    _, greedy = busy.flood(b"greedy", 300, 16)
    _, modest = busy.flood(b"modest", 1, 16)
    busy.written.clear()
    busy.passes(SECOND)
    assert busy.written[modest] > busy.written[greedy] // (30 if is_cached else 10)  # It waits for two passes.
    figures = busy.one.statistics()
    assert figures["writes_waiting"] > 200
    assert figures["writes_waited_ns"] > 0


@pytest.mark.interpreted
def test_all_writes_end_and_leave_no_load(busy: Busy) -> None:
    busy.flood(b"copy", 100, 16)
    busy.passes(SECOND // 4)
    busy.going = False
    busy.passes(2 * SECOND)
    busy.pair.run(busy.one.sync())
    assert (busy.room.waiting, busy.room.load) == (0, 0)


def test_the_limit_follows_the_speed_of_the_device() -> None:
    limited = DirtyLimit(World(), lambda: None)
    limited.passed(dirtylimit.LOAD_MAX, 10 * dirtylimit.PASS_NS)
    assert limited.limit == dirtylimit.LOAD_MAX // 10
    limited.passed(10, dirtylimit.PASS_NS // 2)
    assert limited.limit == dirtylimit.LOAD_MAX // 10, "a small pass shows nothing"
    limited.passed(10, 60 * SECOND)
    assert limited.limit == dirtylimit.LOAD_MIN
    limited.passed(dirtylimit.LOAD_MIN, MILLISECOND)
    assert limited.limit == dirtylimit.LOAD_MAX


def test_a_block_that_was_added_twice_is_written_once_with_its_newest_content() -> None:
    waiting = Pass()
    waiting.runs = [(11, b"a" * 2 * BLOCK), (10, b"b" * 2 * BLOCK), (20, b"c" * BLOCK)]
    assert [(place, bytes(content[:1]), len(content)) for place, content in waiting.sorted_runs()] == [
        (10, b"b", BLOCK),
        (11, b"b", BLOCK),
        (12, b"a", BLOCK),
        (20, b"c", BLOCK),
    ]


def test_a_sync_writes_only_the_data_that_was_there_at_the_call() -> None:
    m = Mounted()
    m.write("file", bytes(300 * BLOCK))
    m.sync()
    _, handle = m.open("file")
    cache, slow = m.volume.data, m.world.future()
    m.volume.device.guard = lambda: None if slow.done() else slow
    m.put(handle, 0, bytes(100 * BLOCK))
    cache.start_pass()
    m.put(handle, 100 * BLOCK, bytes(BLOCK))
    synced = m.world.spawn(cache.write_all(), "sync")
    m.world.settle()
    m.put(handle, 200 * BLOCK, bytes(100 * BLOCK))
    slow.set_result(None)
    m.run(until(synced))
    assert cache.dirty_bytes == 100 * BLOCK
