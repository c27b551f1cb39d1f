"""A repair gives no file the data of another one (GFS-144), and hides no loss (GFS-145)."""

from errno import EIO
from random import Random

import pytest

from corral.gfs.disk import extent
from corral.gfs.disk import format as fmt
from corral.gfs.tools import mkfs
from corral.gfs.tools.fsck import lostfound
from corral.gfs.tools.fsck.findings import Findings
from tests.support.gfs import wrecks
from tests.support.gfs.aged import Life, contents, fallocate, fill, finish, owned, share, unmarked_nodes
from tests.support.gfs.lun import Lun, named
from tests.support.gfs.mounted import fails
from tests.support.gfs.world import BLOCK
from tests.support.plants.beside import caught_by


def replace_image(m: Lun) -> int:
    """Removes the image "former", and makes "new" in the block of its dinode."""
    number = m.number("former")
    m.rm("former")
    m.remount()
    assert m.thin("new", b"B", 170) == number
    return number


@pytest.mark.slow
@pytest.mark.parametrize("is_in_journal", [True, False])
def test_the_leaves_of_a_removed_image_stay_out_of_the_next_one(is_in_journal: bool) -> None:
    m = Lun()
    m.thin("former", b"A", 600)
    number = replace_image(m)
    content = m.read("new")
    if not is_in_journal:
        m.forget()
    _, files = m.repaired(dict.fromkeys([number, *(each.number for each in m.volume.rgrps)], fmt.ZERO_BLOCK))
    assert files["/new" if is_in_journal else f"/lost+found/#{number}"] == content


@pytest.mark.parametrize("is_released", [False, pytest.param(True, marks=pytest.mark.interpreted)])
def test_only_leaves_with_its_formal_number_bring_a_file_back_under_its_name(is_released: bool) -> None:
    m = Lun()
    with unmarked_nodes(is_released):
        number = m.thin("image", b"A", 170)
    content, place = m.read("image"), f"/lost+found/#{number}" if is_released else "/image"
    m.forget()
    report, files = m.repaired({number: fmt.ZERO_BLOCK})
    assert files == {"/log": b"29", place: content}
    assert "no owner" not in {each.code for each in report.findings}
    assert named(report, "doubtful") == ({"/image", place} if is_released else set())


def test_a_mount_refuses_the_leaf_of_a_removed_image() -> None:
    m = Lun()
    m.thin("former", b"A", 170)
    old = m.block(m.leaf("former"))
    replace_image(m)
    m.harm({m.leaf("new"): fmt.seal(bytearray(old), fmt.EXTENT_NODE, m.leaf("new"), 1)})
    m.mount()
    with fails(EIO):
        m.read("new")


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("other", ["living", "removed", "lost"])
@pytest.mark.parametrize("damage", ["lost write", "lost dinode"])
def test_an_old_version_brings_no_data_of_the_next_owner(damage: str, other: str, is_shared: bool) -> None:
    """The journal of the first node keeps the old dinode, and that of the second one forgets the new one."""
    m = Lun()
    m.write("image", b"A" * 20 * BLOCK)
    if is_shared:
        share(m, "image", "snapshot")
        m.truncate("snapshot", 0)
    m.touch("other")
    m.write("room", b"r" * 30 * BLOCK)
    m.move_to(1)
    number, second = m.number("image"), m.number("other")
    blocks = {number: m.block(number) if damage == "lost write" else fmt.ZERO_BLOCK}
    fill(m, "ballast")
    m.trim("image", 1, 19)
    m.write("other", b"B" * 10 * BLOCK)
    m.truncate("room", 0)
    m.sync()
    if is_shared:
        share(m, "other", "copy")
    for name in ["other", *["copy"] * is_shared] if other == "removed" else ():
        m.truncate(name, 0)
        m.rm(name)
    m.forget()
    report, files = m.repaired(blocks | ({second: fmt.ZERO_BLOCK} if other == "lost" else {}))
    assert b"B" not in files.get("/image", b""), "GFS-144"
    assert (files.get("/image") or files[f"/lost+found/#{number}"]).startswith(b"A" * BLOCK)
    assert "/image" in named(report, "doubtful") | named(report, "lost data")
    assert other != "living" or files["/other"] == b"B" * 10 * BLOCK


