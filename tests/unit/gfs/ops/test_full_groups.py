"""A new mount finds free blocks without reading each full group, and still uses all of them in its usual order."""

import mmap
from errno import ENOSPC
from random import Random

import pytest

from corral.api.gfs import ROOT
from corral.base.time import SECOND
from corral.gfs.locking.glock import EX
from corral.gfs.space import allocation
from corral.gfs.space.allocation import LONG
from corral.gfs.space.placement import GroupOrder
from corral.gfs.tools import mkfs
from tests.support.engines.gfs import nodes
from tests.support.engines.gfs.nodes import ME, Cluster, Node
from tests.support.forms import sized
from tests.support.gfs.mounted import O_WRONLY, fails
from tests.support.gfs.world import BLOCK, MemoryDisk, World

GROUP = 256  # blocks
READS_MAX = 60
WORLDS = []  # of the running test


class Filled:
    """Two nodes with about 500 groups. `taken` has the runs that fill a group, by its place in the order of `node`."""

    def __init__(self, seed=0):
        self.world = World(Random(seed))
        WORLDS.append(self.world)
        self.run, self.cluster = self.world.run, Cluster(self.world, Random(seed))
        cluster = self.cluster
        cluster.commit_ns = SECOND
        sizes = {"journals": 2, "journal_blocks": 256, "rgrp_blocks": GROUP}
        self.run(mkfs.format(self.world, cluster.disk, cluster="c", name="n", **sizes))
        self.other, self.node = cluster.nodes = [Node(cluster, 0), Node(cluster, 1)]
        for node in cluster.nodes:
            self.run(node.mount())
        self.run(cluster.recover(failed=[], joined=cluster.nodes))
        self.order, self.taken = GroupOrder(1, 2, len(self.node.filesystem.volume.rgrps)), {}
        self.wait()

    def wait(self):
        self.run(self.world.sleep_until(self.world.now() + 2 * SECOND))

    def _hold(self, node, place):
        rgrp = node.filesystem.volume.rgrps[self.order.group_at(place)]
        return self.run(node.filesystem.allocation.space_of([rgrp.data0], None))

    def fill(self, places):
        """The other node fills these groups, so `node` knows as little about them as a new mount."""
        for place in places:
            space = self._hold(self.other, place)
            while space.rgrp.available:
                self.taken.setdefault(place, []).append(space.allocate(LONG - 1, 0))
            space.done()
        return self

    def free(self, node, place):
        space = self._hold(node, place)
        for run in self.taken.pop(place):
            space.free_run(*run)
        space.done()
        self.run(node.filesystem.sync())

    def search(self, *, for_run=False):
        """Fills the group that a search finds. Returns its place, and the number of groups that the search has read."""
        allocation, rgrps = self.node.filesystem.allocation, self.node.filesystem.volume.rgrps

        async def take():
            before = sum(rgrp.loads for rgrp in rgrps)
            space = await (allocation.space_for_run(16, 0, 0, None) if for_run else allocation.space(1, 0, None))
            while space.rgrp.available:
                space.allocate(LONG - 1, 0)
            space.done()
            return self.order.place_of(space.rgrp.index), sum(rgrp.loads for rgrp in rgrps) - before

        return self.run(take())


class Sparse(mmap.mmap):
    """The content of a disk, of which only the used blocks need memory."""

    def __getitem__(self, part):
        return bytearray(super().__getitem__(part))


@pytest.fixture(autouse=True)
def _many_groups(monkeypatch):
    monkeypatch.setattr(nodes, "BLOCKS", 500 * GROUP)
    sparse = Sparse(-1, nodes.BLOCKS * BLOCK)
    monkeypatch.setattr(nodes, "MemoryDisk", lambda world, blocks: MemoryDisk(world, blocks, sparse))
    yield
    while WORLDS:
        WORLDS.pop().abandon()  # A search leaves the count of the skipped groups behind.


@pytest.mark.parametrize("for_run", [False, True])
@pytest.mark.parametrize("full", [100, 240, 400])
def test_a_search_reads_few_groups_and_ends_at_the_first_one_with_room(full, for_run):
    place, reads = Filled().fill(range(full)).search(for_run=for_run)
    assert place == full
    assert reads <= READS_MAX


def test_free_blocks_among_the_skipped_groups_are_used_before_further_new_ones():
    filled = Filled().fill(place for place in range(200) if place not in (21, 77))
    found = []
    for _ in range(5):
        found.append(filled.search()[0])
        filled.wait()
    assert found == [200, 21, 201, 77, 202]


def test_the_skipped_groups_are_read_only_once():
    filled = Filled().fill(range(200))
    filled.search()
    filled.wait()
    filled.free(filled.node, 3)
    assert filled.search() == (3, 0)
    place, reads = filled.search()
    assert place == 201
    assert reads <= 1


@pytest.mark.slow
@pytest.mark.parametrize("end", ["unmount", "withdraw"])
def test_the_count_of_the_skipped_groups_ends_with_the_mount(end):
    filled = Filled().fill(range(400))
    filesystem = filled.node.filesystem
    filled.search()
    if end == "unmount":
        filled.run(filesystem.destroy())
    else:
        filesystem.volume.withdraw("a test")
    filled.wait()
    assert sum(rgrp.counted for rgrp in filesystem.volume.rgrps) < 300


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(1, 4)))
def test_a_search_fails_only_when_every_group_is_full(seed):
    filled, rng = Filled(seed), Random(seed)
    filled.fill(range(filled.order.count))
    for count in (1, 30, 3):
        places = rng.sample(sorted(filled.taken), count)
        for place in places:
            filled.free(filled.other, place)
        assert sorted(filled.search()[0] for _ in places) == sorted(places)
        with fails(ENOSPC):
            filled.search()


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("seed", range(sized(1, 3)))
def test_a_new_mount_does_not_collect_the_last_blocks_of_full_groups(seed, monkeypatch):
    monkeypatch.setattr(allocation, "MARGIN_SHARE", 2 * GROUP)  # Large groups have no margin either.
    filled = Filled(seed)
    run, node, filesystem = filled.run, filled.node, filled.node.filesystem
    entry, opened = run(filesystem.create(ROOT, b"ballast", 0o644, O_WRONLY, ME))
    run(filesystem.fallocate(entry.ino, opened.handle, 0, 400 * GROUP * BLOCK, 0))
    run(filesystem.destroy())
    run(node.mount())
    run(filled.cluster.recover(failed=[], joined=[node]))
    filesystem = node.filesystem
    entry, opened = run(filesystem.create(ROOT, b"image", 0o644, O_WRONLY, ME))
    run(filesystem.fallocate(entry.ino, opened.handle, 0, GROUP // 2 * BLOCK, 0))
    assert sum(rgrp.glock.state == EX for rgrp in filesystem.volume.rgrps.used.values()) <= 20
    run(filled.cluster.unmount())
    run(filled.cluster.check())
