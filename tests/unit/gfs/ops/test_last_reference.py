"""The time between the end of an inode and the commit that frees it."""

import errno
from random import Random

import pytest

from corral.api.gfs import O_TRUNC, ROOT
from corral.base.time import SECOND
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX
from tests.support.engines.gfs.nodes import Cluster
from tests.support.gfs.mounted import ME, O_RDONLY, O_WRONLY, Mounted
from tests.support.gfs.world import World


def test_a_freed_dinode_is_no_file_before_its_commit_is_durable_either() -> None:
    m = Mounted()
    number = m.touch("file")
    m.fs.forget(number, 1)
    m.run(m.fs.sync())
    formal = m.volume.inodes.by_number[number].formal
    # Another operation waits with an object of its own, because the table has dropped the first one.
    late = Inode(number, m.volume.inodes.by_number[number].glock, formal)
    m.run(m.fs.unlink(1, b"file", ME))
    m.world.settle()
    assert m.volume.counts["reclaimed"] == 1
    m.volume.inodes.by_number.pop(number, None)
    with pytest.raises(OSError, match="stale") as caught:
        m.run(m.volume.hold(late, EX))
    assert caught.value.errno == errno.ESTALE
    m.unmount_clean()


def test_the_lock_of_a_freed_inode_leaves_only_after_the_commit_that_freed_it() -> None:
    # Else the next holder finds the dinode as it was, and frees what is free already.
    m = Mounted()
    m.touch("file")
    number = m.ino("file")
    opened = m.run(m.fs.open(number, O_RDONLY, ME))
    m.rm("file")
    m.run(m.fs.sync())
    m.run(m.volume.journal.checkpoint())
    m.run(m.volume.journal.checkpoint())
    glock = m.volume.inodes.by_number[number].glock
    assert not glock.logged
    m.run(m.fs.release(number, opened.handle, None))
    assert m.volume.journal.freed_dinodes == {number}
    m.run(m.volume.journal.handover(glock))
    assert m.volume.journal.freed_dinodes == set()
    m.unmount_clean()


def test_a_process_in_a_removed_directory_receives_enoent() -> None:
    # As `rm -r` of the same tree on two nodes does.
    m = Mounted()
    m.mkdir("d")
    ino = m.ino("d")
    handle = m.run(m.fs.opendir(ino, O_RDONLY, ME)).handle
    m.run(m.fs.rmdir(ROOT, b"d", ME))
    m.sync()
    for call in (m.fs.unlink(ino, b"x", ME), m.fs.lookup(ino, b"x", ME), m.fs.mknod(ino, b"x", 0o100644, 0, ME)):
        with pytest.raises(FileNotFoundError):
            m.run(call)
    assert m.volume.counts["reclaimed"] == 0
    m.run(m.fs.releasedir(ino, handle))
    assert m.volume.counts["reclaimed"] == 0  # it may be the working directory of a process
    m.fs.forget(ino, 100)
    m.world.settle()
    assert m.volume.counts["reclaimed"] == 1
    m.unmount_clean()


@pytest.mark.interpreted
def test_an_open_that_fails_to_truncate_leaves_nothing_open(monkeypatch: pytest.MonkeyPatch) -> None:
    m = Mounted()
    m.write("file", b"x")
    ino = m.ino("file")

    async def fails(*_: object) -> None:
        raise OSError(errno.EIO, "planted")

    monkeypatch.setattr(m.fs.content, "set_size", fails)
    with pytest.raises(OSError, match="planted"):
        m.run(m.fs.open(ino, O_WRONLY | O_TRUNC, ME))
    m.rm("file")
    assert m.volume.counts["reclaimed"] == 1
    m.unmount_clean()


def test_a_rename_within_a_directory_that_is_not_in_memory() -> None:
    m = Mounted()
    m.mkdir("d")
    m.touch("d/a")
    ino = m.ino("d")
    m.remount()
    m.run(m.fs.rename(ino, b"a", ino, b"b", 0, ME))
    assert m.ls("d") == ["b"]
    m.unmount_clean()