@pytest.mark.parametrize("extents", [3, 162], ids=["dinode", "leaf"])
@pytest.mark.parametrize("is_in_journal", [True, False])
def test_the_data_behind_a_lost_write_comes_back_or_is_reported(extents: int, is_in_journal: bool) -> None:
    m = Lun()
    number = m.thin("image", b"A", extents)
    place = "/image" if is_in_journal or extents == 3 else f"/lost+found/#{number}"  # Its count shows an old leaf.
    number = number if extents == 3 else m.leaf("image")
    old = m.block(number)
    m.write("image", b"B" * BLOCK, BLOCK)
    content = m.read("image")
    if not is_in_journal:
        m.forget()
    report, files = m.repaired({number: old})
    assert (files[place] == content, report.unnamed) == (is_in_journal, not is_in_journal), "GFS-145"
    assert named(report, "possibly old") == ({"/image"} if is_in_journal else set())


@pytest.mark.parametrize("extents", [30, 162], ids=["dinode", "leaf"])
def test_a_lost_write_that_only_a_journal_shows_comes_back(extents: int) -> None:
    """The first write into reserved space changes no bitmap."""
    m = Lun()
    number, last = m.thin("image", b"A", extents), 2 * extents
    fallocate(m, "image", last, 1)
    m.remount()
    number = number if extents == 30 else m.leaf("image")
    old = m.block(number)
    m.write("image", b"B" * BLOCK, last * BLOCK)
    report, files = m.repaired({number: old})
    assert files["/image"][-1:] == b"B", "GFS-145"
    assert named(report, "possibly old") == {"/image"}


def test_a_commit_of_which_all_writes_are_lost_comes_back() -> None:
    """The dinodes, the bitmap and the totals on the disk agree with each other."""
    m = Lun()
    m.thin("image", b"A", 3)
    kinds = wrecks.metadata_by_kind(m.disk.content)
    old = {number: m.block(number) for number in kinds[fmt.DINODE] + kinds[fmt.RGRP]}
    m.write("image", b"B" * BLOCK, BLOCK)
    m.write("new", b"C")
    content = m.read("image")
    _, files = m.repaired(old)
    assert files == {"/log": b"", "/image": content, "/new": b"C"}, "GFS-145"
    m.unmount_clean()


def pass_block_on(m: Lun, *, is_shared: bool = False) -> tuple[int, bytes]:
    """On the second node, the first block of "image" goes to "other", and "image" gets a new one. Returns the leaf of
    "image", and its content before that."""
    m.thin("image", b"A", 162)
    m.touch("other")
    m.write("room", b"r" * 20 * BLOCK)
    if is_shared:
        share(m, "image", "snapshot")
    m.move_to(1)
    leaf = m.leaf("image")
    old, place = m.block(leaf), m.volume.inodes.known(m.ino("image")).extents.place(0, 1)
    fill(m, "ballast")
    m.truncate("room", 0)
    for name in ["image", *["snapshot"] * is_shared]:
        m.trim(name, 0, 1)
    m.move_to(1)
    m.write("other", b"B" * BLOCK)
    m.sync()
    assert m.block(place) == b"B" * BLOCK
    m.truncate("ballast", 0)
    m.sync()
    m.write("image", b"C" * BLOCK)
    m.forget()
    return leaf, old


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
def test_a_late_change_of_a_file_does_not_confirm_its_leaves(is_shared: bool) -> None:
    m = Lun()
    leaf, old = pass_block_on(m, is_shared=is_shared)
    other = "/other" if is_shared else f"/lost+found/#{m.number('other')}"  # Only a family shows which is outdated.
    _, files = m.repaired({leaf: old})
    assert "/image" not in set(files), "GFS-144"
    assert files[other] == b"B" * BLOCK


