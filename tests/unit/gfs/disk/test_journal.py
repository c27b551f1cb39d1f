"""The journal alone: when changes are durable, which images are replayed, and when a block is used again."""

from random import Random

import pytest

from corral.gfs.journal import journal as journal_module
from corral.gfs.journal import replay
from corral.gfs.journal.replay import JournalDamaged, put_in_place, scan, write_clean_header
from corral.gfs.locking.glock import INODE, Glock
from tests.support.plants.beside import caught_by
from tests.unit.gfs.disk.journals import BLOCK, UUID, Bench, Cell

pytestmark = pytest.mark.interpreted  # `Cell` derives from a class that is compiled


@pytest.fixture
def b() -> Bench:
    return Bench()


def test_a_commit_is_replayable_and_not_yet_in_place(b: Bench) -> None:
    b.set(100, 7)
    b.set(101, 8)
    assert b.replay() == {}
    b.commit()
    assert b.replay() == {100: 7, 101: 8}
    assert b.on_disk(100) == 0
    assert b.data.taken == 1


def test_the_newest_image_wins_and_uncommitted_changes_are_not_there(b: Bench) -> None:
    b.set(100, 1)
    b.commit()
    b.set(100, 2)
    b.commit()
    b.set(100, 3)
    assert b.replay() == {100: 2}


def test_a_checkpoint_writes_the_committed_image_not_the_newer_change(b: Bench) -> None:
    b.set(100, 1)
    b.commit()
    b.set(100, 2)
    b.run(b.journal.checkpoint())
    assert b.on_disk(100) == 1
    assert b.replay() == {}
    b.commit()
    assert b.replay() == {100: 2}


def test_a_freed_block_is_not_replayed_and_waits_for_its_commit(b: Bench) -> None:
    b.set(100, 1)
    b.set(101, 1)
    b.commit()
    usable: list[int] = []
    b.journal.free(100, b.cells[100])
    b.journal.when_durable(lambda: usable.append(100))
    b.set(101, 2)
    assert usable == []
    b.commit()
    assert usable == [100]
    assert b.replay() == {101: 2}
    b.run(b.journal.checkpoint())
    assert b.on_disk(100) == 0


def test_a_block_freed_and_used_again_is_replayed_as_the_newer(b: Bench) -> None:
    b.set(100, 1)
    b.commit()
    b.journal.free(100, b.cells[100])
    b.set(101, 9)
    b.commit()
    b.cells[100] = Cell(100, b.glock)
    b.set(100, 5)
    b.commit()
    assert b.replay() == {100: 5, 101: 9}