@pytest.mark.interpreted
def test_a_listing_that_ends_halfway_counts_no_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    m = Mounted()
    numbers = [m.touch(name) for name in "abc"]
    last = m.ino(m.ls("/")[-1])
    before = [m.volume.inodes.by_number[number].view.lookups for number in numbers]
    hold_named = m.volume.hold_named

    async def killed(number: int, *arguments: int) -> Inode:
        if number == last:
            raise KeyboardInterrupt
        return await hold_named(number, *arguments)

    monkeypatch.setattr(m.volume, "hold_named", killed)
    with pytest.raises(KeyboardInterrupt):
        m.run(m.fs.readdir(1, 0, 0, 4096, plus=True))
    assert [m.volume.inodes.by_number[number].view.lookups for number in numbers] == before


def test_a_removed_pipe_stays_while_a_process_may_have_it_open() -> None:
    # The kernel does not report its opens: `exec 3<>pipe; rm pipe; cat <&3` requests its attributes.
    m = Mounted()
    ino = m.run(m.fs.mknod(1, b"pipe", 0o010644, 0, ME)).ino
    m.run(m.fs.unlink(ROOT, b"pipe", ME))
    assert m.run(m.fs.getattr(ino, None))[0].nlink == 0
    assert m.volume.counts["reclaimed"] == 0
    m.run(m.fs.mknod(1, b"other", 0o010644, 0, ME))
    m.fs.forget(ino, 1)
    m.world.settle()
    assert m.volume.counts["reclaimed"] == 1
    m.run(m.fs.unlink(ROOT, b"other", ME))  # never forgotten: the kernel goes without a word
    m.unmount_clean()


def test_a_node_frees_a_file_whose_block_another_node_has_freed_before() -> None:
    world = World()
    cluster = Cluster(world, Random(1))
    cluster.min_hold_ns = 0
    world.run(cluster.begin(2))
    one, two = (node.filesystem for node in cluster.nodes)
    before = world.run(one.mknod(ROOT, b"before", 0o100644, 0, ME)).ino
    one.forget(before, 1)
    world.run(one.unlink(ROOT, b"before", ME))
    world.run(one.sync())
    while (ino := world.run(one.mknod(ROOT, b"file", 0o100644, 0, ME)).ino) != before:
        world.run(one.rename(ROOT, b"file", ROOT, b"other%d" % ino, 0, ME))
    one.forget(ino, 1)
    world.run(two.unlink(ROOT, b"file", ME))
    world.run(two.volume.wait_freed(1_000_000_000))
    assert (one.volume.counts["reclaimed"], two.volume.counts["reclaimed"]) == (1, 1)


def test_a_file_that_another_node_has_freed_meanwhile_is_not_reported_as_damaged() -> None:
    """This node tries again to free it after a second. By then, its block may hold the data of another file."""
    world = World()
    cluster = Cluster(world, Random(1))
    cluster.min_hold_ns = 0
    world.run(cluster.begin(2))
    one, two = (node.filesystem for node in cluster.nodes)
    data, opened = world.run(one.create(ROOT, b"data", 0o644, O_WRONLY, ME))
    file, last = world.run(one.create(ROOT, b"file", 0o644, O_WRONLY, ME))
    world.run(two.unlink(ROOT, b"file", ME))
    world.run(two.volume.wait_freed(SECOND))
    world.run(one.release(file.ino, last.handle, None))
    one.forget(file.ino, 1)
    world.settle()
    assert one.volume.counts["reclaimed"] == 1
    world.run(one.sync())
    for at in range(1000):
        written = one.write(
            0, opened.handle, at * BLOCK, b"x" * BLOCK, append=False, from_cache=False, kill_suidgid=False
        )
        world.run(written)
        extents = one.volume.inodes.by_number[data.ino].extents
        assert extents is not None
        if any(first <= file.ino < first + count for _, first, count in extents.runs(0, at + 1) if first):
            break
    else:
        pytest.fail("the block was not used again")
    world.run(one.fsync(data.ino, opened.handle, data_only=False))
    world.run(world.sleep_until(world.now() + 2 * SECOND))
    assert two.volume.damaged == {}
