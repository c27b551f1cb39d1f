"""Journals added to a mounted filesystem: usable at once, whole or absent after a power loss, known to all mounts."""

import errno
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from corral.api.gfs import ROOT
from corral.base.time import SECOND
from corral.gfs.admin.jadd import Journals
from corral.gfs.cache import system
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import SLOT_DIRECTORIES
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.tools.fsck import check as fsck
from tests.support.engines.gfs.crash import Log, before_flush, crash_image, survey
from tests.support.engines.gfs.nodes import ME, Cluster, Node
from tests.support.forms import sized
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK, MemoryDisk, World
from tests.support.plants.beside import caught_by


def journals(disk: MemoryDisk) -> int:
    world: Any = World()
    disk = MemoryDisk(world, 0, disk.content)
    superblock, _ = world.run(read_superblock(Device(world, disk)))
    return int(superblock.journals)


def test_an_added_journal_takes_a_mount() -> None:
    m = Mounted(journal_blocks=64)
    m.write("file", b"content")
    assert m.run(m.fs.add_journals(2)) == 4
    m.unmount_clean()
    m.mount(slot=3)
    m.write("file", b"changed")
    m.crash()
    assert m.read("file") == b"changed" or m.read("file") == b"content"
    m.unmount_clean()


def test_a_superblock_that_was_read_before_a_change_does_not_undo_it() -> None:
    volume = Mounted().fs.volume
    old = volume.superblock
    for change in ({"incompatible": old.incompatible | SLOT_DIRECTORIES}, {"journals": old.journals + 1}):
        volume.superblock = old
        volume.adopt(new := replace(old, **change))
        volume.adopt(old)
        assert volume.superblock == new


@pytest.mark.slow
@pytest.mark.parametrize("made", [2, 30])
def test_a_filesystem_gets_128_journals_also_in_an_area_that_was_added(made: int) -> None:
    m = Mounted(blocks=4096, journal_blocks=64, journals=made)
    for _ in range(2):
        m.disk.content += bytes(4096 * BLOCK)
        m.run(m.fs.grow())
    assert m.run(m.fs.add_journals(128 - made)) == 128
    with pytest.raises(OSError, match="at most 128") as refused:
        m.run(m.fs.add_journals(1))
    assert refused.value.errno == errno.EMLINK
    m.unmount_clean()
    m.mount(slot=127)
    m.write("file", b"content")
    m.sync()
    m.crash()
    assert m.read("file") == b"content"
    m.unmount_clean()


@pytest.mark.slow
@pytest.mark.parametrize(("made", "damaged"), [(22, 0), (30, 0), (22, 1), (22, 2), (30, 4)])
def test_fsck_repairs_the_chain_of_slot_directories(made: int, damaged: int) -> None:
    m = Mounted(blocks=4096, journal_blocks=64, journals=made)
    m.touch("file")
    m.run(m.fs.add_journals(4))
    m.run(m.fs.destroy())
    chain = m.run(system.system_directories(m.volume.device, m.volume.superblock))
    m.ruin(chain[damaged].number)
    assert m.check(repair=True).repaired
    assert m.check().findings == []
    m.mount(slot=made + 3)
    assert m.ls("/") == ["file"]
    assert m.run(m.fs.add_journals(1)) == made + 5
    m.unmount_clean()


@pytest.mark.slow
def test_power_lost_before_any_flush_leaves_a_whole_slot_directory_or_none() -> None:
    m = Mounted(blocks=4096, journal_blocks=64, journals=23)
    m.run(m.volume.journal.checkpoint())
    base = bytearray(m.disk.content)
    m.disk.log = log = []
    m.run(m.fs.add_journals(2))
    rng, seen = Random(1), set()
    for cut in sorted({len(log), *(before_flush(log, at) for at in range(len(log)))}):
        image = crash_image(base, log, cut, rng)
        if rng.random() < 0.4:
            world: Any = World()
            report = world.run(fsck.check(world, MemoryDisk(world, 0, image), repair=True))
            assert {finding.code for finding in report.findings} <= {"superblock copy", "system file"}
        survey(image, slot=cut % 2)
        seen.add(journals(MemoryDisk(World(), 0, image)))
    assert seen == {23, 24, 25}