def test_a_block_that_an_old_version_has_freed_and_reserved_again_is_not_trusted() -> None:
    m = Lun()
    m.write("image", b"A" * 20 * BLOCK)
    m.touch("other")
    m.move_to(1)
    fill(m, "ballast")
    m.trim("image", 1, 19)
    m.write("other", b"B" * 10 * BLOCK)
    m.sync()
    m.truncate("other", 0)
    m.move_to(1)
    fallocate(m, "image", 1, 10)
    m.truncate("ballast", 0)
    m.forget()
    _, files = m.repaired({(number := m.number("image")): fmt.ZERO_BLOCK})
    assert [path for path, content in files.items() if b"B" * BLOCK in content] == [f"/lost+found/#{number}"], "GFS-144"


def test_all_clones_of_a_block_with_too_many_references_are_named() -> None:
    m = Lun()
    m.write("first", b"A" * 32 * BLOCK)
    share(m, "first", "second")
    m.remount()
    old = m.block(number := m.number("second"))
    m.write("second", b"B" * 16 * BLOCK)
    m.forget()
    assert named(m.repaired({number: old})[0], "possibly old") == {"/first", "/second"}


@pytest.mark.slow
def test_an_old_leaf_with_a_higher_generation_changes_no_sound_file() -> None:
    """A leaf that is freed and allocated again begins with generation 1."""
    m = Lun()
    leaf, other = pass_block_on(m)[0], m.number("other")
    again = fmt.seal(bytearray(m.block(leaf)), fmt.EXTENT_NODE, leaf, 0, m.volume.superblock.fsid)
    _, files = m.repaired({leaf: again, other: fmt.ZERO_BLOCK})
    assert files["/image"][:1] == b"C", "GFS-103"


def test_the_loss_of_another_group_does_not_excuse_freed_blocks() -> None:
    m = Lun()
    number = m.thin("image", b"A", 3)
    old = m.block(number)
    m.trim("image", 0, 1)
    m.forget()
    report, _ = m.repaired({number: old, [*m.volume.rgrps][-1].number: fmt.ZERO_BLOCK})
    assert "/image" in named(report, "doubtful"), "GFS-144"


def test_a_found_file_brings_its_outdated_group_into_the_search() -> None:
    """The loss of another group explains the totals, so only the found file shows the lost write of the bitmap."""
    m = Lun()
    m.touch("old")
    m.remount()
    first, *_, last = (each.number for each in m.volume.rgrps)
    bitmap = m.block(first)
    m.write("old", b"A" * 2 * BLOCK)
    m.write("new", b"B")
    m.forget()
    _, files = m.repaired({first: bitmap, last: fmt.ZERO_BLOCK, m.volume.superblock.root: fmt.ZERO_BLOCK})
    assert b"B" in files.values(), "GFS-106"


@pytest.mark.slow
def test_a_removed_file_that_a_search_finds_takes_no_name_from_a_later_one() -> None:
    m = Lun()
    m.mkdir("guests")
    m.thin("guests/image", b"A", 162)
    old = m.block(removed := m.thin("removed", b"R", 20))
    fill(m, "ballast")
    m.truncate("removed", 0)
    m.remount()
    m.write("guests/image", b"B" * BLOCK, BLOCK)
    m.rm("removed")
    m.truncate("ballast", 0)
    m.forget()
    lost = dict.fromkeys([m.volume.superblock.root, *(each.number for each in m.volume.rgrps)], fmt.ZERO_BLOCK)
    assert any(path.endswith("/image") for path in m.repaired(lost | {removed: old})[1]), "GFS-106"


@pytest.mark.slow
def test_an_image_from_before_a_repair_is_not_taken_for_the_last_one() -> None:
    """A repair writes no journal. The first one moves the extents to a new leaf."""
    m = Lun()
    number, first, second = m.thin("image", b"A", 336), m.leaf("image"), m.leaf("image", 1)
    m.forget()
    m.truncate("image", 700 * BLOCK)
    m.repaired({first: fmt.ZERO_BLOCK})
    _, files = m.repaired(dict.fromkeys([number, second], fmt.ZERO_BLOCK))
    assert files["/image"].count(b"A") == fmt.NODE_ITEMS * BLOCK


