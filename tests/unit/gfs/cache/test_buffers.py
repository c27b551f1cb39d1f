"""Pooled buffers (GFS-170) and read-ahead. tests/simulator/disk.py poisons each buffer that the pool hands out."""

import errno
import mmap
import weakref
from random import Random
from typing import Any

import pytest

from corral.gfs.cache import data as cache
from corral.gfs.disk.buffers import BUFFER, KEPT_NS, SPARES_MAX, BufferPool
from corral.gfs.disk.device import PARALLEL
from corral.real.disk.device import is_aligned
from tests.support.gfs.mounted import O_RDONLY, Mounted, fails
from tests.support.gfs.world import BLOCK, World
from tests.support.plants.beside import caught_by

MIB = 1 << 20


def stored(size: int) -> tuple[Mounted, int, bytes]:
    """Returns a new mount, the handle of a file that is not cached, and its content."""
    m, content = Mounted(8192 + size // BLOCK), Random(size).randbytes(size)
    m.write("file", content)
    m.remount()
    return m, m.open("file", O_RDONLY)[1], content


def test_a_buffer_returns_with_its_last_view() -> None:
    pool = BufferPool(World())
    part = memoryview(pool.take()[100:200]).toreadonly()
    assert not pool.spares
    del part
    assert len(pool.spares) == 1
    again = pool.take()
    assert not pool.spares
    assert is_aligned(again)


def test_the_spares_are_bounded_and_an_idle_pool_keeps_nothing() -> None:
    world = World()
    pool = BufferPool(world)
    taken = [pool.take() for _ in range(SPARES_MAX + 2)]
    del taken[1:]
    assert len(pool.spares) == SPARES_MAX
    world.run(world.sleep_until(world.now() + KEPT_NS + 1))
    taken.clear()
    assert not pool.spares
    assert not world.step()


def test_files_work_when_no_memory_can_be_mapped(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: int) -> None:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr(mmap, "mmap", refuse)
    m, handle, content = stored(MIB)
    assert m.get(handle) == content


@pytest.mark.parametrize("size", [BLOCK, 50 * BLOCK, BUFFER + BLOCK])
def test_a_small_file_needs_only_its_size(size: int) -> None:
    m, handle, content = stored(size)
    assert m.get(handle) == content
    m.write("other", content)
    assert m.volume.data.bytes == 2 * size


def test_a_reply_keeps_its_bytes_after_the_cache_has_dropped_them() -> None:
    m, handle, content = stored(MIB)
    reply = m.run(m.fs.read(0, handle, 0, MIB))
    m.truncate("file", 0)
    m.write("other", b"x" * 2 * MIB)
    assert b"".join(reply) == content


@caught_by("GFS-170", test_a_reply_keeps_its_bytes_after_the_cache_has_dropped_them)
def test_plant_a_buffer_returns_with_its_chunk(patch: pytest.MonkeyPatch) -> None:
    drop = cache.DataCache.drop

    def hasty(self: cache.DataCache, data: cache.FileData, index: int) -> None:
        buffer = data.chunks[index].data
        if isinstance(buffer, memoryview):
            weakref.getweakrefs(buffer.obj)[0].__callback__()
        drop(self, data, index)

    patch.setattr(cache.DataCache, "drop", hasty)


def test_a_write_under_way_keeps_its_bytes() -> None:
    m = Mounted()
    m.write("file", b"a" * BUFFER)
    runs = m.volume.data.take()
    m.write("file", b"b" * 9000)
    m.write("other", b"c" * MIB)
    assert b"".join(content for _, content in runs) == b"a" * BUFFER
    assert m.read("file") == b"b" * 9000 + b"a" * (BUFFER - 9000)


@pytest.mark.slow
def test_no_file_and_no_block_shows_the_earlier_bytes_of_a_buffer() -> None:
    rng, m, model = Random(1), Mounted(), bytearray()
    m.touch("file")
    for _ in range(200):
        at = rng.choice((len(model) % (4 * MIB), rng.randrange(4 * MIB), rng.randrange(16) * BUFFER))
        model.extend(bytes(max(0, at - len(model))))
        if rng.random() < 0.2:
            m.truncate("file", at)
            del model[at:]
        else:
            data = rng.randbytes(1) * rng.choice((1, 5000, 64 << 10, BUFFER - 1, BUFFER, MIB + 7))
            m.write("file", data, at)
            model[at : at + len(data)] = data
        if rng.random() < 0.2:
            m.remount()
        if rng.random() < 0.5:
            assert m.read("file") == model
    m.unmount_clean()
    assert b"POISON" not in m.disk.content


@caught_by("GFS-170", test_no_file_and_no_block_shows_the_earlier_bytes_of_a_buffer)
def test_plant_the_rest_of_a_new_block_is_not_cleared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(cache.Chunk, "clear_edges", lambda *_: None)


def test_a_stream_reaches_the_disk_in_aligned_buffers() -> None:
    m, unaligned = Mounted(), []
    m.touch("file")
    _, handle = m.open("file")
    write = m.disk.write

    async def noting(offset: int, buffers: Any, *, flush: bool = False) -> None:
        unaligned.extend(len(each) for each in buffers if not is_aligned(memoryview(each)))
        await write(offset, buffers, flush=flush)

    m.disk.write = noting
    for at in range(0, 12 * MIB, 64 << 10):
        m.put(handle, at, bytes(64 << 10))
    m.sync()
    assert sum(unaligned) < BUFFER


@pytest.mark.slow
@pytest.mark.parametrize("size", [50_000, 128 << 10, MIB])
def test_a_stream_reads_each_block_once_and_several_at_a_time(size: int) -> None:
    m, handle, content = stored(40 * MIB)
    read, under_way = m.disk.read, [0]

    async def slow(offset: int, length: int) -> bytearray:
        under_way.append(under_way[-1] + 1)
        await m.world.sleep_until(m.world.now() + 1_000_000)
        under_way.append(under_way[-1] - 1)
        return await read(offset, length)

    m.disk.read, before = slow, m.volume.device.read_bytes
    for at in range(0, len(content), size):
        assert m.get(handle, at, size) == content[at : at + size]
    assert m.volume.device.read_bytes - before == len(content)
    assert PARALLEL <= max(under_way) <= 2 * PARALLEL


def test_a_failed_read_ahead_gives_its_error_to_the_reader_and_caches_nothing() -> None:
    m, handle, content = stored(3 * MIB)
    m.disk.unreadable.add(m.disk.content.index(content[MIB : MIB + BLOCK]) // BLOCK)
    assert m.get(handle, 0, MIB) == content[:MIB]
    with fails(errno.ENODATA):
        m.get(handle, MIB, MIB)
    m.disk.unreadable.clear()
    assert m.get(handle) == content


@pytest.mark.slow
@pytest.mark.parametrize("room", [0, 2 * MIB, cache.CLEAN_MAX])
def test_a_stream_sees_changes_that_overtake_its_read_ahead(room: int, monkeypatch: pytest.MonkeyPatch) -> None:
    m, handle, content = stored(12 * MIB)
    rng, model, read = Random(room), bytearray(content), m.disk.read
    monkeypatch.setattr(cache, "CLEAN_MAX", room)

    async def late(offset: int, length: int) -> bytearray:
        found = await read(offset, length)
        await m.world.sleep_until(m.world.now() + rng.randrange(1_000_000))
        return found

    m.disk.read = late
    for at in range(0, len(model), BUFFER):
        assert m.get(handle, at, BUFFER) == model[at : at + BUFFER]
        if rng.random() < 0.4 and at + 2 * MIB < len(model):
            ahead, data = at + MIB + rng.randrange(64) * BLOCK, rng.randbytes(rng.choice((100, BLOCK, BUFFER)))
            m.write("file", data, ahead)
            model[ahead : ahead + len(data)] = data
            m.sync()
    m.close(handle)
    m.unmount_clean()
