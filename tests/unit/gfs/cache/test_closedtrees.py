"""The extents of closed files need a limited amount of memory (GFS-176)."""

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, O_DIRECT, O_RDWR
from corral.base.time import SECOND
from corral.gfs.cache import closedtrees
from corral.gfs.locking.glock import FAMILY
from tests.support.gfs.aged import fallocate
from tests.support.gfs.clones import clone_whole
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.interpreted

EXTENTS = 200  # These need two leaves.


def families(m):
    return sum(it.kind == FAMILY and it.cached is not None for it in m.volume.locks.table.glocks.values())


def test_an_inventory_keeps_no_counts_that_it_has_read():
    m = Mounted(8192)
    m.write("disk.raw", b"a" * 2 * EXTENTS * BLOCK)
    fallocate(m, "disk.raw", 0, 4096, 0)
    clone_whole(m, "disk.raw", "clone.raw")
    for block in range(1, 2 * EXTENTS, 2):
        fallocate(m, "disk.raw", block, 1, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    m.unmount_clean()
    m.mount()
    assert m.run(m.fs.inventories.take())[0].shared == EXTENTS * BLOCK
    m.run(m.volume.world.sleep_until(m.volume.world.now() + SECOND))
    assert not families(m)


@pytest.mark.slow
def test_many_snapshots_keep_few_extents_in_memory(monkeypatch):
    monkeypatch.setattr(closedtrees, "NODES_MAX", 5)
    m, guests = Mounted(8192), "abc"
    for guest in guests:
        m.write(guest, guest.encode() * 2 * EXTENTS * BLOCK)
        for block in range(1, 2 * EXTENTS, 2):
            fallocate(m, guest, block, 1, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    running = m.open("a", O_RDWR | O_DIRECT)[1]
    for name in (snapshots := [guest + hour for guest in guests for hour in "123"]):
        clone_whole(m, name[0], name)
        for _ in range(2):  # The first write copies the block, and the second takes the direct path.
            m.put(running, 0, b"a" * BLOCK)
    m.run(m.volume.world.sleep_until(m.volume.world.now() + SECOND))
    trees = [(it.opens, len(it.extents.nodes())) for it in m.volume.inodes.by_number.values() if it.extents]
    assert sum(nodes for opens, nodes in trees if not opens) <= 5, "GFS-176"
    assert (1, 2) in trees
    assert families(m) == 2
    for name in snapshots:
        assert m.read(name) == (name[0].encode() * BLOCK + bytes(BLOCK)) * EXTENTS
    m.unmount_clean()


@caught_by("GFS-176", test_many_snapshots_keep_few_extents_in_memory)
def test_plant_closed_files_keep_their_extents(patch):
    patch.setattr(closedtrees.ClosedTrees, "closed", lambda *_: None)