def test_a_leaf_that_a_repair_has_built_is_not_taken_for_a_lost_write() -> None:
    """The second repair puts it into the block of the first leaf, of which the journal has an image."""
    m = Lun()
    m.thin("image", b"A", 162)
    m.truncate("image", 340 * BLOCK)
    fallocate(m, "image", 324, 1)
    m.remount()
    m.repaired({(first := m.leaf("image")): fmt.ZERO_BLOCK})
    m.write("image", b"B" * BLOCK, 324 * BLOCK)
    m.sync()
    m.repaired({m.leaf("image"): fmt.ZERO_BLOCK})
    assert m.leaf("image") == first
    assert m.repaired({})[0].findings == [], "GFS-100"


def test_the_journal_of_an_earlier_filesystem_restores_no_file() -> None:
    """Versions up to 0.2.0 write no fsid, and mkfs does not erase the journals."""
    m, numbers = Lun(), set()
    for text in (b"former", b"present"):
        m.run(m.fs.destroy())
        m.run(mkfs.format(m.world, m.disk, cluster="c", name="n", journals=2, journal_blocks=64))
        m.mount()
        m.volume.journal.fsid = 0
        m.write("file", text)
        numbers.add(m.number("file"))
        if text == b"former":
            m.move_to(1)
            m.volume.journal.fsid = 0
            m.write("file", text * 200)
    m.forget()
    (number,) = numbers
    assert "/file" not in m.repaired({number: fmt.ZERO_BLOCK})[1], "GFS-144"


@pytest.mark.parametrize("is_in_journal", [True, False])
def test_a_leaf_of_an_earlier_filesystem_adds_no_name_to_a_table_that_lacks_it(is_in_journal: bool) -> None:
    """It has no fsid, and lies in reserved space whose owner is lost. Its filesystem had the same formal numbers."""
    m = Lun()
    m.mkdir("guests")
    m.write("thick", b"T" * 2 * BLOCK)
    for index in range(20):
        m.touch(f"guests/{index:0200}")
    m.forget()
    m.write("guests/present", b"A")
    m.remount()
    (leaf,) = (at for at in wrecks.metadata_by_kind(m.disk.content)[fmt.LEAF] if b"present" in m.block(at))
    place, former = min(owned(m.disk.content, m.number("thick"))), bytearray(m.block(leaf))
    at = former.index(b"present") - fmt.DIRENT.size
    formal, number, _, *rest = fmt.DIRENT.unpack_from(former, at)
    fmt.DIRENT.pack_into(former, at, formal, number, fmt.name_hash(b"earlier"), *rest)
    stray = fmt.seal(former.replace(b"present", b"earlier"), fmt.LEAF, place, 1)
    if not is_in_journal:
        m.forget()
    _, files = m.repaired({leaf: fmt.ZERO_BLOCK, m.number("thick"): fmt.ZERO_BLOCK, place: stray})
    (path,) = (path for path, content in files.items() if content == b"A")
    assert path.startswith("/guests/present" if is_in_journal else "/lost+found/"), "GFS-144"


@pytest.mark.parametrize("witness", ["journal", "leaf"])
def test_a_removed_file_whose_dinode_had_a_later_file_gets_no_name_back(witness: str) -> None:
    """The later file has lost the write of its dinode, and its name. The second journal has the former name."""
    m = Lun()
    m.mkdir("guests")
    m.remount()
    m.write("guests/former", b"A" * 2 * BLOCK)
    m.move_to(1)
    m.touch("guests/other")
    m.move_to(0)
    old = m.block(number := m.number("guests/former"))
    m.rm("guests/former")
    m.move_to(0)
    m.touch("guests/new")
    m.forget()
    for index in range(2 if witness == "journal" else 162):
        m.write("guests/new", b"B" * BLOCK, 2 * index * BLOCK)
    assert m.number("guests/new") == number
    if witness == "leaf":
        m.forget()
    _, files = m.repaired({number: old, m.number("guests"): fmt.ZERO_BLOCK})
    assert [path for path, content in files.items() if b"B" in content] == [f"/lost+found/#{number}"], "GFS-144"


