"""Every kind of damage: fsck names it, repairs what can be repaired, and the rest of the tree stays as it was."""

from collections.abc import Callable
from contextlib import suppress
from itertools import islice

import pytest
from msgspec.structs import replace

from corral.gfs.cache.inode import Inode
from corral.gfs.cache.system import read_system_inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.journal.replay import JournalDamaged, scan
from corral.gfs.locking.glock import INODE, Glock
from tests.support.gfs.aged import fill
from tests.support.gfs.mounted import Mounted

BLOCK = fmt.BLOCK


@pytest.fixture
def m() -> Mounted:
    mounted = Mounted()
    mounted.mkdir("d")
    mounted.mkdir("d/sub")
    for number in range(150):
        mounted.touch(f"d/f{number}")
    mounted.write("big", b"b" * 300_000)
    mounted.write("d/sub/small", b"s" * 100)
    mounted.link("big", "d/again")
    mounted.run(mounted.fs.destroy())
    return mounted


def block_of(m: Mounted, path: str) -> int:
    m.mount()
    number = m.volume.kernel.number_of(m.ino(path))
    m.run(m.fs.destroy())
    return number


def corrupt(m: Mounted, number: int, at: int = 700, flip: int = 0xFF) -> None:
    m.disk.content[number * BLOCK + at] ^= flip


def rewrite(m: Mounted, number: int, change: Callable[[bytearray], None]) -> None:
    """A wrong block with a right checksum, as a bug writes it, not a failing disk."""
    block = m.disk.content[number * BLOCK : (number + 1) * BLOCK]
    _, kind, _, _, generation = fmt.HEADER.unpack_from(block)
    change(block)
    m.disk.content[number * BLOCK : (number + 1) * BLOCK] = fmt.seal(block, kind, number, generation)


def loaded(m: Mounted, number: int) -> Inode:
    """The inode as it is on the disk."""
    inode = Inode(number, Glock(INODE, number))
    device = Device(m.world, m.disk)  # type: ignore[arg-type]
    m.run(inode.load(m.run(device.read(number)), device.read, device.blocks))
    return inode


def codes(m: Mounted, *, repair: bool = False) -> set[str]:
    return {finding.code for finding in m.check(repair=repair).findings}


def repaired(m: Mounted) -> None:
    """One repair is enough, and the filesystem can be used."""
    assert [finding for finding in m.check(repair=True).findings if not finding.repaired] == []
    m.mount()
    m.touch("after")
    m.unmount_clean()


def test_a_sound_filesystem_has_no_findings(m: Mounted) -> None:
    report = m.check()
    assert report.clean
    assert report.blocks_used + report.blocks_free == sum((8164,))


def test_a_lost_superblock_is_found_in_its_copy(m: Mounted) -> None:
    corrupt(m, fmt.SUPERBLOCK_AT, 40)
    assert codes(m) == {"superblock"}
    m.mount()  # mounting works from the copy
    m.run(m.fs.destroy())
    repaired(m)


@pytest.mark.slow
def test_a_copy_of_the_superblock_with_too_many_journals_prevents_no_repair(m: Mounted) -> None:
    right = m.volume.superblock
    m.mount()
    fill(m, "ballast")
    m.run(m.fs.destroy())
    m.disk.content[right.copy_1 * BLOCK :] = replace(right, journals=32).image(right.copy_1)
    assert m.check(repair=True).repaired
    assert m.check().clean
    m.mount()
    assert m.volume.superblock.journals == right.journals


def test_without_any_superblock_it_is_refused(m: Mounted) -> None:
    corrupt(m, fmt.SUPERBLOCK_AT, 40)
    corrupt(m, 8191, 40)
    assert codes(m) == {"superblock", "superblock copy"}
    corrupt(m, m.volume.superblock.copy_2, 40)
    with pytest.raises(MountRefused, match="no superblock found"):
        m.check()


