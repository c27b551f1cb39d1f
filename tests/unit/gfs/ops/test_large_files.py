"""Files with many extents and directories with many names: an operation reads only the blocks that it needs."""

from errno import EIO, ENXIO
from itertools import islice
from random import Random

import pytest

from corral.gfs.disk import extent
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import PARALLEL
from corral.gfs.disk.extentnode import END
from corral.gfs.ops.content import SEEK_DATA, SEEK_HOLE
from tests.support.forms import sized
from tests.support.gfs.mounted import ME, Mounted
from tests.support.gfs.world import BLOCK

EXTENTS = 2000  # in 12 nodes


def block(number: int) -> bytes:
    return b"%08d" % number * (BLOCK // 8)


@pytest.fixture(scope="module")
def image() -> bytes:
    """A disk with the file `image`, in which every second block is a hole."""
    m = Mounted()
    m.touch("image")
    _, handle = m.open("image")
    for number in range(0, 2 * EXTENTS, 2):
        m.put(handle, number * BLOCK, block(number))
    m.close(handle)
    m.unmount_clean()
    return bytes(m.disk.content)


@pytest.fixture
def m(image: bytes) -> Mounted:
    mounted = Mounted()
    mounted.world.abandon()
    mounted.disk.content[:] = image
    mounted.mount()
    mounted.ls("/")
    return mounted


def damage_node(m: Mounted, index: int) -> tuple[int, int]:
    """Returns the blocks of the file that this node maps: [first, end)."""
    extents = m.volume.inodes.known(m.ino("image")).extents
    assert extents is not None
    first, node = extents.root.starts[index], extents.root.children[index]
    m.disk.content[node.number * BLOCK + 100] ^= 1
    return first, min((logical for logical in extents.root.starts if logical > first), default=END)


@pytest.mark.slow
def test_stat_read_write_and_seek_read_one_node_at_most(m: Mounted) -> None:
    device = m.volume.device
    before = device.reads
    assert m.stat("image").size == (2 * EXTENTS - 1) * BLOCK
    ino, handle = m.open("image")
    assert device.reads == before + 1
    assert m.get(handle, 1000 * BLOCK, BLOCK) == block(1000)
    assert device.reads == before + 3
    m.put(handle, 2000 * BLOCK, block(7))
    assert device.reads == before + 4
    assert m.run(m.fs.seek(ino, handle, 3001 * BLOCK, SEEK_DATA)) == 3002 * BLOCK
    assert device.reads == before + 5


def test_seek_finds_every_extent(m: Mounted) -> None:
    ino, handle = m.open("image")
    for number in range(0, 2 * EXTENTS - 2, 2):
        assert m.run(m.fs.seek(ino, handle, number * BLOCK + 1, SEEK_HOLE)) == (number + 1) * BLOCK
        assert m.run(m.fs.seek(ino, handle, (number + 1) * BLOCK, SEEK_DATA)) == (number + 2) * BLOCK
    m.truncate("image", 3 * EXTENTS * BLOCK)
    with pytest.raises(OSError, match="no data") as raised:
        m.run(m.fs.seek(ino, handle, 2 * EXTENTS * BLOCK, SEEK_DATA))
    assert raised.value.errno == ENXIO


def test_readers_that_need_the_same_nodes_at_once(m: Mounted) -> None:
    _, handle = m.open("image", 0)

    async def read(number: int) -> bytes:
        return b"".join(bytes(part) for part in await m.fs.read(0, handle, number * BLOCK, BLOCK))

    async def together() -> list[bytes]:
        tasks = [m.world.spawn(read(number), "read") for number in range(2, 800, 50)]
        return [await task for task in tasks]

    assert m.run(together()) == [block(number) for number in range(2, 800, 50)]


def test_a_damaged_node_fails_only_for_its_part_of_the_file(m: Mounted) -> None:
    first, end = damage_node(m, 3)
    _, handle = m.open("image")
    for operation in (lambda: m.get(handle, first * BLOCK, BLOCK), lambda: m.put(handle, first * BLOCK, block(1))):
        with pytest.raises(OSError, match="checksum does not match") as raised:
            operation()
        assert raised.value.errno == EIO
    assert m.volume.damaged
    assert m.get(handle, end * BLOCK, BLOCK) == block(end)
    m.put(handle, BLOCK, block(1))
    m.close(handle)
    m.run(m.fs.destroy())
    assert m.check(repair=True).repaired
    m.mount()
    assert m.read("image")[: 3 * BLOCK] == block(0) + block(1) + block(2)
    m.unmount_clean()


def test_a_reader_gets_everything_up_to_a_damaged_node(m: Mounted) -> None:
    first, _ = damage_node(m, 2)
    _, handle = m.open("image")
    for number in range(0, first, 2):
        assert m.get(handle, number * BLOCK, 2 * BLOCK) == block(number) + bytes(BLOCK)


def test_holes_are_filled_although_the_last_node_is_damaged(m: Mounted) -> None:
    damage_node(m, -1)
    _, handle = m.open("image")
    m.put(handle, 0, block(5) + block(6))
    assert m.get(handle, 0, 3 * BLOCK) == block(5) + block(6) + block(2)


def test_a_truncation_across_a_damaged_node_changes_nothing(m: Mounted) -> None:
    damage_node(m, 3)
    with pytest.raises(OSError, match="checksum does not match"):
        m.truncate("image", BLOCK)
    assert m.stat("image").size == (2 * EXTENTS - 1) * BLOCK
    m.write("image", block(1))


def test_fsck_completes_a_removal_that_a_damaged_node_has_stopped(m: Mounted) -> None:
    damage_node(m, 3)
    m.rm("image")
    assert m.volume.counts["reclaim_failed"] == 1
    assert "checksum does not match" in str(m.volume.damaged)
    m.run(m.fs.destroy())
    assert m.check(repair=True).repaired
    m.mount()
    assert "image" not in m.ls("/")
    m.unmount_clean()


@pytest.mark.slow
@pytest.mark.parametrize("change", [-10, 10])
def test_fsck_corrects_an_index_entry_that_hides_extents(m: Mounted, change: int) -> None:
    before = m.read("image")
    inode = m.volume.inodes.known(m.ino("image"))
    assert inode.extents is not None
    inode.extents.root.starts[1] += change
    m.volume.touch(inode)
    m.run(m.fs.destroy())
    finding = m.check(repair=True).findings[0]
    assert "a wrong index entry" in finding.message
    m.mount()
    assert m.read("image") == before
    m.unmount_clean()


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("seed", range(sized(1, 4)))
def test_every_operation_loads_what_it_needs(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extent, "ROOT_ITEMS", 2)
    monkeypatch.setattr(extent, "NODE_ITEMS", 3)
    monkeypatch.setattr(fmt, "HEIGHT_MAX", 12)
    rng, m, model = Random(seed), Mounted(), bytearray()
    m.touch("file")
    for _ in range(300):
        ino, handle = m.open("file")
        at, length, chosen = rng.randrange(300 * BLOCK), rng.randrange(1, 3 * BLOCK), rng.random()
        if chosen < 0.6:
            data = rng.randbytes(length)
            m.put(handle, at, data)
            model[:] = model[:at].ljust(at, b"\0") + data + model[at + length :]
        elif chosen < 0.75:
            keep_size = rng.randrange(2)
            m.run(m.fs.fallocate(ino, handle, at, length, keep_size))
            model[:] = model if keep_size else model.ljust(at + length, b"\0")
        elif chosen < 0.8:
            m.truncate("file", at)
            model[:] = model[:at].ljust(at, b"\0")
        else:
            assert m.get(handle, at, length) == model[at : at + length]
        m.close(handle)
        if rng.random() < 0.7:
            m.sync()
            m.volume.inodes.unload(m.volume.inodes.known(ino))
    assert m.read("file") == model
    m.rm("file")
    m.unmount_clean()


def wide_directory() -> tuple[Mounted, int, list[str]]:
    """The hashes of the names in `wide` begin alike, so its table has 16 blocks."""
    alike = (name for number in range(1 << 20) if fmt.name_hash((name := f"{number:0240}").encode()) < 1 << 22)
    names = list(islice(alike, 17))
    m = Mounted()
    wide = m.mkdir("wide")
    for name in names:
        m.touch(f"wide/{name}")
    return m, wide, names


def test_a_damaged_table_block_of_a_removed_directory_is_reported() -> None:
    m, wide, names = wide_directory()
    for name in names:
        m.rm(f"wide/{name}")
    directory = m.volume.inodes.known(wide).directory
    assert directory is not None
    damaged = directory.tables[5].number
    m.remount()
    m.disk.content[damaged * BLOCK + 100] ^= 1
    m.stat("wide")
    m.rmdir("wide")
    m.fs.forget(wide, 100)
    m.world.settle()
    assert list(m.volume.damaged) == [damaged]
    m.run(m.fs.destroy())
    assert m.check(repair=True).repaired
    assert m.check().clean


@pytest.mark.slow
def test_a_lookup_reads_one_block_of_the_hash_table() -> None:
    m, wide, names = wide_directory()
    m.remount()
    m.ls("/")
    before = m.volume.device.reads
    m.run(m.fs.lookup(wide, names[0].encode(), ME))
    assert m.volume.device.reads == before + 4, "the directory, a table block, a leaf, the file"
    more = [f"{number:0200}" for number in range(100)]
    for name in more:
        m.touch(f"wide/{name}")
        m.remount()
    assert sorted(m.ls("wide")) == sorted(names + more)
    m.unmount_clean()


def test_the_extents_of_one_read_are_read_at_the_same_time(m: Mounted, monkeypatch: pytest.MonkeyPatch) -> None:
    read, under_way, most = m.disk.read, 0, 0

    async def counted(offset: int, length: int) -> bytearray:
        nonlocal under_way, most
        under_way += 1
        most = max(most, under_way)
        try:
            return await read(offset, length)
        finally:
            under_way -= 1

    _, handle = m.open("image")
    monkeypatch.setattr(m.disk, "read", counted)
    assert m.get(handle, 20 * BLOCK, 20 * BLOCK) == b"".join(block(n) + bytes(BLOCK) for n in range(20, 40, 2))
    assert most == PARALLEL