@pytest.mark.slow
def test_a_node_of_a_lost_file_among_its_data_shows_an_old_version() -> None:
    """The search reads no claimed block, so only the journal leads to that node."""
    m = Lun()
    m.write("image", b"A" * 190 * BLOCK)
    m.touch("other")
    m.write("room", b"r" * 250 * BLOCK)
    fill(m, "ballast")
    m.remount()
    old, had = m.block(number := m.number("image")), owned(m.disk.content, number)
    for name in ("image", "room"):
        m.truncate(name, 0)
    m.forget()
    m.remount()
    other = m.thin("other", b"B", 400)
    assert m.leaf("other") in had
    m.move_to(1)
    m.forget()  # Now no image in the first journal is certainly the last one.
    _, files = m.repaired({number: old, other: fmt.ZERO_BLOCK})
    assert "/image" not in set(files), "GFS-144"


@pytest.mark.slow
def test_a_file_that_lacks_a_node_is_in_doubt_if_commits_are_lost() -> None:
    """These commits have given the node and some data to another file. No bitmap in its place shows that."""
    m = Lun()
    m.thin("image", b"A", 400)
    m.touch("other")
    fill(m, "ballast")
    m.remount()
    ring, leaf, kinds = m.volume.journal.ring, m.leaf("image"), wrecks.metadata_by_kind(m.disk.content)
    old = {at: m.block(at) for kind in (fmt.DINODE, fmt.RGRP, fmt.EXTENT_NODE) for at in kinds[kind]}
    m.trim("image", 0, 600)
    m.write("other", b"B" * 250 * BLOCK)
    m.sync()
    assert m.block(leaf) == b"B" * BLOCK
    old = {at: block for at, block in old.items() if m.block(at) != b"B" * BLOCK}
    _, files = m.repaired(old | dict.fromkeys(map(ring.address, range(ring.blocks)), fmt.ZERO_BLOCK))
    assert not files.get("/image", b"").count(b"B"), "GFS-144"


@pytest.mark.slow
@pytest.mark.parametrize("witness", ["image", "other"])
@pytest.mark.parametrize("extents", [20, 200])
def test_the_remains_of_lost_commits_show_that_a_whole_tree_is_outdated(witness: str, extents: int) -> None:
    """The journal has lost its headers, and has only the images of the old or of the new owner of some blocks."""
    m = Lun(journal_blocks=128)
    m.thin("image", b"A", extents)
    m.thin("other", b"B", extents)
    fill(m, "ballast")
    m.remount()
    ring, kinds = m.volume.journal.ring, wrecks.metadata_by_kind(m.disk.content)
    old = {at: m.block(at) for kind in (fmt.DINODE, fmt.RGRP, fmt.EXTENT_NODE) for at in kinds.get(kind, ())}
    m.trim("image", 0, 36)
    m.write("other", b"B" * 8 * BLOCK, 2 * extents * BLOCK)
    m.sync()
    kept = {m.number(witness), *owned(m.disk.content, m.number(witness))}
    for at in map(ring.address, range(ring.blocks)):
        old[at] = m.block(at) if fmt.HEADER.unpack_from(m.block(at))[3] in kept else fmt.ZERO_BLOCK
    _, files = m.repaired(old)
    assert not files.get("/image", b"").count(b"B"), "GFS-144"
    assert {"/other", "/ballast"} <= files.keys()


def test_a_bitmap_that_a_repair_has_rebuilt_is_newer_than_its_old_commits() -> None:
    """Otherwise it seems outdated, and no longer shows that a file has lost a write."""
    m = Lun()
    for index in range(10):
        m.write("image", b"A" * 2 * BLOCK, 2 * index * BLOCK)
        m.sync()
    m.repaired(dict.fromkeys((each.number for each in m.volume.rgrps), fmt.ZERO_BLOCK))
    m.move_to(1)
    old = {m.number("image"): m.block(m.number("image"))}
    m.trim("image", 0, 20)
    fill(m, "other")
    m.sync()
    m.rm("other")
    m.forget()
    _, files = m.repaired(old)
    assert not files.get("/image", b"").strip(b"A\0"), "GFS-144"


