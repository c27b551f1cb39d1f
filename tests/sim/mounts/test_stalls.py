"""One node's disk hangs, while the others change what it is reading."""

import asyncio
import os
from functools import partial
from unittest import mock

import pytest

from corral.base.time import SECOND
from corral.fuse import protocol as p
from corral.fuse.direct.loop import DirectLoop
from corral.fuse.repeats import Repeats
from corral.gfs.cache.kernel.emptypages import EmptyPages
from corral.gfs.cache.stalls import Stalls
from corral.gfs.journal.journal import Journal
from corral.gfs.space.commits import PeriodicCommits
from tests.simulator import harness
from tests.simulator.disk import DiskRead
from tests.simulator.kernel import PAGE
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.forms import sized
from tests.support.mounts.files import DEVICE
from tests.support.mounts.stalls import BLOCKS, READER, SETTLED_S, block_of, check_block, stalls, started
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite

pytestmark = pytest.mark.interpreted  # The simulated mounts derive a class from the session.


def on_seed(seed):
    return lambda: harness.run(seed, partial(stalls, episodes=1))


@pytest.mark.slow
@pytest.mark.parametrize("seed", sized([1], range(12)))
def test_a_reader_whose_disk_hangs_delays_no_change_and_reads_nothing_old(seed):
    counts = harness.run(seed, partial(stalls, episodes=sized(1, 4))).result["counts"]
    assert counts["stalls"]
    assert counts["reads that hung"]
    assert counts["reads of the loop"]


@caught_by("GFS-210", on_seed(0))
def test_plant_an_abandoned_read_is_answered(patch):
    rewrite(patch, DirectLoop, "_abandon_reads", "slot.moved = -1", "slot.grant = Grant(0, grant.extents, 0)")


@caught_by("GFS-210", on_seed(0))
def test_plant_the_pages_before_an_empty_one_stay(patch):
    rewrite(patch, EmptyPages, "drop_others", "if pages.first > offset:", "if False:")


@caught_by("GFS-211", on_seed(0))
def test_plant_no_request_is_put_off(patch):
    patch.setattr(Repeats, "_put_off", lambda *_: None)


def story(body):
    """Turns a story of three mounts into a test."""

    async def whole(sim):
        await body(await started(sim))

    @pytest.mark.slow
    def test():
        harness.run(1, whole)

    return test


@story
async def test_a_file_that_was_only_opened_for_writing_is_given_up_while_the_journal_hangs(cluster):
    calls = cluster.calls(READER)
    await calls.close(await calls.open("/log", os.O_WRONLY))
    cluster.silence()
    await asyncio.sleep(6)
    await cluster.promptly(cluster.writers[1].open("/log", os.O_WRONLY), "open")


@caught_by("GFS-211", test_a_file_that_was_only_opened_for_writing_is_given_up_while_the_journal_hangs)
def test_plant_a_clean_glock_waits_for_the_journal(patch):
    rewrite(patch, Journal, "share", "(glock.logged and (", "(True and (")


@story
async def test_a_reader_without_a_disk_takes_no_group_to_free_a_replaced_file(cluster):
    await cluster.replace_record(cluster.writers[1], 1)
    await cluster.read_record(cluster.calls(READER), 1)
    await cluster.writers[1].chmod("/shared/record1", 0o600)  # From now on, its dinode travels with its glock.
    await cluster.read_record(cluster.calls(READER), 1)
    cluster.silence()
    for _ in range(4):
        await asyncio.sleep(1.1)
        await cluster.replace_record(cluster.writers[1], 1)


@caught_by("GFS-211", test_a_reader_without_a_disk_takes_no_group_to_free_a_replaced_file)
def test_plant_a_file_is_freed_without_a_disk(patch):
    patch.setattr(Stalls, "doubts_disk", lambda *_: False)


@story
async def test_an_old_change_keeps_no_directory_on_a_host_that_goes_on_committing(cluster):
    calls = cluster.calls(READER)
    image = await calls.open("/counter0", os.O_WRONLY)
    await calls.mkdir("/shared/new")
    for _ in range(SETTLED_S):
        await calls.pwrite(image, bytes(8), 0)
        await calls.fsync(image)
        await asyncio.sleep(1)
    cluster.silence()
    await cluster.create(cluster.writers[1], 1)


@caught_by("GFS-212", test_an_old_change_keeps_no_directory_on_a_host_that_goes_on_committing)
def test_plant_a_busy_journal_keeps_old_commits(patch):
    rewrite(patch, PeriodicCommits, "_sign_due", "commits[0].sequence < self._sequence", "False")


@story
async def test_a_listing_does_not_wait_for_a_file_that_a_host_without_a_disk_has_changed(cluster):
    calls = cluster.calls(READER)
    image = await calls.open("/counter0", os.O_WRONLY)
    cluster.silence()
    await calls.pwrite(image, bytes(8), 0)
    assert b"counter0" in await cluster.promptly(cluster.writers[1].listdir("/"), "listing")


@story
async def test_a_sync_gives_way_while_it_reads_the_dinode(cluster):
    calls = cluster.calls(READER)
    opened = await calls.open("/counter0")
    await cluster.writers[1].chmod("/counter0", 0o600)
    outage, syncing = cluster.silence(), asyncio.ensure_future(calls.fsync(opened))
    await asyncio.sleep(0.5)
    await cluster.promptly(cluster.writers[1].chmod("/counter0", 0o640), "chmod")
    assert cluster.counts["stalls"] == 1
    cluster.sim.disks[DEVICE].end_outage(outage)
    await syncing
    assert (await calls.fstat(opened)).mode & 0o777 == 0o640


@story
async def test_a_restart_waits_for_an_abandoned_direct_read(cluster):
    """Only its slot has that request, so the next process would never answer it."""
    await cluster.write(cluster.writers[1], 0, 0, BLOCKS, os.O_CREAT)
    calls, server = cluster.calls(READER), cluster.points[READER].kernel.server
    opened = await calls.open("/shared/0.raw", os.O_DIRECT)
    await calls.pread(opened, PAGE, 0)
    pump = SimulatedPump(server.process.world, server.native.filesystem)
    outage = cluster.silence()
    reading = asyncio.ensure_future(server.process.call(pump.call(p.READ, opened.handle, 0, PAGE)))
    await asyncio.sleep(0.1)
    await cluster.write(cluster.writers[1], 0, 0, 1)
    with mock.patch.object(server.session, "_direct", pump.loop):
        assert server.session.is_busy
        cluster.sim.disks[DEVICE].end_outage(outage)
        assert await reading is PASSED_ON
        assert not server.session.is_busy


@story
async def test_a_read_ends_on_a_disk_that_is_only_slow_beside_a_busy_writer(cluster):
    calls, writer = cluster.calls(READER), cluster.writers[1]
    await cluster.write(writer, 0, 0, BLOCKS, os.O_CREAT)
    opened, image = await calls.open("/shared/0.raw"), await writer.open("/shared/0.raw", os.O_WRONLY)
    latency = DiskRead.latency
    with mock.patch.object(
        DiskRead, "latency", lambda read: 3 * SECOND // 2 if read.process.machine.name == "n3" else latency(read)
    ):
        reading = asyncio.ensure_future(calls.pread(opened, PAGE, 20 * PAGE))
        for version in range(60):
            await asyncio.wait([reading], timeout=0.2)
            if not reading.done():
                await writer.pwrite(image, block_of(0, 0, version), 0)
    check_block(reading.result(), 0, 20, 1)
