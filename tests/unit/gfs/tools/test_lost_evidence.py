"""An intact file comes back although the journals and the bitmaps that show it are damaged too (GFS-106)."""

from itertools import product

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE
from corral.gfs.disk import extent
from corral.gfs.disk import format as fmt
from corral.gfs.tools.fsck.check import check
from tests.support.gfs.aged import contents, fallocate, fill, owned
from tests.support.gfs.mounted import ME, Mounted
from tests.support.gfs.world import BLOCK
from tests.support.gfs.wrecks import metadata_by_kind, opened

CONTENT = b"intact" * 2000


def number_of(m: Mounted, path: str) -> int:
    return m.volume.kernel.number_of(m.ino(path))


def saved(m: Mounted, *numbers: int) -> dict[int, bytes]:
    return {number: bytes(m.disk.content[number * BLOCK : (number + 1) * BLOCK]) for number in numbers}


def log_headers(m: Mounted) -> set[int]:
    return set(metadata_by_kind(m.disk.content)[fmt.LOG_HEADER])


def repaired(m: Mounted, damage: dict[int, bytes]) -> dict[str, bytes | None]:
    for number, block in damage.items():
        m.disk.content[number * BLOCK : (number + 1) * BLOCK] = block
    assert m.check(repair=True).repaired
    m.mount()
    files = {path: content for path, (_, content) in contents(m).items()}
    m.unmount_clean()
    return files


def test_a_header_before_a_gap_in_the_journal_puts_its_group_in_doubt() -> None:
    m = Mounted(4096)
    old, earlier = saved(m, m.volume.root, *(each.number for each in m.volume.rgrps)), log_headers(m)
    m.write("file", CONTENT)
    m.sync()
    gap = dict.fromkeys(log_headers(m) - earlier, fmt.ZERO_BLOCK)
    m.run(m.fs.destroy())
    for number in (m.volume.root, m.volume.system[b"statfs"][1]):
        m.ruin(number)
    assert CONTENT in repaired(m, old | gap).values()


def torn_journal(m: Mounted) -> dict[int, bytes]:
    """Returns the damage that takes the first journal back to its present state, with a hole in its first commit."""
    m.write("last", b"")
    m.sync()
    ring = m.volume.journal.ring
    descriptor = min(metadata_by_kind(m.disk.content)[fmt.LOG_DESCRIPTOR])
    return saved(m, *map(ring.address, range(ring.blocks))) | {descriptor: fmt.ZERO_BLOCK}


def test_a_bitmap_from_a_damaged_journal_takes_no_name_from_a_later_file() -> None:
    m = Mounted(4096)
    m.touch("early")
    m.sync()
    journal = torn_journal(m)
    m.write("file", CONTENT)
    lost = [m.volume.rgrp_of(number_of(m, "file")).number, m.volume.system[b"statfs"][1]]
    m.run(m.fs.destroy())
    assert repaired(m, journal | dict.fromkeys(lost, fmt.ZERO_BLOCK)).get("/file") == CONTENT


def test_the_old_image_of_a_lost_dinode_hides_no_later_file() -> None:
    m = Mounted(4096)
    m.touch("shrunk")
    m.sync()
    fallocate(m, "shrunk", 0, 3400, 0)
    journal, lost = torn_journal(m), [m.volume.root, number_of(m, "shrunk")]
    m.truncate("shrunk", 0)
    m.remount()
    m.mkdir("d")
    m.write("d/file", CONTENT)
    m.run(m.fs.destroy())
    assert CONTENT in repaired(m, journal | dict.fromkeys(lost, fmt.ZERO_BLOCK)).values()


@pytest.mark.slow
@pytest.mark.parametrize("witness", ["fsid", "bitmap", "journal"])
def test_a_file_that_has_lost_a_write_hides_no_later_dinode(witness: str) -> None:
    m = Mounted(4096)
    m.touch("log")
    m.mkdir("d")
    m.write("shrunk", bytes(200 * BLOCK))
    fill(m, "ballast")
    m.remount()
    damage = saved(m, number_of(m, "shrunk")) | {number_of(m, "d"): fmt.ZERO_BLOCK}
    m.truncate("shrunk", 0)
    forget(m)
    m.remount()
    m.volume.journal.fsid *= witness == "fsid"
    m.write("d/file", CONTENT)
    if witness != "journal":
        forget(m)
    if witness != "bitmap":
        damage[m.volume.system[b"statfs"][1]] = fmt.ZERO_BLOCK
    m.run(m.fs.destroy())
    assert CONTENT in repaired(m, damage).values()