@pytest.mark.slow
@pytest.mark.parametrize("is_in_run", [True, False])
def test_a_journal_shows_that_a_found_dinode_without_the_fsid_is_not_forged(is_in_run: bool) -> None:
    """An outdated file claims its blocks, and neither a name nor a bitmap is left of it."""
    m = Lun(journal_blocks=128)
    m.write("image", b"A" * 40 * BLOCK)
    m.mkdir("d")
    m.touch("d/new")
    fill(m, "ballast")
    m.remount()
    old = {m.number("image"): m.block(m.number("image")), m.number("d"): fmt.ZERO_BLOCK}
    m.truncate("image", 0)
    m.forget()
    m.forget()
    m.remount()
    m.volume.journal.fsid = 0
    m.write("d/new", b"B" * 20 * BLOCK)
    m.sync()
    if not is_in_run:
        old |= dict.fromkeys(wrecks.metadata_by_kind(m.disk.content)[fmt.LOG_DESCRIPTOR], fmt.ZERO_BLOCK)
    _, files = m.repaired(old | dict.fromkeys((each.number for each in m.volume.rgrps), fmt.ZERO_BLOCK))
    assert b"B" * 20 * BLOCK in files.values(), "GFS-106"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lost", "in a directory", "in a leaf"])
def test_a_contested_dinode_without_the_fsid_needs_a_genuine_name(name: str) -> None:
    m = Lun(journal_blocks=128)
    m.write("image", b"A" * 40 * BLOCK)
    m.mkdir("top")
    m.mkdir("top/d")
    for index in range(20 if name == "in a leaf" else 0):
        m.touch(f"top/d/{index:0200}")
    m.touch("top/d/new")
    fill(m, "ballast")
    m.remount()
    damage, number = {m.number("image"): m.block(m.number("image"))}, m.number("top/d/new")
    lost = [m.number("top" if name == "in a directory" else "top/d"), *(each.number for each in m.volume.rgrps)]
    m.truncate("image", 0)
    m.remount()
    m.volume.journal.fsid = 0
    m.write("top/d/new", b"B" * 20 * BLOCK)
    m.forget()
    m.forget()
    wreck = wrecks.Wreck(finish(m, Life(m, Random(0), clones=False), [b""], None), Random(0))
    assert wreck.may_be_forged(number, ["/top/d/new"], set(lost)) == (name == "lost")
    wreck.damaged |= dict.fromkeys(lost[1:], "older")  # Such a bitmap still records the dinode.
    assert not wreck.may_be_forged(number, ["/top/d/new"], set(lost))
    m.mount()
    report, files = m.repaired(damage | dict.fromkeys(lost, fmt.ZERO_BLOCK))
    assert (b"B" * 20 * BLOCK in files.values()) == (name != "lost"), "GFS-106"
    assert "/image" in named(report, "possibly old" if name == "lost" else "doubtful"), "GFS-145"
    assert any((each.code, each.block) == ("inode", number) for each in report.findings) == (name == "lost")


@pytest.mark.slow
def test_the_image_of_a_removed_dinode_does_not_replace_the_leaf_of_a_found_file() -> None:
    m = Lun(journal_blocks=128)
    m.mkdir("d")
    m.thin("image", b"A", 150)
    m.write("room", b"r" * 20 * BLOCK)
    fill(m, "ballast")
    m.truncate("room", 0)
    m.remount()
    for index in range(20):
        m.touch(f"d/removed{index}")
    m.move_to(1)
    removed = {m.number(f"d/removed{index}") for index in range(20)}
    for index in range(20):
        m.rm(f"d/removed{index}")
    m.mv("image", "d/image")
    m.move_to(1)
    for index in range(150, 165):
        m.write("d/image", b"A" * BLOCK, 2 * index * BLOCK)
    m.forget()
    m.forget()
    assert m.leaf("d/image") in removed
    content, lost = m.read("d/image"), [m.number("d"), *(each.number for each in m.volume.rgrps)]
    assert content in m.repaired(dict.fromkeys(lost, fmt.ZERO_BLOCK))[1].values(), "GFS-106"


