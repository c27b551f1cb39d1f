"""Quotas on one mount: the counts, the limits, the commands, power cuts, and the repair by fsck."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from errno import EDQUOT, EINVAL, EIO, ENOSPC, EROFS, EXDEV
from random import Random
from typing import Any

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, O_DIRECT, RENAME_EXCHANGE, ROOT, Caller, Changes
from corral.api.quotas import Kind
from corral.gfs.cache.quota import ENTRIES_MAX, RECORDS_AT, RECORDS_MAX, USER, bucket_of, key_of
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX
from corral.gfs.space.quota.tickets import Ticket
from corral.gfs.volume import VolumeOptions
from tests.support.engines.gfs.crash import crash_image
from tests.support.forms import sized
from tests.support.gfs.mounted import ME, O_RDWR, Mounted
from tests.support.gfs.quotas import SUPERUSER, QuotaWork, check_counted, check_limits, make_tops, set_limits
from tests.support.plants.beside import caught_by


@pytest.fixture
def m() -> Mounted:
    m = Mounted(4096)
    m.run(m.fs.switch_quotas(on=True))
    return m


def limit(m: Mounted, kind: Kind, owner: int | str, blocks: int = 0, files: int = 0) -> None:
    m.run(m.fs.set_quota(kind, m.ino(owner) if isinstance(owner, str) else owner, blocks * BLOCK, files))


def use(m: Mounted, kind: Kind, owner: int | str) -> tuple[int, int]:
    quota = m.run(m.fs.get_quota(kind, m.ino(owner) if isinstance(owner, str) else owner))
    return quota.used_bytes // BLOCK, quota.used_files


def chown(m: Mounted, path: str, uid: int | None, gid: int | None, caller: Caller = SUPERUSER) -> None:
    m.run(m.fs.setattr(m.ino(path), Changes(uid=uid, gid=gid), None, caller))


def end(m: Mounted) -> None:
    m.run(check_counted(m.fs))
    m.unmount_clean()


@contextmanager
def fails(errno: int) -> Iterator[None]:
    with pytest.raises(OSError, match=rf"Errno {errno}\]"):
        yield


# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("flags", [0, O_DIRECT])
@pytest.mark.parametrize(("kind", "owner"), [("user", ME.uid), ("group", ME.gid), ("directory", "d")])
def test_a_write_ends_at_the_limit(m: Mounted, kind: Kind, owner: int | str, flags: int) -> None:
    m.mkdir("d")
    limit(m, kind, owner, blocks=300)
    m.touch("d/f")
    _, handle = m.open("d/f", O_RDWR | flags)
    m.put(handle, 0, bytes(100 * BLOCK))
    if not flags:
        assert 190 * BLOCK < m.put(handle, 100 * BLOCK, bytes(400 * BLOCK)) < 200 * BLOCK
    with fails(ENOSPC if flags and kind == "directory" else EDQUOT):
        m.put(handle, m.stat("d/f").size, bytes(400 * BLOCK))
    assert 298 <= use(m, kind, owner)[0] <= 300, "GFS-63"
    assert m.put(handle, 0, b"x" * BLOCK) == BLOCK
    m.close(handle)
    end(m)


def test_every_kind_of_file_counts_once(m: Mounted) -> None:
    limit(m, "user", ME.uid, files=3)
    m.mkdir("d")
    m.touch("f")
    m.symlink("f", "s")
    m.link("f", "d/other")
    for create in (m.touch, m.mkdir):
        with fails(EDQUOT):
            create("more")
    m.rm("f")
    assert use(m, "user", ME.uid) == (3, 3)
    m.rm("d/other")
    m.touch("more")
    end(m)


def test_a_removed_file_counts_until_it_is_closed(m: Mounted) -> None:
    m.write("f", bytes(5 * BLOCK))
    _, handle = m.open("f")
    m.rm("f")
    assert use(m, "user", ME.uid) == (6, 1)
    m.close(handle)
    assert use(m, "user", ME.uid) == (0, 0)


def test_root_is_exempt_except_from_directories(m: Mounted) -> None:
    m.mkdir("d")
    limit(m, "group", 0, files=1)
    limit(m, "directory", "d", files=2)
    m.run(m.fs.mknod(m.ino("d"), b"one", 0o100644, 0, SUPERUSER))
    with fails(EDQUOT):
        m.run(m.fs.mknod(m.ino("d"), b"two", 0o100644, 0, SUPERUSER))
    with fails(EDQUOT):
        m.run(m.fs.mknod(ROOT, b"two", 0o100644, 0, Caller(7, 0, 1)))
    assert use(m, "group", 0) == (2, 2)


def test_chown_moves_the_use_and_only_root_may_exceed(m: Mounted) -> None:
    m.write("f", bytes(20 * BLOCK))
    limit(m, "group", 7, blocks=10)
    with fails(EDQUOT):
        chown(m, "f", None, 7, ME)
    assert m.stat("f").gid == ME.gid
    chown(m, "f", 8, 7)
    assert (use(m, "user", ME.uid), use(m, "user", 8), use(m, "group", 7)) == ((0, 0), (21, 1), (21, 1))
    end(m)


def test_a_file_belongs_to_the_group_of_a_setgid_directory(m: Mounted) -> None:
    m.run(m.fs.mkdir(ROOT, b"d", 0o2777, Caller(0, 7, 1)))
    limit(m, "group", 7, files=2)
    m.touch("d/one")
    with fails(EDQUOT):
        m.touch("d/two")


def test_over_the_limit_everything_but_growth_works(m: Mounted) -> None:
    for name in "fgh":
        m.write(name, bytes(40 * BLOCK))
    limit(m, "user", ME.uid, blocks=30, files=1)
    ino, handle = m.open("f")
    m.run(m.fs.fallocate(ino, handle, 5 * BLOCK, 10 * BLOCK, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE))
    m.mv("g", "other")
    m.rm("h")
    with fails(EDQUOT):  # The freed blocks are no room while the use is above the limit.
        m.put(handle, 5 * BLOCK, b"x")
    m.truncate("other", 0)
    m.truncate("f", BLOCK)
    m.put(handle, 5 * BLOCK, b"x")
    m.close(handle)
    end(m)


def test_fallocate_takes_all_or_nothing_and_its_blocks_can_be_written(m: Mounted) -> None:
    m.touch("f")
    limit(m, "user", ME.uid, blocks=403)
    ino, handle = m.open("f")
    with fails(EDQUOT):
        m.run(m.fs.fallocate(ino, handle, 0, 500 * BLOCK, 0))
    assert use(m, "user", ME.uid) == (1, 1)
    m.run(m.fs.fallocate(ino, handle, 0, 400 * BLOCK, 0))
    limit(m, "user", ME.uid, blocks=401)
    for block in range(0, 400, 2):  # These extents do not fit into the dinode.
        m.put(handle, block * BLOCK, b"x")
    assert use(m, "user", ME.uid) == (401, 1)


def test_a_clone_counts_in_full_and_is_charged_in_its_own_step(m: Mounted) -> None:
    m.write("template", bytes(300 * BLOCK))
    m.mkdir("d")
    limit(m, "directory", "d", blocks=500)
    for path in ("d/one", "d/two"):
        m.touch(path)
    source, one, two = (m.open(path)[1] for path in ("template", "d/one", "d/two"))
    m.volume.uncharged, m.fs.clones.least = lambda _inode: None, BLOCK
    assert m.run(m.fs.clone(source, 0, one, 0, 300 * BLOCK, kill_suidgid=False)) == 300 * BLOCK
    at = 0
    with fails(EDQUOT):
        while True:  # A call shares the extents that fit.
            at += m.run(m.fs.clone(source, at, two, at, 300 * BLOCK - at, kill_suidgid=False))
    assert use(m, "directory", "d")[0] == 303 + at // BLOCK <= 500
    m.truncate("d/two", 0)
    m.put(one, 0, b"x")
    assert use(m, "directory", "d") == (303, 3)
    m.truncate("d/one", 100 * BLOCK)
    assert use(m, "directory", "d") == (103, 3)
    end(m)


def test_a_full_disk_keeps_the_quotas_working(m: Mounted) -> None:
    m.touch("f")
    _, handle = m.open("f")
    m.put(handle, 0, bytes(4096 * BLOCK))
    m.close(handle)
    with fails(ENOSPC):
        for uid in range(2000, 9000, 32):
            limit(m, "user", uid, files=1)
    m.remount()
    m.rm("f")
    assert use(m, "user", ME.uid) == (0, 0)
    end(m)


def test_more_owners_than_a_tally_or_a_block_holds(m: Mounted) -> None:
    uids = [number * 8192 + 1 for number in range(ENTRIES_MAX + 5)]
    assert len({bucket_of(key_of(USER, uid)) for uid in uids}) == 1 < len(uids) // RECORDS_MAX
    for uid in uids:
        m.run(m.fs.mknod(ROOT, b"%d" % uid, 0o100644, 0, Caller(uid, 1, 1)))
    m.remount()
    end(m)


def test_blocks_that_change_without_an_allocation_are_charged_afterwards(m: Mounted) -> None:
    inode = m.volume.inodes.known(m.touch("f"))
    m.run(m.volume.hold(inode, EX))
    inode.blocks += 9
    m.volume.touch(inode)
    m.volume.drop(inode, EX)
    m.world.settle()
    assert use(m, "user", ME.uid) == (10, 1)


# --- directories ------------------------------------------------------------------------------------------------------


@pytest.fixture
def tree(m: Mounted) -> Mounted:
    for path in ("a", "a/sub", "a/empty", "b", "out"):
        m.mkdir(path)
    m.write("a/sub/f", bytes(10 * BLOCK))
    m.write("a/linked", b"x")
    m.link("a/linked", "a/sub/linked")
    m.write("b/g", bytes(2 * BLOCK))
    limit(m, "directory", "a", blocks=100, files=50)
    limit(m, "directory", "b", blocks=10)
    return m


def test_statfs_shows_the_limit(tree: Mounted) -> None:
    whole = tree.run(tree.fs.statfs())
    for path in ("a", "a/sub/f"):
        usage = tree.run(tree.fs.statfs(tree.ino(path)))
        assert (usage.blocks, usage.blocks_available, usage.inodes, usage.inodes_free) == (100, 85, 50, 45)
    assert tree.run(tree.fs.statfs(tree.ino("out"))) == whole
    limit(tree, "directory", "b", blocks=1 << 20)
    usage = tree.run(tree.fs.statfs(tree.ino("b")))
    assert (usage.blocks - usage.blocks_free, usage.blocks_available) == (4, whole.blocks_available)
    tree.run(tree.fs.switch_quotas(on=False))
    assert tree.run(tree.fs.statfs(tree.ino("a"))) == whole


def test_only_what_moves_exactly_crosses_a_border(tree: Mounted) -> None:
    for old, new in (("a/sub", "out/sub"), ("a/linked", "out/linked"), ("a/sub", "b/sub")):
        with fails(EXDEV):
            tree.mv(old, new)
    with fails(EXDEV):
        tree.link("b/g", "a/g")
    with fails(EXDEV):
        tree.mv("b/g", "a/sub", RENAME_EXCHANGE)
    with fails(EDQUOT):
        tree.mv("a/sub/f", "b/f")
    tree.mv("a/sub", "a/empty/sub")
    tree.mv("a/empty/sub/f", "out/f")
    tree.mv("out/f", "a/linked")
    tree.mv("b", "a/b")
    assert (use(tree, "directory", "a"), use(tree, "directory", "a/b")) == ((15, 5), (4, 2))
    end(tree)


def test_an_inner_quota_takes_its_files_and_gives_them_back(tree: Mounted) -> None:
    tree.rm("a/linked")
    limit(tree, "directory", "a/sub")
    assert (use(tree, "directory", "a"), use(tree, "directory", "a/sub")) == ((2, 2), (13, 3))
    assert tree.run(tree.fs.get_quota("directory", tree.ino("a/sub/f"))).inodes == [1, tree.ino("a"), tree.ino("a/sub")]
    tree.run(tree.fs.clear_quota("directory", tree.ino("a/sub")))
    assert use(tree, "directory", "a/sub") == (15, 5)
    tree.run(tree.fs.clear_quota("directory", tree.ino("a")))
    assert tree.run(tree.fs.get_quota("directory", tree.ino("a"))) is None
    assert [each.id for each in tree.run(tree.fs.list_quotas(None, 99)) if each.kind == "directory"] == [2]
    end(tree)


# --- commands ---------------------------------------------------------------------------------------------------------


def test_off_keeps_the_limits_and_on_counts_again(tree: Mounted) -> None:
    tree.run(tree.fs.switch_quotas(on=False))
    tree.rm("a/linked")
    tree.mv("a/sub", "b/sub")
    tree.write("b/more", bytes(20 * BLOCK))
    with fails(EINVAL):
        limit(tree, "user", 5, files=1)
    tree.unmount_clean()
    tree.mount()
    tree.run(tree.fs.switch_quotas(on=True))
    assert use(tree, "directory", "b") == (38, 6)
    with fails(EDQUOT):
        tree.touch("b/another")
    end(tree)


def test_a_filesystem_without_quotas_is_not_changed() -> None:
    m = Mounted(4096)
    m.write("f", b"x")
    m.run(m.fs.switch_quotas(on=False))
    assert (m.run(m.fs.quota_state()), m.run(m.fs.list_quotas(None, 9)), use(m, "user", ME.uid)) == ("off", [], (0, 0))
    assert not m.volume.superblock.incompatible & fmt.QUOTAS


def test_wrong_commands_are_refused(tree: Mounted) -> None:
    wrong: list[tuple[Kind, int, int]] = [
        ("user", 0, 1),
        ("user", 1 << 32, 1),
        ("group", 1, -1),
        ("directory", ROOT, 1),
    ]
    for kind, owner, files in wrong:
        with fails(EINVAL):
            limit(tree, kind, owner, files=files)
    with pytest.raises(NotADirectoryError):
        limit(tree, "directory", "b/g", files=1)
    tree.run(tree.fs.destroy())
    tree.mount(options=VolumeOptions(read_only=True))
    assert use(tree, "directory", "b") == (4, 2)
    with fails(EROFS):
        limit(tree, "user", 1, files=1)


def test_an_added_journal_has_a_tally(m: Mounted) -> None:
    m.run(m.fs.add_journals(1))
    m.run(m.fs.destroy())
    m.mount(2)
    m.touch("f")
    end(m)
    m.ruin(m.volume.superblock.master)
    assert m.check(repair=True).repaired
    m.mount()
    assert use(m, "user", ME.uid) == (1, 1)


# --- power cuts -------------------------------------------------------------------------------------------------------


def cut_everywhere(m: Mounted, play: Callable[[], None], then: Callable[[], None], cuts: int) -> None:
    """Commits each step of `play` by itself, and examines the disks that power cuts leave."""
    m.sync()
    base, rng = bytearray(m.disk.content), Random(1)
    log: Any = []
    m.disk.log, m.volume.journal.limit = log, 1
    play()
    m.disk.log = None
    for cut in sorted(rng.sample(range(len(log) + 1), min(cuts, len(log)))):
        m.world.abandon()
        m.disk.content[:] = crash_image(base, log, cut, rng)
        m.mount(1)
        m.unmount_clean()
        m.mount()
        then()
        m.run(m.fs.references.scan_unlinked())
        m.run(check_counted(m.fs))


@pytest.mark.slow
@pytest.mark.parametrize("cuts", [6, pytest.param(sized(20, 80), marks=pytest.mark.slow)])
def test_a_power_cut_during_the_commands(cuts: int) -> None:
    m = Mounted(4096)
    for path in ("a", "a/b", "a/b/c"):
        m.mkdir(path)
        m.write(f"{path}/f", bytes(BLOCK))

    def play() -> None:
        m.run(m.fs.switch_quotas(on=True))
        limit(m, "directory", "a", blocks=50)
        limit(m, "directory", "a/b", blocks=50)
        limit(m, "user", ME.uid, files=9)
        m.run(m.fs.clear_quota("directory", m.ino("a/b")))
        m.run(m.fs.switch_quotas(on=False))

    cut_everywhere(m, play, lambda: m.run(m.fs.switch_quotas(on=True)), cuts)


@pytest.mark.slow
def test_a_power_cut_during_work_at_the_limits(m: Mounted) -> None:
    m.run(set_limits(m.fs, m.run(make_tops(m.fs))))
    work = QuotaWork(m.fs, Random(2))

    def play() -> None:
        for _ in range(100):
            m.run(work.step())
        assert work.refused

    cut_everywhere(m, play, lambda: m.run(check_limits(m.fs)), 8)


@caught_by("GFS-62", test_a_power_cut_during_work_at_the_limits)
def test_plant_the_tally_is_not_journaled_with_the_step(patch: pytest.MonkeyPatch) -> None:
    real = Ticket.end

    def forgetful(self: Any) -> None:
        inode, metas = self._tally.inode, self._volume.journal.running.metas
        was_dirty = inode.dirty
        real(self)
        if inode.dirty and not was_dirty:
            metas.remove(inode)
            inode.dirty = False
            inode.glock.dirty -= 1

    patch.setattr(Ticket, "end", forgetful)


# --- damage -----------------------------------------------------------------------------------------------------------


def place(m: Mounted, what: str) -> int:
    if what == "block":
        return m.fs.allocation.quotas.table.head.buckets[bucket_of(key_of(USER, ME.uid))]
    return m.ino(what) if "/" in what else m.volume.system[what.encode()][1]


@pytest.mark.parametrize(
    ("what", "offset", "is_sealed", "is_refused"),
    [
        ("block", 100, False, True),
        ("block", RECORDS_AT, True, True),  # The kind of a record is unknown.
        ("block", RECORDS_AT + 24, True, False),  # The use is wrong.
        ("block", RECORDS_AT + 56, True, False),  # The mask of the slots is wrong.
        ("block", fmt.HEADER_SIZE + 8, True, True),  # The chain leads astray.
        ("quota", 300, False, True),
        ("quota", fmt.PAYLOAD_AT, True, True),
        ("quota_change0", 300, False, True),
        ("quota_change0", fmt.PAYLOAD_AT + 1, True, True),
        ("a/sub/f", fmt.HEADER_SIZE + 140, True, False),  # The epoch is wrong.
        ("a/sub/f", 100, False, False),
    ],
)
def test_damage_is_refused_and_repaired(
    tree: Mounted, what: str, offset: int, is_sealed: bool, is_refused: bool
) -> None:
    number = place(tree, what)
    tree.run(tree.fs.destroy())
    block = tree.disk.content[number * BLOCK : (number + 1) * BLOCK]
    block[offset] ^= 0x40 if is_sealed else 0x60  # fsck would correct one bit.
    _, kind, _, _, generation = fmt.HEADER.unpack_from(block)
    tree.disk.content[number * BLOCK : (number + 1) * BLOCK] = (
        fmt.seal(block, kind, number, generation) if is_sealed else block
    )
    if is_refused:
        tree.mount()
        with fails(EIO):
            tree.touch("out/new")
        assert tree.read("a/linked") == b"x"
        tree.run(tree.fs.destroy())
    assert tree.check().findings
    assert tree.check(repair=True).repaired
    assert tree.check().findings == []
    tree.mount()
    quota = tree.run(tree.fs.get_quota("directory", tree.ino("b")))
    assert (quota.used_files, quota.limit_bytes) == (2, 10 * BLOCK)
    limit(tree, "directory", "out", files=5)
    end(tree)


def test_quotas_can_be_turned_off_despite_a_damaged_block(tree: Mounted) -> None:
    number = place(tree, "block")
    tree.run(tree.fs.destroy())
    tree.disk.content[number * BLOCK + 100] ^= 1
    tree.mount()
    tree.run(tree.fs.switch_quotas(on=False))
    tree.touch("out/new")
