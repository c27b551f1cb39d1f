"""The service notices that another program has changed a stopped guest that has a replica."""

import asyncio
import errno
from posixpath import basename

from msgspec.structs import replace

from corral.guests.pure.records import NO_SNAPSHOT, Schedule
from corral.guests.serving import snapshots as serving
from corral.snapshots import Replica
from tests.support.guests import snapshots
from tests.support.plants.beside import caught_by


def change_images(world):
    for path in world.files:
        world.files[path] = world.newest[basename(path)] = world.files[path] + 1


async def stop_with_schedule(world):
    await world.add_guest("g", 1)
    await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(30, {"last": 9}, ("b",)))
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(45)
    assert world.records["g"].captured_at


def test_a_changed_guest_gets_one_more_snapshot():
    async def story(world):
        await stop_with_schedule(world)
        count = len(world.snapshots)
        change_images(world)
        await asyncio.sleep(45)
        last = [*world.snapshots.values()][-1]
        assert {each.path: each.size for each in last.items} == world.files, "REPL-4"
        await asyncio.sleep(70)
        assert (world.records["g"].captured_at, len(world.snapshots)) == (int(last.time), count + 1)

    snapshots.tell(story, 1)


@caught_by("REPL-4", test_a_changed_guest_gets_one_more_snapshot)
def test_plant_the_files_of_a_stopped_guest_are_not_compared(patch):
    patch.setattr(serving.Work, "is_unchanged", lambda *_: True)


def test_a_replica_without_a_schedule_stops_counting_as_current(monkeypatch):
    async def story(world):
        await world.add_guest("g", 1)
        host = world.hosts[1]
        await host.request("stop", "g")
        await asyncio.sleep(10)
        await host.request("take", "g", snapshot="s")
        await host.service.change("g", lambda it: replace(it, replicas=(Replica("b", it.captured_at),)))
        await asyncio.sleep(30)
        assert world.records["g"].captured_at
        change_images(world)
        await asyncio.sleep(30)
        assert (world.records["g"].captured_at, [*world.snapshots]) == (0, ["s"]), "REPL-4"

    monkeypatch.setattr(serving, "COMPARE_S", 20)
    snapshots.tell(story, 1)


def test_a_comparison_that_fails_is_reported_until_one_succeeds(monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "the image is damaged")

    def reported(world):
        return [each.text for each in world.hosts[1].service.me.findings if each.kind == NO_SNAPSHOT]

    async def story(world):
        await stop_with_schedule(world)
        count = len(world.snapshots)
        with monkeypatch.context() as patch:
            patch.setattr(snapshots.Subject, "original", fail)
            await asyncio.sleep(45)
        assert reported(world) == [f"{serving.UNCOMPARED}: [Errno 5] the image is damaged"]
        await asyncio.sleep(45)
        assert (reported(world), len(world.snapshots)) == ([], count)

    snapshots.tell(story, 1)
