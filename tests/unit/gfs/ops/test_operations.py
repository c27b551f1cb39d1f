"""POSIX semantics on one mount: every call goes through `api.gfs.Filesystem`, and fsck finds nothing afterwards."""

import errno
import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from corral.api.gfs import O_APPEND, O_DSYNC, O_SYNC, ROOT, Changes, LockRange
from corral.base.time import SECOND
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import FREE, USED, name_hash
from corral.gfs.disk.rgrp import get, set_range
from corral.gfs.locking.glock import EX
from corral.gfs.ops import reserve
from tests.support.gfs.mounted import ME, O_RDONLY, O_RDWR, O_WRONLY, Mounted, fails
from tests.unit.gfs.pair import until

RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2


@pytest.fixture
def m() -> Iterator[Mounted]:
    mounted = Mounted()
    yield mounted
    mounted.unmount_clean()


# --- names -----------------------------------------------------------------------------------------------------------


def test_a_file_is_closed_while_its_program_handles_an_error(m: Mounted) -> None:
    try:
        m.ino("missing")
    except FileNotFoundError:
        m.write("missing", b"new")
    assert m.read("missing") == b"new"


def test_names_come_and_go(m: Mounted) -> None:
    m.mkdir("d")
    m.touch("d/a")
    m.symlink("somewhere/else", "d/s")
    with fails(errno.EEXIST):
        m.touch("d/a")
    with fails(errno.ENOENT):
        m.ino("d/b")
    with fails(errno.ENOTDIR):
        m.touch("d/a/x")
    with fails(errno.ENOTEMPTY):
        m.rmdir("d")
    with fails(errno.ENOTDIR):
        m.rmdir("d/a")
    with fails(errno.EISDIR):
        m.rm("d")
    assert m.run(m.fs.readlink(m.ino("d/s"))) == b"somewhere/else"
    assert sorted(m.ls("d")) == ["a", "s"]
    m.rm("d/a")
    m.rm("d/s")
    m.rmdir("d")
    assert m.ls("/") == []


def test_the_last_formal_number_of_a_range_goes_to_one_of_two_operations(m: Mounted) -> None:
    m.touch("first")
    m.fs.creation.next_formal = m.fs.creation.end_formal - 1
    root = m.volume.inodes.known(1)
    m.run(m.volume.hold(root, EX))
    made = [m.world.spawn(m.fs.mknod(1, b"%d" % number, 0o100644, 0, ME), "make") for number in range(2)]
    m.world.settle()
    m.volume.drop(root, EX)
    m.run(m.fs.sync())
    assert all(one.done() for one in made)
    first, second = (m.run(m.fs.lookup(1, b"%d" % number, ME)).generation for number in range(2))
    assert first != second


@pytest.mark.interpreted
def test_a_directory_grows_only_when_all_it_needs_is_there(m: Mounted, monkeypatch: pytest.MonkeyPatch) -> None:
    """Free blocks whose glocks are elsewhere are put aside while a dinode is looked for. The directory needs them
    afterwards."""
    names = [f"{number:0200}" for number in range(18)]
    for name in names[:17]:
        m.touch(name)
    space, glock_of_free = m.fs.allocation.space, m.fs.creation.hold_free
    tried: list[int] = []
    hidden: list[tuple[Any, bytearray, int]] = []

    async def tight(need: int, *arguments: Any) -> Any:
        """The first time, not one block more than was asked for."""
        for rgrp, bits, spare in hidden:
            rgrp.available_bits, rgrp.data_bits, rgrp.pending = bytearray(bits), bytearray(bits), rgrp.pending - spare
        found = await space(need, *arguments)
        if hidden:
            hidden.clear()
            return found
        rgrp = found.rgrp
        hidden.append((rgrp, rgrp.available_bits, rgrp.available - need))
        free = [index for index in range(rgrp.blocks) if get(rgrp.available_bits, index) == FREE]
        rgrp.available_bits = bytearray(rgrp.available_bits)
        for index in free[need:]:
            set_range(rgrp.available_bits, index, 1, USED)
        rgrp.data_bits = bytearray(rgrp.available_bits)
        rgrp.pending += hidden[0][2]
        monkeypatch.setattr(m.fs.creation, "hold_free", elsewhere)
        return found

    async def elsewhere(number: int) -> Any:
        tried.append(number)
        return await glock_of_free(number) if len(tried) > 4 else None

    monkeypatch.setattr(m.fs.allocation, "space", tight)
    m.touch(names[17])
    m.remount()
    assert sorted(m.ls("/")) == names


