"""The recovery gate: blocks that a failed node had locked are read only after its journal has been replayed.

GFS-3 and GFS-13. Nodes fail while the newest state is in their journals only, and the blocks have an older one.
"""

from random import Random

import pytest

from corral.api.gfs import ROOT, Caller, Changes
from corral.base.time import SECOND
from corral.gfs.disk import format as fmt
from corral.gfs.journal import journal
from corral.gfs.locking.glock import NOEXP, RGRP, SH, Glock, GlockHolder
from corral.gfs.locking.glocks import Glocks
from corral.gfs.ops.references import References
from tests.support.engines.gfs.nodes import Cluster
from tests.support.gfs.world import World
from tests.support.plants.beside import caught_by
from tests.support.plants.gfs_plants import no_gate
from tests.support.plants.source import rewrite

CALLER = Caller(0, 0, 1)


def test_a_survivor_sees_what_the_dead_node_left() -> None:
    world = World()
    cluster = Cluster(world, Random(5))
    world.run(cluster.begin(3))
    _, survivor, victim = cluster.nodes
    here, there = survivor.filesystem, victim.filesystem
    known = world.run(here.mknod(ROOT, b"known", 0o100644, 0, CALLER)).ino
    world.run(there.lookup(ROOT, b"known", CALLER))
    world.run(there.setattr(known, Changes(size=5), None, CALLER))
    made = world.run(there.mknod(ROOT, b"made", 0o100644, 0, CALLER)).ino
    world.run(there.volume.journal.commit())
    failed = cluster.kill(victim)
    rgrp = here.volume.rgrp_of(made)
    wishes = (here.getattr(known, None), here.lookup(ROOT, b"made", CALLER), here.allocation.hold_rgrp(rgrp))
    asked = [world.spawn(wish, "a survivor's wish") for wish in wishes]
    world.settle()  # all the locks could be had by now
    assert not any(wish.done() for wish in asked)
    world.run(cluster.recover(failed, joined=[]))
    world.settle()
    assert all(wish.done() for wish in asked)
    assert world.run(here.getattr(known, None))[0].size == 5
    assert world.run(here.lookup(ROOT, b"made", CALLER)).ino == made
    assert rgrp.state(made) == fmt.DINODE_STATE


