"""The restarter of guests under single, paired and random faults, and the bugs that its checkers must catch."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import combinations

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests.pure import rules
from corral.guests.pure.records import Schedule
from corral.guests.serving.restores import GuestRestores
from tests.sim.replay import run_seeds
from tests.support.forms import sized
from tests.support.guests import chores, faults, moves, outdated, snapshots, stories, ties
from tests.support.guests.libvirt import CD, SECRET
from tests.support.plants.beside import caught_by
from tests.support.plants.guest_plants import PLANTS
from tests.support.plants.source import rewrite


@pytest.mark.slow
@pytest.mark.parametrize(
    "story", [*stories.BY_POWER, *stories.BY_KEYS, *stories.BY_BOTH, *chores.STORIES], ids=lambda story: story.__name__
)
def test_story(story):
    stories.tell(story)


@pytest.mark.slow
@pytest.mark.parametrize("story", ties.STORIES, ids=lambda story: story.__name__)
def test_story_of_a_tie(story):
    stories.tell(story)


@pytest.mark.slow
@pytest.mark.parametrize("story", outdated.STORIES, ids=lambda story: story.__name__)
def test_story_of_an_outdated_service(story):
    faults.play(story)


@pytest.mark.parametrize("story", moves.STORIES, ids=lambda story: story.__name__)
def test_story_of_a_move(story):
    moves.MovingWorld(0).play(story)


@pytest.mark.slow
def test_no_violation():
    count = sized(6, 60)
    assert sum(run.operations for run in run_seeds("guests", count=count)) > 5 * count


@pytest.mark.slow
@pytest.mark.parametrize("story", snapshots.STORIES, ids=lambda story: story.__name__)
def test_story_of_a_snapshot(story):
    snapshots.tell(story, 1)


@pytest.mark.slow
@pytest.mark.parametrize("body", ["guests.moves", "guests.snapshots"])
def test_commands_under_faults(body):
    count = sized(15, 400)
    runs = [*run_seeds(body, count=count)]
    assert count / 2 < sum(run.counts["successes"] for run in runs) < sum(run.operations for run in runs)


@pytest.mark.slow
def test_each_pair_of_faults_after_an_action():
    """In the short form, each fault is the first of one pair and the second of another."""
    ring = zip(faults.FAULTS, faults.FAULTS[7:] + faults.FAULTS[:7], strict=True)
    for seed, pair in enumerate(sized(ring, combinations(faults.FAULTS, 2))):

        async def body(world, pair=pair, seed=seed):
            world.seen = set(pair)
            await world.add_guest("g", 1, devices=(CD, SECRET, "")[seed % 3])
            await world.add_guest("other", 2)
            action = faults.ACTIONS[seed % len(faults.ACTIONS)]
            acting = asyncio.create_task(action(world, world.hosts[1], "g"))
            await asyncio.sleep(world.rng.choice((0.02, 0.1, 0.5)))
            with pair[0](world, world.hosts[1]), pair[1](world, world.hosts[world.rng.choice((1, 2))]):
                await asyncio.sleep(110)
            await faults.settle(world)
            with suppress(ClusterError):
                await acting
            faults.check_end(world, {"g"})

        faults.play(body, seed, 2 + seed % 2, ("keys", "both", "power")[seed % 3])


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.bug)
def test_a_planted_bug_is_caught(plant, monkeypatch):
    plant.plant(monkeypatch)
    with pytest.raises(AssertionError, match=plant.caught_by):
        list(map(plant.play, range(50)))


@pytest.mark.slow
def test_the_rule_applies_to_a_guest_that_is_off_when_each_period_begins():
    async def story(world):
        await world.add_guest("g", 1)
        host = world.hosts[1]
        await host.request("schedule", "g", force=True, schedule=Schedule(200, {"last": 2}, ("b",)))
        for _ in range(4):
            await asyncio.sleep(60)
            await host.request("stop", "g")
            while not world.records["g"].captured_at:  # noqa: ASYNC110
                await asyncio.sleep(5)
            await host.request("start", "g")
        assert len(world.snapshots) == 3

    snapshots.tell(story, 1)


def test_a_schedule_neither_counts_nor_deletes_the_snapshots_of_a_timer():
    async def story(world):
        await world.add_guest("g", 1)
        await world.hosts[1].request("take", "g", snapshot="timer", keep={"last": 5})
        await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(600, {"last": 1}))
        await asyncio.sleep(20)
        assert [each.series for each in world.snapshots.values()] == ["last=5", "schedule"], "SNAP-4"
        await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(10, {"last": 2}))
        await asyncio.sleep(100)
        assert ("timer" in world.snapshots, len(world.snapshots) <= 4) == (True, True), "SNAP-4"

    snapshots.tell(story, 1)


@caught_by("GUEST-10", lambda: snapshots.tell(snapshots.refused_commands_change_nothing, 1))
def test_plant_a_refused_restore_keeps_its_intent(patch):
    rewrite(patch, GuestRestores, "restore", "except Exception as", "except OSError as")


def test_a_refused_restore_takes_no_lock():
    """GUEST-10"""

    async def story(world):
        await world.add_guest("g", 1)
        with pytest.raises(ClusterError, match="stop it first"):
            await snapshots.roll_back(world.hosts[1], "g", "old")
        assert world.holder is None

    snapshots.tell(story, 1)


def test_the_reply_to_a_schedule_has_units_that_show_a_mistake():
    async def story(world):
        await world.add_guest("g", 1)
        request = world.hosts[1].request
        reply = await request("schedule", "g", force=True, schedule=Schedule(86400, {"last": 12}, ("b",), 12_500_000))
        assert reply.lines == [
            "the guest g gets a snapshot every 1 day while it runs, and keeps last=12",
            "each snapshot is sent to b, at 11.92 MiB/s at most",
        ]
        assert await request("schedule", "g") == reply

    snapshots.tell(story, 1)


@pytest.mark.parametrize("change", ["edit", "move"])
def test_a_stopped_guest_with_other_disks_gets_another_snapshot(change):
    async def story(world):
        await world.add_guest("g", 1)
        host = world.hosts[1]
        await host.request("schedule", "g", force=True, schedule=Schedule(60, {"last": 2}, ("b",)))
        await host.request("stop", "g")
        await asyncio.sleep(70)
        before = world.records["g"]
        if change == "move":
            await moves.move(world, host, "g")
        else:
            await faults.virsh(host, "define", host.libvirt.domains["g"].stored.replace("/data/", "/data/new/"))
        await asyncio.sleep(20)
        assert before.captured_at
        assert world.records["g"].definition.disks != before.definition.disks
        assert world.records["g"].captured_at != before.captured_at, "REPL-4"

    snapshots.tell(story, 1)


@pytest.mark.slow
def test_a_record_that_changes_during_the_pruning_costs_no_snapshot(monkeypatch):
    def lock(subject, *arguments, lock=snapshots.Subject.lock):
        if not arguments:
            record = subject.world.records["g"]
            subject.world.records["g"] = replace(record, recorded_at=record.recorded_at + 1)
        lock(subject, *arguments)

    async def story(world):
        await world.add_guest("g", 1)
        await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(200, {"last": 9}))
        await asyncio.sleep(700)
        await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(200, {"last": 1}))
        before = set(world.snapshots)
        monkeypatch.setattr(snapshots.Subject, "lock", lock)
        await asyncio.sleep(250)
        assert len(before) > 2
        assert (before & set(world.snapshots), len(world.snapshots)) == (set(), 2)

    snapshots.tell(story, 1)


def test_a_guest_with_a_silent_agent_still_gets_snapshots(monkeypatch):
    def thread_of(host, thread_of=snapshots._thread_of):
        async def thaw(guest):
            await thread_of(host)(guest.end)()
            host.world.notes.add((host, host.boots))
            await asyncio.sleep(30)
            raise ClusterError("the agent is not responding")

        return lambda call: partial(thaw, call.__self__) if call.__name__ == "end" else thread_of(host)(call)

    async def story(world):
        await world.add_guest("g", 1)
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "_thread_of", thread_of)
            for name in "abc":
                await world.hosts[1].request("take", "g", snapshot=name)
                await asyncio.sleep(10)
        assert [*world.snapshots] == [*"abc"]

    snapshots.tell(story, 1)


@pytest.mark.slow
def test_a_schedule_spares_a_limited_number_of_snapshots_after_a_restore(monkeypatch):
    async def story(world):
        await world.add_guest("g", 1)
        host = world.hosts[1]
        await host.request("schedule", "g", force=True, schedule=Schedule(200, {"last": 2}, ("b",)))
        await asyncio.sleep(300)
        await host.request("stop", "g")
        while not world.records["g"].captured_at:  # noqa: ASYNC110
            await asyncio.sleep(5)
        before = set(world.snapshots)
        await snapshots.roll_back(host, "g", world.records["g"].snapshots[-2][1])
        await host.request("start", "g")
        await asyncio.sleep(450)
        assert before < set(world.snapshots)
        assert "until 5 have expired" in str(await host.request("schedule", "g"))
        await asyncio.sleep(800)
        assert not before & set(world.snapshots)

    monkeypatch.setattr(rules, "SPARED_MAX", 5)
    snapshots.tell(story, 1)
