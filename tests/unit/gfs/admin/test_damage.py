"""A mount meets damage: the files that it costs, and its record on the disk."""

from errno import EIO, EISDIR, ENOTDIR, ENOTEMPTY

import msgspec
import pytest

from corral.api.gfs import RENAME_EXCHANGE, ROOT
from corral.gfs.cache.quota import RECORDS_AT
from corral.gfs.cache.restartstate import KernelState, KnownFile
from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import Directory
from corral.gfs.disk.overlay import Overlay
from corral.gfs.disk.superblock import Superblock, parse
from corral.gfs.journal import replay
from corral.gfs.journal.replay import JournalDamaged
from corral.gfs.ops.names import Names
from corral.gfs.volume import VolumeOptions
from tests.support.forms import sized
from tests.support.gfs import forged
from tests.support.gfs.forged import SUPERUSER, leaf_names
from tests.support.gfs.mounted import ME, Mounted, fails
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import Pair, until

BLOCK = fmt.BLOCK
KINDS = ("bit", "zeros", "unreadable", "foreign")


def block_of(m: Mounted, number: int) -> bytearray:
    return m.disk.content[number * BLOCK : (number + 1) * BLOCK]


def put(m: Mounted, number: int, block: bytes) -> None:
    m.disk.content[number * BLOCK : (number + 1) * BLOCK] = block


def spoil(m: Mounted, number: int, kind: str = "bit") -> None:
    if kind == "bit":
        m.disk.content[number * BLOCK + 1000] ^= 1
    elif kind == "zeros":
        put(m, number, bytes(BLOCK))
    elif kind == "unreadable":
        m.disk.unreadable.add(number)
    else:
        block = block_of(m, number)
        _, type_, _, _, generation = fmt.HEADER.unpack_from(block)
        put(m, number, fmt.seal(block, type_, number, generation, m.volume.fsid ^ 1))


def with_damaged(name: str, kind: str = "bit", options: VolumeOptions | None = None) -> Mounted:
    """Returns a mount with the files d/0 to d/9 and the directory d/sub. The dinode of `name` is damaged."""
    m = Mounted(4096)
    m.mkdir("d")
    for index in range(10):
        m.write(f"d/{index}", b"%d" % index * 5000)
    m.mkdir("d/sub")
    m.write("d/sub/inner", b"inner")
    number = m.ino(name)
    m.run(m.fs.destroy())
    spoil(m, number, kind)
    m.mount(options=options)
    return m


def superblocks(m: Mounted) -> list[Superblock]:
    places = fmt.SUPERBLOCK_AT, m.volume.superblock.copy_1, m.volume.superblock.copy_2
    return [parse(block_of(m, number), number, 1 << 40) for number in places]


def meet(m: Mounted, name: str = "d/5") -> None:
    with fails(EIO):
        m.read(name)
    m.world.settle()


# --- the verdict -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", KINDS)
def test_damage_is_recorded_on_the_disk_and_refuses_no_mount(kind: str) -> None:
    m = with_damaged("d/5", kind)
    before = m.volume.superblock
    with fails(EIO):
        m.read("d/5")
    m.remount()  # The unmount waits for the record.
    assert superblocks(m) == [before.marked()] * 3, "GFS-110"
    assert m.volume.superblock.is_damaged
    m.write("new", b"n")
    assert m.run(m.fs.add_journals(1)) == 3
    assert all(each.is_damaged for each in superblocks(m))


def test_the_other_mount_learns_of_the_record_and_keeps_it() -> None:
    pair = Pair()
    pair.run(pair.two.statfs())
    pair.one.volume.damage(fmt.BlockDamaged(99, "is wrong"), "inode")
    pair.run(until(pair.one.verdict.task))
    pair.run(pair.two.statfs())
    assert pair.two.volume.superblock.is_damaged
    pair.run(pair.two.add_journals(1))
    pair.run(pair.one.volume.reread_superblock())
    assert pair.one.volume.superblock == pair.two.volume.superblock


def test_a_read_only_mount_records_nothing() -> None:
    m = with_damaged("d/5", options=VolumeOptions(read_only=True))
    m.disk.log = []
    meet(m)
    assert m.volume.damaged
    assert m.disk.log == []


def test_the_record_waits_for_the_thaw() -> None:
    m = with_damaged("d/5")
    m.run(m.fs.freezing.drain())
    m.run(m.fs.freezing.settle())
    m.run(m.fs.freezing.close())
    m.disk.log = []
    meet(m)
    assert m.disk.log == [], "GFS-110"
    m.run(m.fs.freezing.thaw())
    m.world.settle()
    assert all(each.is_damaged for each in superblocks(m))


