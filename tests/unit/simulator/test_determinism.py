"""The same seed takes the same course, and the check for this detects a planted accident."""

from pathlib import Path

import pytest

from tests.simulator.harness import (
    Failed,
    NotDeterministic,
    keep_seed,
    kept_seeds,
    nasty,
    replay,
    run,
    run_elsewhere,
)
from tests.simulator.simulation import Simulation
from tests.support.forms import sized
from tests.unit.simulator import story

HERE = story.__name__


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(2, 6)))
def test_a_seed_takes_the_same_course_twice(seed: int) -> None:
    outcome = replay(seed, story.body, knobs=nasty(seed))
    assert outcome.events > 500


@pytest.mark.slow
def test_different_seeds_take_different_courses() -> None:
    assert len({run(seed, story.body).digest for seed in range(sized(2, 4))}) == sized(2, 4)


@pytest.mark.slow
def test_a_seed_takes_the_same_course_in_processes_with_other_hash_seeds() -> None:
    here = run(11, story.body)
    assert here.course == run_elsewhere(f"{HERE}:body", 11, hash_seed=1).course
    assert here.course == run_elsewhere(f"{HERE}:body", 11, hash_seed=2).course


@pytest.mark.slow
def test_the_iteration_of_a_set_is_detected_between_hash_seeds() -> None:
    courses = {run_elsewhere(f"{HERE}:hash_canary", 11, hash_seed=hash_seed).course for hash_seed in (1, 2)}
    assert len(courses) > 1


@pytest.mark.slow
def test_a_value_from_outside_is_detected_by_a_replay_that_shows_the_first_difference() -> None:
    with pytest.raises(NotDeterministic, match=r"entry \d+ is"):
        replay(11, story.chance_canary)


def test_a_failure_shows_its_seed_and_the_last_events() -> None:
    async def body(sim: Simulation) -> None:
        sim.machine(1)
        sim.note("the last thing")
        raise AssertionError("CMAN-1")

    with pytest.raises(Failed) as caught:
        run(8841, body)
    first, *tail = str(caught.value).splitlines()
    assert first.startswith("seed=8841 commit=")
    assert first.endswith("AssertionError: CMAN-1")
    assert tail[-1].endswith("body the last thing")


def test_the_whole_story_goes_to_a_file(tmp_path: Path) -> None:
    outcome = run(3, story.body, trace_to=tmp_path / "story")
    assert len((tmp_path / "story").read_text().splitlines()) == outcome.events


def test_a_failed_seed_is_kept_once(tmp_path: Path) -> None:
    path = tmp_path / "seeds.txt"
    path.write_text("# name seed\nother 1\nmine 5 a_bug  # a deadlock\n")
    for seed in (5, 12, 12):
        keep_seed(path, "mine", seed)
    assert kept_seeds(path, "mine") == [5, 12]
    assert kept_seeds(path, "other") == [1]
    path.write_text("mine five\n")
    with pytest.raises(ValueError, match=r"seeds\.txt:1"):
        kept_seeds(path, "mine")