@pytest.mark.slow
def test_no_node_can_mount_during_a_repair(m: Mounted) -> None:
    """Otherwise the repair marks the blocks of files that this node writes as free."""
    corrupt(m, block_of(m, "d"))
    before = bytes(m.disk.content)
    log = m.disk.log = []
    m.check()
    assert {kind for kind, _, _ in log} == {"flush"}
    log.clear()
    m.check(repair=True)
    m.disk.log = None
    after = bytes(m.disk.content)
    writes = [(offset, data) for kind, offset, data in log if kind == "write"]
    assert [(kind, offset // BLOCK) for kind, offset, _ in log[1:3]] == [("write", fmt.SUPERBLOCK_AT), ("flush", 0)]
    m.disk.content[:] = before
    for offset, data in writes[:-1]:
        m.disk.content[offset : offset + len(data)] = data
        with pytest.raises(MountRefused, match="fsck --repair"):
            m.mount()
    assert "superblock" in codes(m)
    repaired(m)
    m.disk.content[:] = after
    m.unmount_clean()


def test_a_repair_that_fails_leaves_the_filesystem_accessible(m: Mounted) -> None:
    """Otherwise a disk with one bad sector keeps everything else from its owner."""
    sub = block_of(m, "d/sub")
    rewrite(m, sub, lambda block: block.__setitem__(fmt.HEADER_SIZE + 96, 1))  # another parent
    m.disk.fail_writes = lambda offset: offset == sub * BLOCK
    with pytest.raises(OSError, match="planted"):
        m.check(repair=True)
    m.disk.fail_writes = None
    m.mount()
    assert m.read("big") == b"b" * 300_000
    m.run(m.fs.destroy())
    repaired(m)


def test_a_wrong_bitmap_and_its_counts(m: Mounted) -> None:
    big = block_of(m, "big")
    rgrp = next(17 + 1025 * index for index in range(8) if 17 + 1025 * index < big <= 17 + 1025 * (index + 1))

    def leak(block: bytearray) -> None:
        block[fmt.BITMAP_AT + 200] = 0x55
        block[fmt.BITMAP_AT + (big - rgrp - 1) // 4] = 0

    rewrite(m, rgrp, leak)
    assert codes(m) == {"resource group"}
    repaired(m)


def test_a_lost_bitmap_is_built_again(m: Mounted) -> None:
    corrupt(m, 17, 40)
    assert "resource group" in codes(m)
    repaired(m)


def test_a_damaged_file_costs_that_file_only(m: Mounted) -> None:
    m.ruin(block_of(m, "d/sub/small"))
    m.mount()
    with pytest.raises(OSError, match="checksum"):
        m.stat("d/sub/small")
    assert m.read("big") == b"b" * 300_000
    assert m.fs.statistics()["damaged"] == 1
    m.run(m.fs.destroy())
    assert [finding.path for finding in m.check().findings if finding.code == "inode"] == ["/d/sub/small"]
    repaired(m)
    m.mount()
    assert m.ls("d/sub") == []


@pytest.mark.slow
def test_children_of_a_lost_directory_come_to_lost_and_found(m: Mounted) -> None:
    small = block_of(m, "d/sub/small")
    d = block_of(m, "d")
    for number in (*loaded(m, d).directory.pointers, d):
        m.ruin(number)
    assert "orphan" in codes(m)
    repaired(m)
    m.mount()
    names = m.ls("lost+found")
    assert len(names) == 151  # the files, and the directory with its content
    assert m.stat("lost+found").mode == 0o40700
    sub = next(name for name in names if m.stat(f"lost+found/{name}").mode & 0o40000)
    assert m.volume.kernel.number_of(m.ino(f"lost+found/{sub}/small")) == small
    assert m.read("big") == b"b" * 300_000
    assert m.stat("big").nlink == 1


@pytest.mark.slow
@pytest.mark.parametrize("damaged", ["dinode", "leaf", "type"])
def test_a_damaged_root_directory_costs_no_file(m: Mounted, damaged: str) -> None:
    """The root must stay in use, because the files that lose their names get new ones below it."""
    m.mount()
    contents = {b"%d" % number * 2000 for number in range(100, 250)}
    for content in contents:
        m.write("r" + content[:3].decode(), content)
    root = m.volume.superblock.root
    m.run(m.fs.destroy())
    formal = loaded(m, root).formal
    if damaged == "dinode":
        m.ruin(root)
    elif damaged == "leaf":
        m.ruin(loaded(m, root).directory.pointers[0])
    else:
        rewrite(m, root, lambda block: block.__setitem__(fmt.HEADER_SIZE + 9, 0x81))  # a regular file
    assert not m.check().repaired
    assert m.check(repair=True).repaired
    assert not codes(m)
    assert loaded(m, root).formal == formal
    m.mount()
    names = [name for name in m.ls("/") if name[0] == "r"]
    if damaged == "leaf":  # Otherwise the leaves that the scan finds have all names.
        names += [f"lost+found/{name}" for name in m.ls("lost+found") if m.stat(f"lost+found/{name}").size == 6000]
    assert {m.read(name) for name in names} == contents
    m.unmount_clean()


@pytest.mark.slow
def test_a_damaged_leaf_costs_only_the_names_in_it(m: Mounted) -> None:
    d = block_of(m, "d")
    m.ruin(loaded(m, d).directory.pointers[0])
    assert {"lost data", "orphan"} <= codes(m)
    assert m.check(repair=True).repaired
    m.mount()
    kept, found = m.ls("d"), m.ls("lost+found")
    assert len(kept) > 50
    assert len(found) > 50
    assert len(kept) + len(found) + ("again" not in kept) == 152  # "again" has another name
    for number in range(150, 400):
        m.touch(f"d/f{number}")
    assert len(m.ls("d")) == len(kept) + 250
    m.unmount_clean()


def test_a_leaf_in_a_block_of_a_file_leaves_this_block_to_the_file(m: Mounted) -> None:
    """After a block was given out twice, the data of the file may be all that is left in it."""
    d, big = block_of(m, "d"), block_of(m, "big")
    data = loaded(m, big).extents.root.places[0]
    rewrite(m, d, lambda block: fmt.LOG_REVOKE.pack_into(block, fmt.PAYLOAD_AT, data))
    assert m.check(repair=True).repaired
    assert not codes(m)
    m.mount()
    assert m.read("big") == b"b" * 300_000
    assert len(m.ls("d")) > 50


def test_no_leaf_is_replaced_in_a_block_that_only_the_bitmap_calls_free(m: Mounted) -> None:
    m.mount()
    m.write("d/data", b"d" * 300_000)
    m.run(m.fs.destroy())
    data = loaded(m, block_of(m, "d/data")).extents.root.places[0]
    corrupt(m, loaded(m, block_of(m, "d")).directory.pointers[0])
    for rgrp in range(17, 8000, 1025):

        def only_data_is_free(block: bytearray, rgrp: int = rgrp) -> None:
            at = fmt.BITMAP_AT + (data - rgrp - 1) // 4 + 1
            block[fmt.BITMAP_AT :] = block[fmt.BITMAP_AT :].replace(b"\0", b"\x55")
            if rgrp < data <= rgrp + 1024:
                block[at] = 0

        rewrite(m, rgrp, only_data_is_free)
    assert m.check(repair=True).repaired
    assert not codes(m)
    m.mount()
    assert m.read("d/data") == b"d" * 300_000


@pytest.mark.slow
@pytest.mark.parametrize("damaged", [0, 1, 10])
def test_a_damaged_table_block_costs_no_name(m: Mounted, damaged: int) -> None:
    """The hashes of the long names begin alike, so the table becomes large. The leaf with the upper half of all hashes
    belongs to half of the table blocks."""
    long = (name for number in range(1 << 20) if fmt.name_hash((name := f"{number:0240}").encode()) < 1 << 22)
    names = {*islice(long, 17), *(f"short{number}" for number in range(50))}
    m.mount()
    m.mkdir("wide")
    for name in sorted(names):
        m.touch(f"wide/{name}")
    wide = m.volume.kernel.number_of(m.ino("wide"))
    m.run(m.fs.destroy())
    tables = loaded(m, wide).directory.tables
    assert len(tables) == 16
    m.ruin(tables[damaged].number)
    assert "lost data" in codes(m)
    assert m.check(repair=True).repaired
    m.mount()
    assert set(m.ls("wide")) == names
    m.unmount_clean()


@pytest.mark.slow
def test_a_damaged_extent_node_leaves_a_hole(m: Mounted) -> None:
    m.mount()
    m.touch("image")
    _, handle = m.open("image")
    for number in range(0, 1000, 2):
        m.put(handle, number * BLOCK, b"%04d" % number * 1024)
    m.close(handle)
    image = m.volume.kernel.number_of(m.ino("image"))
    m.run(m.fs.destroy())
    root = loaded(m, image).extents.root
    first, end = root.starts[1:3]
    m.ruin(root.children[1].number)
    assert "lost data" in codes(m)
    report = m.check(repair=True)
    assert report.repaired
    assert (report.findings[0].path, report.findings[0].lost) == ("/image", (first * BLOCK, end * BLOCK))
    m.mount()
    content = m.read("image")
    assert len(content) == 999 * BLOCK
    for number in range(0, 1000, 2):
        expected = bytes(BLOCK) if first <= number < end else b"%04d" % number * 1024
        assert content[number * BLOCK : (number + 1) * BLOCK] == expected
    m.write("image", b"new" * BLOCK * 100, first * BLOCK)
    m.unmount_clean()


def test_wrong_link_counts_and_parents(m: Mounted) -> None:
    def links(block: bytearray) -> None:
        block[fmt.HEADER_SIZE + 20] += 3

    def parent(block: bytearray) -> None:
        block[fmt.HEADER_SIZE + 96] ^= 1

    rewrite(m, block_of(m, "big"), links)
    rewrite(m, block_of(m, "d/sub"), parent)
    assert codes(m) == {"links", "parent"}
    repaired(m)


@pytest.mark.slow
def test_two_files_with_the_same_blocks_are_named_and_divided(m: Mounted) -> None:
    big, small = block_of(m, "big"), block_of(m, "d/f7")
    content = bytes(m.disk.content[big * BLOCK : (big + 1) * BLOCK])

    def steal(block: bytearray) -> None:
        formal = block[32:40]
        block[:] = content
        block[32:40] = formal

    rewrite(m, small, steal)
    first, second = (f"/lost+found/#{number}" for number in (big, small))  # Nothing shows whose data it is.
    findings = m.check().findings
    assert {each.path for each in findings if each.code == "double"} == {first, second}
    assert {each.path for each in findings if each.code == "doubtful"} == {first, second, "/big", "/d/again", "/d/f7"}
    repaired(m)
    m.mount()
    m.write(second, b"x" * 300_000)
    assert m.read(first) == b"b" * 300_000


def test_wrong_totals(m: Mounted) -> None:
    m.mount()
    statfs = m.volume.system[b"statfs"][1]
    m.run(m.fs.destroy())

    def more(block: bytearray) -> None:
        block[fmt.PAYLOAD_AT + 8] ^= 1

    rewrite(m, statfs, more)
    assert codes(m) == {"statfs"}
    repaired(m)


def test_a_damaged_journal_is_discarded_by_repair_only(m: Mounted) -> None:
    m.mount()
    ring = m.volume.journal.ring
    m.run(m.fs.destroy())
    for position in range(ring.blocks):
        number = ring.address(position)
        m.disk.content[number * BLOCK : (number + 1) * BLOCK] = bytes(BLOCK)
    with pytest.raises(Exception, match="fsck"):
        m.mount()
    assert codes(m) == {"journal"}
    repaired(m)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["statfs", "inum", "quota", "statfs_change0", "inum_range0", "quota_change1"])
def test_a_system_file_that_cannot_be_read_is_made_anew(m: Mounted, name: str) -> None:
    """If a repair removed its name, no node could mount any more."""
    m.mount()
    before = m.run(m.fs.statfs()).blocks_free
    m.run(m.fs.destroy())
    corrupt(m, m.volume.system[name.encode()][1])
    assert "system file" in codes(m)
    repaired(m)
    m.mount()
    assert m.run(m.fs.statfs()).blocks_free == before - 1
    for number in range(5):
        m.touch(f"more{number}")
    m.unmount_clean()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["master", "rindex", "journal0", "journal1", "the rindex itself"])
def test_a_system_block_that_never_changes_is_made_anew(m: Mounted, name: str) -> None:
    """No node can mount with one of them damaged. The repair also keeps the changes in the journal."""
    m.mount()
    m.touch("new")
    m.sync()
    m.world.abandon()
    numbers = {name.decode(): number for name, (_, number) in m.volume.system.items()} | {
        "master": m.volume.superblock.master
    }
    if name in numbers:
        corrupt(m, numbers[name])
    else:
        corrupt(
            m,
            m.run(read_system_inode(m.volume.device, m.volume.superblock, numbers["rindex"])).extents.root.places[0],
        )
    with pytest.raises((MountRefused, JournalDamaged), match="fsck"):
        m.mount()
    with suppress(MountRefused):
        assert "system file" in codes(m)
    repaired(m)
    m.mount()
    assert "new" in m.ls("/")


def test_formal_numbers_in_use_are_not_given_out_again(m: Mounted) -> None:
    def back(block: bytearray) -> None:
        fmt.INUM_RANGE.pack_into(block, fmt.PAYLOAD_AT, 100, m.fs.creation.next_formal)

    rewrite(m, m.volume.system[b"inum_range0"][1], back)
    assert codes(m) == {"inum"}
    repaired(m)


@pytest.mark.slow
def test_no_power_loss_while_a_journal_is_discarded_brings_its_beginning_back(m: Mounted) -> None:
    """Otherwise a replay would overwrite later changes of other nodes."""
    m.mount()
    journal, uuid = m.volume.journal, m.volume.superblock.uuid
    damaged = 0
    for number in range(4):
        m.touch(f"new{number}")
        m.sync()
        damaged = damaged or journal.position
    m.world.abandon()
    corrupt(m, journal.ring.address(damaged + 1))
    before = bytes(m.disk.content)
    log = m.disk.log = []
    m.check(repair=True)
    behind = range(journal.ring.address(damaged), journal.ring.address(journal.ring.blocks - 1) + 1)
    device = Device(m.world, m.disk)  # type: ignore[arg-type]
    for cut in range(len(log)):
        flushed = max((covered for kind, covered, _ in log[:cut] if kind == "flush"), default=0)
        m.disk.content[:] = before
        for index, (kind, offset, data) in enumerate(log[:cut]):
            if kind == "write" and (index < flushed or offset // BLOCK in behind):
                m.disk.content[offset : offset + len(data)] = data
        with suppress(JournalDamaged):
            assert m.run(scan(device, journal.ring, 0, uuid)).clean


def test_an_unclean_journal_is_replayed_by_repair(m: Mounted) -> None:
    m.mount()
    m.touch("new")
    m.sync()
    m.world.abandon()
    assert "journal" in codes(m)
    assert m.check(repair=True).journals_replayed == [0]
    m.mount()
    assert "new" in m.ls("/")
    m.unmount_clean()


@pytest.mark.slow
def test_a_check_sees_what_a_replay_would_make_of_a_checkpoint_cut_short(m: Mounted) -> None:
    """Else half the directory counts as lost, though nothing is."""
    m.mount()
    m.write("grown", b"g" * 100_000)
    for number in range(0, 150, 2):
        m.rm(f"d/f{number}")
    m.sync()
    content = bytes(m.disk.content)
    m.world.spawn(m.volume.journal.checkpoint(), "checkpoint")
    while m.disk.content == content:
        m.world.step()
    m.world.abandon()
    assert codes(m) == {"journal"}
    repaired(m)


@pytest.mark.slow
def test_a_damaged_header_of_an_empty_group_is_written_anew(m: Mounted) -> None:
    empty = [rgrp.number for rgrp in m.volume.rgrps if rgrp.number > block_of(m, "big")][-1]
    corrupt(m, empty)
    assert codes(m) == {"resource group"}
    repaired(m)
    assert not codes(m)
