"""A process that goes through a directory from another node does not wait for each file separately."""

from itertools import pairwise

import pytest

from corral.api.gfs import ROOT, Dirent
from corral.gfs.disk.format import name_hash
from corral.gfs.locking.glock import EX, INODE, SH
from corral.gfs.ops import prefetch
from corral.gfs.ops.prefetch import BESIDE_MAX
from tests.support.engines.gfs.nodes import ME
from tests.unit.gfs.small_files import FILES, make_files, two_nodes


def held_after(call: str, *names: bytes, state: int, files: int = FILES, listed: bool = False) -> int:
    """Inodes whose glocks node two has in `state` after it has looked up or removed these files of node one. `listed`:
    it has read the directory before."""
    world, cluster, (one, two) = two_nodes()
    directory = world.run(one.mkdir(ROOT, b"d", 0o755, ME)).ino
    make_files(one, directory, b"f", world.run, files)
    if listed:
        world.run(two.readdir(directory, 0, 0, 1 << 20, plus=False))
    for name in names:
        world.run(getattr(two, call)(directory, name, ME))
    world.run(world.sleep_until(world.now() + 1000))
    held = sum(glock.state == state for glock in two.volume.locks.table.glocks.values() if glock.kind == INODE)
    world.run(cluster.unmount())
    world.run(cluster.check())
    return held


@pytest.mark.slow
def test_the_glocks_of_files_beside_are_asked_for_together() -> None:
    alone = held_after("lookup", b"f1", state=SH)
    assert alone <= 3, "one file is no walk: itself, its directory and the root"
    assert held_after("lookup", b"f1", b"f2", state=SH) == alone + 1 + BESIDE_MAX


@pytest.mark.slow
def test_a_process_that_removes_the_files_of_another_node_gets_their_glocks_together() -> None:
    alone = held_after("unlink", b"f1", state=EX)
    removed = held_after("unlink", b"f1", b"f2", state=EX)
    assert alone + BESIDE_MAX <= removed <= alone + 1 + BESIDE_MAX


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("call", "state"), [("lookup", SH), ("unlink", EX)])
def test_in_a_large_directory_only_its_own_order_is_a_walk(
    call: str, state: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Elsewhere the files beside would leave the cache before a process asks for them."""
    monkeypatch.setattr(prefetch, "ANY_ORDER_MAX", 10)
    files = 5 * FILES
    ordered = sorted((b"f%d" % number for number in range(files)), key=name_hash)
    alone = held_after(call, ordered[0], state=state, files=files)
    assert held_after(call, ordered[0], ordered[-1], state=state, files=files) <= alone + 1
    assert held_after(call, *ordered[:2], state=state, files=files) > alone + 10


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("call", "state"), [("lookup", SH), ("unlink", EX)])
def test_after_a_listing_the_order_of_inode_numbers_is_a_walk_too(
    call: str, state: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "ANY_ORDER_MAX", 10)
    files = 5 * FILES
    made = pairwise(b"f%d" % number for number in range(files))
    first, second = next(pair for pair in made if (name_hash(pair[0]) ^ name_hash(pair[1])) >> 31)  # in two leaves
    alone = held_after(call, first, state=state, files=files, listed=True)
    assert held_after(call, first, second, state=state, files=files) <= alone + 1
    assert held_after(call, second, first, state=state, files=files, listed=True) <= alone + 1
    assert held_after(call, first, second, state=state, files=files, listed=True) > alone + 10


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_batch_is_as_large_if_a_part_of_the_names_was_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetch, "ANY_ORDER_MAX", 10)
    world, _, (one, two) = two_nodes()
    directory = world.run(one.mkdir(ROOT, b"d", 0o755, ME)).ino
    make_files(one, directory, b"f", world.run, 1000)
    listed = sorted(world.run(two.readdir(directory, 0, 2, 125 * 32, plus=False)), key=lambda each: each.ino)
    for each in listed[:2]:
        world.run(two.unlink(directory, each.name, ME))
    world.run(world.sleep_until(world.now() + 1000))
    assert sum(two.volume.locks.table.get(INODE, each.ino).state == EX for each in listed[2:]) > BESIDE_MAX // 2


@pytest.mark.interpreted
def test_a_directory_remembers_the_last_listed_files_that_it_still_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetch, "ANY_ORDER_MAX", 10)
    monkeypatch.setattr(prefetch, "LISTED_MAX", 40)
    world, cluster, (one, _) = two_nodes()
    directory = world.run(one.mkdir(ROOT, b"d", 0o755, ME)).ino
    make_files(one, directory, b"f", world.run, 200)
    known = one.volume.inodes.by_number[directory].directory
    listed: list[Dirent] = []
    while batch := world.run(one.readdir(directory, 0, listed[-1].cookie if listed else 2, 320, plus=False)):
        listed += batch
        assert {each.ino for each in batch} <= set(known.listed)
        assert len(known.listed) <= 40 + len(batch)
    kept, removed, replaced = listed[-3:]
    world.run(one.unlink(directory, removed.name, ME))
    world.run(one.rename(directory, listed[0].name, directory, replaced.name, 0, ME))
    assert {each.ino for each in listed[-3:]} & set(known.listed) == {kept.ino}
    make_files(one, ROOT, b"f", world.run, 20)
    world.run(one.readdir(ROOT, 0, 0, 320, plus=False))
    assert not known.listed, "one table serves the whole mount"
    world.run(cluster.unmount())


@pytest.mark.parametrize("lookups", [1, 2])
def test_a_program_that_wants_only_names_takes_no_files_from_another_node(lookups):
    world, _, (one, two) = two_nodes()
    for name in (b"a", b"b"):
        make_files(one, directory := world.run(one.mkdir(ROOT, name, 0o755, ME)).ino, b"f", world.run, 20)
        listed = world.run(two.readdir(directory, 0, 0, 4096, plus=True))[2:]
        held = sum(two.volume.locks.table.get(INODE, each.ino).state == SH for each in listed)
        assert held == (20 if name == b"a" or lookups > 1 else 0)
        for each in listed[:lookups]:
            world.run(two.lookup(directory, each.name, ME))
