"""The writes of a hand-over: how many flushes it needs, and what a loss of power at each of them leaves."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from corral.api.gfs import ROOT, Changes
from corral.base.time import SECOND
from corral.gfs.cache import values
from corral.gfs.demotion import Demotion
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK
from corral.gfs.journal import sector
from corral.gfs.journal.journal import Journal
from corral.gfs.journal.known import KnownBlocks
from corral.gfs.journal.ordered import OrderedWrites
from corral.gfs.journal.undo import Undo
from corral.gfs.locking.glock import SH, UN, Glock
from tests.support.engines.gfs.crash import crash_image, survey
from tests.support.engines.gfs.nodes import ME
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import O_RDONLY, O_RDWR, Pair

LARGE = b"a" * (2 * BLOCK + 100)


class Recorded(Pair):
    """Two mounts with one file, which the first has synced. `log` has the writes and flushes of both since then."""

    def __init__(self, content: bytes) -> None:
        super().__init__()
        self.ino = self.file(content)
        self.run(self.two.lookup(ROOT, b"file", ME))
        for filesystem in (self.one, self.two):
            self.run(filesystem.sync())
            self.run(filesystem.volume.journal.checkpoint())
        self.base = bytearray(self.cluster.disk.content)
        self.log: list[tuple[str, int, bytes]] = []
        for node in self.cluster.nodes:
            node.filesystem.volume.device.disk.log = self.log

    def change(self, filesystem: Any, offset: int, data: bytes) -> None:
        opened = self.run(filesystem.open(self.ino, O_RDWR, ME))
        how = {"append": False, "from_cache": False, "kill_suidgid": False}
        self.run(filesystem.write(self.ino, opened.handle, offset, data, **how))
        self.run(filesystem.release(self.ino, opened.handle, None))

    def take(self, filesystem: Any, flags: int) -> tuple[int, int]:
        """Opens the file. Returns the flushes and the commits with images that this has cost."""
        journals = [each.volume.journal for each in (self.one, self.two)]

        def images() -> int:
            return sum(journal.counts["commit_blocks"] - journal.counts["commits"] for journal in journals)

        at, before = len(self.log), images()
        self.run(filesystem.release(self.ino, self.run(filesystem.open(self.ino, flags, ME)).handle, None))
        return sum(kind == "flush" for kind, _, _ in self.log[at:]), int(images() > before)

    def crashes(self, cut: int, tries: int) -> set[bytes]:
        """Returns the contents of the file after losses of power at this entry of the log. fsck must find nothing."""
        images = (crash_image(self.base, self.log, cut, Random(seed)) for seed in range(tries))
        return {survey(image, seed % 2)[1][b"/file"] for seed, image in enumerate(images)}


@pytest.mark.parametrize(
    ("content", "offset", "for_reader", "for_writer"),
    [
        pytest.param(LARGE, 0, (1, 0), (1, 0), id="overwrite"),
        pytest.param(LARGE, len(LARGE), (2, 0), (2, 0), id="append within a block"),
        pytest.param(b"small", 0, (2, 0), (2, 0), id="content in the first sector"),
        pytest.param(b"s" * 3000, 2000, (2, 1), (2, 1), id="content behind it"),
        pytest.param(LARGE, 5 * BLOCK, (2, 1), (2, 1), id="new block"),
    ],
)
def test_the_flushes_and_commits_of_a_hand_over(content: bytes, offset: int, for_reader: Any, for_writer: Any) -> None:
    for flags, cost in ((O_RDONLY, for_reader), (O_RDWR, for_writer)):
        pair = Recorded(content)
        pair.change(pair.one, offset, b"new")
        assert pair.take(pair.two, flags) == cost, "GFS-75"
        assert pair.read(pair.two, pair.ino)[offset : offset + 3] == b"new"


def test_times_pass_without_the_rest_of_the_transaction() -> None:
    pair = Recorded(LARGE)
    pair.run(pair.one.mkdir(ROOT, b"other", 0o755, ME))
    pair.change(pair.one, 0, b"new")
    assert pair.take(pair.two, O_RDWR) == (1, 0)
    assert pair.one.volume.journal.running
    pair.run(pair.one.sync())
    tree, contents = survey(crash_image(pair.base, pair.log, len(pair.log), Random(1)), 0)
    assert b"/other" in tree
    assert contents[b"/file"].startswith(b"new")


def test_other_changes_pass_only_with_their_transaction() -> None:
    """Without the commit, the disk would have a file with two links and one name."""
    pair = Recorded(LARGE)
    pair.run(pair.one.link(pair.ino, ROOT, b"second", ME))
    assert pair.take(pair.two, O_RDWR)[1] == 1, "GFS-74"
    assert pair.crashes(len(pair.log), 1) == {LARGE}


@pytest.mark.slow
def test_an_fsync_waits_for_a_hand_over_that_has_taken_its_changes() -> None:
    for steps in range(12):
        pair = Recorded(LARGE)
        pair.change(pair.one, 0, b"new")
        pair.world.spawn(pair.two.setattr(pair.ino, Changes(), None, ME), "take the file")
        pair.run(pair.world.sleep_until(pair.world.now() + steps))
        pair.run(pair.one.fsync(pair.ino, 0, data_only=False))
        durable = max(covered for kind, covered, _ in pair.log if kind == "flush")
        assert any(data.startswith(b"new") for _, _, data in pair.log[:durable]), "GFS-75"


def cut_everywhere(content: bytes, changes: list[tuple[int, bytes, int]], tries: int) -> None:
    """The nodes change the file in turn, and the other one opens it with the given flags. A loss of power must leave a
    state that is not older than the last one that the other node has opened."""
    pair = Recorded(content)
    states, opened_at = [content], [0]
    for turn, (offset, data, flags) in enumerate(changes):
        writer, other = (pair.two, pair.one) if turn % 2 else (pair.one, pair.two)
        pair.change(writer, offset, data)
        pair.take(other, flags)
        states.append(states[-1][:offset].ljust(offset, b"\0") + data + states[-1][offset + len(data) :])
        opened_at.append(len(pair.log))
    cuts = {at for at, entry in enumerate(pair.log) if entry[0] == "flush"} | set(opened_at)
    for cut in sorted(cuts):
        seen = max(turn for turn, at in enumerate(opened_at) if at <= cut)
        assert pair.crashes(cut, tries) <= set(states[seen : seen + 2]), "GFS-75"


@pytest.mark.slow
def test_a_loss_of_power_keeps_what_another_node_has_read() -> None:
    end = len(LARGE)
    changes = [(0, b"1", O_RDWR), (end, b"2", O_RDWR), (4 * BLOCK, b"3", O_RDONLY), (5 * BLOCK, b"4", O_RDWR)]
    cut_everywhere(LARGE, [*changes, (1, b"5", O_RDONLY)], 4)


@pytest.mark.slow
def test_a_loss_of_power_tears_no_dinode() -> None:
    cut_everywhere(b"s" * 3000, [(0, b"1", O_RDWR), (400, b"2" * 2500, O_RDWR), (1, b"3", O_RDONLY)], 8)


def names_in_turn(pair: Recorded) -> list[int]:
    """The nodes replace files in turn. Returns the length of the log when each has got the directory."""
    marks = []
    for turn in range(3):
        filesystem = (pair.one, pair.two)[turn % 2]
        entry, opened = pair.run(filesystem.create(ROOT, b"new%d" % turn, 0o644, O_RDWR, ME))
        marks.append(len(pair.log))
        pair.run(pair.write(filesystem, opened.handle, LARGE))
        pair.run(filesystem.release(entry.ino, opened.handle, None))
        filesystem.forget(entry.ino, 1)
        if turn:
            pair.run(filesystem.unlink(ROOT, b"new%d" % (turn - 1), ME))
            pair.run(filesystem.volume.wait_freed(SECOND))
    return marks


@pytest.mark.slow
def test_a_loss_of_power_undoes_the_blocks_of_a_torn_commit() -> None:
    pair = Recorded(LARGE)
    marks = names_in_turn(pair)
    for cut in [at for at, entry in enumerate(pair.log[: marks[-1]]) if entry[0] == "flush"]:
        for seed in range(3):
            _, contents = survey(crash_image(pair.base, pair.log, cut, Random(cut + seed)), seed % 2)
            assert contents[b"/file"] == LARGE, "GFS-84"
            assert cut < marks[1] or {b"/new0", b"/new1"} & set(contents), "GFS-75"


def test_an_undo_commit_does_not_read_the_blocks_that_stay_on_the_node() -> None:
    """These mounts exchange no value blocks, so the dinode is read."""
    pair = Recorded(LARGE)
    for turn in range(8):
        writer, other = (pair.two, pair.one) if turn % 2 else (pair.one, pair.two)
        pair.change(writer, (3 + turn) * BLOCK, b"new")
        reads = writer.volume.device.reads
        assert pair.take(other, O_RDWR) == (2, 1), "GFS-75"
    assert writer.volume.device.reads == reads + 1


def test_a_block_with_file_data_waits_for_its_commit() -> None:
    pair = Recorded(LARGE)
    number = pair.one.volume.inodes.by_number[pair.ino].extents.last[1]
    assert pair.run(Undo([pair.ino], KnownBlocks()).images(pair.one.volume.device)) is not None
    assert pair.run(Undo([pair.ino, number], KnownBlocks()).images(pair.one.volume.device)) is None, "GFS-84"


def test_a_reader_leaves_images_in_the_journal_only_until_a_writer_comes() -> None:
    pair = Recorded(LARGE)
    pair.change(pair.one, 4 * BLOCK, b"one")
    pair.take(pair.two, O_RDONLY)
    assert pair.state(pair.ino) == SH
    assert pair.ino in pair.one.volume.journal.logged
    pair.change(pair.two, 5 * BLOCK, b"two")
    pair.run(pair.two.sync())
    assert pair.state(pair.ino) == UN
    assert pair.ino not in pair.one.volume.journal.logged, "GFS-8"
    assert all(content.endswith(b"two") for content in pair.crashes(len(pair.log), 2))


def test_a_value_has_the_whole_block_and_fits_no_other() -> None:
    image = fmt.seal(bytearray(Random(1).randbytes(BLOCK)), fmt.DINODE, 77, 5)
    packed = values.Value(image, 2, 3, 4, 6).pack()
    value = values.unpack(packed, fmt.DINODE, 77)
    assert packed[:8] + packed[12:32] == bytes.fromhex("0100 0200 03000000 06000000 04" + "00" * 7 + "05" + "00" * 7)
    assert (value.image, value.slot, value.serial, value.round, value.lock_round) == (image, 2, 3, 4, 6)
    assert values.unpack(packed, fmt.DINODE, 78) is None
    assert values.unpack(packed, fmt.RGRP, 77) is None
    for wrong in (b"", bytes(32), bytes(BLOCK), b"\2" + packed[1:], packed[:-1] + bytes([packed[-1] ^ 1])):
        assert values.unpack(wrong, fmt.DINODE, 77) is None


@caught_by("GFS-74", test_a_loss_of_power_tears_no_dinode)
def test_plant_a_block_counts_as_one_sector(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sector, "SECTOR", BLOCK)


@caught_by("GFS-74", test_other_changes_pass_only_with_their_transaction)
def test_plant_a_dinode_leaves_its_transaction(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Journal, "may_bypass", lambda _journal, dinode, times_only: dinode.dirty)


@caught_by("GFS-75", test_a_loss_of_power_keeps_what_another_node_has_read)
def test_plant_a_dinode_passes_without_a_flush(patch: pytest.MonkeyPatch) -> None:
    right: Callable[..., Any] = Journal._bypass

    async def bypass(self: Journal, writes: OrderedWrites, changes: Any) -> None:
        await right(self, writes, changes)
        writes._writes[-1] = writes._writes[-1]._replace(flush=False)

    patch.setattr(Journal, "_bypass", bypass)


@caught_by("GFS-84", test_a_loss_of_power_undoes_the_blocks_of_a_torn_commit)
def test_plant_a_hand_over_has_no_undo_commit(patch: pytest.MonkeyPatch) -> None:
    async def images(_undo: Undo, _device: Any) -> list[Any]:
        return []

    patch.setattr(Undo, "images", images)


@caught_by("GFS-8", test_a_reader_leaves_images_in_the_journal_only_until_a_writer_comes)
def test_plant_a_shared_glock_leaves_with_its_images(patch: pytest.MonkeyPatch) -> None:
    right = Demotion.demote

    async def demote(self: Demotion, glock: Glock, target: int) -> None:
        if glock.state == SH:
            glock.logged.clear()
        await right(self, glock, target)

    patch.setattr(Demotion, "demote", demote)
