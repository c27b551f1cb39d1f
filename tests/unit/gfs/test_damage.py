"""A mount meets damage: the files that it costs, and its record on the disk."""

from errno import EIO

import msgspec
import pytest
from tests.support.gfs.mounted import Mounted, fails
from tests.support.plants.beside import caught_by

from corral.gfs.disk import format as fmt
from corral.gfs.disk.superblock import Superblock, parse
from corral.gfs.journal import replay
from corral.gfs.journal.replay import JournalDamaged
from corral.gfs.volume import VolumeOptions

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
