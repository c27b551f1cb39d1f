"""Comm's simulation: fresh engines hold, a seed replays, and every planted bug is caught within 50 seeds."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.replay import explained
from tests.support.engines.comm_sessions import run
from tests.support.forms import sized
from tests.support.plants.comm_plants import PLANTS, Plant, violation


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(6, 25)))
def test_honest_engines_hold(seed: int) -> None:
    with explained("comm", seed):
        run(seed)


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace() -> None:
    seeds = range(sized(1, 3))
    assert [run(seed) for seed in seeds] == [run(seed) for seed in seeds]
    assert run(0) != run(1)


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.name)
@pytest.mark.interpreted
def test_a_planted_bug_is_caught(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant.plant(monkeypatch)
    verdict = next((words for seed in range(50) if (words := violation(seed))), "not noticed in 50 seeds")
    assert verdict.startswith(plant.caught_by)


@pytest.mark.slow
def test_the_trace_does_not_depend_on_the_hash_seed() -> None:
    program = "from tests.support.engines.comm_sessions import run; print(run(4), run(5))"
    traces = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": seed},
            cwd=Path(__file__).parents[3],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(traces) == 1