@pytest.mark.interpreted
def test_a_full_filesystem_stays_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    m = Mounted(blocks=4096, journal_blocks=1024)
    m.touch("file")
    ino, handle = m.open("file")
    m.run(m.fs.fallocate(ino, handle, 0, (m.run(m.fs.statfs()).blocks_free - 600) * BLOCK, 0))
    m.close(handle)
    before = m.run(m.fs.statfs())

    async def allow(*_: object) -> None:
        """Another node takes the space after the check."""

    monkeypatch.setattr(Journals, "_refuse_too_many", allow)
    with pytest.raises(OSError, match="no space") as refused:
        m.run(m.fs.add_journals(1))
    assert refused.value.errno == errno.ENOSPC
    m.sync()
    m.world.settle()
    assert m.run(m.fs.statfs()) == before
    m.unmount_clean()
    assert journals(m.disk) == 2


def test_too_many_journals_are_refused_before_the_first_is_added() -> None:
    m = Mounted(blocks=4096, journal_blocks=64)
    for count, words in ((127, "at most 128"), (100, "no space")):
        with pytest.raises(OSError, match=words):
            m.run(m.fs.add_journals(count))
    m.unmount_clean()
    assert journals(m.disk) == 2


def test_only_what_can_be_is_added() -> None:
    m = Mounted(journal_blocks=64)
    for count in (0, -1, 1 << 31):
        with pytest.raises(OSError, match="can be added"):
            m.run(m.fs.add_journals(count))
    m.unmount_clean()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(1, 3)))
def test_power_lost_at_any_moment_leaves_a_whole_journal_or_none(seed: int) -> None:
    """With torn blocks; also when a second journal is added, whose names go beside those of the first."""
    m = Mounted(blocks=4096, journal_blocks=64)
    log: Log = []
    m.write("file", b"synced" * 1000)
    m.sync()
    m.run(m.volume.journal.checkpoint())
    base = bytearray(m.disk.content)
    m.disk.log = log
    ends = []
    for _ in range(2):
        m.run(m.fs.add_journals(1))
        ends.append(len(log))
    rng = Random(seed)
    seen = set()
    for cut in sorted({*range(seed, len(log), 7), *(before_flush(log, at) for at in range(0, len(log), 3)), len(log)}):
        image = crash_image(base, log, cut, rng)
        _, contents = survey(image, slot=rng.randrange(2))
        assert contents[b"/file"] == b"synced" * 1000
        count = journals(MemoryDisk(World(), 0, image))
        assert count >= 2 + sum(end <= cut for end in ends), "an acknowledged journal is missing"
        seen.add(count)
    assert seen == {2, 3, 4}


def test_a_torn_master_directory_hides_no_journal() -> None:
    m = Mounted(blocks=4096, journal_blocks=64)
    m.run(m.fs.add_journals(1))  # now the blocks from mkfs do not show the names any more
    m.run(m.volume.journal.checkpoint())
    image = bytearray(m.disk.content)
    m.disk.log = log = []
    m.run(m.fs.add_journals(1))
    master = m.volume.superblock.master * BLOCK
    for kind, offset, data in log:
        if kind == "write" and offset <= master < offset + len(data):
            image[master : master + 512] = data[master - offset :][:512]
            break
        if kind == "write":
            image[offset : offset + len(data)] = data
    for slot in range(2):
        survey(bytearray(image), slot)
    world: Any = World()
    disk = MemoryDisk(world, 0, image)
    assert world.run(fsck.check(world, disk, repair=True)).repaired
    assert world.run(fsck.check(world, disk)).clean


@pytest.mark.slow
def test_fsck_ends_what_a_power_loss_cut_off() -> None:
    m = Mounted(blocks=4096, journal_blocks=64)
    m.run(m.volume.journal.checkpoint())
    base = bytearray(m.disk.content)
    m.disk.log = log = []
    m.run(m.fs.add_journals(1))
    rng = Random(1)
    for cut in range(1, len(log) + 1):
        world: Any = World()
        disk = MemoryDisk(world, 0, crash_image(base, log, cut, rng))
        world.run(fsck.check(world, disk, repair=True))
        assert world.run(fsck.check(world, disk)).findings == [], cut