def test_the_images_of_removed_dinodes_do_not_replace_the_data_of_a_found_file() -> None:
    m = Lun(journal_blocks=128)
    m.mkdir("d")
    m.touch("image")
    m.remount()
    for index in range(40):
        m.touch(f"d/removed{index}")
    m.move_to(1)
    for index in range(40):
        m.rm(f"d/removed{index}")
    m.move_to(1)
    m.write("image", content := b"A" * BLOCK * (m.run(m.fs.statfs()).blocks_free - 8))
    m.mv("image", "d/image")
    m.forget()
    m.forget()
    lost = [m.number("d"), *(each.number for each in m.volume.rgrps)]
    _, files = m.repaired(dict.fromkeys(lost, fmt.ZERO_BLOCK))
    assert [each == content for path, each in files.items() if path != "/log"] == [True], "GFS-106"


def test_lost_times_are_no_finding_after_the_former_holder_has_overwritten_its_journal() -> None:
    m = Lun()
    number = m.thin("image", b"A", 3)
    old = m.block(number)
    m.move_to(1)
    m.write("image", b"B" * BLOCK)
    assert m.repaired({number: old})[0].findings == []
    m.forget()
    m.unmount_clean()


@pytest.fixture
def small_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extent, "ROOT_ITEMS", 3)
    monkeypatch.setattr(extent, "NODE_ITEMS", 4)


@pytest.mark.parametrize("bitmap", ["sound", "old", "lost"])
@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.parametrize("rewritten", [0, 4, 8])
@pytest.mark.interpreted
@pytest.mark.usefixtures("small_nodes")
def test_an_outdated_index_node_loses_the_leaves_that_are_recorded_as_free(
    rewritten: int, is_overwritten: bool, bitmap: str
) -> None:
    m = Lun()
    m.write("room", bytes(30 * BLOCK))
    number = m.thin("image", b"A", 32)
    node = m.leaf("image")
    header, leaves = m.volume.rgrp_of(node).number, set(owned(m.disk.content, node))
    damage = {node: m.block(node)} | {"sound": {}, "old": {header: m.block(header)}, "lost": {header: fmt.ZERO_BLOCK}}[
        bitmap
    ]
    m.trim("image", 16, 16)
    m.rm("room")
    m.remount()
    for index in range(rewritten):
        m.write("image", b"B" * BLOCK, (17 + 2 * index) * BLOCK)
    m.forget()
    m.remount()
    freed = leaves - set(owned(m.disk.content, node))
    if is_overwritten:
        damage[min(freed)] = fmt.ZERO_BLOCK
    content = m.read("image")
    wreck = wrecks.Wreck(finish(m, Life(m, Random(0), clones=False), [b""], None), Random(0))
    for at, block in damage.items():
        wreck.image[at * BLOCK : (at + 1) * BLOCK] = block
        wreck.damaged[at] = "older" if any(block) else "zeros"
    assert bool(wreck.former_range(wreck.old.model.files[number], set(damage))) == (bitmap != "sound")
    m.mount()
    report, files = m.repaired(damage)
    if bitmap == "sound":
        assert content in files.values()
    else:
        assert report.unnamed or "/image" in {each.path for each in report.findings}, "GFS-145"


@pytest.mark.interpreted
@pytest.mark.usefixtures("small_nodes")
def test_an_outdated_file_hides_no_leaf_below_a_lost_node() -> None:
    """Nothing contradicts the outdated file, because the bitmaps are lost."""
    m = Lun()
    m.touch("image")
    m.write("shrunk", bytes(12 * BLOCK))
    m.write("room", bytes(100 * BLOCK))
    fill(m, "ballast")
    m.remount()
    old = {m.number("shrunk"): m.block(m.number("shrunk"))}
    for path in ("shrunk", "room"):
        m.truncate(path, 0)
    m.remount()
    number, content = m.thin("image", b"A", 32), m.read("image")
    m.forget()
    lost = [*owned(m.disk.content, number), *(each.number for each in m.volume.rgrps)]
    _, files = m.repaired(old | dict.fromkeys(lost, fmt.ZERO_BLOCK))
    assert content in files.values()
    assert b"A" not in files.get("/shrunk", b"")


