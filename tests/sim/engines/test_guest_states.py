"""Guests that sleep, are paused have crashed or are not protected, and migrations that stand still."""

import asyncio
from contextlib import ExitStack, nullcontext, suppress
from unittest.mock import AsyncMock

import pytest

from corral import ClusterError
from corral.guests.pure import states
from corral.guests.pure.status import Unprotected, is_reported
from corral.guests.pure.summary import UNPROTECTED, unpack_unprotected
from tests.support.guests import chores, faults
from tests.support.guests.faults import virsh
from tests.support.guests.libvirt import ASLEEP, CD, xml_of
from tests.support.guests.stories import nodes_of, runs_within

WATCHDOG, NEW = (states.PAUSED, 6), (9, 4)


@pytest.mark.parametrize(
    ("state", "words"), [(ASLEEP, "suspended itself"), (WATCHDOG, "watchdog"), (states.BY_USER, "")]
)
def test_a_guest_that_stands_still_is_shown_and_shuts_down(state, words):
    async def story(world):
        await world.add_guest("g", 1)
        await virsh(world.hosts[1], "enter", "g", state)
        await asyncio.sleep(3)
        assert world.shown()["g"].state == ("paused" if words else "running")
        assert words in world.shown()["g"].why
        await world.hosts[1].request("stop", "g")
        await asyncio.sleep(3)
        assert world.shown()["g"].state == "stopped"

    faults.play(story)


def test_a_state_of_a_later_libvirt_is_shown_also_during_a_stop():
    async def story(world):
        await world.add_guest("g", 1)
        await virsh(world.hosts[1], "enter", "g", NEW)
        await world.hosts[1].request("stop", "g")
        await asyncio.sleep(3)
        assert world.shown()["g"].state == "stopping"
        assert "the state 9 with the reason 4" in world.shown()["g"].why

    faults.play(story)


def test_a_crashed_guest_stays_protected_until_it_is_switched_off():
    async def story(world):
        await world.add_guest("g", 1)
        await virsh(world.hosts[1], "enter", "g", (states.CRASHED, 1))
        await asyncio.sleep(3)
        with pytest.raises(ClusterError, match="--force"):
            await world.hosts[1].request("stop", "g")
        assert world.shown()["g"].state == "paused"
        await world.hosts[1].request("stop", "g", force=True)
        assert not world.with_qemu("g")

    faults.play(story)


def test_a_host_that_shuts_down_kills_no_guest_that_sleeps_or_is_paused():
    async def story(world):
        for name, state in (("asleep", ASLEEP), ("paused", states.BY_USER)):
            await world.add_guest(name, 1, hosts=(1,))
            await virsh(world.hosts[1], "enter", name, state)
        world.hosts[1].stop_keeper(with_host=True)
        await asyncio.sleep(15)
        assert not world.hosts[1].is_on

    faults.play(story)


def test_the_guests_on_a_datastore_that_are_not_protected_are_listed():
    async def story(world):
        await world.add_guest("g", 1)
        host, world.images["new"] = world.hosts[2], "/data/new"
        for name, image in (("new", "/data/new"), ("off", "/data/off"), ("local", "/var/local")):
            await virsh(host, "define", xml_of(name, image, 16))
        await virsh(host, "start", "new")
        await asyncio.sleep(12)
        off = Unprotected("off", "stopped", 2, 0, ("data",))
        assert world.overview().unprotected == [Unprotected("new", "running", 2, 16 << 20, ("data",)), off]
        assert ([*world.shown()], world.overview().unlisted) == (["g"], [])
        await host.request("protect", "new", xml=host.libvirt.domains["new"].stored)
        await asyncio.sleep(1)
        assert world.overview().unprotected == [off]
        with faults.libvirt_hangs(world, host):
            await asyncio.sleep(60)
            assert world.overview().unlisted == [2]

    faults.play(story)


def test_a_sleeping_guest_migrates():
    async def story(world):
        await world.add_guest("g", 1)
        await virsh(world.hosts[1], "enter", "g", ASLEEP)
        await world.hosts[1].request("migrate", "g", node=2)
        assert nodes_of(world, "g") == [2]

    faults.play(story)


def test_a_migration_without_progress_is_aborted_and_the_next_one_takes_another_host():
    async def story(world):
        await world.add_guest("g", 1)
        world.deaf_hosts, began = {2}, world.now
        with pytest.raises(ClusterError, match="to h2 has made no progress, and is aborted"):
            await world.hosts[1].request("migrate", "g")
        assert (nodes_of(world, "g"), 30 < world.now - began < 35) == ([1], True)
        await asyncio.sleep(3)
        await world.hosts[1].request("migrate", "g")
        assert nodes_of(world, "g") == [3]

    faults.play(story)