def test_the_record_overwrites_no_block_of_another_filesystem() -> None:
    for taken in ("first", "copy"):
        for content in ("noise", "superblock"):
            m = with_damaged("d/5")
            own = m.volume.superblock
            number = fmt.SUPERBLOCK_AT if taken == "first" else own.copy_2
            other = (
                msgspec.structs.replace(own, created_ns=1).image(number) if content == "superblock" else b"x" * BLOCK
            )
            put(m, number, other)
            m.disk.log = []
            meet(m)
            written = [offset // BLOCK for kind, offset, _ in m.disk.log if kind == "write"]
            assert written == ([] if taken == "first" else [fmt.SUPERBLOCK_AT, own.copy_1]), "GFS-110"
            assert m.fs.withdrawn is None


@caught_by("GFS-110", test_the_record_overwrites_no_block_of_another_filesystem)
def test_plant_any_superblock_is_ours(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Superblock, "is_of", lambda _self, _other: True)


# --- blocks of another filesystem, and unreadable ones ---------------------------------------------------------------


def test_a_dinode_of_another_filesystem_is_damage_also_in_a_listing() -> None:
    m = with_damaged("d/5", "foreign")
    entries = m.run(m.fs.readdir(m.ino("d"), 0, 2, 100_000, plus=True))
    assert [each.name for each in entries if each.entry is None] == [b"5"], "GFS-112"
    assert "belongs to another filesystem" in str(m.volume.damaged)


@caught_by("GFS-112", test_a_dinode_of_another_filesystem_is_damage_also_in_a_listing)
def test_plant_the_fsid_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fmt, "fsid_of", lambda _block: 0)


@pytest.mark.parametrize("kind", ["foreign", "unreadable"])
def test_such_a_header_costs_only_its_group(kind: str) -> None:
    m = Mounted(4096)
    m.run(m.fs.destroy())
    number = m.volume.rgrps[0].number
    spoil(m, number, kind)
    m.mount()
    m.write("new", b"n" * 300_000)
    assert list(m.volume.damaged) == [number]


def test_a_file_may_contain_the_blocks_of_another_filesystem() -> None:
    m = Mounted(4096)
    image = b"".join(fmt.seal(bytearray(BLOCK), fmt.DINODE, number, 1, 77) for number in range(4))
    m.write("image", image)
    m.remount()
    assert m.read("image") == image
    m.unmount_clean()


def test_an_unreadable_superblock_is_replaced_by_its_copy() -> None:
    m = with_damaged("d/5")
    m.disk.unreadable.add(fmt.SUPERBLOCK_AT)
    m.remount()
    assert m.read("d/1") == b"1" * 5000


@pytest.mark.slow
def test_an_unreadable_block_of_a_journal_loses_no_commit() -> None:
    """Each block of a journal in turn is unreadable, after a crash and after an unmount."""
    for crashed in (True, False):
        m = Mounted(4096)
        for name in "ab":
            m.touch(name)
            m.sync()
        ring = m.volume.journal.ring
        if not crashed:
            m.run(m.fs.destroy())
        end, image = m.volume.journal.position, bytes(m.disk.content)
        refused = []
        for position in [*range(end + 3), ring.blocks - 1]:
            m.disk.content[:], m.disk.unreadable = image, {ring.address(position)}
            try:
                m.crash()
            except JournalDamaged:
                refused.append(position)
            else:
                assert sorted(m.ls("/")) == ["a", "b"], "GFS-113"
        assert [each for each in refused if each > end or (each < end - 1 and not crashed)] == [], "GFS-113"
        assert (end in refused) == crashed


@caught_by("GFS-113", test_an_unreadable_block_of_a_journal_loses_no_commit)
def test_plant_the_newest_readable_header_is_the_head(monkeypatch: pytest.MonkeyPatch) -> None:
    async def confirm(*_: object) -> None:
        return

    monkeypatch.setattr(replay, "_confirm_head", confirm)


def test_a_mount_that_only_reads_can_leave_a_damaged_journal_out() -> None:
    for slot in (0, 1):
        m = Mounted(4096)
        m.write("old", b"old")
        m.run(m.fs.destroy())
        m.mount(slot)
        ring, position = m.volume.journal.ring, m.volume.journal.position
        for name in "abc":
            m.touch(name)
            m.sync()
        spoil(m, ring.address(position + 1))
        with pytest.raises(JournalDamaged):
            m.crash()
        skipped: list[str] = []
        m.disk = Overlay(m.disk)  # type: ignore[assignment]
        m.mount(options=VolumeOptions(read_only=True, journal_skipped=skipped.append))
        assert (m.ls("/"), m.read("old")) == (["old"], b"old")
        assert [reason.partition(":")[0] for reason in skipped] == [f"journal {slot}"]
        m.run(m.fs.destroy())
        assert m.fs.withdrawn is None


