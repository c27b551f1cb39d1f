"""A seed that fails explains itself: the invariant, the last events, and the command that shows all of them."""

import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from corral.cman import shutdown
from corral.fence.engine import FenceEngine
from corral.gfs.admin.scrub.survey import Survey
from corral.gfs.space.families import Families
from tests.sim import replay
from tests.sim.bodies import BODIES
from tests.support.plants import (
    attribute_plants,
    change_plants,
    cman_plants,
    comm_plants,
    dlm_plants,
    fence_plants,
    gfs_plants,
    group_plants,
    guest_plants,
    key_plants,
    node_plants,
    quota_plants,
    recovery_plants,
)
from tests.support.plants.search import seeds_for
from tests.support.plants.source import rewrite

ENGINE_EVENT = re.compile(r" *\d+(\.\d{3})?  \S")
NODE_EVENT = re.compile(r" *\d+\.\d{9} \S")


def repeats_are_delivered(patch: pytest.MonkeyPatch) -> None:
    next(plant for plant in comm_plants.PLANTS if plant.caught_by == "COMM-1").plant(patch)


def failure_is_success(patch: pytest.MonkeyPatch) -> None:
    method, bug, _ = next(plant for plant in fence_plants.PLANTS if plant[2] == "FENCE-1")
    patch.setattr(FenceEngine, method, bug)


def every_file_seems_the_last(patch: pytest.MonkeyPatch) -> None:
    """A file takes a shared block for its own, although other files still have it."""
    run_of = Families.run_of

    async def alone(self: Families, *arguments: Any) -> tuple[int, int, int]:
        start, _, length = await run_of(self, *arguments)
        return start, 1, length

    patch.setattr(Families, "run_of", alone)


def a_scrub_trusts_a_read_without_the_glock(patch: pytest.MonkeyPatch) -> None:
    async def unconfirmed(*_arguments: Any) -> None:
        return None

    patch.setattr(Survey, "check_locked", unconfirmed)


PLANTS: dict[str, tuple[Callable[[pytest.MonkeyPatch], Any], str]] = {
    "cman": (lambda patch: cman_plants.echo_outsiders(patch.setattr), "CMAN-10"),
    "cman.changes": (lambda patch: change_plants.no_node_catches_up(patch.setattr), "CMAN-11"),
    "cman.agents": (lambda patch: cman_plants.refuse_without_a_reason(patch.setattr), "CMAN-26"),
    "presence": (lambda patch: cman_plants.install_early(patch.setattr), "CMAN-2"),
    "recovery": (lambda patch: recovery_plants.gives_a_slot_of_the_dead_away(patch.setattr), "RECOVERY-1"),
    "dlm": (dlm_plants.overtake_conversions, "DLM-1"),
    "dlm.values": (dlm_plants.overtake_conversions, "DLM-1"),
    "dlm.departures": (dlm_plants.forget_the_floor, "DLM-2"),
    "dlm.deadlocks": (dlm_plants.search_only_once, "DLM-10"),
    "fence": (failure_is_success, "FENCE-1"),
    "keys": (key_plants.the_loser_registers_again, "CMAN-15"),
    "comm": (repeats_are_delivered, "COMM-1"),
    "group": (lambda patch: group_plants.skip_what_is_missing(patch.setattr), "GROUP-3"),
    "gfs.crash": (gfs_plants.commit_without_flush, "GFS-4"),
    "gfs.power": (gfs_plants.clean_before_durable, "GFS-7"),
    "gfs.busy": (gfs_plants.commit_without_flush, "GFS-6"),
    "gfs.direct": (gfs_plants.withdraw_without_a_drain, "GFS-38"),
    "gfs.thin": (gfs_plants.a_flush_is_always_enough, "GFS-52"),
    "gfs.attributes": (attribute_plants.keep_attributes_without_the_glock, "GFS-58"),
    "gfs.clones": (every_file_seems_the_last, "GFS-68"),
    "gfs.images": (gfs_plants.every_range_is_alone, "GFS-141"),
    "gfs.nodes": (gfs_plants.hand_over_nothing, "GFS-2"),
    "gfs.quotas": (quota_plants.a_run_is_never_shortened, "GFS-63"),
    "gfs.scrubs": (a_scrub_trusts_a_read_without_the_glock, "GFS-120"),
    "gfs.streams": (gfs_plants.a_read_ahead_survives_a_change, "GFS-171"),
    "gfs.records": (gfs_plants.locks_outlive_their_open_file, "GFS-17"),
    "gfs.ranges": (gfs_plants.locks_outlive_their_open_file, "GFS-17"),
    "gfs.deadlocks": (gfs_plants.search_record_locks_once, "GFS-19"),
    "guests": (guest_plants.BY_BUG["a_stop_counts_as_a_crash"].plant, "GUEST-3"),
    "guests.moves": (guest_plants.BY_BUG["the_jobs_of_a_move_are_an_obstacle"].plant, "MOVE-3"),
    "guests.shutdowns": (lambda patch: rewrite(patch, shutdown, "next_step", "not others.mounted", "True"), "CMAN-30"),
    "guests.snapshots": (guest_plants.BY_BUG["a_guest_goes_on_before_its_last_clone"].plant, "SNAP-5"),
    "nodes.locks": (node_plants.tokens_begin_again, "SIM-1"),
}