def test_a_root_that_seems_older_than_its_filesystem_keeps_its_names() -> None:
    """The repair of 0.2.0 makes a new root without an fsid, and the clock of its host may be wrong."""
    m = Lun()
    m.remount()
    root = m.volume.superblock.root
    block = bytearray(m.block(root))
    head = fmt.DINODE_HEAD.read(block, fmt.HEADER_SIZE) | {"btime_ns": 1, "ctime_ns": 1}
    fmt.DINODE_HEAD.pack_into(block, fmt.HEADER_SIZE, *head.values())
    assert m.repaired({root: fmt.seal(block, fmt.DINODE, root, 99)})[0].findings == []


def test_a_torn_commit_is_not_taken_for_a_lost_write() -> None:
    """Its data may never have been written."""
    m = Lun()
    m.thin("image", b"A", 3)
    content, journal = m.read("image"), m.volume.journal
    header = journal.ring.address(journal.position)
    m.write("image", b"B" * BLOCK, BLOCK)
    m.sync()
    m.world.abandon()
    for number in (header, *(each.number for each in m.volume.rgrps)):
        m.ruin(number)
    assert m.check(repair=True).repaired
    m.mount()
    assert m.read("image") == content


def test_a_destroyed_journal_may_affect_any_file() -> None:
    m = Lun()
    ring = m.volume.journal.ring
    assert m.repaired(dict.fromkeys(map(ring.address, range(ring.blocks)), fmt.ZERO_BLOCK))[0].unnamed, "GFS-145"


def test_a_power_failure_in_the_first_round_of_a_journal_is_no_damage() -> None:
    """A hand-over has written a dinode in place, and its commit has not reached the disk (GFS-84)."""
    m = Lun()
    m.sync()
    before, number = bytes(m.disk.content), m.number("log")
    m.write("log", b"later")
    m.run(m.fs.destroy())
    m.disk.content[:] = before[: number * BLOCK] + m.block(number) + before[(number + 1) * BLOCK :]
    assert [each.message for each in m.check().findings] == ["journal 0 is not clean: mount or repair replays it"]


def test_a_journal_without_its_end_takes_no_file_of_a_damaged_filesystem_back() -> None:
    m = Lun()
    m.sync()
    ring, first = m.volume.journal.ring, m.volume.journal.position
    m.write("log", b"later")
    lost = [*map(ring.address, range(first, ring.blocks)), [*m.volume.rgrps][-1].number]
    report, files = m.repaired(dict.fromkeys(lost, fmt.ZERO_BLOCK))
    assert (files, report.unnamed) == ({"/log": b"later"}, True), "GFS-106"


# --- the checkers of `make test-repair` -------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_checkers_accept_the_repair_of_two_lost_writes() -> None:
    """One image has given its blocks to a third file, and the other one has grown."""
    m = Lun()
    life = Life(m, Random(1), clones=False)
    for name in ("trimmed", "grown", "third", "room"):
        life.write(name, life.text(20 * BLOCK))
    fill(m, "ballast")
    m.remount()
    earlier, numbers = bytes(m.disk.content), [m.number("trimmed"), m.number("grown")]
    for giver, taker in (("trimmed", "third"), ("room", "grown")):
        m.trim(giver, 0, 20)
        life.write(taker, life.text(10 * BLOCK), 20 * BLOCK)
        m.sync()
    m.truncate("ballast", 0)
    m.forget()
    old = finish(m, life, [earlier, earlier], None)
    for number in numbers:
        wreck = wrecks.Wreck(old, Random(1))
        wreck.damage("older", number)
        repaired, report = wrecks.repair(wreck, thoroughly=False)
        repaired.mount()
        for checker in (wrecks.judge_owners, wrecks.judge_report):
            checker(wreck, contents(repaired), report)


@caught_by("GFS-144", test_the_checkers_accept_the_repair_of_two_lost_writes)
def test_plant_a_file_in_doubt_keeps_its_name(patch: pytest.MonkeyPatch) -> None:
    async def keep(*_: object) -> None:
        pass

    patch.setattr(lostfound, "take_names", keep)


@caught_by("GFS-145", test_the_checkers_accept_the_repair_of_two_lost_writes)
def test_plant_blocks_without_an_owner_are_harmless(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Findings, "add_unnamed", Findings.add)
