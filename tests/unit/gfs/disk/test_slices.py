"""Checkpoints in slices: commits go on between them, and power may fail at each of their writes."""

from collections import Counter
from random import Random

import pytest

from corral.base.time import MICROSECOND, MILLISECOND
from corral.gfs.disk.device import Device
from corral.gfs.journal import journal as journal_module
from corral.gfs.journal import ordered, slices
from corral.gfs.journal.journal import Journal
from corral.gfs.journal.replay import scan
from corral.gfs.locking.glock import INODE, Glock
from tests.support.forms import sized
from tests.support.gfs.world import MemoryDisk, World
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite
from tests.unit.gfs.disk.journals import BLOCK, UUID, Bench, Cell

pytestmark = pytest.mark.interpreted  # `Cell` derives from a class that is compiled

RING_AT = 500
NUMBERS = range(100, 200, 2)  # No two of them are written together.
TORN = -1


def value_of(block):
    return int.from_bytes(block[64:72], "little")


class History(Bench):
    """A program that begins its next step as soon as the last one is durable, so that a job waits at each slice.
    `states` has the length of the log from which each state may be on the disk, and from which it must be."""

    def __init__(self):
        super().__init__()
        self.cells = {number: Cell(number, Glock(INODE, number)) for number in NUMBERS}
        self.base, self.log = bytes(self.disk.content), []
        self.disk.log = self.log
        self.values = dict.fromkeys(NUMBERS, 0)
        self.states = [[0, 0, dict(self.values)]]
        self.met = Counter()

    async def durably(self, job):
        self.states.append(state := [len(self.log), None, dict(self.values)])
        await job
        state[1] = len(self.log)

    async def change(self, numbers):
        for number in numbers:
            self.values[number] = len(self.states)
            self.set(number, len(self.states))
        before = self.journal.counts["checkpoints"]
        await self.durably(self.journal.commit())
        self.met["full ring"] += self.journal.counts["checkpoints"] - before

    def give_away(self, number):
        """A file or another node overwrites the block, which must then stay so until it comes back."""
        self.values[number] = 1000 + len(self.states)
        self.cells[number] = cell = Cell(number, Glock(INODE, number))
        cell.value = self.values[number]
        self.disk.content[number * BLOCK : (number + 1) * BLOCK] = block = bytes(cell.pack())
        self.log.append(("foreign", number * BLOCK, block))
        self.states.append([len(self.log), len(self.log), dict(self.values)])

    async def free(self, number):
        self.journal.free(number, self.cells[number])
        del self.values[number]
        await self.durably(self.journal.commit())
        self.give_away(number)

    async def hand_over(self, number):
        await self.journal.handover(self.cells[number].glock)
        await self.disk.flush()  # The next writer does that before its commit.
        self.give_away(number)

    async def close(self, _number):
        await self.journal.close()
        closed = len(self.log)
        assert (await scan(self.device, self.ring, 0, UUID)).clean
        assert all(kind == "flush" for kind, _, _ in self.log[closed:])
        assert {number: self.on_disk(number) for number in NUMBERS} == self.values
        await self.journal.open()

    async def play(self, rng, rounds):
        """Each round fills half of the ring, and then does one thing to a block that the slices have yet to write."""
        journal = self.journal
        kinds = {
            "changed": lambda number: self.change([number]),
            "freed": self.free,
            "handed over": self.hand_over,
            "signed": lambda _: journal.sign(),
            "large": lambda _: self.change(rng.sample(NUMBERS, 34)),
            "closed": self.close,
        }
        for kind in rng.sample(list(kinds) * rounds, len(kinds) * rounds):
            while journal.used <= self.ring.blocks // 2:
                await self.change(rng.sample(NUMBERS, rng.randint(2, 6)))
            waiting = list(journal.pending)[slices.PLACES :]
            self.met[kind] += bool(waiting)
            await kinds[kind](rng.choice(waiting[:4] or NUMBERS))
        await self.close(0)

    def lose_power_everywhere(self):
        """Each unflushed write to a place is torn. Of those to the ring, none, all, or only the last one survives."""
        world = World()
        disk, applied = MemoryDisk(world, 0, bytearray(self.base)), 0
        for cut in range(1, len(self.log) + 1):
            kind, covered, _ = self.log[cut - 1]
            if kind == "flush" and covered > applied:
                _apply(disk, self.log[applied:covered])
                applied = covered
            unflushed = [entry for entry in self.log[applied:cut] if entry[0] != "flush"]
            ring = [entry for entry in unflushed if entry[1] >= RING_AT * BLOCK]
            placed = {number: value_of(disk.content[number * BLOCK : number * BLOCK + 72]) for number in NUMBERS}
            placed |= {at // BLOCK: value_of(data) for kind, at, data in unflushed if kind == "foreign"}
            placed |= {at // BLOCK: TORN for kind, at, _ in unflushed if kind == "write"}
            before = disk.content[RING_AT * BLOCK :]
            for survivors in ([], ring, ring[-1:])[: len(ring) + 1]:
                _apply(disk, survivors)
                images = world.run(scan(Device(world, disk), self.ring, 0, UUID)).images
                self._judge(cut, placed | {number: value_of(image) for number, image in images.items()})
                disk.content[RING_AT * BLOCK :] = before

    def _judge(self, cut, found):
        least = max(at for at, (_, durable, _) in enumerate(self.states) if durable <= cut)
        possible = [values for begun, _, values in self.states[least:] if begun <= cut]
        wrong = [{number for number, value in values.items() if found[number] != value} for values in possible]
        assert not all(wrong), f"GFS-183: after {cut} writes and flushes, the blocks {wrong} are wrong"


def _apply(disk, entries):
    for _, offset, data in entries:
        disk.content[offset : offset + len(data)] = data


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(4, 40)))
def test_power_fails_at_each_write(monkeypatch, seed):
    monkeypatch.setattr(slices, "PLACES", 2 + seed % 3)
    monkeypatch.setattr(journal_module, "HANDOVER_ALL", 1024 * (seed % 2))
    monkeypatch.setattr(ordered, "FEW", 8 * (seed // 2 % 2))
    monkeypatch.setattr(slices, "QUICK", slices.QUICK * (seed % 4 != 3))
    history = History()
    history.run(history.play(Random(seed), 3))
    history.lose_power_everywhere()
    assert all(history.met.values()), history.met


def writes_in_place(history, since):
    return sum(kind == "write" and offset < RING_AT * BLOCK for kind, offset, _ in history.log[since:])


def test_a_commit_waits_for_one_step_and_the_ring_never_fills(monkeypatch):
    monkeypatch.setattr(slices, "PLACES", 4)
    history = History()

    async def guest():
        for turn in range(100):
            since = len(history.log)
            await history.change([NUMBERS[0], NUMBERS[1 + turn % 49]])
            assert writes_in_place(history, since) <= 4, "GFS-184"

    history.run(guest())
    assert writes_in_place(history, 0) > 80
    assert not history.met["full ring"]
    assert not history.on_disk(NUMBERS[0]), "a block that keeps changing is never the oldest"


def test_slices_grow_when_the_commits_outrun_them(monkeypatch):
    monkeypatch.setattr(slices, "PLACES", 1)
    history = History()

    async def program():
        for turn in range(60):
            await history.change([NUMBERS[(3 * turn + each) % 50] for each in range(3)])

    history.run(program())
    assert not history.met["full ring"]


def test_without_jobs_a_slice_empties_the_ring():
    history = History()
    history.run(history.change(NUMBERS[:40]))
    assert writes_in_place(history, 0) == 0
    history.world.settle()
    assert history.replay() == {}
    assert [history.on_disk(number) for number in NUMBERS[:40]] == [1] * 40


def test_the_header_of_an_idle_journal_gives_way_to_a_commit(monkeypatch):
    monkeypatch.setattr(slices, "PLACES", 4)
    history = History()
    history.run(history.change(NUMBERS[:20]))
    commits = history.journal.counts["commits"]
    history.world.spawn(history.journal.sign(), "sign")
    while not writes_in_place(history, 0):
        history.world.step()
    history.run(history.change(NUMBERS[:1]))
    assert writes_in_place(history, 0) == 4, "GFS-184"
    assert history.journal.counts["commits"] == commits + 2
    history.lose_power_everywhere()


def test_a_commit_does_not_wait_for_the_slice_of_a_header_in_its_batch(monkeypatch):
    monkeypatch.setattr(slices, "PLACES", 4)
    history = History()
    history.run(history.change(NUMBERS[:20]))
    history.world.spawn(history.journal.sign(), "sign")
    history.run(history.change(NUMBERS[:1]))
    assert writes_in_place(history, 0) <= 4, "GFS-184"


def test_no_slice_runs_beside_the_last_header():
    """The hand-over shares its batch with the checkpoint of the close, and would leave the other images to a slice."""
    history = History()
    history.run(history.change(NUMBERS[:20]))
    history.device.round_trip_ns = 10 * MILLISECOND

    async def write_in_order(writes, may_write, write=history.disk.write_in_order):
        assert not under_way, "GFS-183: two headers are written at the same time"
        under_way.append(writes)
        await history.world.sleep_until(history.world.now() + MILLISECOND)
        return await write(under_way.pop(), may_write)

    under_way, history.disk.write_in_order = [], write_in_order
    history.world.spawn(history.journal.close(), "close")
    history.run(history.journal.handover(history.cells[NUMBERS[7]].glock))
    history.run(history.world.sleep_until(history.world.now() + 100 * MILLISECOND))
    assert history.run(scan(history.device, history.ring, 0, UUID)).clean


def test_a_hand_over_that_has_written_all_images_needs_no_third_flush(monkeypatch):
    monkeypatch.setattr(slices, "PLACES", 4)
    history = History()
    history.run(history.change(NUMBERS[10:13]))  # An undo commit needs valid blocks.
    history.run(history.journal.checkpoint())
    history.run(history.change(NUMBERS[:3]))
    history.run(history.device.write(NUMBERS[-1] + 1, [bytes(BLOCK)]))  # File data needs the first flush.
    history.device.round_trip_ns, flushes = slices.QUICK, history.device.flushes
    history.device._end = lambda since, **_: history.device.under_way.remove(since)  # The disk stays slow.
    for number in NUMBERS[10:13]:
        history.set(number, 2)
    history.run(history.journal.handover(history.cells[NUMBERS[10]].glock))
    history.world.settle()
    assert history.device.flushes - flushes == 2, "GFS-75"


@pytest.mark.parametrize("job", ["handover", "share"])
@pytest.mark.parametrize(("round_trip_ns", "writes"), [(100 * MICROSECOND, 20), (10 * MILLISECOND, 1)])
def test_on_a_slow_disk_a_hand_over_leaves_other_images_to_a_slice(job, round_trip_ns, writes):
    history = History()
    history.run(history.change(NUMBERS[:20]))
    history.device.round_trip_ns = round_trip_ns
    history.run(getattr(history.journal, job)(history.cells[NUMBERS[7]].glock))
    assert writes_in_place(history, 0) == writes, "GFS-185"
    assert history.on_disk(NUMBERS[7]) == 1
    history.world.settle()
    assert [history.on_disk(number) for number in NUMBERS[:20]] == [1] * 20
    history.lose_power_everywhere()


class Crowded(History):
    """One glock has 20 committed blocks, and a write to their places takes 10 ms."""

    def __init__(self):
        super().__init__()
        self.glock, self.many, self.under_way = Glock(INODE, 1), NUMBERS[:20], 0
        self.cells |= {number: Cell(number, self.glock) for number in self.many}
        self.run(self.change(self.many))
        self.device.round_trip_ns = 10 * MILLISECOND
        self.device._end = lambda since, **_: self.device.under_way.remove(since)
        self.delay, self._write, self.disk.write = 10 * MILLISECOND, self.disk.write, self._write_slowly

    async def _write_slowly(self, offset, buffers, **named):
        if offset < RING_AT * BLOCK:
            self.under_way += 1
            await self.world.sleep_until(self.world.now() + self.delay)
            self.under_way -= 1
        await self._write(offset, buffers, **named)

    def begin(self, job):
        """Returns the task of a hand-over whose first writes are under way."""
        task = self.world.spawn(job, "hand-over")
        while not self.under_way:
            self.world.step()
        return task


@pytest.mark.parametrize("job", ["handover", "share"])
def test_commits_go_on_while_the_many_images_of_a_glock_are_written(job):
    history = Crowded()
    handing, began = history.begin(getattr(history.journal, job)(history.glock)), history.world.now()
    history.run(history.change(NUMBERS[-1:]))
    assert history.world.now() - began < history.delay, "GFS-189"
    history.run(history.world.sleep_until(began + 10 * history.delay))
    assert handing.done()
    assert [history.on_disk(number) for number in history.many] == [1] * 20
    history.run(history.journal.handover(history.glock))
    assert writes_in_place(history, 0) == 21, "no image is written twice"
    assert not history.replay().keys() & {*history.many}, "GFS-8"
    history.lose_power_everywhere()


def test_a_glock_with_many_images_is_committed_before_they_are_written():
    """Another caller's commit of the newest change is under way when the hand-over begins."""
    history = Crowded()

    async def write_in_order(writes, may_write, write=history.disk.write_in_order):
        await history.world.sleep_until(history.world.now() + 10 * history.delay)
        return await write(writes, may_write)

    history.disk.write_in_order = write_in_order
    new = NUMBERS[20]
    history.cells[new] = Cell(new, history.glock)
    history.world.spawn(history.change([history.many[0], new]), "commit")
    history.run(history.world.sleep_until(history.world.now() + MILLISECOND))
    history.run(history.journal.handover(history.glock))
    assert [history.on_disk(number) for number in (*history.many[:2], new)] == [2, 1, 2]
    history.lose_power_everywhere()


def test_the_close_waits_for_the_images_of_a_hand_over():
    history = Crowded()
    history.delay *= 100
    history.begin(history.journal.handover(history.glock))
    history.run(history.world.sleep_until(history.world.now() + MILLISECOND))
    history.delay = MILLISECOND
    history.run(history.journal.close())
    assert not history.under_way, "GFS-189"


def test_a_write_error_in_a_slice_breaks_the_journal_and_loses_nothing():
    history = History()
    history.disk.fail_writes = lambda offset: offset == NUMBERS[20] * BLOCK
    history.run(history.change(NUMBERS[:40]))
    history.world.settle()
    assert len(history.failures) == 1
    with pytest.raises(OSError, match="withdrawn"):
        history.run(history.journal.close())
    history.lose_power_everywhere()


def test_neighbours_count_as_one_place(monkeypatch):
    monkeypatch.setattr(slices, "PLACES", 2)
    monkeypatch.setattr(slices, "STEP_MAX", 5)
    assert list(slices.steps([3, 1, 2, 9, 20, 21, 22, 23, 24, 25])) == [[1, 2, 3, 9], [20, 21, 22, 23, 24], [25]]
    assert slices.is_quick({*range(100), 200}, slices.QUICK * 10)
    assert not slices.is_quick({1, 3, 5}, slices.QUICK * 10)


# --- planted bugs -----------------------------------------------------------------------------------------------------


def power_fails(monkeypatch):
    test_power_fails_at_each_write(monkeypatch, 0)


@caught_by("GFS-183", power_fails)
def test_plant_a_slice_is_not_flushed(patch):
    unflushed = "self._flush_in_place(OrderedWrites(self.device), written)"
    dropped = "; [self.pending.pop(number) for number, _ in written]; written = []"
    rewrite(patch, Journal, "_write_slice", "self._flush_in_place(writes, written)", unflushed + dropped)


@caught_by("GFS-183", power_fails)
def test_plant_the_tail_passes_unwritten_images(patch):
    rewrite(patch, Journal, "_write_slice", "(writes, written)", "(writes, list(self.pending.items()))")


@caught_by("GFS-183", power_fails)
def test_plant_a_freed_image_stays_pending(patch):
    rewrite(patch, Journal, "_commit", "in transaction.freed_images", "in ()")


@caught_by("GFS-184", test_a_commit_waits_for_one_step_and_the_ring_never_fills)
def test_plant_a_slice_never_gives_way(patch):
    rewrite(patch, Journal, "_write_slice", "if self._jobs and", "if False and")


def a_slow_disk():
    test_on_a_slow_disk_a_hand_over_leaves_other_images_to_a_slice("handover", 10 * MILLISECOND, 1)


@caught_by("GFS-185", a_slow_disk)
def test_plant_every_disk_is_quick(patch):
    patch.setattr(slices, "is_quick", lambda *_: True)


@caught_by("GFS-189", lambda: test_commits_go_on_while_the_many_images_of_a_glock_are_written("handover"))
def test_plant_a_hand_over_writes_all_in_the_task(patch):
    rewrite(patch, Journal, "handover", "await self._write_ahead(glock)", "pass")


@caught_by("GFS-189", test_the_close_waits_for_the_images_of_a_hand_over)
def test_plant_the_close_does_not_wait(patch):
    rewrite(patch, Journal, "close", "while self._writing_ahead", "while False")


@caught_by("GFS-183", test_a_glock_with_many_images_is_committed_before_they_are_written)
def test_plant_images_go_ahead_of_their_commit(patch):
    rewrite(patch, Journal, "_write_ahead", "await self.commit()", "pass")