def test_a_name_may_have_255_bytes_and_any_but_two(m: Mounted) -> None:
    m.touch("n" * 255)
    with fails(errno.ENAMETOOLONG):
        m.touch("n" * 256)
    for name in (b"", b".", b"..", b"a/b", b"a\0b"):
        with fails(errno.EINVAL):
            m.run(m.fs.mknod(1, name, 0o100644, 0, ME))
    m.run(m.fs.mknod(1, bytes(range(1, 47)), 0o100644, 0, ME))
    m.run(m.fs.mknod(1, bytes(range(48, 256)), 0o100644, 0, ME))


def test_links_count(m: Mounted) -> None:
    m.write("a", b"same")
    m.link("a", "b")
    assert m.stat("a").nlink == 2
    m.rm("a")
    assert m.stat("b").nlink == 1
    assert m.read("b") == b"same"
    root = m.stat("/").nlink
    m.mkdir("d")
    assert m.stat("/").nlink == root + 1
    with fails(errno.EPERM):
        m.link("d", "e")
    m.rmdir("d")
    assert m.stat("/").nlink == root


def test_ownership_and_setgid_directories(m: Mounted) -> None:
    m.mkdir("d")
    m.run(m.fs.setattr(m.ino("d"), Changes(mode=0o2775, gid=77), None, ME))
    m.touch("d/f")
    m.mkdir("d/sub")
    assert (m.stat("d/f").uid, m.stat("d/f").gid) == (1000, 77)
    assert m.stat("d/sub").gid == 77
    assert m.stat("d/sub").mode & 0o2000


def test_rename_in_all_its_forms(m: Mounted) -> None:
    m.mkdir("d")
    m.mkdir("e")
    m.write("d/a", b"A")
    m.write("e/b", b"B")
    with fails(errno.EEXIST):
        m.mv("d/a", "e/b", RENAME_NOREPLACE)
    m.mv("d/a", "e/b", RENAME_EXCHANGE)
    assert (m.read("d/a"), m.read("e/b")) == (b"B", b"A")
    m.mv("d/a", "e/b")
    assert (m.ls("d"), m.read("e/b")) == ([], b"B")
    m.mv("e/b", "e/c")
    assert m.ls("e") == ["c"]
    with fails(errno.ENOENT):
        m.mv("e/b", "e/x", RENAME_EXCHANGE)
    with fails(errno.EINVAL):
        m.mv("e/c", "e/x", 6)


def test_rename_of_directories_keeps_a_tree(m: Mounted) -> None:
    for path in ("a", "a/b", "a/b/c", "x"):
        m.mkdir(path)
    m.touch("f")
    with fails(errno.EINVAL):
        m.mv("a", "a/b/c/a")
    with fails(errno.EINVAL):
        m.mv("a", "a/b")
    with fails(errno.ENOTEMPTY):
        m.mv("a/b/c", "a")
    with fails(errno.EISDIR):
        m.mv("f", "x")
    with fails(errno.ENOTDIR):
        m.mv("x", "f")
    links = (m.stat("a").nlink, m.stat("x").nlink)
    m.mv("a/b", "x/b")
    assert (m.stat("a").nlink, m.stat("x").nlink) == (links[0] - 1, links[1] + 1)
    m.mv("x/b", "a")  # over an empty directory
    assert m.ls("a") == ["c"]
    m.mkdir("y")
    m.mv("a/c", "y", RENAME_EXCHANGE)
    assert m.ls("a") == ["c"]


def test_two_names_of_one_file_rename_to_nothing(m: Mounted) -> None:
    m.touch("a")
    m.link("a", "b")
    m.mv("a", "b")
    assert sorted(m.ls("/")) == ["a", "b"]


