"""Where new dinodes and blocks go: nodes that work side by side stay out of each other's resource groups."""

from random import Random

import pytest

from corral.api.gfs import ROOT
from corral.base.time import SECOND
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.locking.glock import EX, RGRP
from corral.gfs.ops import reserve
from corral.gfs.space.commits import PUBLISH_INTERVAL
from corral.gfs.space.placement import GroupOrder
from tests.support.engines.gfs.nodes import ME
from tests.support.gfs.mounted import on_sparse_disk
from tests.support.gfs.world import BLOCK
from tests.unit.gfs.small_files import O_WRONLY, make_files, two_nodes


def groups_of(filesystem: GfsFilesystem, numbers: list[int]) -> set[int]:
    return {filesystem.volume.rgrp_of(number).index for number in numbers}


def test_each_node_fills_groups_of_its_own_though_the_directories_lie_together() -> None:
    world, cluster, (one, two) = two_nodes()
    first = world.run(one.mkdir(ROOT, b"first", 0o755, ME)).ino
    second = world.run(one.mkdir(ROOT, b"second", 0o755, ME)).ino
    made = [make_files(one, first, b"a", world.run), make_files(two, second, b"b", world.run)]
    assert not groups_of(one, made[0]) & groups_of(two, made[1])
    for filesystem, numbers in ((one, made[0]), (two, made[1])):
        for group in groups_of(filesystem, numbers):
            assert filesystem.volume.locks.table.get(RGRP, filesystem.volume.rgrps[group].number).state == EX
    world.run(cluster.unmount())
    world.run(cluster.check())


def test_nodes_that_take_turns_in_one_directory_fill_their_clusters_one_after_the_other() -> None:
    world, cluster, (one, two) = two_nodes()
    made: list[list[int]] = [[], []]
    for turn in range(5):
        for filesystem, numbers in ((one, made[0]), (two, made[1])):
            for each in range(10):
                entry = world.run(filesystem.mknod(ROOT, b"%d.%d.%d" % (filesystem.volume.slot, turn, each), 0, 0, ME))
                numbers.append(entry.ino)
    assert not groups_of(one, made[0]) & groups_of(two, made[1])
    for filesystem, numbers in ((one, made[0]), (two, made[1])):
        clusters = {(number - filesystem.volume.rgrp_of(number).data0) // 64 for number in numbers}
        assert len(clusters) <= 2, "each turn opened a cluster of its own"
    world.run(cluster.unmount())
    world.run(cluster.check())


def test_a_node_whose_share_is_full_stays_out_of_the_group_that_the_next_node_fills() -> None:
    world, cluster, (one, two) = two_nodes()
    order = GroupOrder(0, one.volume.superblock.journals, len(one.volume.rgrps))
    entry, opened = world.run(one.create(ROOT, b"ballast", 0o644, O_WRONLY, ME))
    second = world.run(two.mkdir(ROOT, b"second", 0o755, ME)).ino
    size = sum(one.volume.rgrps[index].blocks for index in range(order.end)) * BLOCK
    world.run(one.fallocate(entry.ino, opened.handle, 0, size, 0))
    world.run(one.release(entry.ino, opened.handle, None))
    made = [make_files(one, ROOT, b"a", world.run, 10), make_files(two, second, b"b", world.run, 10)]
    assert min(groups_of(one, made[0])) >= order.end
    assert not groups_of(one, made[0]) & groups_of(two, made[1])
    world.run(cluster.unmount())
    world.run(cluster.check())


@pytest.mark.parametrize("slots", [1, 2, 3, 8, 32])
def test_each_slot_reaches_each_group_once(slots: int) -> None:
    for count in (*range(1, 70), 1000):
        for slot in range(slots):
            order = GroupOrder(slot, slots, count)
            groups = [order.group_at(place) for place in range(count)]
            assert sorted(groups) == list(range(count))
            assert [order.place_of(group) for group in groups] == list(range(count))


@pytest.mark.parametrize(("slots", "count"), [(2, 160), (4, 160), (8, 1600), (32, 1600)])
def test_nodes_that_fill_the_disk_together_seldom_meet_in_a_group(slots: int, count: int) -> None:
    """Node 0 writes four times as fast as the others."""
    rng = Random(slots)
    orders = [GroupOrder(slot, slots, count) for slot in range(slots)]
    free, places = [100] * count, [0] * slots
    last = [-1] * count
    changes = 0
    for slot in rng.choices(range(slots), [4] + [1] * (slots - 1), k=90 * count):
        while not free[group := orders[slot].group_at(places[slot])]:
            places[slot] += 1
        free[group] -= 1
        changes += last[group] not in (-1, slot)
        last[group] = slot
    assert changes < 90 * count // 50


def test_free_space_is_right_on_an_idle_filesystem_though_one_node_wrote_and_another_removed() -> None:
    world, cluster, (one, two) = two_nodes()
    before = [world.run(filesystem.statfs()) for filesystem in (one, two)]
    for _ in range(2):  # the second time within the quantum after the first
        entry, opened = world.run(one.create(ROOT, b"file", 0o644, O_WRONLY, ME))
        content = b"x" * 1_000_000
        world.run(one.write(entry.ino, opened.handle, 0, content, append=False, from_cache=False, kill_suidgid=False))
        world.run(one.release(entry.ino, opened.handle, None))
        one.forget(entry.ino, 1)
        world.run(two.unlink(ROOT, b"file", ME))
        world.run(world.sleep_until(world.now() + 8 * SECOND))
    world.run(world.sleep_until(world.now() + PUBLISH_INTERVAL))
    assert [world.run(filesystem.statfs()) for filesystem in (one, two)] == before
    world.run(cluster.unmount())
    world.run(cluster.check())


@pytest.mark.interpreted
def test_space_that_another_node_has_just_freed_can_be_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    world, cluster, (one, two) = two_nodes()
    size = world.run(one.statfs()).blocks_free * 2 // 3 * BLOCK
    for name in (b"first", b"second"):
        entry, opened = world.run(one.create(ROOT, name, 0o644, O_WRONLY, ME))
        if name == b"second":
            monkeypatch.setattr(reserve, "FETCHED_MAX", 0)
            with pytest.raises(OSError, match="no space left"):
                world.run(one.fallocate(entry.ino, opened.handle, 0, size, 0))
            monkeypatch.undo()
        world.run(one.fallocate(entry.ino, opened.handle, 0, size, 0))
        world.run(one.release(entry.ino, opened.handle, None))
        one.forget(entry.ino, 1)
        world.run(two.unlink(ROOT, name, ME))
    world.run(cluster.unmount())
    world.run(cluster.check())


def test_a_large_file_leaves_the_last_percent_of_the_space_in_many_groups():
    m = on_sparse_disk(1 << 20)
    m.touch("ballast")
    ino, handle = m.open("ballast")
    total = m.run(m.fs.statfs()).blocks_available
    m.run(m.fs.fallocate(ino, handle, 0, total * 99 // 100 * BLOCK, 0))
    assert sum(rgrp.free > 100 for rgrp in m.volume.rgrps) > len(m.volume.rgrps) // 2
    m.run(m.fs.fallocate(ino, handle, 0, (total - 200) * BLOCK, 0))
