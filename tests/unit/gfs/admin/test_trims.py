"""The nightly trim and the trial that turns it on (GFS-172, GFS-173)."""

import errno
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from corral.api.gfs import ROOT
from corral.api.scrubs import LastScrub
from corral.api.trims import TrimRecord
from corral.base.time import SECOND
from corral.gfs.admin.scrub import record as scrub_record
from corral.gfs.admin.trim import nightly, trial
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.locking.glock import EX
from tests.support.gfs.mounted import Mounted, fails
from tests.support.gfs.world import World
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import ME, O_RDWR, Pair

MIB = 1 << 20


class Lun:
    """A discard takes `seconds`, and zeroes all chunks that it touches."""

    def __init__(self, filesystem: Any, chunk: int = BLOCK) -> None:
        self.world, self.disk = filesystem.volume.world, filesystem.volume.device.disk
        self.chunk, self.seconds = chunk, 0
        self.outcome: bool | OSError = True
        self.begun: list[int] = []
        self.disk.discard = self._discard

    async def _discard(self, offset: int, length: int) -> bool:
        self.begun.append(self.world.now())
        await self.world.sleep_until(self.world.now() + self.seconds * SECOND)
        if isinstance(self.outcome, OSError):
            raise self.outcome
        if self.outcome:
            before, behind = offset % self.chunk, -(offset + length) % self.chunk
            await self.disk.write(offset - before, [bytes(before + length + behind)])
        return self.outcome


def wait(m: Any, seconds: int) -> None:
    m.run(m.world.sleep_until(m.world.now() + seconds * SECOND))


def turned_on(m: Any, filesystem: Any, seconds: int = 0) -> Lun:
    lun = Lun(filesystem)
    m.run(filesystem.nightly_trim("on"))
    lun.begun, lun.seconds = [], seconds
    return lun


def night(m: Any, filesystem: Any, seconds: int = 100) -> TrimRecord:
    m.run(filesystem.nightly_trim("due"))
    wait(m, seconds)
    return m.run(filesystem.trims.last())


def test_space_returns_only_while_it_is_on_and_the_setting_outlasts_a_crash() -> None:
    m = Mounted()
    m.write("kept", b"k" * MIB)
    turned_on(m, m.fs)
    m.run(m.fs.nightly_trim("off"))
    m.write("deleted", b"d" * 16 * MIB)
    m.sync()
    m.rm("deleted")
    m.sync()
    assert night(m, m.fs) == TrimRecord()
    assert m.disk.content.count(b"d" * BLOCK) == 4096
    turned_on(m, m.fs)
    assert night(m, m.crash()).finished_ns
    assert m.disk.content.count(b"d" * BLOCK) < 256
    assert (m.ls("/"), m.read("kept")) == (["kept"], b"k" * MIB)
    m.unmount_clean()


@pytest.mark.parametrize(("chunk", "supported", "words"), [(65536, True, "beside"), (BLOCK, False, "not support")])
def test_a_lun_that_fails_the_trial_is_not_trimmed(chunk: int, supported: bool, words: str) -> None:
    m = Mounted()
    m.write("kept", b"k" * MIB)
    free = m.run(m.fs.statfs()).blocks_free
    lun, refusal = turned_on(m, m.fs), ""
    lun.chunk, lun.outcome = chunk, supported
    try:
        m.run(m.fs.nightly_trim("on"))
    except OSError as error:
        refusal = str(error)
    assert words in refusal, "GFS-172"
    lun.begun.clear()
    record = night(m, m.fs)
    assert (record.since_ns, words in record.error, lun.begun) == (0, True, [])
    assert m.run(m.fs.statfs()).blocks_free == free
    m.remount()
    assert m.read("kept") == b"k" * MIB
    m.unmount_clean()