@pytest.mark.slow
def test_a_big_directory_grows_leaves_and_shrinks(m: Mounted) -> None:
    m.mkdir("d")
    names = [f"file-number-{number:05}" for number in range(1500)]
    for name in names:
        m.touch(f"d/{name}")
    assert m.stat("d").size > 3840
    assert sorted(m.ls("d")) == names
    entries = m.run(m.fs.readdir(m.ino("d"), 0, 0, 1 << 20, plus=True))
    assert len(entries) == 1502
    assert all(entry.entry is not None for entry in entries[2:])
    for name in names[::2]:
        m.rm(f"d/{name}")
    m.remount()
    assert sorted(m.ls("d")) == names[1::2]
    for name in names[1::2]:
        m.rm(f"d/{name}")
    m.rmdir("d")


def test_readdir_goes_on_after_any_cookie_while_names_change(m: Mounted) -> None:
    for number in range(300):
        m.touch(f"f{number}")
    seen: list[str] = []
    offset, turn = 0, 0
    while entries := m.run(m.fs.readdir(1, 0, offset, 400, plus=False)):
        seen.extend(entry.name.decode() for entry in entries if entry.name.startswith(b"f"))
        offset = entries[-1].cookie
        m.touch(f"new{turn}")
        turn += 1
    assert sorted(seen) == sorted(f"f{number}" for number in range(300))


# --- content ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [0, 1, 3839, 3840, 3841, 4096, 4097, 262_144, 1_000_003])
def test_bytes_come_back(m: Mounted, size: int) -> None:
    data = bytes(number * 7 % 251 for number in range(size))
    m.touch("f")
    m.write("f", data)
    assert m.read("f") == data
    m.remount()
    assert m.read("f") == data
    assert m.stat("f").size == size


def test_overwrites_holes_and_odd_edges_against_a_bytearray(m: Mounted) -> None:
    from random import Random

    rng = Random(3)
    model = bytearray()
    m.touch("f")
    for step in range(300):
        if rng.random() < 0.2:
            size = rng.choice([0, 100, 3840, 4096, 10_000, 300_000, rng.randrange(400_000)])
            m.truncate("f", size)
            del model[size:]
            model.extend(bytes(size - len(model)))
        else:
            offset = rng.choice([0, len(model), rng.randrange(400_000)])
            data = rng.randbytes(rng.choice([1, 10, 4096, 9000, 70_000]))
            m.write("f", data, offset)
            model.extend(bytes(max(0, offset - len(model))))
            model[offset : offset + len(data)] = data
        if rng.random() < 0.1:
            m.sync()
        if rng.random() < 0.05:
            m.remount()
        if step % 10 == 0:
            assert m.read("f") == bytes(model)
    assert m.read("f") == bytes(model)


def test_sparse_files_take_no_blocks_and_say_where_data_is(m: Mounted) -> None:
    m.write("f", b"x" * 4096, 1 << 30)
    assert m.stat("f").size == (1 << 30) + 4096
    assert m.stat("f").blocks == 16
    ino, handle = m.open("f")
    assert m.get(handle, 0, 10_000) == bytes(10_000)
    assert m.run(m.fs.seek(ino, handle, 0, 3)) == 1 << 30
    assert m.run(m.fs.seek(ino, handle, 1 << 30, 4)) == (1 << 30) + 4096
    assert m.run(m.fs.seek(ino, handle, 0, 4)) == 0
    with fails(errno.ENXIO):
        m.run(m.fs.seek(ino, handle, 1 << 31, 3))
    m.close(handle)


def test_a_fragmented_file_grows_and_loses_an_extent_tree(m: Mounted) -> None:
    m.touch("f")
    _, handle = m.open("f")
    for number in range(900):
        m.put(handle, number * 8192, b"%d" % number)
    m.close(handle)
    m.remount()
    _, handle = m.open("f")
    assert all(m.get(handle, number * 8192, 3).rstrip(b"\0") == b"%d" % number for number in range(900))
    m.close(handle)
    m.truncate("f", 500 * 8192)
    m.sync()
    assert m.check is not None
    m.truncate("f", 0)
    assert m.stat("f").blocks == 8