def test_a_slow_migration_is_not_aborted():
    async def story(world):
        await world.add_guest("g", 1)
        world.never_converge.add("g")
        world.after(100, world.never_converge.clear)
        await world.hosts[1].request("migrate", "g")

    faults.play(story)


@pytest.mark.parametrize(("gibibytes", "arrives"), [(60, True), (1, False)])
def test_a_destination_has_time_to_preallocate_the_memory_of_a_large_guest(monkeypatch, gibibytes, arrives):
    """Its QEMU answers only after that, so nothing is sent meanwhile."""

    async def story(world):
        await world.add_guest("g", 1, mebibytes=gibibytes << 10)
        await asyncio.sleep(10)
        world.slow_images["g"] = 100
        with nullcontext() if arrives else pytest.raises(ClusterError, match="no progress"):
            await world.hosts[1].request("migrate", "g")

    monkeypatch.setattr("tests.support.guests.world.MEMORY", 64 << 30)
    faults.play(story)


def test_a_large_guest_waits_no_longer_for_a_libvirt_that_hangs(monkeypatch):
    async def story(world):
        await world.add_guest("g", 1, mebibytes=60 << 10)
        began = world.now
        with faults.libvirt_hangs(world, world.hosts[2]), pytest.raises(ClusterError, match="no progress"):
            await world.hosts[1].request("migrate", "g", node=2)
        assert world.now - began < 90

    monkeypatch.setattr("tests.support.guests.world.MEMORY", 64 << 30)
    faults.play(story)


@pytest.mark.parametrize("trouble", ["the guest falls asleep", "a link stands still", "the other libvirt hangs"])
def test_an_evacuation_goes_on_after_a_migration_without_progress(trouble):
    async def story(world):
        for name, priority in (("first", 90), ("b", 50), ("c", 50)):
            await world.add_guest(name, 1, priority)
        first = world.hosts[1].libvirt.domains["first"]
        world.deaf_hosts = {2} if trouble == "a link stands still" else set()
        if trouble == "the other libvirt hangs":
            world.hosts[2].libvirt.process.loop.hold()
        world.hosts[1].stop_keeper(with_host=True)
        while trouble == "the guest falls asleep" and not first.has_job:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        first.state = ASLEEP if trouble == "the guest falls asleep" else None
        await asyncio.sleep(170)
        assert nodes_of(world, "b") == nodes_of(world, "c") == [3]
        await runs_within(world, "first", 150, not_on=1)
        restarted = [name for name, record in world.records.items() if record.restarts]
        assert restarted == ["first"] * (trouble == "the other libvirt hangs")

    faults.play(story)


def test_an_evacuation_aborts_the_migration_of_a_sleeping_guest_by_virsh():
    async def story(world):
        host = world.hosts[1]
        for name, priority in (("asleep", 90), ("other", 50)):
            await world.add_guest(name, 1, priority)
        await virsh(host, "enter", "asleep", ASLEEP)
        by_hand = asyncio.create_task(virsh(host, "migrate", "asleep", world.hosts[2]))
        await asyncio.sleep(30)
        host.stop_keeper(with_host=True)
        with pytest.raises(ClusterError, match="has failed"):
            await by_hand
        await asyncio.sleep(60)
        assert not host.is_on
        assert all(world.executing(name) and not record.restarts for name, record in world.records.items())

    faults.play(story)


def test_the_cluster_keeps_the_unprotected_guests_of_a_host_that_has_failed():
    async def story(world):
        await chores.add_unprotected(world, "desk", 2)
        await asyncio.sleep(12)
        with faults.power_lost(world, world.hosts[2]):
            await asyncio.sleep(30)
            assert unpack_unprotected(world.permanent[UNPROTECTED.format(2)]).states == {"desk": "running"}
        await asyncio.sleep(20)
        assert unpack_unprotected(world.permanent[UNPROTECTED.format(2)]).states == {"desk": "stopped"}
        await world.hosts[2].request("protect", "desk", xml=world.hosts[2].libvirt.domains["desk"].stored)
        await asyncio.sleep(12)
        assert world.permanent[UNPROTECTED.format(2)] is None

    faults.play(story)


def test_hosts_without_the_records_report_what_they_know():
    async def story(world):
        await world.add_guest("g", 1)
        one, two, three = world.hosts.values()
        with chores.records_lost(world, one), chores.records_lost(world, two), chores.records_lost(world, three):
            await asyncio.sleep(60)
            status = world.overview().hosts[1]
            assert ([each.name for each in status.last_known.guests], status.last_known.running) == (["g"], ("g",))
            assert (world.shown(), 30 < status.at - status.last_known.at < 65) == ({}, True)
        await asyncio.sleep(5)
        assert [each.last_known for each in world.overview().hosts.values()] == [None] * 3

    faults.play(story)