# --- a damaged inode -------------------------------------------------------------------------------------------------


def free_blocks(m: Mounted) -> int:
    m.sync()
    return int(m.run(m.fs.statfs()).blocks_free)


def is_clean_after_a_repair(m: Mounted) -> bool:
    m.run(m.fs.destroy())
    m.check(repair=True)
    return m.check().findings == []


@pytest.mark.parametrize("kind", KINDS)
def test_a_damaged_dinode_fails_no_listing_and_root_can_remove_it(kind: str) -> None:
    m = with_damaged("d/5", kind)
    d, free = m.ino("d"), free_blocks(m)
    entries = m.run(m.fs.readdir(d, 0, 2, 100_000, plus=True))
    assert (len(entries), [each.name for each in entries if each.entry is None]) == (11, [b"5"]), "GFS-111"
    assert len(m.volume.damaged) == (kind != "zeros")  # Zeros also follow a removal, so only a lookup judges them.
    with fails(EIO):
        m.run(m.fs.unlink(d, b"5", ME))
    entry = m.run(m.fs.lookup(d, b"5", SUPERUSER))
    assert m.run(m.fs.getattr(entry.ino, None))[0].mode == 0o100000
    with fails(EIO):
        m.run(m.fs.open(entry.ino, 0, SUPERUSER))
    with fails(ENOTDIR):
        m.run(m.fs.rmdir(d, b"5", SUPERUSER))
    m.run(m.fs.unlink(d, b"5", SUPERUSER))
    m.fs.forget(entry.ino, 1)
    assert free_blocks(m) == free, "GFS-111"
    m.write("d/5", b"new")
    m.remount()
    assert [m.read(f"d/{index}")[:3] for index in (4, 5, 6)] == [b"444", b"new", b"666"]
    assert is_clean_after_a_repair(m)


def test_a_stand_in_outlasts_a_restart_of_the_mount() -> None:
    m = with_damaged("d/5")
    entry = m.run(m.fs.lookup(m.ino("d"), b"5", SUPERUSER))
    m.remount()
    m.fs.resuming.inherit(KernelState([KnownFile(entry.ino, entry.generation, 1)], [], [], 1), has_failed=False)
    assert m.run(m.fs.getattr(entry.ino, None))[0].ino == entry.attributes.ino
    assert m.volume.inodes.inherited == {}


def test_root_can_replace_and_remove_a_damaged_directory() -> None:
    for replace in (True, False):
        m = with_damaged("d/sub")
        d = m.ino("d")
        m.mkdir("new")
        entry = m.run(m.fs.lookup(d, b"sub", SUPERUSER))
        assert entry.attributes.mode == 0o040000
        with fails(EIO):
            m.run(m.fs.lookup(entry.ino, b"inner", SUPERUSER))
        with fails(EISDIR):
            m.run(m.fs.rename(d, b"1", d, b"sub", 0, SUPERUSER))
        for flags, caller in ((0, ME), (RENAME_EXCHANGE, SUPERUSER)):
            with fails(EIO):
                m.run(m.fs.rename(ROOT, b"new", d, b"sub", flags, caller))
        m.run(m.fs.rename(ROOT, b"new", d, b"sub", 0, SUPERUSER) if replace else m.fs.rmdir(d, b"sub", SUPERUSER))
        assert (m.stat("d").nlink, "sub" in m.ls("d")) == (2 + replace, replace), "GFS-111"
        assert is_clean_after_a_repair(m)


@caught_by("GFS-111", test_root_can_replace_and_remove_a_damaged_directory)
def test_plant_a_damaged_file_keeps_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    async def remove(*_: object) -> None:
        return

    monkeypatch.setattr(Names, "_remove_damaged", remove)


def names_before_the_error(m: Mounted, path: str) -> list[str]:
    ino, names, offset = m.ino(path), [], 2
    with fails(EIO):
        while entries := m.run(m.fs.readdir(ino, 0, offset, 1000, plus=False)):
            names += [f"{path}/{entry.name.decode()}" for entry in entries]
            offset = entries[-1].cookie
    return names