@caught_by("GFS-172", lambda: test_a_lun_that_fails_the_trial_is_not_trimmed(65536, True, "beside"))
def test_plant_a_trial_of_whole_chunks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(trial, "_rounds", lambda first, count: [[((first + count // 2) & -16, 16)]])


@pytest.mark.parametrize("chunk", [MIB // 2, MIB])
def test_the_trial_finds_a_fault_that_needs_a_whole_chunk(chunk: int) -> None:
    async def discard(offset: int, length: int) -> bool:
        if length >= -offset % chunk + chunk:
            await m.disk.write(offset, [bytes(length + BLOCK)])
        return True

    m = Mounted()
    m.disk.discard = discard
    with fails(errno.EOPNOTSUPP):
        m.run(m.fs.nightly_trim("on"))
    m.unmount_clean()


def test_a_trial_without_room_discards_nothing() -> None:
    m = Mounted()
    m.write("large", bytes(m.run(m.fs.statfs()).blocks_available * BLOCK - MIB))
    lun = Lun(m.fs)
    with fails(errno.ENOSPC):
        m.run(m.fs.nightly_trim("on"))
    assert not lun.begun
    m.unmount_clean()


def test_a_trial_whose_discard_may_still_arrive_withdraws() -> None:
    m = Mounted()
    Lun(m.fs).outcome = OSError(errno.ETIMEDOUT, "no answer")
    with pytest.raises(OSError):
        m.run(m.fs.nightly_trim("on"))
    assert m.fs.withdrawn, "GFS-45"


@pytest.mark.parametrize("finder", ["one", "two", "scrub"])
def test_known_damage_ends_a_trim_and_keeps_the_next_from_beginning(finder: str) -> None:
    pair = Pair()
    lun = turned_on(pair, pair.one, seconds=5)
    if finder == "scrub":
        pair.run(scrub_record.store(pair.two.volume, scrub_record.Position(), LastScrub(1, rewritten=1)))
    else:
        night(pair, pair.one, 1)
        getattr(pair, finder).volume.damage(BlockDamaged(99, "is wrong"), "a file")
        wait(pair, 100)
    record = night(pair, pair.one)
    assert len(lun.begun) == (finder != "scrub"), "GFS-173"
    assert (record.error, record.finished_ns) == (nightly.DAMAGED, 0)
    with fails(errno.EIO):
        pair.run(pair.one.nightly_trim("on"))


@caught_by("GFS-173", lambda: test_known_damage_ends_a_trim_and_keeps_the_next_from_beginning("two"))
def test_plant_a_trim_that_ignores_damage(patch: pytest.MonkeyPatch) -> None:
    async def accept(_self: object) -> None:
        return

    patch.setattr(nightly.NightlyTrims, "_refuse_marked", accept)


@pytest.mark.parametrize("by_hand", [False, True])
@pytest.mark.parametrize("change", ["create", "extend", "exchange"])
def test_no_trim_follows_a_bitmap_whose_write_is_lost(change: str, by_hand: bool) -> None:
    """The old bitmap hides a whole file, or its last extent. After an exchange it even agrees with the totals."""
    m = Mounted()
    lun = turned_on(m, m.fs)
    m.mkdir("vms")
    m.write("vms/other", b"o" * MIB)
    for block in range(0, 0 if change == "create" else 400, 2):
        m.write("vms/image", b"i", block * BLOCK)
    m.remount()
    before = bytes(m.disk.content)
    m.write("vms/image", b"k" * MIB, 2 * MIB)
    m.sync()
    m.truncate("vms/other", 0 if change == "exchange" else MIB)
    m.unmount_clean()
    for at in (m.volume.rgrps.entry(index)[0] * BLOCK for index in range(len(m.volume.rgrps))):
        m.disk.content[at : at + BLOCK] = before[at : at + BLOCK]
    m.mount()
    try:
        error = m.run(m.fs.trim(0, 1 << 62, 0)) if by_hand else night(m, m.fs).error
    except OSError as refusal:
        error = str(refusal)
    assert not lun.begun, "GFS-173"
    wait(m, 1)
    assert ("free in its bitmap" in error, m.volume.superblock.is_damaged) == (True, True)
    m.run(m.fs.destroy())
    m.check(repair=True)
    assert m.run(m.mount().trim(0, 1 << 62, 0))
    assert m.read("vms/image").count(b"k") == MIB


@caught_by("GFS-173", lambda: test_no_trim_follows_a_bitmap_whose_write_is_lost("create", False))
def test_plant_a_trim_that_trusts_the_bitmaps(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("corral.gfs.admin.crosscheck._touches", lambda *_: False)


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["one", "two", "alone"])
def test_files_that_change_during_the_crosscheck_are_no_damage(writer: str) -> None:
    async def change(_blocks: int) -> None:
        name = b"%d" % rng.randrange(6)
        with suppress(FileNotFoundError):
            await other.unlink(ROOT, name, ME)
        entry, opened = await other.create(ROOT, name, 0o644, O_RDWR, ME)
        await Pair.write(other, opened.handle, bytes(rng.randrange(9) * BLOCK))
        await other.release(entry.ino, opened.handle, None)
        other.forget(entry.ino, 1)
        await rng.choice((other.statfs, other.sync, other.volume.journal.checkpoint))()

    rng, m = Random(1), Mounted() if writer == "alone" else Pair()
    volume, other = (m.volume, m.fs) if isinstance(m, Mounted) else (m.one.volume, getattr(m, writer))
    for _ in range(30):
        m.run(nightly.Crosscheck(volume, change).run())
    assert not volume.damaged


def test_the_dinode_of_a_file_that_is_removed_after_its_listing_is_no_damage() -> None:
    async def remove(_blocks: int) -> None:
        for name in next(removals, ()):
            await m.fs.unlink(ROOT, name, ME)
            await m.world.sleep_until(m.world.now() + 10 * SECOND)

    m, removals = Mounted(), iter([(), (b"a", b"b")])
    for name in "ab":
        m.write(name, bytes(MIB))
    m.remount()
    m.run(nightly.Crosscheck(m.volume, remove).run())
    m.unmount_clean()


def test_the_crosscheck_leaves_a_file_to_the_node_that_writes_it() -> None:
    pair = Pair()
    ino = pair.file(bytes(MIB))
    wait(pair, 30)
    pair.run(pair.two.trim(0, 1 << 62, 0))
    assert pair.state(ino) == EX


def test_one_node_trims_and_another_one_follows_it_in_the_next_night(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nightly, "CLAIM", 150 * SECOND)
    monkeypatch.setattr(World, "wall_ns", lambda world: 10**18 + world.now())
    pair = Pair()
    turned_on(pair, pair.one, seconds=5)
    begun = night(pair, pair.one, 1)
    assert night(pair, pair.two, 1) == begun
    pair.run(pair.one.destroy())
    wait(pair, 150)
    assert pair.run(pair.two.trims.last()) == TrimRecord(begun.since_ns, begun.claimed_ns)
    assert pair.two.volume.device.discard_bytes == 0
    done = night(pair, pair.two)
    assert done.finished_ns
    assert night(pair, pair.two) == done


def test_discards_that_end_their_mount_are_not_repeated_each_night(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nightly, "CLAIM", 0)
    m = Mounted()
    lun, silence = turned_on(m, m.fs), OSError(errno.ETIMEDOUT, "no answer")
    withdrawals = []
    for lun.outcome in (silence, True, silence, silence, silence, silence):
        m.run(m.fs.nightly_trim("due"))
        wait(m, 100)
        withdrawals.append(bool(m.fs.withdrawn))
        m.crash()
    assert withdrawals == [True, False, True, True, False, False]
    assert night(m, m.fs).error == nightly.SUSPENDED
    turned_on(m, m.fs)
    assert night(m, m.fs).finished_ns


def test_clean_unmounts_do_not_suspend_the_trim(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nightly, "CLAIM", 0)
    m = Mounted()
    turned_on(m, m.fs, seconds=5)
    for _ in range(2):
        night(m, m.fs, 1)
        m.remount()
    assert night(m, m.fs, 200).finished_ns


def test_a_trim_pauses_admits_one_by_hand_and_ends_when_it_is_turned_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nightly, "SLICE", 512)
    monkeypatch.setattr(nightly, "RENEW", 0)
    m = Mounted()
    lun = turned_on(m, m.fs, seconds=2)
    night(m, m.fs, 17)
    assert (len(lun.begun), lun.begun[1] - lun.begun[0] >= 8 * SECOND) == (3, True)
    assert m.run(m.fs.trim(0, 1 << 62, 0))
    m.run(m.fs.nightly_trim("off"))
    wait(m, 5)
    lun.begun.clear()
    assert (night(m, m.fs), lun.begun) == (TrimRecord(), [])
    m.unmount_clean()


def test_a_slice_does_not_walk_all_groups() -> None:
    class Unwalked(list[Any]):
        def __iter__(self) -> Any:
            raise AssertionError("the work of a trim grows with the square of the size")

    m = Mounted()
    turned_on(m, m.fs)
    m.volume.rgrps._entries = Unwalked(m.volume.rgrps._entries)
    assert night(m, m.fs).finished_ns


def test_a_failure_is_recorded_until_a_trim_succeeds() -> None:
    m = Mounted()
    lun = turned_on(m, m.fs)
    lun.outcome = OSError(errno.EREMOTEIO, "the array refuses " + "ä" * 200)
    assert night(m, m.fs).error.startswith("the array refuses")
    lun.outcome = True
    assert night(m, m.fs).error == ""


def test_only_a_repair_that_changes_something_turns_it_off() -> None:
    m = Mounted()
    turned_on(m, m.fs)
    m.run(scrub_record.store(m.volume, scrub_record.Position(), LastScrub(1)))
    m.unmount_clean()
    m.check(repair=True)
    assert night(m, m.mount()).finished_ns
    number = m.volume.inodes.known(m.touch("file")).number
    m.unmount_clean()
    m.ruin(number)
    m.check(repair=True)
    assert night(m, m.mount()) == TrimRecord()


def test_the_crosscheck_ends_when_the_trim_is_turned_off():
    m = Mounted()
    turned_on(m, m.fs)
    for number in range(700):
        m.touch(f"f{number}")
    m.remount()
    night(m, m.fs, 1)
    m.run(m.fs.nightly_trim("off"))
    reads = m.volume.device.reads
    wait(m, 2)
    assert m.volume.device.reads < reads + 20