@pytest.mark.parametrize("flags", [O_SYNC, O_DSYNC])
def test_a_synchronous_append_is_durable_when_it_returns(flags: int) -> None:
    # The kernel sends no FSYNC after a write that passes its page cache by.
    m = Mounted()
    m.touch("log")
    m.sync()
    _, handle = m.open("log", O_WRONLY | O_APPEND | flags)
    m.put(handle, 0, b"order 1", append=True)
    m.crash()
    assert m.read("log") == b"order 1"


def test_append_ignores_the_offset(m: Mounted) -> None:
    m.touch("log")
    _, handle = m.open("log")
    for number in range(2000):
        m.put(handle, 0, b"%06d\n" % number, append=True)
    m.close(handle)
    assert m.read("log") == b"".join(b"%06d\n" % number for number in range(2000))


def test_an_open_file_outlives_its_last_name(m: Mounted) -> None:
    free = m.run(m.fs.statfs()).blocks_free
    m.write("f", b"z" * 100_000)
    _, handle = m.open("f")
    m.rm("f")
    assert m.get(handle, 99_990) == b"z" * 10
    m.put(handle, 0, b"still")
    assert m.get(handle, 0, 5) == b"still"
    m.close(handle)
    m.sync()
    assert m.run(m.fs.statfs()).blocks_free == free


def test_a_crash_with_an_unlinked_open_file_gives_its_blocks_back(m: Mounted) -> None:
    m.sync()
    free = m.run(m.fs.statfs()).blocks_free
    m.write("f", b"z" * 100_000)
    m.open("f")
    m.rm("f")
    m.sync()
    m.crash()
    m.sync()
    assert m.run(m.fs.statfs()).blocks_free == free


def test_a_stale_node_id_is_refused(m: Mounted) -> None:
    ino = m.touch("f")
    m.rm("f")
    with fails(errno.ESTALE):
        m.run(m.fs.getattr(ino, None))
    with fails(errno.ESTALE):
        m.run(m.fs.open(ino, O_RDONLY, ME))


def test_fallocate_takes_the_blocks_now(m: Mounted) -> None:
    m.touch("f")
    ino, handle = m.open("f")
    m.run(m.fs.fallocate(ino, handle, 0, 1 << 20, 0))
    assert m.stat("f").size == 1 << 20
    assert m.stat("f").blocks >= 2048
    m.run(m.fs.fallocate(ino, handle, 1 << 20, 1 << 20, 1))
    assert m.stat("f").size == 1 << 20
    with fails(errno.EOPNOTSUPP):
        m.run(m.fs.fallocate(ino, handle, 0, 4096, 2))
    assert m.get(handle) == bytes(1 << 20)
    m.close(handle)


@pytest.mark.parametrize("mode", [0, 1])
def test_fallocate_beyond_the_free_space_fails_at_once_and_takes_nothing(m: Mounted, mode: int) -> None:
    m.write("f", b"x" * 5000)
    before, commits = m.run(m.fs.statfs()), m.volume.journal.counts["commits"]
    ino, handle = m.open("f")
    for length in (before.blocks_free * 4096 + 8192, 1 << 43):
        with fails(errno.ENOSPC):
            m.run(m.fs.fallocate(ino, handle, 0, length, mode))
    assert m.volume.journal.counts["commits"] == commits
    assert (m.run(m.fs.statfs()), m.stat("f").size) == (before, 5000)
    m.close(handle)


def test_a_file_can_get_all_space_that_is_available(m: Mounted) -> None:
    m.write("f", b"x" * 4096)
    ino, handle = m.open("f")
    m.run(m.fs.fallocate(ino, handle, 4096, m.run(m.fs.statfs()).blocks_available * 4096, 0))
    assert m.run(m.fs.statfs()).blocks_available == 0
    m.close(handle)