@pytest.mark.slow
@pytest.mark.parametrize("added", [1, 2])
@pytest.mark.parametrize("name", ["master", "rindex", "journal0", "journal1"])
def test_fsck_makes_system_blocks_anew_after_journals_were_added(name: str, added: int) -> None:
    m = Mounted(journal_blocks=64)
    m.touch("file")
    for _ in range(added):
        m.run(m.fs.add_journals(1))
    m.run(m.fs.destroy())
    for slot in range(2, 2 + added):  # a ring that was used begins with other blocks
        m.mount(slot=slot)
        for number in range(70):
            m.touch(f"{slot}-{number}")
            m.sync()
        m.run(m.fs.destroy())
    numbers = {name.decode(): number for name, (_, number) in m.volume.system.items()} | {
        "master": m.volume.superblock.master
    }
    m.ruin(numbers[name])
    m.check(repair=True)
    assert m.check().findings == []
    for slot in range(2 + added):
        m.mount(slot=slot)
        assert "file" in m.ls("/")
        m.touch(f"new{slot}")
        m.unmount_clean()


def test_fsck_replaces_an_added_journal_that_cannot_be_found() -> None:
    m = Mounted(journal_blocks=64)
    m.touch("file")
    m.run(m.fs.add_journals(2))
    m.run(m.fs.destroy())
    m.ruin(m.volume.system[b"journal2"][1])
    assert m.check(repair=True).repaired
    assert m.check().findings == []
    m.mount(slot=2)
    assert m.ls("/") == ["file"]
    assert m.run(m.fs.add_journals(1)) == 5
    m.unmount_clean()


def test_mounts_that_were_there_before_replay_an_added_journal() -> None:
    world = World()
    cluster = Cluster(world, Random(1))
    world.run(cluster.begin(2))
    one, two = cluster.nodes
    assert world.run(one.filesystem.add_journals(1)) == 3
    three = Node(cluster, 2)
    cluster.nodes.append(three)
    world.run(three.mount())
    world.run(cluster.recover(failed=[], joined=[three]))
    world.run(three.filesystem.mkdir(ROOT, b"synced", 0o755, ME))
    world.run(three.filesystem.sync())
    world.run(cluster.recover(failed=cluster.kill(three), joined=[]))
    for node in (two, one):
        assert world.run(node.filesystem.lookup(ROOT, b"synced", ME)).ino
    cluster.nodes.pop()
    world.run(cluster.unmount())
    world.run(cluster.check())


def test_two_nodes_add_journals_at_the_same_time() -> None:
    world = World()
    cluster = Cluster(world, Random(2))
    world.run(cluster.begin(2))
    adding = [world.spawn(node.filesystem.add_journals(2), "add") for node in cluster.nodes]
    for each in adding:
        world.run(_wait(each))
    world.run(cluster.unmount())
    world.run(cluster.check())
    assert journals(cluster.disk) == 6


async def _wait(future: Any) -> Any:
    return await future


@pytest.mark.slow
def test_a_node_that_dies_while_it_adds_a_journal_leaves_a_whole_one_or_none() -> None:
    counts = set()
    for steps in range(15, 300, 13):
        world = World()
        cluster = Cluster(world, Random(steps))
        world.run(cluster.begin(2))
        one, two = cluster.nodes
        one.world.spawn(one.filesystem.add_journals(1), "add")
        for _ in range(steps):
            world.step()
        world.run(cluster.recover(failed=cluster.kill(one), joined=[]))
        world.run(world.sleep_until(world.now() + SECOND))  # until the survivor has finished what was begun
        counts.add(two.filesystem.volume.superblock.journals)
        expected = two.filesystem.volume.superblock.journals + 1
        assert world.run(two.filesystem.add_journals(1)) == expected
        world.run(cluster.unmount())
        world.run(cluster.check())
        assert journals(cluster.disk) == expected
    assert counts == {2, 3}


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("GFS-15", test_a_torn_master_directory_hides_no_journal)
def test_plant_the_copy_is_not_looked_at(patch: pytest.MonkeyPatch) -> None:
    async def saved_master(*_: Any) -> None:
        return None

    patch.setattr(system, "saved_master", saved_master)
