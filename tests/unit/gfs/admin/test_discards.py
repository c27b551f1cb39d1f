"""Discards of free blocks, by a trim and in the background (GFS-44, GFS-45)."""

import errno
from typing import Any

import pytest

from corral.api.gfs import ROOT
from corral.base.time import SECOND
from corral.gfs.admin import discards
from corral.gfs.disk.format import BLOCK, FREE
from corral.gfs.locking.glock import RGRP, SH
from corral.gfs.volume import VolumeOptions
from corral.mount.options import MountOptions, parse
from tests.support.engines.gfs import crash, nodes
from tests.support.gfs.discards import check_discards
from tests.support.gfs.mounted import Mounted
from tests.support.plants.beside import caught_by
from tests.support.plants.gfs_plants import discard_before_the_commit
from tests.unit.gfs.pair import ME, O_RDWR, Pair

ALL = 1 << 62
MIB = 1 << 20


class Requests:
    """Records the discards of a disk, which zero their blocks. They wait while `until` is a future."""

    def __init__(self, filesystem: Any) -> None:
        self.disk = filesystem.volume.device.disk
        self.runs: list[range] = []
        self.until: Any = None
        self.outcome: bool | OSError = True
        self.disk.discard = self._discard
        check_discards(self.disk, lambda: filesystem.volume)

    async def _discard(self, offset: int, length: int) -> bool:
        self.runs.append(range(offset // BLOCK, (offset + length) // BLOCK))
        if self.until is not None:
            await self.until
        if isinstance(self.outcome, OSError):
            raise self.outcome
        if self.outcome:
            await self.disk.write(offset, [bytes(length)])
        return self.outcome

    @property
    def blocks(self) -> list[int]:
        return [number for run in self.runs for number in run]


def wait(m: Any, seconds: int) -> None:
    m.run(m.world.sleep_until(m.world.now() + seconds * SECOND))


def blocks_with(m: Mounted, mark: bytes) -> int:
    return m.disk.content.count(mark * BLOCK)


def errno_of(m: Mounted, start: int = 0, length: int = ALL) -> int | None:
    with pytest.raises(OSError) as raised:
        m.run(m.fs.trim(start, length, 0))
    return raised.value.errno


def test_a_trim_discards_each_free_block_once_and_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discards, "STEP", 256)
    m = Mounted()
    for index in range(6):
        m.write(f"f{index}", (b"k", b"g")[index % 2] * (MIB // 2 + index * BLOCK))
    m.sync()
    for index in (1, 3, 5):
        m.rm(f"f{index}")
    m.sync()
    requests = Requests(m.fs)
    assert m.run(m.fs.trim(0, ALL, 0)) == len(requests.blocks) * BLOCK == m.volume.device.discard_bytes
    assert all(run[0] // 256 == run[-1] // 256 for run in requests.runs)
    assert blocks_with(m, b"g") == 0
    free = []
    for rgrp in m.volume.rgrps:
        m.run(m.fs.allocation.count(rgrp))
        numbers = range(rgrp.data0, rgrp.data0 + rgrp.blocks)
        free += [each for each in numbers if rgrp.state(each) == FREE]
    assert requests.blocks == free
    m.remount()
    assert all(m.read(f"f{index}") == b"k" * (MIB // 2 + index * BLOCK) for index in (0, 2, 4))
    m.unmount_clean()


def test_a_trim_keeps_to_its_range_and_its_minimum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(discards, "STEP", 256)
    m = Mounted()
    requests = Requests(m.fs)
    rgrp = m.volume.rgrps[5]
    first = rgrp.data0 + 10
    assert m.run(m.fs.trim(first * BLOCK - 1, 600 * BLOCK + 2, 600 * BLOCK)) == 600 * BLOCK
    assert requests.blocks == list(range(first, first + 600))
    assert m.run(m.fs.trim(first * BLOCK, 600 * BLOCK, 600 * BLOCK + 1)) == 0
    assert errno_of(m, start=m.disk.size) == errno_of(m, length=BLOCK - 1) == errno.EINVAL


def test_a_minimum_above_the_largest_group_is_refused() -> None:
    m = Mounted(blocks=4096, journal_blocks=64)
    Requests(m.fs)
    for added in (0, 96 * MIB):
        m.disk.content.extend(bytes(added))
        m.run(m.fs.grow())
        largest = max(rgrp.blocks for rgrp in m.volume.rgrps) * BLOCK
        m.run(m.fs.trim(0, BLOCK, largest))
        with pytest.raises(OSError, match=f"{largest:,} bytes") as raised:
            m.run(m.fs.trim(0, ALL, largest + 1))
        assert raised.value.errno == errno.EINVAL


def test_a_trim_keeps_no_group_and_no_lock_that_it_alone_has_needed() -> None:
    pair = Pair()
    wait(pair, 1)  # A new mount looks for removed files in all groups.
    pair.cluster.disk.content.extend(bytes(16 * MIB))
    pair.run(pair.two.grow())
    volume = pair.two.volume
    used = set(volume.rgrps.used)
    assert len(used) < len(volume.rgrps)
    for _ in range(2):
        assert pair.run(pair.two.trim(0, ALL, 0)) > 20 * MIB
    wait(pair, 1)
    assert set(volume.rgrps.used) == used
    assert sum(glock.kind == RGRP for glock in volume.locks.table.glocks.values()) == len(used)


def test_blocks_stay_until_their_release_is_durable() -> None:
    m = Mounted()
    m.write("file", b"d" * MIB)
    m.sync()
    m.truncate("file", 0)
    Requests(m.fs)
    m.run(m.fs.trim(0, ALL, 0))
    m.crash()
    assert m.read("file").count(b"d") == MIB, "GFS-44"


@caught_by("GFS-44", test_blocks_stay_until_their_release_is_durable)
def test_plant_blocks_are_discarded_before_their_commit(patch: pytest.MonkeyPatch) -> None:
    discard_before_the_commit(patch)


def test_another_node_waits_for_one_request_and_keeps_its_data() -> None:
    pair = Pair()
    requests = Requests(pair.one)
    entry, opened = pair.run(pair.two.create(ROOT, b"file", 0o644, O_RDWR, ME))
    pair.run(pair.write(pair.two, opened.handle, b"a" * 2 * BLOCK))
    first = pair.two.volume.inodes.known(entry.ino).extents.last[1]

    async def write() -> None:
        await pair.write(pair.two, opened.handle, b"b" * MIB)
        await pair.two.sync()

    requests.until = pair.world.future()
    trim = pair.world.spawn(pair.one.trim(first * BLOCK, ALL, 0), "trim")
    wait(pair, 1)
    writer = pair.world.spawn(write(), "write")
    wait(pair, 1)
    pair.run(pair.one.sync())
    held, requests.until = requests.until, pair.world.future()
    held.set_result(None)
    wait(pair, 1)
    assert writer.done()
    assert not trim.done()
    requests.until.set_result(None)
    wait(pair, 1)
    assert trim.done()
    assert pair.read(pair.one, pair.run(pair.one.lookup(ROOT, b"file", ME)).ino).count(b"b") == MIB, "GFS-45"


@caught_by("GFS-45", test_another_node_waits_for_one_request_and_keeps_its_data)
def test_plant_the_group_is_dropped_before_the_discard(patch: pytest.MonkeyPatch) -> None:
    discard = discards.Discards._discard

    async def unheld(self: discards.Discards, number: int, count: int) -> None:
        glock = self._volume.rgrp_of(number).glock
        self._volume.locks.drop(glock, SH)
        try:
            await discard(self, number, count)
        finally:
            glock.holders += 1

    patch.setattr(discards.Discards, "_discard", unheld)


def test_an_unmount_waits_for_the_request_under_way_and_ends_the_trim() -> None:
    m = Mounted()
    requests = Requests(m.fs)
    requests.until = m.world.future()

    async def trim() -> None:
        with pytest.raises(OSError, match="unmounted"):
            await m.fs.trim(0, ALL, 0)

    trimming = m.world.spawn(trim(), "trim")
    wait(m, 1)
    assert errno_of(m) == errno.EBUSY
    unmount = m.world.spawn(m.fs.destroy(), "unmount")
    wait(m, 60)
    assert not unmount.done(), "GFS-45"
    requests.until.set_result(None)
    wait(m, 1)
    assert (unmount.done(), trimming.done(), len(requests.runs)) == (True, True, 1)


@caught_by("GFS-45", test_an_unmount_waits_for_the_request_under_way_and_ends_the_trim)
def test_plant_an_unmount_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    async def stop(self: discards.Discards) -> None:
        self._stopped = True

    patch.setattr(discards.Discards, "stop", stop)


def test_discards_wait_for_a_thaw_and_for_the_lease() -> None:
    m = Mounted()
    requests, freezing = Requests(m.fs), m.fs.freezing
    for step in (freezing.drain, freezing.settle, freezing.close):
        m.run(step())
    trim = m.world.spawn(m.fs.trim(0, ALL, 0), "trim")
    wait(m, 10)
    assert not requests.runs
    m.run(freezing.thaw())
    requests.runs.clear()
    lease = m.world.future()
    m.volume.device.guard = lambda: None if lease.done() else lease  # type: ignore[assignment,return-value]
    wait(m, 10)
    assert len(requests.runs) <= 1
    assert not trim.done()
    lease.set_result(None)
    wait(m, 1)
    assert trim.done()


def test_a_trim_reports_why_it_cannot_work() -> None:
    m = Mounted()
    requests = Requests(m.fs)
    requests.outcome = False
    assert errno_of(m) == errno.EOPNOTSUPP
    requests.outcome = OSError(errno.ENOSPC, "the host is full")
    assert (errno_of(m), m.fs.withdrawn) == (errno.ENOSPC, None)
    requests.outcome = OSError(errno.EIO, "the path is lost")
    assert errno_of(m) == errno.EIO
    assert "a discard has failed" in str(m.fs.withdrawn), "the request may still arrive"
    m.world.abandon()
    m.mount(options=VolumeOptions(read_only=True))
    assert errno_of(m) == errno.EROFS


def test_a_damaged_group_is_left_alone_and_reported() -> None:
    m = Mounted()
    damaged = m.volume.rgrps[4]
    m.run(m.fs.destroy())
    m.disk.content[damaged.number * BLOCK + 2000] ^= 1
    m.mount()
    requests = Requests(m.fs)
    assert errno_of(m) == errno.EIO
    assert not any(map(damaged.contains, requests.blocks))
    assert requests.blocks[-1] > damaged.data0 + damaged.blocks


def test_the_option_discards_what_was_freed_and_not_taken_again() -> None:
    m = Mounted(options=VolumeOptions(discard=True))
    requests = Requests(m.fs)
    for name in "abc":
        m.write(name, name.encode() * MIB)
    m.sync()
    wait(m, 10)
    assert not requests.runs
    m.rm("b")
    m.sync()
    m.write("d", b"d" * (MIB // 2))
    wait(m, 15)  # The dinode of d is then in its place, which had data of b.
    assert [blocks_with(m, mark) for mark in (b"a", b"b", b"c", b"d")] == [256, 0, 256, 128]
    assert len(requests.blocks) < 1024, "other groups are not visited"
    m.unmount_clean()


def test_the_option_warns_once_of_a_device_without_discard() -> None:
    warnings: list[str] = []
    m = Mounted(options=VolumeOptions(discard=True, discard_failed=warnings.append))
    requests = Requests(m.fs)
    requests.outcome = False
    for _ in range(2):
        m.write("file", b"x" * MIB)
        m.rm("file")
        wait(m, 10)
    assert (warnings, len(requests.runs)) == (["the device does not support discard"], 1)
    assert m.fs.discards.failure == warnings[0]


@pytest.mark.parametrize("outcome", [False, OSError(errno.ENOSPC, "the host is full")])
def test_a_trim_that_succeeds_ends_a_failure_of_the_option(outcome: bool | OSError) -> None:
    m = Mounted(options=VolumeOptions(discard=True))
    requests = Requests(m.fs)
    for requests.outcome in (outcome, True):
        m.write("file", b"x" * MIB)
        m.sync()
        m.rm("file")
        wait(m, 10)
        assert bool(m.fs.discards.failure) == bool(blocks_with(m, b"x")) == (requests.outcome is not True)
        requests.outcome = True
        m.run(m.fs.trim(0, ALL, 0))
        assert not m.fs.discards.failure


def test_the_option_is_kept_for_the_next_mount_and_hidden_from_the_kernel() -> None:
    options = parse(["discard"])
    assert parse([str(options)]).discard
    assert "discard" not in options.flags
    assert parse(["discard,nodiscard"]) == MountOptions()


@pytest.mark.slow
def test_crashes_and_several_nodes_lose_nothing_with_the_option() -> None:
    assert any(len(data) > 4 * BLOCK and not any(data) for _, _, data in crash.record(6, 60).log)
    crash.run(6, operations=60, cuts=4)
    with nodes.cluster_of(6) as (cluster, rng):
        cluster.world.run(nodes.sequential(cluster, rng, 80))
        assert any(node.filesystem.volume.device.discard_bytes for node in cluster.nodes)