def test_fallocate_of_all_free_space_fails_before_it_writes_zeros(m: Mounted) -> None:
    """`df` shows blocks that no file can get for its data: each group keeps some for the nodes of extents."""
    m.touch("f")
    m.sync()
    free, commits = m.run(m.fs.statfs()).blocks_free, m.volume.journal.counts["commits"]
    for rgrp in m.volume.rgrps:
        m.run(m.fs.content.allocation.hold_rgrp(rgrp))
        m.volume.locks.drop(rgrp.glock, EX)
    usable = sum(max(0, rgrp.free - 2) for rgrp in m.volume.rgrps)
    ino, handle = m.open("f")
    for blocks in (free, usable + 1):
        with fails(errno.ENOSPC):
            m.run(m.fs.fallocate(ino, handle, 0, blocks * 4096, 0))
    assert (m.volume.journal.counts["commits"], m.volume.data.passes) == (commits, 0)
    m.run(m.fs.fallocate(ino, handle, 0, usable * 4096, 0))
    assert m.stat("f").size == usable * 4096
    m.close(handle)


async def has_free(*_: Any) -> bool:
    return True


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", [0, 1])
def test_fallocate_gives_back_what_it_took_when_others_took_the_rest(
    m: Mounted, monkeypatch: pytest.MonkeyPatch, mode: int
) -> None:
    """According to the totals there is room, but the bitmaps show that there is none."""
    m.write("f", b"x" * 5000)
    before = m.run(m.fs.statfs())
    ino, handle = m.open("f")
    m.run(m.fs.fallocate(ino, handle, 0, 20_000, 1))
    kept = m.stat("f").blocks
    monkeypatch.setattr(reserve, "_has_free", has_free)
    with fails(errno.ENOSPC):
        m.run(m.fs.fallocate(ino, handle, 0, (before.blocks_free + 100) * 4096, mode))
    m.sync()
    assert m.stat("f").blocks == kept
    assert m.read("f") == b"x" * 5000
    m.close(handle)


@pytest.mark.interpreted
def test_a_failed_fallocate_keeps_what_others_wrote_between_its_steps(
    m: Mounted, monkeypatch: pytest.MonkeyPatch
) -> None:
    m.write("f", b"x" * 5000)
    ino, handle = m.open("f")
    monkeypatch.setattr(reserve, "_has_free", has_free)
    monkeypatch.setattr(reserve, "STEP_RUNS", 1)
    right, steps = reserve._step, 0

    async def step(*arguments: Any, **more: Any) -> int:
        nonlocal steps
        steps += 1
        if steps >= 6:
            raise OSError(errno.ENOSPC, "no space left")
        return await right(*arguments, **more)

    async def throttle() -> None:
        nonlocal steps
        if steps == 3:
            steps += 1
            await m.fs.write(ino, handle, 1 << 20, b"data", append=False, from_cache=False, kill_suidgid=False)

    monkeypatch.setattr(reserve, "_step", step)
    monkeypatch.setattr(m.volume, "throttle", throttle)
    with fails(errno.ENOSPC):
        m.run(m.fs.fallocate(ino, handle, 0, 24 << 20, 0))
    assert m.get(handle, 1 << 20, 4) == b"data"
    m.close(handle)


def test_fallocate_shows_zeros_whatever_a_crash_left_behind_the_end(m: Mounted) -> None:
    m.write("f", b"x" * 5000)
    m.sync()
    extents = m.volume.inodes.by_number[m.ino("f")].extents
    assert extents is not None
    end = extents.runs(1, 1)[0][1] * 4096 + 904
    m.run(m.fs.destroy())
    m.disk.content[end : end + 3192] = b"z" * 3192
    m.mount()
    ino, handle = m.open("f")
    m.run(m.fs.fallocate(ino, handle, 0, 20_000, 0))
    m.close(handle)
    m.remount()
    assert m.read("f") == b"x" * 5000 + bytes(15_000)


@pytest.mark.interpreted
def test_fallocate_brings_nothing_of_a_broken_off_truncation_back(m: Mounted, monkeypatch: pytest.MonkeyPatch) -> None:
    m.write("f", b"x" * 100_000)
    m.sync()
    ino, handle = m.open("f")

    async def broken_off(*_: object) -> None:
        raise OSError(errno.EIO, "planted")

    with monkeypatch.context() as patch, fails(errno.EIO):
        patch.setattr(m.fs.content.freeing, "free_blocks", broken_off)
        m.truncate("f", 5000)
    m.run(m.fs.fallocate(ino, handle, 0, 20_000, 0))
    assert m.get(handle) == b"x" * 5000 + bytes(15_000)
    m.close(handle)


