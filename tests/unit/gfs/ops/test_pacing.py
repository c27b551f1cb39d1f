"""The freeing of a removed clone gives way to a freeze and to guests (GFS-175)."""

from random import Random

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, O_DIRECT, O_RDWR, ROOT
from corral.base.time import MILLISECOND, SECOND
from corral.gfs.journal.journal import Journal
from corral.gfs.locking.glock import EX, SH
from corral.gfs.ops import freeing, pacing
from corral.gfs.ops.sharing import Sharing
from corral.gfs.volume import Volume
from tests.support.engines.gfs.nodes import ME, Cluster
from tests.support.gfs.aged import fallocate
from tests.support.gfs.clones import clone_whole, inode_of
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK, World
from tests.support.plants import source
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.interpreted

EXTENTS = 70


def wait(m, ms):
    m.run(m.volume.world.sleep_until(m.volume.world.now() + ms * MILLISECOND))


def removing(monkeypatch, flags=O_RDWR | O_DIRECT, reserved=1, ms=1):
    """Returns a mount that has begun to free a clone, and that clone. Each run of its extent takes `ms`."""

    async def slowly(*arguments, release=Sharing._release_last):
        await m.volume.world.sleep_until(m.volume.world.now() + ms * MILLISECOND)
        return await release(*arguments)

    m = Mounted(8192)
    m.write("image", b"A" * 4 * EXTENTS * BLOCK)
    clone_whole(m, "image", "clone")
    for block in range(1, 4 * EXTENTS, 4):
        fallocate(m, "image", block, 3, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    m.touch("other")
    fallocate(m, "other", 0, m.run(m.fs.totals.usage()).blocks_available * reserved // 100, 0)
    m.put(m.open("image", flags)[1], 0, b"A" * BLOCK)
    monkeypatch.setattr(Sharing, "_release_last", slowly)
    monkeypatch.setattr(freeing, "TURN_STEPS", 4)
    monkeypatch.setattr(pacing, "PACED_MIN", 1)
    monkeypatch.setattr(pacing, "COUNT_EVERY", MILLISECOND)
    clone = inode_of(m, "clone")
    ino = m.run(m.fs.lookup(ROOT, b"clone", ME)).ino
    m.run(m.fs.unlink(ROOT, b"clone", ME))
    m.fs.forget(ino, clone.view.lookups)
    wait(m, 10)
    return m, clone


@pytest.mark.parametrize("end", ["thaw", "crash"])
def test_a_freeze_does_not_wait_for_a_removed_clone(monkeypatch, end):
    m, clone = removing(monkeypatch)
    for step in (m.fs.freezing.drain, m.fs.freezing.settle, m.fs.freezing.close):
        m.run(step())
    assert clone.blocks > 2 * EXTENTS, "GFS-175"
    m.run(m.fs.freezing.thaw()) if end == "thaw" else m.crash()
    wait(m, 1000)
    assert (m.volume.counts["reclaimed"], m.read("image")) == (1, (b"A" * BLOCK + bytes(3 * BLOCK)) * EXTENTS)
    m.unmount_clean()


@caught_by("GFS-175", lambda monkeypatch: test_a_freeze_does_not_wait_for_a_removed_clone(monkeypatch, "thaw"))
def test_plant_a_removal_that_ignores_a_freeze(patch):
    source.rewrite(patch, pacing.Pacing, "give_way", "raise Deferred", "pass")


@pytest.mark.parametrize("haste", ["", "no guest", "nearly full", "waiter"])
def test_a_clone_is_freed_slowly_only_beside_guests_and_if_nothing_needs_its_space(monkeypatch, haste):
    m, _ = removing(monkeypatch, O_RDWR | O_DIRECT * (haste != "no guest"), 95 if haste == "nearly full" else 1)
    m.run(m.volume.wait_freed(SECOND // 5)) if haste == "waiter" else wait(m, 200)
    assert m.volume.counts["reclaimed"] == bool(haste)
    wait(m, 1000)
    assert m.volume.counts["reclaimed"] == 1


def test_the_rests_end_when_the_filesystem_becomes_nearly_full(monkeypatch):
    m, _ = removing(monkeypatch)
    fallocate(m, "other", 0, m.run(m.fs.totals.usage()).blocks_available * 95 // 100, 0)
    wait(m, 500)
    assert m.volume.counts["reclaimed"] == 1


def test_an_unmount_without_quorum_ends_the_freeing_before_it_closes_the_journal(monkeypatch):
    m, clone = removing(monkeypatch, ms=200)
    m.fs.stop()
    m.run(m.fs.destroy())
    left = clone.blocks
    wait(m, 2000)
    assert clone.blocks == left > EXTENTS
    m.mount()
    wait(m, 60_000)
    assert m.volume.counts["reclaimed"] == 1
    m.unmount_clean()


def test_a_quorum_that_returns_while_the_journal_closes_resumes_no_freeing(monkeypatch):
    async def checkpoint(journal, checkpoint=Journal.checkpoint):
        if m.volume.refuses():
            m.fs.finish()
            locks.drop(glock, EX)
            await m.volume.world.sleep_until(m.volume.world.now() + 5 * MILLISECOND)
        await checkpoint(journal)

    async def after_a_lock(*arguments, release=Sharing._release_last):
        await locks.hold(glock, EX)
        locks.drop(glock, EX)
        return await release(*arguments)

    m, clone = removing(monkeypatch)
    locks, glock = m.volume.locks, m.volume.size_glock
    m.run(locks.hold(glock, EX))
    monkeypatch.setattr(Sharing, "_release_last", after_a_lock)
    monkeypatch.setattr(Journal, "checkpoint", checkpoint)
    monkeypatch.setattr(freeing, "TURN_STEPS", 32)
    m.fs.stop()
    wait(m, 100)
    left = clone.blocks
    m.run(m.fs.destroy())
    assert clone.blocks == left > EXTENTS


def test_a_freeze_interrupts_an_unmount_that_waits_for_a_removed_clone(monkeypatch):
    m, clone = removing(monkeypatch, ms=200)
    unmount = m.volume.world.spawn(m.fs.destroy(), "unmount")
    wait(m, 1000)
    assert not m.fs.freezing.is_over, "GFS-175"
    m.run(m.fs.freezing.drain())
    wait(m, 1000)
    assert unmount.done()
    assert clone.blocks > EXTENTS


def test_an_unmount_frees_a_removed_clone_although_another_node_comes_or_goes(monkeypatch):
    m, _ = removing(monkeypatch, ms=200)
    world = m.volume.world
    m.fs.stop()
    world.call_at(world.now() + 2 * SECOND, m.fs.finish)
    m.unmount_clean()
    assert m.volume.counts["reclaimed"] == 1


async def scan_and_freeze(world, one, two, file):
    world.spawn(two.references.scan_unlinked(), "scan")
    await world.sleep_until(began := world.now() + 2 * SECOND)
    await two.freezing.drain()
    assert world.now() - began < SECOND, "GFS-175"
    await two.freezing.thaw()


async def look_on_both_nodes(world, one, two, file):
    async def look():
        one.volume.drop(await one.volume.hold_named(file.number, file.formal, SH), SH)

    await world.sleep_until(world.now() + MILLISECOND)
    held = await two.volume.hold_named(file.number, file.formal, EX)
    world.spawn(look(), "look")
    await world.sleep_until(world.now() + MILLISECOND)
    two.volume.drop(held, EX)


@pytest.mark.parametrize("meanwhile", [scan_and_freeze, look_on_both_nodes])
def test_another_node_gets_a_removed_file_soon_and_one_of_them_frees_it(monkeypatch, meanwhile):
    async def slowly(*arguments, last_extent=Volume.last_extent):
        await world.sleep_until(world.now() + 100 * MILLISECOND)
        return await last_extent(*arguments)

    async def run():
        await cluster.begin(2)
        one, two = (each.filesystem for each in cluster.nodes)
        entry, opened = await one.create(ROOT, b"image", 0o100600, O_RDWR, ME)
        for block in range(0, 2 * EXTENTS, 2):
            await one.fallocate(entry.ino, opened.handle, block * BLOCK, BLOCK, 0)
        await one.release(entry.ino, opened.handle, None)
        monkeypatch.setattr(Volume, "last_extent", slowly)
        file = one.volume.inodes.known(entry.ino)
        await one.unlink(ROOT, b"image", ME)
        one.forget(entry.ino, 1)
        await meanwhile(world, one, two, file)
        await world.sleep_until(world.now() + 20 * SECOND)
        assert one.volume.counts["reclaimed"] + two.volume.counts["reclaimed"] == 1
        await cluster.unmount()
        await cluster.check()

    monkeypatch.setattr(freeing, "TURN_STEPS", 2)
    monkeypatch.setattr(freeing, "STEP_EXTENTS", 1)
    cluster = Cluster(world := World(Random(1), delay=True), Random(2))
    world.run(run())


def test_an_unmount_during_a_round_frees_a_removed_file_that_is_open():
    m = Mounted(8192)
    m.write("image", b"A" * 4 * BLOCK)
    m.open("image", O_RDWR)
    m.run(m.fs.unlink(ROOT, b"image", ME))
    m.fs.stop()
    m.volume.world.call_at(m.volume.world.now() + 2 * SECOND, m.fs.finish)
    m.unmount_clean()
    assert m.volume.counts["reclaimed"] == 1


def test_an_unmount_repeats_the_freeing_that_a_round_has_cancelled(monkeypatch):
    async def cancelled():
        monkeypatch.undo()

    m = Mounted(8192)
    m.write("image", b"A" * 4 * BLOCK)
    m.open("image", O_RDWR)
    m.run(m.fs.unlink(ROOT, b"image", ME))
    monkeypatch.setattr(m.fs, "_let_go", cancelled)
    m.unmount_clean()
    assert m.volume.counts["reclaimed"] == 1


def test_a_withdrawal_ends_an_unmount_that_waits_for_a_removed_clone(monkeypatch):
    m, _ = removing(monkeypatch, ms=100_000)
    world, began = m.volume.world, m.volume.world.now()
    world.call_at(began + 2 * SECOND, lambda: m.volume.withdraw("a test"))
    m.run(m.fs.destroy())
    assert world.now() - began < 50 * SECOND