def test_a_newer_header_shows_that_a_journal_has_lost_its_end() -> None:
    """All dinodes of the journal that could show it are lost."""
    m = Mounted(4096)
    m.touch("file")
    m.remount()
    m.write("early", b"e" * 9000)
    m.sync()
    first = min(log_headers(m))
    journal = saved(m, *range(first, first + 256))
    m.write("file", CONTENT)
    lost = [m.volume.system[name][1] for name in (b"statfs", b"statfs_change0", b"inum_range0")]
    m.run(m.fs.destroy())
    assert repaired(m, journal | dict.fromkeys(lost, fmt.ZERO_BLOCK)).get("/file") == CONTENT


def test_a_name_in_a_found_directory_contradicts_a_bitmap_if_the_totals_are_lost() -> None:
    m = Mounted(4096)
    root = saved(m, m.volume.root)
    m.mkdir("d")
    m.remount()
    old, directory = saved(m, *(each.number for each in m.volume.rgrps)), number_of(m, "d")
    m.write("d/file", b"small")
    m.run(m.fs.destroy())
    for number in (m.volume.root, m.volume.system[b"statfs"][1], *old):
        m.ruin(number)
    assert repaired(m, old | root).get(f"/lost+found/#{directory}/file") == b"small"


@pytest.mark.slow
@pytest.mark.parametrize("commits", [1, 45, 70])
@pytest.mark.parametrize("lost", ["dinode", "node"])
def test_an_added_journal_is_replayed_without_its_extents(lost: str, commits: int) -> None:
    """No two blocks of the journal are neighbours, and 70 commits go around its end."""
    m = Mounted(4096)
    fill(m, "ballast")
    for index in range(700):
        fallocate(m, "ballast", 2 * index, 1, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    m.remount()
    slot = m.run(m.fs.add_journals(1)) - 1
    m.run(m.fs.destroy())
    m.mount(slot)
    for index in range(commits):
        m.write(f"file{index}", CONTENT[:5000])
        m.sync()
    crashed, dinode = saved(m, *range(4096)), m.volume.system[b"journal%d" % slot][1]
    m.run(m.fs.destroy())
    number = dinode if lost == "dinode" else min(owned(m.disk.content, dinode))
    assert number in metadata_by_kind(m.disk.content)[fmt.DINODE if lost == "dinode" else fmt.EXTENT_NODE]
    files = repaired(m, crashed | {number: fmt.ZERO_BLOCK})
    assert [index for index in range(commits) if files.get(f"/file{index}") != CONTENT[:5000]] == []


@pytest.mark.slow
def test_the_search_for_a_journal_takes_no_image_from_the_data_between_its_blocks() -> None:
    m = Mounted(4096)
    m.write("file", b"right")
    fill(m, "ballast")
    m.remount()
    number = number_of(m, "file")
    forged = fmt.seal(bytearray(saved(m, number)[number].replace(b"right", b"wrong")), fmt.DINODE, number, 99)
    m.write("ballast", forged * 1400)
    for index in range(700):
        fallocate(m, "ballast", 2 * index, 1, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    m.remount()
    slot = m.run(m.fs.add_journals(1)) - 1
    m.run(m.fs.destroy())
    m.mount(slot)
    for index in range(3):
        m.touch(f"later{index}")
        m.sync()
    crashed = saved(m, *range(4096))
    lost = [m.volume.system[b"journal%d" % slot][1], *metadata_by_kind(m.disk.content)[fmt.LOG_DESCRIPTOR]]
    m.run(m.fs.destroy())
    assert repaired(m, crashed | dict.fromkeys(lost, fmt.ZERO_BLOCK))["/file"] == b"right"


def forget(m: Mounted) -> None:
    """Overwrites the old commits in the journal."""
    for index in range(100):
        m.write("log", b"%d" % index)
        m.sync()


def test_no_bitmap_is_trusted_if_the_totals_and_a_directory_are_lost() -> None:
    m = Mounted(4096)
    m.touch("log")
    m.remount()
    old = saved(m, *(each.number for each in m.volume.rgrps))
    m.write("file", CONTENT)
    forget(m)
    m.run(m.fs.destroy())
    lost = dict.fromkeys([m.volume.root, m.volume.system[b"statfs"][1]], fmt.ZERO_BLOCK)
    assert CONTENT in repaired(m, old | lost).values()


def test_a_dinode_that_the_totals_count_is_searched_beyond_the_damaged_group() -> None:
    m = Mounted(4096)
    m.touch("log")
    m.remount()
    first, *_, last = (each.number for each in m.volume.rgrps)
    old = saved(m, first)
    m.write("file", CONTENT)
    forget(m)
    m.run(m.fs.destroy())
    assert CONTENT in repaired(m, old | dict.fromkeys([m.volume.root, last], fmt.ZERO_BLOCK)).values()


def test_a_header_in_a_damaged_old_commit_shows_that_the_bitmap_is_outdated() -> None:
    m = Mounted(4096)
    old, earlier = saved(m, *(each.number for each in m.volume.rgrps)), log_headers(m)
    m.write("file", CONTENT)
    m.sync()
    lost = [m.volume.system[b"statfs"][1], *(header + 1 for header in log_headers(m) - earlier)]
    m.run(m.fs.destroy())
    assert repaired(m, old | dict.fromkeys(lost, fmt.ZERO_BLOCK)).get("/file") == CONTENT


@pytest.mark.slow
@pytest.mark.parametrize("has_bitmap", [True, False])
def test_the_image_of_a_removed_dinode_takes_nothing_from_the_file_in_its_block(has_bitmap: bool) -> None:
    m = Mounted(4096)
    m.mkdir("d")
    m.sync()
    for index in range(20):
        m.touch(f"d/removed{index}")
    journal, lost = torn_journal(m), number_of(m, "d")
    for index in range(20):
        m.rm(f"d/removed{index}")
    m.remount()
    fill(m, "file")
    content = m.read("file")
    m.run(m.fs.destroy())
    if not has_bitmap:
        journal[m.volume.rgrp_of(lost).number] = fmt.ZERO_BLOCK
    assert repaired(m, journal | {lost: fmt.ZERO_BLOCK}).get("/file") == content


@pytest.mark.slow
def test_a_journal_that_a_repair_has_replaced_is_not_replayed_again() -> None:
    m = Mounted(4096)
    slot = m.run(m.fs.add_journals(1)) - 1
    m.run(m.fs.destroy())
    m.mount(slot)
    forget(m)
    crashed, lost = saved(m, *range(4096)), {m.volume.system[b"journal%d" % slot][1]: fmt.ZERO_BLOCK}
    m.run(m.fs.destroy())
    assert repaired(m, crashed | lost) == {"/log": b"99"}
    m.mount()
    m.mv("log", "later")
    m.write("later", b"new")
    m.run(m.fs.destroy())
    assert repaired(m, lost | {each.number: fmt.ZERO_BLOCK for each in m.volume.rgrps}) == {"/later": b"new"}


@pytest.mark.interpreted
def test_lost_attributes_do_not_count_as_a_missing_part_of_a_high_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extent, "ROOT_ITEMS", 3)
    monkeypatch.setattr(extent, "NODE_ITEMS", 4)
    m = Mounted(4096)
    journal = torn_journal(m)
    for block in range(0, 60, 2):
        m.write("file", b"x", block * BLOCK)
    m.run(m.fs.setxattr(m.ino("file"), b"user.note", bytes(6000), 0, ME))
    content, lost = m.read("file"), m.volume.inodes.by_number[number_of(m, "file")].xattr
    m.run(m.fs.destroy())
    assert repaired(m, journal | {lost: fmt.ZERO_BLOCK}).get("/file") == content


@pytest.mark.interpreted
def test_the_leaves_below_a_lost_node_are_searched_beyond_the_damaged_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extent, "ROOT_ITEMS", 3)
    monkeypatch.setattr(extent, "NODE_ITEMS", 4)
    m = Mounted(4096)
    m.touch("log")
    m.touch("file")
    m.remount()
    first, *_, last = (each.number for each in m.volume.rgrps)
    old, number = saved(m, first), number_of(m, "file")
    for block in range(0, 40, 2):
        m.write("file", b"x", block * BLOCK)
    content = m.read("file")
    forget(m)
    m.run(m.fs.destroy())
    lost = dict.fromkeys([last, *owned(m.disk.content, number)], fmt.ZERO_BLOCK)
    assert content in repaired(m, old | lost).values()