def test_suid_is_cleared_by_a_strangers_write(m: Mounted) -> None:
    m.touch("f")
    m.run(m.fs.setattr(m.ino("f"), Changes(mode=0o6755), None, ME))
    _, handle = m.open("f")
    m.run(m.fs.write(0, handle, 0, b"x", append=False, from_cache=False, kill_suidgid=True))
    assert m.stat("f").mode & 0o6000 == 0
    m.close(handle)


def test_times_are_kept_to_the_nanosecond(m: Mounted) -> None:
    m.touch("f")
    m.run(m.fs.setattr(m.ino("f"), Changes(atime_ns=1_000_000_007, mtime_ns=-5), None, ME))
    m.remount()
    assert (m.stat("f").atime_ns, m.stat("f").mtime_ns) == (1_000_000_007, -5)


# --- file handles ----------------------------------------------------------------------------------------------------


def test_a_file_is_found_by_its_handle_after_a_restart(m: Mounted) -> None:
    """The kernel asks for "." of a handle whose inode it does not have, and compares the generation itself."""
    m.mkdir("d")
    m.mkdir("d/e")
    m.write("d/e/f", b"x" * 9000)
    numbers = [(m.ino(path), m.stat(path).mode) for path in ("d/e/f", "d/e", "d", "/")]
    m.remount()
    for ino, mode in numbers:
        entry = m.run(m.fs.lookup(ino, b".", ME))
        assert (entry.ino, entry.attributes.mode) == (ino, mode)
        m.fs.forget(ino, 1)
    (_, _), *directories = numbers
    for (below, _), (above, _) in itertools.pairwise([*directories, directories[-1]]):
        assert m.run(m.fs.lookup(below, b"..", ME)).ino == above
        m.fs.forget(above, 1)


def test_two_lookups_of_a_handle_at_the_same_time(m: Mounted) -> None:
    """As of an NFS server whose client reads a file in parallel."""
    m.write("file", b"x" * 9000)
    ino = m.ino("file")
    m.remount()
    for each in [m.world.spawn(m.fs.lookup(ino, b".", ME), "lookup") for _ in range(3)]:
        m.run(until(each))
    assert m.volume.inodes.by_number[ino].view.lookups == 3
    m.fs.forget(ino, 3)


def test_two_lookups_of_a_handle_of_a_file_in_many_pieces(m: Mounted) -> None:
    """Its extents are read after its dinode, and both lookups wait for them."""
    m.touch("file")
    _, handle = m.open("file")
    for at in range(200):
        m.put(handle, at * 8192, b"x")
    m.close(handle)
    ino = m.ino("file")
    m.remount()
    for each in [m.world.spawn(m.fs.lookup(ino, b".", ME), "lookup") for _ in range(2)]:
        m.run(until(each))
    assert not m.volume.inodes.by_number[ino].freed
    _, handle = m.open("file")
    m.put(handle, 1 << 21, b"new")
    m.run(m.fs.fsync(ino, handle, data_only=False))
    m.crash()
    assert m.stat("file").size == (1 << 21) + 3


def test_the_directory_above_a_handle_may_be_the_root(m: Mounted) -> None:
    """Linux knows its root by generation 0, and marks it as stale if it gets another one."""
    m.mkdir("d")
    ino = m.ino("d")
    m.remount()
    entry = m.run(m.fs.lookup(ino, b"..", ME))
    assert (entry.ino, entry.generation) == (ROOT, 0)