def failure_of(name: str, number: str) -> tuple[int, str]:
    """Returns the first seed whose explanation names this invariant. A bug can violate others too."""
    for seed in seeds_for("explained", name):
        text = replay.replay(name, seed)
        if isinstance(text, str) and number in text.splitlines()[1]:
            return seed, text
    raise AssertionError(f"no seed of {name} reports {number}")


def test_every_engine_is_here() -> None:
    assert {name for name in BODIES if not BODIES[name].whole} <= set(PLANTS)


COMPILED = ("comm", "dlm", "gfs", "group", "nodes.locks")  # in a wheel


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.interpreted] * name.startswith(COMPILED)) for name in PLANTS]
)
def test_a_planted_bug_is_explained(name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    plant, number = PLANTS[name]
    plant(monkeypatch)
    seed, text = failure_of(name, number)
    _, meaning, count, *events, command = text.splitlines()
    assert "docs/internals/invariants.md" in meaning
    assert re.match(r"the last of \d+ events", count)
    event = NODE_EVENT if BODIES[name].whole else ENGINE_EVENT
    assert len(events) > 3
    assert all(event.match(line) for line in events), events
    assert command == f"all events: make sim BODY={name} SEED={seed} TRACE=/tmp/{name}-{seed}.txt"

    whole = tmp_path / "story"
    assert isinstance(replay.replay(name, seed, whole), str)
    story = whole.read_text().splitlines()
    assert len(story) == int(re.findall(r"\d+", count)[0])
    assert any(line.startswith(events[-1].removesuffix("...")) for line in story)


def test_a_seed_that_passes_writes_its_story_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = tmp_path / "story"
    monkeypatch.setattr(sys, "argv", ["replay", "fence", "7", "--trace", str(whole)])
    assert replay.main() == 0
    assert capsys.readouterr().out.splitlines()[-1] == f"all events are in {whole}"
    assert all(ENGINE_EVENT.match(line) for line in whole.read_text().splitlines())


def test_a_wrong_path_is_reported_before_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["replay", "fence", "7", "--trace", str(tmp_path / "absent" / "story")])
    with pytest.raises(SystemExit):
        replay.main()
    assert "choose another file for --trace" in capsys.readouterr().err


def test_a_failing_test_shows_the_explanation(monkeypatch: pytest.MonkeyPatch) -> None:
    failure_is_success(monkeypatch)
    seed, _ = failure_of("fence", "FENCE-1")
    with pytest.raises(AssertionError, match="FENCE-1 of docs"), replay.explained("fence", seed):
        BODIES["fence"].run(seed)


def test_a_new_seed_that_fails_is_kept_and_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failure_is_success(monkeypatch)
    seed, _ = failure_of("fence", "FENCE-1")
    monkeypatch.setenv("SEED", str(seed))
    kept = tmp_path / "seeds.txt"
    with pytest.raises(AssertionError, match="FENCE-1 of docs"):
        list(replay.run_seeds("fence", count=1, kept=kept))
    assert kept.read_text() == f"fence {seed}\n"
