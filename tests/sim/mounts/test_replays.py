"""One mount replays a journal, and no gate opens before that, whatever happens to this mount. `check_replays` looks
at the disk at the end of each round."""

from collections import Counter

import pytest

from corral.api.gfs import ROOT
from corral.base.time import MILLISECOND, SECOND
from corral.gfs.admin import recovery
from corral.gfs.admin.recovery import JournalRecovery
from tests.simulator.disk import DiskRead, Landed, Outage
from tests.simulator.harness import Failed
from tests.support.mounts.by_hand import run
from tests.support.mounts.files import CALLER
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite

pytestmark = pytest.mark.slow


def count_scans(cluster, monkeypatch):
    """Returns a counter of the reads of whole journals, by node and slot."""
    scans, take_effect = Counter(), DiskRead.take_effect

    def counted(read):
        for slot, runs in cluster.rings.items():
            if (read.offset, read.length) == runs[0]:
                scans[read.process.machine.name, slot] += 1
        take_effect(read)

    monkeypatch.setattr(DiskRead, "take_effect", counted)
    return scans


async def begin_a_slow_replay(cluster):
    """Node 3 fails with a synced file in its journal. Returns when node 1 has sent the first writes of the replay."""
    await cluster.mount(1, 2, 3)
    await cluster.work(3, b"synced")
    cluster.kill(3)
    await cluster.until(cluster.replaying, "the replay to begin", step=MILLISECOND // 10)
    device = cluster.mounted[1].volume.device
    cluster.disk.slowness, writes = 500, device.writes
    await cluster.until(lambda: device.writes > writes, "the replay to write", step=MILLISECOND)
    cluster.disk.slowness = 1
    assert not cluster.replayed()


async def finds_the_file(cluster, number):
    await cluster.work(number, b"later")
    await cluster.on(number, cluster.mounted[number].lookup(ROOT, b"synced", CALLER))


def test_one_mount_reads_a_journal_and_reads_it_once(monkeypatch):
    async def body(cluster):
        await cluster.mount(1)
        scans = count_scans(cluster, monkeypatch)
        await cluster.mount(2, 3)
        await cluster.work(3, b"synced")
        assert scans == {("n2", 1): 1, ("n3", 2): 1}
        scans.clear()
        cluster.kill(3)
        await finds_the_file(cluster, 2)
        assert scans == {("n1", 2): 1}, "GFS-179"

    run(body)


@caught_by("GFS-179", test_one_mount_reads_a_journal_and_reads_it_once)
def test_plant_every_survivor_replays(patch):
    patch.setattr(recovery, "_ahead_of", lambda _round, _slot: set())


@pytest.mark.parametrize("fate", ["is killed", "loses power", "withdraws", "loses its paths", "is unmounted"])
def test_the_next_mount_replays_if_the_first_one(fate):
    async def body(cluster):
        await begin_a_slow_replay(cluster)
        cluster.wanted.clear()  # A node that is fenced does not mount again.
        if fate == "is killed":
            cluster.kill(1)
        elif fate == "loses power":
            cluster.sim.machines["n1"].power_cut()
        elif fate == "withdraws":
            cluster.mounted[1].withdraw("it met a bug")
        elif fate == "loses its paths":
            cluster.disk.begin_outage(Outage("n1"))
            await cluster.until(lambda: 0 in cluster.replayed(), "node 2 to replay", 120)
        else:
            cluster.sim.machines["n1"].running("worker").spawn(cluster.members[1].close(), "close")
        await finds_the_file(cluster, 2)
        landed = []
        cluster.disk.watch(lambda event: isinstance(event, Landed) and landed.append(event.machine))
        await cluster.sleep(6 * SECOND)
        assert "n1" not in landed, "GFS-178 a write of the first replay has landed late"

    run(body)


def replay_beside_an_unmount():
    test_the_next_mount_replays_if_the_first_one("is unmounted")


@caught_by("GFS-178", replay_beside_an_unmount)
def test_plant_an_unmount_leaves_its_replay_running(patch):
    rewrite(patch, JournalRecovery, "stop", "await ended", "pass")


def test_a_newcomer_in_a_lower_slot_is_refused_beside_a_damaged_journal_and_the_survivor_holds_the_round():
    async def body(cluster):
        await cluster.mount(1, 2, 3)
        await cluster.unmount(1)
        await cluster.work(3, b"synced")
        cluster.kill(3)
        held = cluster.wipe(2)
        await cluster.mount(1)
        assert "journal 2: no whole commit at its head; run fsck" in cluster.ended[1]
        await cluster.sleep(SECOND)
        assert cluster.mounted[2].volume.locks.table.gate_closed
        cluster.restore(2, held)
        await finds_the_file(cluster, 2)

    run(body)


def test_the_next_mount_reports_a_damaged_journal_when_the_first_one_has_left():
    async def body(cluster):
        await cluster.mount(1, 2, 3)
        cluster.kill(3)
        cluster.wipe(2)
        await cluster.until(lambda: bool(cluster.mounted[1].recovery.damage), "node 1 to find the damage")
        await cluster.unmount(1)
        await cluster.until(lambda: bool(cluster.mounted[2].recovery.damage), "node 2 to find the damage")
        assert cluster.mounted[2].volume.locks.table.gate_closed

    run(body)


@pytest.mark.plant
@pytest.mark.interpreted
def test_plant_each_mount_relies_on_another(monkeypatch):
    async def body(cluster):
        await cluster.mount(1, 2, 3)
        cluster.kill(3)
        await cluster.work(2, b"later")

    monkeypatch.setattr(recovery, "_ahead_of", lambda round, _slot: set(round.member_ids))
    with pytest.raises(Failed, match=r"GFS-178 .* open journals \[2\]"):
        run(body)


def test_the_first_mounts_after_a_failure_of_all_replay_each_journal():
    async def body(cluster):
        await cluster.mount(1, 2, 3)
        await cluster.work(3, b"synced")
        for number in (1, 2, 3):
            cluster.kill(number)
        await cluster.sleep(SECOND)
        for number in (1, 2):
            cluster.begin_mount(number)
        for number in (1, 2):
            await cluster.wait_mount(number)
        await finds_the_file(cluster, 2)
        assert sorted(cluster.replayed()).count(2) == 1

    run(body)


async def fail_with_a_removed_file(cluster):
    """Node 3 fails with a file that stays, and an open one without a name. Returns the number of blocks in use that the
    totals must show afterwards. Each file has one."""
    filesystem = cluster.mounted[3]

    async def remove_while_open():
        await filesystem.create(ROOT, b"removed", 0o100644, 2, CALLER)
        await filesystem.unlink(ROOT, b"removed", CALLER)

    before = await blocks_in_use(cluster, 3)
    await cluster.on(3, remove_while_open())
    await cluster.work(3, b"synced")
    assert await blocks_in_use(cluster, 3) == before + 2
    cluster.kill(3)
    return before + 1


async def blocks_in_use(cluster, number):
    usage = await cluster.on(number, cluster.mounted[number].statfs())
    return usage.blocks - usage.blocks_free


@pytest.mark.parametrize("writer_comes_later", [False, True])
def test_a_read_only_mount_replays_and_a_writer_tidies_up(writer_comes_later):
    async def body(cluster):
        cluster.read_only.add(1)
        await cluster.mount(1, 2, 3)
        if writer_comes_later:
            await cluster.unmount(2)
        expected = await fail_with_a_removed_file(cluster)
        await cluster.until(lambda: 2 in cluster.mounted[1].recovery.replayed, "the read-only mount to replay")
        if writer_comes_later:
            await cluster.mount(2)
        await cluster.sleep(SECOND)
        assert await blocks_in_use(cluster, 2) == expected, "GFS-179"

    run(body)


def test_the_next_writer_frees_the_removed_files_if_the_first_one_unmounts_before_it_has():
    async def body(cluster):
        await cluster.mount(1, 2, 3)
        expected = await fail_with_a_removed_file(cluster)
        cluster.mounted[1]._tidy_up = lambda: None  # The unmount comes before the tidying has begun.
        await cluster.work(2, b"later")
        await cluster.unmount(1)
        await cluster.sleep(SECOND)
        assert await blocks_in_use(cluster, 2) == expected + 1, "GFS-179"

    run(body)


def tidying_beside_a_read_only_mount():
    test_a_read_only_mount_replays_and_a_writer_tidies_up(False)


@caught_by("GFS-179", tidying_beside_a_read_only_mount)
def test_plant_a_read_only_mount_is_left_to_tidy_up(patch):
    rewrite(patch, JournalRecovery, "_is_first_writer", "not ahead & await self.writers()", "False")