def test_a_forged_handle_leads_to_no_file(m: Mounted) -> None:
    """An NFS client chooses the bytes of a handle. Its own data must not be taken for an inode."""
    m.write("victim", b"x" * 9000)
    ino = m.ino("victim")
    m.sync()
    m.run(m.volume.journal.checkpoint())
    forged = bytearray(m.disk.content[ino * 4096 : (ino + 1) * 4096])
    m.write("data", bytes(8192))
    data = m.volume.inodes.by_number[m.ino("data")]
    assert data.extents is not None
    place = data.extents.runs(1, 1)[0][1]
    _, handle = m.open("data")
    m.put(handle, 4096, fmt.seal(forged, fmt.DINODE, place, 1))
    m.close(handle)
    m.sync()
    m.remount()
    journal = m.volume.system[b"journal0"][1]
    for number in (place, place + 1, m.volume.rgrps[0].number, journal, 17, 1 << 60):
        with fails(errno.ESTALE):
            m.run(m.fs.lookup(number, b".", ME))
    m.rm("victim")
    m.world.settle()
    with fails(errno.ESTALE):
        m.run(m.fs.lookup(ino, b".", ME))


# --- a full filesystem -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_direct_write_that_does_not_fit_is_an_error(m: Mounted) -> None:
    """The kernel makes EIO of a short one by libaio or io_uring."""
    m.touch("image")
    ino = m.ino("image")
    direct = m.run(m.fs.open(ino, O_RDWR | os.O_DIRECT, ME)).handle
    m.put(direct, 0, b"a" * 4096)
    m.truncate("image", 1 << 20)
    m.touch("big")
    _, handle = m.open("big")
    at = 0
    with fails(errno.ENOSPC):
        while True:
            at += m.put(handle, at, b"f" * 4096)
    before = m.stat("image").mtime_ns
    with fails(errno.ENOSPC):
        m.put(direct, 0, b"b" * 8192)
    assert m.get(direct, 0, 4096) == b"b" * 4096
    assert m.stat("image").mtime_ns > before, "a part was written"
    for each in (direct, handle):
        m.close(each)


def test_a_full_filesystem_raises_enospc_at_once_and_recovers(m: Mounted) -> None:
    free = m.run(m.fs.statfs()).blocks_free
    m.touch("big")
    _, handle = m.open("big")
    at = 0
    with fails(errno.ENOSPC):
        while True:
            at += m.put(handle, at, b"f" * (1 << 18))
    assert at > (free - 200) * 4096
    with fails(errno.ENOSPC):
        for number in range(2000):
            m.write(f"small{number}", b"y" * 5000)
    with fails(errno.ENOSPC):
        m.put(handle, 1 << 30, b"f")
    assert m.stat("big").size == at
    m.run(m.fs.fsync(0, handle, data_only=False))  # the accepted data can be written
    assert m.get(handle, at - 5) == b"f" * 5
    m.close(handle)
    m.rm("big")
    m.write("after", b"a" * 1_000_000)
    assert m.read("after") == b"a" * 1_000_000


# --- record locks ----------------------------------------------------------------------------------------------------


def test_posix_locks_split_merge_and_conflict(m: Mounted) -> None:
    m.touch("f")
    ino, handle = m.open("f")

    def lock(owner: int, start: int, end: int, kind: int) -> None:
        m.run(m.fs.setlk(ino, handle, owner, LockRange(start, end, kind, owner), wait=False, flock=False))

    lock(1, 0, 99, 1)
    lock(1, 40, 59, 2)
    lock(2, 40, 59, 1)
    with fails(errno.EAGAIN):
        lock(2, 30, 45, 0)
    assert m.run(m.fs.getlk(ino, handle, 3, LockRange(0, 10, 0))).pid == 1
    assert m.run(m.fs.getlk(ino, handle, 3, LockRange(200, 300, 1))).type == 2
    m.run(m.fs.flush(ino, handle, 1))
    lock(3, 0, 39, 1)
    m.close(handle)


def test_the_holder_is_named_after_it_has_unlocked_a_part(m: Mounted) -> None:
    """The kernel sends an unlock without a pid."""
    m.touch("f")
    ino, handle = m.open("f")
    m.run(m.fs.setlk(ino, handle, 1, LockRange(0, 99, 1, 4711), wait=False, flock=False))
    m.run(m.fs.setlk(ino, handle, 1, LockRange(40, 59, 2, 0), wait=False, flock=False))
    assert m.run(m.fs.getlk(ino, handle, 2, LockRange(0, 99, 1))) == LockRange(0, 39, 1, 4711)
    assert m.run(m.fs.getlk(ino, handle, 2, LockRange(50, 99, 1))) == LockRange(60, 99, 1, 4711)
    m.close(handle)