def test_a_damaged_leaf_costs_only_its_names() -> None:
    m = Mounted(4096)
    d = m.mkdir("d")
    for name in leaf_names(0, 60):
        m.touch(name)
    directory = m.volume.inodes.by_number[d].directory
    assert directory is not None
    leaf = directory.leaves[directory.pointers[0]]
    readable = set(leaf_names(0, 60)) - {f"d/{name.decode()}" for name in leaf.area.names}
    m.run(m.fs.destroy())
    spoil(m, leaf.number)
    m.mount()
    assert sorted(names_before_the_error(m, "d")) == sorted(readable)
    for name in readable:
        with fails(ENOTEMPTY):
            m.run(m.fs.rmdir(ROOT, b"d", SUPERUSER))
        m.rm(name)
    m.run(m.fs.rmdir(ROOT, b"d", SUPERUSER))
    assert m.ls("/") == []


def test_a_lost_write_of_a_directory_is_an_error_for_that_directory() -> None:
    """The dinode, or the first leaf, keeps its version from before the leaves were split."""
    for lost in ("dinode", "leaf"):
        m = Mounted(4096)
        d = m.mkdir("d")
        for name in leaf_names(0, 20):
            m.touch(name)
        directory = m.volume.inodes.by_number[d].directory
        assert directory is not None
        number = d if lost == "dinode" else directory.pointers[0]
        m.remount()
        old = block_of(m, number)
        for name in leaf_names(20, 120):
            m.touch(name)
        m.run(m.fs.destroy())
        put(m, number, old)
        m.mount()
        assert bool(names_before_the_error(m, "d")) == (lost == "leaf")
        assert number in m.volume.damaged
        m.write("other", b"other")


@caught_by("GFS-114", test_a_lost_write_of_a_directory_is_an_error_for_that_directory)
def test_plant_a_leaf_is_not_compared_with_its_table(monkeypatch: pytest.MonkeyPatch) -> None:
    async def check(*_: object) -> None:
        return

    monkeypatch.setattr(Directory, "_check_share", check)


def test_an_extent_node_from_before_its_split_is_an_error() -> None:
    m = Mounted(4096)
    ino = m.touch("f")
    forged.scatter(m, "f", range(0, 660, 4))
    extents = m.volume.inodes.by_number[ino].extents
    assert extents is not None
    number = extents.root.children[0].number
    m.remount()
    old = block_of(m, number)
    forged.scatter(m, "f", range(2, 60, 4))
    m.run(m.fs.destroy())
    put(m, number, old)
    m.mount()
    meet(m, "f")
    assert list(m.volume.damaged) == [number]


def test_blocks_that_an_old_bitmap_shows_as_free_are_not_freed_again() -> None:
    m = Mounted(4096)
    m.write("f", b"f" * BLOCK)
    m.remount()
    old = {rgrp.number: block_of(m, rgrp.number) for rgrp in m.volume.rgrps}
    m.write("f", b"f" * 100 * BLOCK)
    m.run(m.fs.destroy())
    for number, block in old.items():
        put(m, number, block)
    m.mount()
    m.rm("f")
    assert "its bitmap does not show" in str(m.volume.damaged)
    m.remount()
    m.write("new", b"n" * 100 * BLOCK)
    assert m.volume.damaged == {}


@pytest.mark.parametrize(
    ("kind", "layout", "at", "field"),
    [
        (fmt.FAMILY, fmt.FAMILY_HEAD, fmt.HEADER_SIZE, "files"),
        (fmt.QUOTA_BLOCK, fmt.QUOTA, RECORDS_AT, "limit_blocks"),
        (fmt.QUOTA_BLOCK, fmt.QUOTA, RECORDS_AT, "promised_files"),
    ],
)
def test_a_number_that_would_overflow_is_damage(kind: int, layout: fmt.StructLayout, at: int, field: str) -> None:
    m = Mounted(4096)
    m.run(m.fs.destroy())
    m.disk.content[:] = forged.images().versions[-1]
    at += next(offset for offset, _, name in layout.fields if name == field)
    for number in forged.images().blocks[kind, False]:
        block = block_of(m, number)
        block[at : at + 8] = b"\xff" * 8
        put(m, number, fmt.seal(block, kind, number, 1))
    m.mount()
    with fails(EIO):
        forged.clone(m, "holes", "copy") if kind == fmt.FAMILY else m.run(m.fs.list_quotas(None, 100))


def test_the_forged_filesystem_has_every_kind_of_block() -> None:
    assert {kind for kind, _ in forged.images().blocks} == set(forged.PARTS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, sized(20, 100)), marks=pytest.mark.slow)], ids=["few", "more"]
)
def test_no_forged_block_ends_a_mount(seeds: range) -> None:
    for seed in seeds:
        forged.run(seed)