@pytest.mark.parametrize("together", [0, 100])
def test_handing_over_leaves_nothing_to_replay(b: Bench, together: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """By revokes, or by moving the tail past everything."""
    monkeypatch.setattr(journal_module, "HANDOVER_ALL", together)
    other = Glock(INODE, 2)
    b.cells[110] = Cell(110, other)
    b.set(100, 1)
    b.set(110, 2)
    b.run(b.journal.handover(b.glock))
    assert b.on_disk(100) == 1
    assert not b.glock.dirty
    assert not b.glock.logged
    assert b.replay() == ({} if together else {110: 2})
    # The other node writes the block now; our journal must not bring the old content back.
    b.set(110, 3)
    b.commit()
    assert 100 not in b.replay()


@pytest.mark.slow
def test_the_ring_goes_round_and_every_prefix_can_be_replayed() -> None:
    b = Bench()
    rng = Random(4)
    placed: dict[int, int] = {}
    for step in range(1, 400):
        for number in rng.sample(range(100, 140), rng.randrange(1, 8)):
            b.set(number, step)
            placed[number] = step
        b.commit()
        assert b.journal.used <= b.ring.blocks
        replayed = b.replay()
        assert all(replayed.get(number, b.on_disk(number)) == value for number, value in placed.items())
    assert b.journal.counts["slices"] > 10


def test_many_waiters_share_one_commit(b: Bench) -> None:
    async def one(number: int) -> None:
        b.set(number, 1)
        await b.journal.commit()

    for number in range(100, 120):
        b.world.spawn(one(number), "waiter")
    b.world.settle()
    assert b.journal.counts["commits"] == 1
    assert len(b.replay()) == 20


def test_a_torn_newest_commit_is_void_and_the_one_before_counts(b: Bench) -> None:
    b.set(100, 1)
    b.commit()
    position = b.journal.position
    b.set(101, 2)
    b.commit()
    for at in (2, 1, 0):  # the image, the descriptor, the header
        b.disk.content[b.ring.address(position + at) * BLOCK + 4000] ^= 1
        assert b.replay() == {100: 1}


def test_numbering_goes_on_above_a_void_commit(b: Bench) -> None:
    b.set(100, 1)
    b.commit()
    position, sequence = b.journal.position, b.journal.sequence
    b.set(101, 2)
    b.commit()
    b.disk.content[b.ring.address(position + 2) * BLOCK + 4000] ^= 1
    state = b.run(scan(b.device, b.ring, 0, UUID))
    assert state.next_sequence == sequence + 1
    b.run(put_in_place(b.device, state))
    b.run(write_clean_header(b.device, b.ring, 0, UUID, state, 0))
    assert b.run(scan(b.device, b.ring, 0, UUID)).clean
    assert b.on_disk(100) == 1


def test_an_older_commit_that_is_damaged_stops_the_replay(b: Bench) -> None:
    position = b.journal.position
    for step in range(4):
        b.set(100 + step, 1)
        b.commit()
    b.disk.content[b.ring.address(position + 2) * BLOCK + 4000] ^= 1
    with pytest.raises(JournalDamaged, match="commit 2 at position 1"):
        b.replay()


def test_a_clean_end_needs_no_replay(b: Bench) -> None:
    b.set(100, 1)
    b.run(b.journal.close())
    state = b.run(scan(b.device, b.ring, 0, UUID))
    assert state.clean
    assert b.on_disk(100) == 1
    b.journal = b.open()
    b.set(100, 2)
    b.commit()
    assert b.replay() == {100: 2}


def test_another_filesystems_journal_in_the_same_place_is_not_ours(b: Bench) -> None:
    b.set(100, 1)
    b.commit()
    with pytest.raises(JournalDamaged):
        b.run(scan(b.device, b.ring, 0, b"another uuid 456"))
    with pytest.raises(JournalDamaged):
        b.run(scan(b.device, b.ring, 1, UUID))


def test_what_a_killed_node_had_not_flushed_is_durable_before_it_is_put_in_place(b: Bench) -> None:
    """Else power lost during the replay could leave half a transaction in place and nothing to replay."""
    b.set(100, 1)
    b.set(101, 1)
    b.commit()
    log = b.disk.log = []
    state = b.run(scan(b.device, b.ring, 0, UUID))
    b.run(put_in_place(b.device, state))
    assert [kind for kind, _, _ in log] == ["flush", "write", "flush"]


@pytest.mark.parametrize("kept", [0, 2, 100])
def test_a_scan_finds_the_same_however_much_it_keeps(b: Bench, kept: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pieces are so short that commits lie across them, and across the end of the ring."""
    for step in range(1, 40):
        for number in range(100 + step % 7, 101 + step % 7 + step % 5):
            b.set(number, step)
        position = b.journal.position
        b.commit()
        wraps = b.journal.position < position  # The end of this commit is read before its header.
        b.world.settle()  # A slice may follow the commit.
        expected, before = b.replay(), b.device.read_bytes
        with monkeypatch.context() as patch:
            patch.setattr(replay, "SCAN", 3)
            patch.setattr(replay, "KEPT_MAX", kept)
            assert b.replay() == expected
        again = (b.device.read_bytes - before) // BLOCK - b.ring.blocks
        assert again <= (0 if kept == 100 and not wraps else b.journal.used + 3 * replay.WINDOW * 3)


@pytest.mark.parametrize("is_clean", [False, True])
def test_a_scan_keeps_only_a_few_pieces_that_it_needs(
    b: Bench, is_clean: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(100, 108):
        b.set(number, 1)
        b.commit()
    if is_clean:
        b.run(b.journal.close())
    monkeypatch.setattr(replay, "SCAN", 2)
    reader = replay._Reader(b.device, b.ring, 3)
    b.run(reader.headers(0, UUID))
    assert (len(reader._kept), len(reader._window)) == (1 if is_clean else 3, replay.WINDOW)


def test_an_unreadable_image_does_not_make_the_newest_commit_look_torn(b: Bench) -> None:
    b.set(100, 1)
    b.commit()
    b.disk.unreadable.add(b.ring.address(b.journal.position - 1))
    try:
        replayed = b.replay()
    except JournalDamaged:
        return
    assert replayed == {100: 1}, "GFS-220"


@caught_by("GFS-220", test_an_unreadable_image_does_not_make_the_newest_commit_look_torn)
def test_plant_a_replay_uses_the_zeros_of_its_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    load = replay._Reader._load

    async def forgetful(reader: replay._Reader, first: int) -> None:
        await load(reader, first)
        reader.flawed.clear()

    monkeypatch.setattr(replay._Reader, "_load", forgetful)


def test_a_write_error_breaks_the_journal_for_good(b: Bench) -> None:
    b.set(100, 1)
    b.disk.fail_writes = lambda offset: True
    with pytest.raises(OSError, match="withdrawn"):
        b.commit()
    b.disk.fail_writes = None
    with pytest.raises(OSError, match="withdrawn"):
        b.commit()
    assert len(b.failures) == 1