@pytest.mark.parametrize("flock", [False, True])
def test_locks_of_an_open_file_end_with_it_and_not_with_the_next_one_of_the_same_owner(m: Mounted, flock: bool) -> None:
    """Linux names the owner by the address of the open file, and reports the last close late."""
    m.touch("f")
    (ino, first), (_, second) = m.open("f"), m.open("f")

    def lock(owner: int, handle: int, start: int, end: int) -> None:
        m.run(m.fs.setlk(ino, handle, owner, LockRange(start, end, 1, 1), wait=False, flock=flock))

    lock(7, first, 0, 9)
    lock(7, second, 5, 14)
    m.run(m.fs.flush(ino, first, 1))
    m.run(m.fs.release(ino, first, 7 if flock else None))
    with fails(errno.EAGAIN):
        lock(8, second, 5, 5)
    if not flock:
        lock(8, second, 0, 4)
    m.run(m.fs.release(ino, second, 7 if flock else None))
    _, third = m.open("f")
    lock(9, third, 0, 99)
    m.close(third)


def test_names_whose_hashes_begin_alike_are_refused_before_they_overfill_a_small_journal() -> None:
    """Seventeen of them want a table of 2^16 pointers in one commit."""
    small = Mounted(journal_blocks=256)
    alike = [9554, 170146, 179945, 199562, 247085, 265703, 274799, 457176, 742733, 789491, 809283, 818219, 952117]
    names = [b"x" * 230 + b"%07d" % number for number in [*alike, 970691, 1050526, 1120937, 1129134]]
    assert {name_hash(name) >> 16 for name in names} == {0}
    for name in names[:15]:
        small.run(small.fs.mknod(ROOT, name, 0o100644, 0, ME))
    with fails(errno.ENOSPC):
        small.run(small.fs.mknod(ROOT, names[15], 0o100644, 0, ME))
    small.touch("/other")
    small.sync()
    small.unmount_clean()


def test_any_number_of_makers_at_once_fit_a_small_journal() -> None:
    """They all find room when they begin, and then wait for each other."""
    small = Mounted(journal_blocks=160)
    directory = small.mkdir("/d")
    made = [
        small.world.spawn(small.fs.mknod(directory, b"%d" % number, 0o100644, 0, ME), "make") for number in range(300)
    ]
    small.world.settle()
    assert all(one.done() for one in made)
    assert small.fs.withdrawn is None
    assert len(small.ls("/d")) == 300
    small.unmount_clean()


@pytest.mark.parametrize("ns", [-(1 << 70), -(1 << 63) - 1, (1 << 63), 15_032_385_535 * SECOND])
def test_a_time_that_a_dinode_cannot_hold_becomes_the_nearest(ns: int) -> None:
    m = Mounted()
    ino = m.touch("file")
    m.run(m.fs.setattr(ino, Changes(atime_ns=ns, mtime_ns=ns, ctime_ns=ns), None, ME))
    m.sync()
    m.remount()
    status = m.stat("file")
    assert {status.atime_ns, status.mtime_ns, status.ctime_ns} == {(1 << 63) - 1 if ns > 0 else -(1 << 63)}
    m.unmount_clean()


@pytest.mark.parametrize("changes", [Changes(uid=1 << 32), Changes(gid=-1)])
def test_an_owner_that_a_dinode_cannot_hold_is_refused(changes: Changes) -> None:
    m = Mounted()
    ino = m.touch("file")
    with pytest.raises(OSError, match="owner or group") as refused:
        m.run(m.fs.setattr(ino, changes, None, ME))
    assert refused.value.errno == errno.EINVAL
    m.unmount_clean()


def test_flags_of_open_are_those_of_the_platform() -> None:
    """On ARM and POWER O_DIRECT has the number that O_DIRECTORY has elsewhere."""
    program = (
        "import os; os.O_DIRECT = 0o200000; from corral.gfs.ops import handles; print(handles.O_DIRECT == os.O_DIRECT)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "True"
