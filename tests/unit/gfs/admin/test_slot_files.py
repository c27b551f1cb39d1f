"""GFS-177: `jadd` may give the block of a removed file to a file that the mount of the new slot never gives up."""

from errno import ESTALE

import pytest

from corral.api.gfs import ROOT
from corral.api.scrubs import Progress
from corral.base.time import SECOND
from corral.gfs.admin.recovery import JournalRecovery
from corral.gfs.admin.scrub.parts import FILE, Part
from corral.gfs.admin.scrub.paths import all_names
from corral.gfs.admin.scrub.survey import Survey
from corral.gfs.disk.format import SLOT_DIRECTORIES
from tests.support.engines.gfs import nodes
from tests.support.engines.gfs.scrubs import FAST, Post, flip, found, scrub, settle
from tests.support.gfs.mounted import fails
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import ME, Pair

NAMES = [b"d%d" % index for index in range(8)]


def make_directories(pair):
    numbers = {pair.run(pair.two.mkdir(ROOT, name, 0o755, ME)).ino for name in NAMES}
    for number in numbers:
        pair.two.forget(number, 1)
    return numbers


def mount_slot(pair, slot):
    node = nodes.Node(pair.cluster, slot)
    pair.run(node.mount())
    pair.cluster.nodes.append(node)
    pair.run(pair.cluster.recover([], [node]))
    settle(pair.run, node.filesystem)
    return node.filesystem


def replace_by_a_slot(pair, numbers):
    """Removes the directories. Returns the mount of a new slot, and the files that it keeps in their blocks."""
    for name in NAMES:
        pair.run(pair.two.rmdir(ROOT, name, ME))
    for _ in range(2):
        pair.run(pair.world.sleep_until(pair.world.now() + 5 * SECOND))
        settle(pair.run, pair.two)
    third = mount_slot(pair, pair.run(pair.two.add_journals(1)) - 1)
    kept = {inode.number for inode in third.volume.kept}
    assert len(kept & numbers) == 2
    return third, kept


def survey_without_peers(pair):
    """Its questions reach no other mount, like those that are asked just before a mount takes its files."""
    return Survey(pair.one.scrubs.holder, None, Progress(), FAST.rate, lambda: False, rewrite=True)


def test_the_file_handle_of_a_removed_file_is_stale_on_every_mount():
    pair = Pair()
    third, kept = replace_by_a_slot(pair, make_directories(pair))
    for filesystem in (pair.one, pair.two, third):
        for number in kept:
            with fails(ESTALE):
                pair.run(filesystem.getattr(number, None))
            for name in (b".", b".."):  # The kernel asks for these if it has nothing but the handle.
                with fails(ESTALE):
                    pair.run(filesystem.lookup(number, name, ME))


@caught_by("GFS-177", test_the_file_handle_of_a_removed_file_is_stale_on_every_mount)
def test_plant_a_round_teaches_no_slots(patch):
    async def nothing(_self, _round):
        pass

    patch.setattr(JournalRecovery, "_learn_slots", nothing)


def test_the_search_for_paths_passes_a_removed_directory():
    pair = Pair()
    numbers, search = make_directories(pair), all_names(survey_without_peers(pair))

    async def first():
        return (await anext(search))[1]

    async def rest():
        return [entry async for _, listing in search for entry in listing]

    assert {entry.number for entry in pair.run(first())} == numbers
    replace_by_a_slot(pair, numbers)
    assert pair.run(rest()) == []


def test_a_scrub_that_is_older_than_a_slot_does_not_wait_for_its_damaged_file():
    pair = Pair()
    _, kept = replace_by_a_slot(pair, make_directories(pair))
    flip(pair.cluster.disk.content, min(kept))
    assert pair.run(survey_without_peers(pair).check_locked(Part(FILE, min(kept)))) is None


@pytest.mark.slow
@pytest.mark.parametrize("is_mounted", [False, True])
def test_other_mounts_know_the_files_in_the_first_slot_directory(monkeypatch, is_mounted):
    """Only a newer superblock tells them that there are such directories."""
    monkeypatch.setattr(nodes, "BLOCKS", 32768)
    pair = Pair()
    post = Post(pair.cluster)
    post.finish()
    assert found(pair.run(scrub(pair.one))) == []
    adding = pair.two.volume
    while not adding.superblock.incompatible & SLOT_DIRECTORIES:
        slot = pair.run(pair.two.add_journals(1)) - 1
    if is_mounted:
        mount_slot(pair, slot)
        with fails(ESTALE):
            pair.run(pair.one.getattr(adding.system[b"inum_range%d" % slot][1], None))
    else:
        (_, header, _), *_ = pair.run(pair.two.journals.ring_of(slot)).extents
        flip(pair.cluster.disk.content, header)
        assert found(pair.run(scrub(pair.one))) == [("damaged", header, None)]