@pytest.mark.parametrize("delay", [0, 8, 15])
def test_no_guest_is_left_out_in_silence_while_the_hosts_lose_the_lun(delay):
    """Host 3 reports no guests. It loses the LUN last, and hangs in the step that would make it a reporter."""

    async def story(world):
        await world.add_guest("g", 1)
        await world.add_guest("h", 2)
        await world.hosts[2].request("stop", "h")
        await asyncio.sleep(11)
        with ExitStack() as stack:
            for node, host in world.hosts.items():
                await asyncio.sleep(delay if node == 3 else 0)
                stack.enter_context(faults.lun_lost(world, host))
            for _ in range(40):
                await asyncio.sleep(1)
                seen = world.overview()
                earlier = [guest for it in seen.hosts.values() if it.last_known for guest in it.last_known.guests]
                assert {each.name for each in (seen.guests if is_reported(seen) else earlier)} == {"g", "h"}

    faults.play(story)


@pytest.mark.parametrize("delay", [0, 12])
@pytest.mark.parametrize("verb", ["migrate", "drain"])
def test_a_host_without_paths_names_its_guests_and_refuses_their_migration(verb, delay):
    async def story(world):
        host = world.hosts[1]
        await world.add_guest("g", 1)
        await chores.add_unprotected(world, "desk", 1)
        with faults.lun_lost(world, host):
            await asyncio.sleep(delay)
            began = world.now
            with pytest.raises(ClusterError, match="the LUN of the datastore data does not answer this host"):
                await host.request(verb, "g")
            assert world.now - began < (0.1 if delay else 7)
            await asyncio.sleep(12)
            for guest in world.shown()["g"], *world.overview().unprotected:
                assert (guest.state, "its disks hang" in guest.why) == ("paused", True)
            assert len(world.overview().unprotected) == 1
            assert "does not answer" in host.service.me.problem
        await asyncio.sleep(10)
        assert (world.shown()["g"].state, world.records["g"].destination) == ("running", 0)

    faults.play(story)


async def drain(host):
    while (await host.request("drain")).lines:
        pass


def test_a_guest_whose_datastore_hangs_does_not_stop_the_drain_of_the_others():
    async def story(world):
        host, second = world.hosts[1], "<disk type='file'><source file='/isos/second'/><target dev='vdc'/></disk>"
        await world.add_guest("hangs", 1, priority=90, devices=second)
        await world.add_guest("moves", 1)
        host.service.local._find_hanging = AsyncMock(return_value=frozenset(["isos"]))
        with pytest.raises(ClusterError, match="hangs cannot migrate: the LUN of the datastore isos"):
            await drain(host)
        assert (host in world.with_qemu("hangs"), host in world.with_qemu("moves")) == (True, False)

    faults.play(story)


@pytest.mark.parametrize(
    ("fault", "kills", "cause"),
    [
        (faults.lun_lost, True, "corral has killed it on h1, because its mount of the datastore data has failed"),
        (faults.lun_lost, False, "corral has killed it on h1, because its mount of the datastore data has failed"),
        (
            faults.second_mount_fails,
            True,
            "corral has killed it on h1, because its mount of the datastore isos has failed",
        ),
        (faults.qemu_crashes, True, "its QEMU has crashed or was killed on h1"),
    ],
)
def test_a_restart_names_its_cause(fault, kills, cause):
    async def story(world):
        await world.add_guest("g", 1, devices=CD)
        world.hosts[1].kills = kills
        with fault(world, world.hosts[1]):
            await asyncio.sleep(80)
        assert world.records["g"].restarts[0].cause == cause

    faults.play(story)


def test_a_kill_by_the_keeper_names_its_cause():
    async def story(world):
        await world.add_guest("g", 1)
        with faults.switch_reboots(world, world.hosts[1]):
            await asyncio.sleep(70)
            with faults.halted_qemu_continued(world, None):
                await asyncio.sleep(10)
        await runs_within(world, "g", 60)
        assert "could not keep it halted" in world.records["g"].restarts[0].cause

    faults.play(story)


def test_the_destination_of_an_aborted_migration_reports_no_crash():
    async def story(world):
        await world.add_guest("g", 1)
        world.never_converge.add("g")
        migration = asyncio.create_task(virsh(world.hosts[1], "migrate", "g", world.hosts[2]))
        await asyncio.sleep(5)
        world.hosts[2].libvirt.crash(world.hosts[2].libvirt.domains["g"])  # libvirt reports an abort in this way.
        await virsh(world.hosts[1], "abort_migration", "g")
        with suppress(ClusterError):
            await migration
        await asyncio.sleep(5)
        assert (nodes_of(world, "g"), world.shown()["g"].why, world.records["g"].restarts) == ([1], "", ())

    lines = []
    faults.play(story, story=lines)
    assert any("its migration to h2 has failed or was aborted" in each for each in lines)
    assert not any("has crashed" in each for each in lines)