@pytest.mark.slow
def test_a_dinode_that_only_a_damaged_journal_has_is_in_doubt() -> None:
    """The next owner of its blocks is lost, so no file contradicts it."""
    m = Mounted(4096)
    m.touch("next")
    m.write("room", bytes(100 * BLOCK))
    fill(m, "ballast")
    m.truncate("room", 0)
    m.remount()
    m.touch("shrunk")
    m.sync()
    m.write("shrunk", bytes(60 * BLOCK))
    journal, lost = torn_journal(m), [number_of(m, "shrunk"), number_of(m, "next")]
    m.truncate("shrunk", 0)
    m.remount()
    m.write("next", b"B" * 80 * BLOCK)
    m.run(m.fs.destroy())
    files = repaired(m, journal | dict.fromkeys(lost, fmt.ZERO_BLOCK))
    assert [path for path in files if b"B" in (files[path] or b"")] == [f"/lost+found/#{lost[0]}"], "GFS-144"


def test_a_lost_write_that_changes_no_total_hides_no_file() -> None:
    """Only the blocks without an owner show that the result of the narrow search is incomplete."""
    m = Mounted(4096)
    m.touch("log")
    m.write("removed", CONTENT)
    m.remount()
    old, lost = saved(m, *(each.number for each in m.volume.rgrps)), [m.volume.root, number_of(m, "removed")]
    m.write("file", CONTENT.upper())
    m.rm("removed")
    forget(m)
    m.run(m.fs.destroy())
    assert CONTENT.upper() in repaired(m, old | dict.fromkeys(lost, fmt.ZERO_BLOCK)).values()


