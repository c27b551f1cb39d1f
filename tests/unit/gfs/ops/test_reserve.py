"""fallocate: blocks behind the end of a file, and a full filesystem while another node uses the same file."""

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, ROOT
from corral.gfs.disk.format import BLOCK
from corral.gfs.ops.reserve import reserve
from corral.gfs.space.totals import SPARE, Totals
from tests.support.engines.gfs.nodes import ME
from tests.support.gfs.mounted import Mounted
from tests.unit.gfs.pair import O_APPEND, O_RDWR, Pair


@pytest.mark.interpreted
def test_a_failed_fallocate_leaves_what_another_node_has_appended_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = Pair()
    ino = pair.file(b"a" * BLOCK)
    handle = pair.run(pair.one.open(ino, O_RDWR, ME)).handle
    right = Totals.usage

    async def usage(totals: Totals) -> object:
        """Between the look at the file and the first step, another node appends to it, and fills a part of the disk."""
        found = await right(totals)
        if totals is pair.one.totals:
            monkeypatch.undo()
            opened = await pair.two.open(ino, O_RDWR | O_APPEND, ME)
            await pair.two.write(0, opened.handle, 0, b"b" * BLOCK, append=True, from_cache=False, kill_suidgid=False)
            await pair.two.fsync(0, opened.handle, data_only=False)
            await pair.two.release(ino, opened.handle, None)
            _, other = await pair.two.create(ROOT, b"other", 0o644, O_RDWR, ME)
            await pair.two.fallocate(0, other.handle, 0, 100 * BLOCK, 0)
        return found

    monkeypatch.setattr(Totals, "usage", usage)
    volume = pair.one.volume
    pair.run(refused(pair, handle, pair.run(right(pair.one.totals)).blocks_free - SPARE * len(volume.rgrps) + 1))
    assert pair.read(pair.two, ino)[: 2 * BLOCK] == b"a" * BLOCK + b"b" * BLOCK


@pytest.mark.parametrize("unwritten", [False, True])
@pytest.mark.parametrize("how", ["write", "truncate", "fallocate"])
def test_reserved_blocks_stay_and_read_as_zeros_when_the_file_grows_over_them(how: str, unwritten: bool) -> None:
    """The blocks have other content on the disk, as after a crash during an append."""
    m = Mounted()
    m.write("file", b"a" * 5000)
    ino, handle = m.open("file")
    if unwritten:
        m.run(m.fs.fallocate(ino, handle, 0, 700 * BLOCK, FALLOC_KEEP_SIZE))
    else:
        m.run(reserve(m.fs.content, m.volume.inodes.known(ino), 0, 700 * BLOCK, keep_size=True))
    m.close(handle)
    extents, reserved = m.volume.inodes.known(ino).extents, m.stat("file").blocks
    assert extents is not None
    m.remount()
    for _, physical, count in extents.places(2, 698):
        m.disk.content[physical * BLOCK : (physical + count) * BLOCK] = b"?" * (count * BLOCK)
    ino, handle = m.open("file")
    for size in (300 * BLOCK + 7, 650 * BLOCK + 9):
        if how == "write":
            m.put(handle, size - 1, b"\0")
        elif how == "truncate":
            m.truncate("file", size)
        else:
            m.run(m.fs.fallocate(ino, handle, size - 20 * BLOCK, 20 * BLOCK, 0))
        m.run(m.fs.fsync(ino, handle, data_only=True))
        m.crash()
        assert m.read("file") == (b"a" * 5000).ljust(size, b"\0")
        assert m.stat("file").blocks == reserved
        ino, handle = m.open("file")
    m.close(handle)
    m.unmount_clean()


async def refused(pair: Pair, handle: int, blocks: int) -> None:
    with pytest.raises(OSError, match="no space left"):
        await pair.one.fallocate(0, handle, 0, blocks * BLOCK, 0)