def test_a_replay_reads_no_bitmap_that_another_dead_node_had_last(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster's disk would complain: a newer one is in that node's journal, which is replayed after this."""
    monkeypatch.setattr(journal, "HANDOVER_ALL", 0)  # a hand-over writes revokes instead of moving the tail
    world = World()
    cluster = Cluster(world, Random(6))
    world.run(cluster.begin(3))
    first, second, survivor = cluster.nodes
    made = world.run(first.filesystem.mknod(ROOT, b"file", 0o100644, 0, CALLER)).ino
    world.run(first.filesystem.volume.journal.commit())
    first.filesystem.forget(made, 1)
    world.run(second.filesystem.lookup(ROOT, b"file", CALLER))
    second.filesystem.forget(made, 1)
    world.run(second.filesystem.unlink(ROOT, b"file", CALLER))
    world.run(second.filesystem.volume.journal.commit())
    world.run(cluster.recover(cluster.kill(first) + cluster.kill(second), joined=[]))
    world.settle()
    assert survivor.filesystem.recovery.replayed == [first.slot, second.slot]
    rgrp = survivor.filesystem.volume.rgrp_of(made)
    world.run(survivor.filesystem.allocation.hold_rgrp(rgrp, SH))
    assert rgrp.state(made) == fmt.FREE


def test_looking_for_unlinked_files_waits_for_the_replay_of_another_death() -> None:
    world = World()
    cluster = Cluster(world, Random(1))
    world.run(cluster.begin(3))
    _, survivor, victim = cluster.nodes
    entry, _ = world.run(victim.filesystem.create(ROOT, b"file", 0o100644, 2, CALLER))
    world.run(victim.filesystem.volume.journal.commit())  # durable in the journal; the bitmap in its place is older
    world.spawn(survivor.filesystem.references.scan_unlinked(), "look for unlinked files")
    failed = cluster.kill(victim)
    world.settle()
    world.run(cluster.recover(failed, joined=[]))
    world.settle()
    rgrp = survivor.filesystem.volume.rgrp_of(entry.ino)
    world.run(survivor.filesystem.allocation.hold_rgrp(rgrp, SH))
    assert rgrp.state(entry.ino) == fmt.DINODE_STATE


@pytest.mark.parametrize("is_during_scan", [False, pytest.param(True, marks=pytest.mark.interpreted)])
def test_an_unlinked_file_is_freed_although_the_survivor_remembers_an_earlier_one_in_its_block(is_during_scan) -> None:
    world = World()
    cluster = Cluster(world, Random(1))
    world.run(cluster.begin(2))
    survivor, victim = (node.filesystem for node in cluster.nodes)
    earlier = world.run(victim.mknod(ROOT, b"file", 0o100644, 0, CALLER)).ino
    formal = victim.volume.inodes.known(earlier).formal
    victim.forget(earlier, 1)
    world.run(victim.unlink(ROOT, b"file", CALLER))
    world.settle()
    world.run(victim.sync())
    entry, _ = world.run(victim.create(ROOT, b"file", 0o100644, 2, CALLER))
    assert victim.volume.kernel.number_of(entry.ino) == earlier
    world.run(victim.unlink(ROOT, b"file", CALLER))
    world.run(victim.sync())
    late = survivor.references.reclaim_quietly(earlier, formal)  # A watch of the earlier file may come this late.
    if is_during_scan:
        throttle = survivor.volume.throttle

        async def after_the_watch():
            survivor.volume.throttle = throttle
            await late

        survivor.volume.throttle = after_the_watch
    else:
        world.run(late)
    world.run(cluster.recover(cluster.kill(cluster.nodes[1]), joined=[]))
    world.run(world.sleep_until(world.now() + SECOND))
    rgrp = survivor.volume.rgrp_of(earlier)
    world.run(survivor.allocation.hold_rgrp(rgrp, SH))
    assert rgrp.state(earlier) == fmt.FREE


def a_late_watch_during_the_scan():
    test_an_unlinked_file_is_freed_although_the_survivor_remembers_an_earlier_one_in_its_block(is_during_scan=True)


@caught_by("SIM-22", a_late_watch_during_the_scan)
def test_plant_a_scan_trusts_an_earlier_file_of_the_block(patch):
    rewrite(patch, References, "_reclaim", "self.reclaim_soon(inode.number, error.formal)", "pass")


def test_what_a_dead_node_counted_is_added_once_everybody_may_go_on() -> None:
    world = World()
    cluster = Cluster(world, Random(2))
    world.run(cluster.begin(3))
    first, second, victim = cluster.nodes
    before = world.run(first.filesystem.statfs())
    for number in range(5):
        world.run(victim.filesystem.create(ROOT, b"file%d" % number, 0o100644, 2, CALLER))
    world.run(victim.filesystem.volume.journal.commit())
    failed = cluster.kill(victim)
    world.run(cluster.recover(failed, joined=[]))
    world.settle()
    for node in (first, second):
        assert world.run(node.filesystem.statfs()).blocks_free == before.blocks_free - 5
        assert not node.filesystem.recovery.leaves_work


def test_an_unmount_behind_a_shut_gate_leaves_its_counts_to_the_next_owner() -> None:
    world = World()
    cluster = Cluster(world, Random(3))
    world.run(cluster.begin(2))
    first, second = cluster.nodes
    world.run(first.filesystem.create(ROOT, b"file", 0o100644, 2, CALLER))
    change = first.filesystem.totals.free_change
    first.filesystem.stop()
    world.run(first.filesystem.destroy())
    world.run(first.mount())
    world.run(cluster.recover([], joined=[first]))
    assert first.filesystem.totals.free_change == change
    assert second.filesystem.withdrawn is None


def test_a_missing_file_of_a_dead_slot_stops_no_other_mount() -> None:
    world = World()
    cluster = Cluster(world, Random(4))
    world.run(cluster.begin(3))
    world.settle()
    first, _, victim = cluster.nodes
    del first.filesystem.volume.system[b"statfs_change%d" % victim.slot]
    failed = cluster.kill(victim)
    world.run(cluster.recover(failed, joined=[]))
    world.settle()
    assert first.filesystem.volume.counts["tidying_failed"] == 1
    assert not first.filesystem.recovery.leaves_work
    world.run(first.filesystem.create(ROOT, b"file", 0o100644, 2, CALLER))


def test_a_removed_file_that_only_a_dead_reader_had_open_is_freed() -> None:
    """Its journal is clean: it never wrote anything."""
    world = World()
    cluster = Cluster(world, Random(5))
    world.run(cluster.begin(3))
    world.settle()
    first, _, victim = cluster.nodes
    entry = world.run(first.filesystem.mknod(ROOT, b"file", 0o100644, 0, CALLER))
    world.run(victim.filesystem.lookup(ROOT, b"file", CALLER))
    world.run(victim.filesystem.open(entry.ino, 0, CALLER))
    first.filesystem.forget(entry.ino, 1)
    world.run(first.filesystem.unlink(ROOT, b"file", CALLER))
    world.run(first.filesystem.sync())
    rgrp = first.filesystem.volume.rgrp_of(entry.ino)
    assert rgrp.state(entry.ino) == fmt.UNLINKED
    failed = cluster.kill(victim)
    world.run(cluster.recover(failed, joined=[]))
    for _ in range(3000):
        world.step()
    assert sum(node.filesystem.volume.counts["reclaimed"] for node in cluster.nodes) == 1
    world.run(cluster.unmount())
    world.run(cluster.check())


def test_a_removed_file_that_another_node_freed_meanwhile_is_no_damage() -> None:
    """Both look for removed files after a death; the block holds data when the second comes to it."""
    world = World()
    cluster = Cluster(world, Random(6))
    world.run(cluster.begin(2))
    first, second = (node.filesystem for node in cluster.nodes)
    number = world.run(first.mknod(ROOT, b"file", 0o100644, 0, CALLER)).ino
    first.forget(number, 1)
    world.run(first.unlink(ROOT, b"file", CALLER))
    world.run(first.sync())
    assert first.volume.rgrp_of(number).state(number) == fmt.FREE
    world.run(first.volume.device.write(number, [b"d" * fmt.BLOCK]))
    world.run(second.references.reclaim_quietly(number, 0))
    assert second.volume.damaged == {}


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("GFS-3", test_a_survivor_sees_what_the_dead_node_left)
def test_plant_no_gate_is_closed(patch: pytest.MonkeyPatch) -> None:
    no_gate(patch)


@caught_by("GFS-13", test_looking_for_unlinked_files_waits_for_the_replay_of_another_death)
def test_plant_bitmaps_pass_the_gate(patch: pytest.MonkeyPatch) -> None:
    """As if looking for unlinked files were part of the recovery, and nothing asserted that it is not."""
    right = Glocks.hold

    async def hold(self: Glocks, glock: Glock, state: int, flags: int = 0) -> bool:
        if glock.kind != RGRP:
            return await right(self, glock, state, flags)
        holder = GlockHolder(state, flags | NOEXP, self.world.future())
        self.table.enqueue(self.world.now(), glock, holder)
        self.pump()
        await holder.future
        return True

    patch.setattr(Glocks, "hold", hold)