def test_a_wide_search_gives_no_old_name_to_a_removed_file() -> None:
    m = Mounted(4096)
    m.write("removed", b"small")
    m.touch("log")
    m.run(m.fs.destroy())
    m.mount(1)
    m.rm("removed")
    forget(m)
    m.run(m.fs.destroy())
    files = repaired(m, dict.fromkeys([m.volume.root, m.volume.system[b"statfs"][1]], fmt.ZERO_BLOCK))
    assert [path for path in files if not path.startswith("/lost+found")] == ["/log"]


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("kind", [fmt.DINODE, fmt.LEAF, fmt.EXTENT_NODE, fmt.RGRP])
def test_one_destroyed_block_needs_no_wide_search(kind: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor does a dinode of a user together with the header of a group."""
    monkeypatch.setattr(extent, "ROOT_ITEMS", 3)
    monkeypatch.setattr(extent, "NODE_ITEMS", 4)
    m, stages = Mounted(4096), set()
    m.mkdir("d")
    for block in range(0, 40, 2):
        m.write("d/file", b"x", block * BLOCK)
        m.link("d/file", f"d/{block:0200}")
    forget(m)
    dinodes = [number_of(m, path) for path in ("/", "d", "d/file")]
    m.run(m.fs.destroy())
    blocks = metadata_by_kind(m.disk.content)
    pairs = product(dinodes, blocks[kind]) if kind == fmt.RGRP else ()
    for lost in [*zip(blocks[kind]), *pairs]:
        damaged = opened(m.disk.content)
        for number in lost:
            damaged.ruin(number)
        damaged.run(check(damaged.world, damaged.disk, progress=lambda stage, *_: stages.add(stage)))
        assert "all blocks" not in stages, lost
