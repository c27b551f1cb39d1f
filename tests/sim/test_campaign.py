"""The campaign's record and its going on, and one seed of every engine."""

import json
from pathlib import Path

import pytest

from corral.base.time import SECOND
from tests.sim.bodies import BODIES, Body, Run
from tests.sim.campaign import Campaign, read_totals, report
from tests.sim.replay import replay
from tests.simulator import harness


class Counted(Body):
    """A body of two virtual seconds that fails at seed 3."""

    def run(self, seed: int, trace: Path | None = None) -> Run:
        if seed == 3:
            raise AssertionError("X-1: broken\nand more")
        return Run(2 * SECOND, 1, 10)


def campaign_of(tmp_path: Path, commit: str = "abc") -> Campaign:
    body = Counted("", 8, 4)
    return Campaign(tmp_path / "campaign" / "totals.json", tmp_path / "seeds.txt", commit, {"comm": body})


def test_it_goes_on_where_it_stopped_and_keeps_what_failed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = campaign_of(tmp_path)
    first.batch("comm", read_totals(first.results)["comm"]["next_seed"], 1e18)
    assert json.loads(first.results.read_text())["comm"] | {"cpu_seconds": 0} == {
        "next_seed": 5, "seeds": 4, "full": 0, "virtual_seconds": 6, "operations": 30, "faults": 3, "cpu_seconds": 0,
        "failed": 1, "commit": "abc", "seeds_at_commit": 4,
    }  # fmt: skip
    assert harness.kept_seeds(first.seeds, "comm") == [3]
    failure, *_ = capsys.readouterr().out.partition("\ncomm: 4 seeds")
    assert failure.startswith("FAILED comm 3: X-1: broken\n")
    assert failure.endswith("make sim BODY=comm SEED=3 TRACE=/tmp/comm-3.txt")
    campaign_of(tmp_path, "def").batch("comm", 5, 1e18)
    totals = read_totals(first.results)
    assert [totals["comm"][key] for key in ("next_seed", "seeds", "seeds_at_commit", "failed")] == [9, 8, 4, 1]
    assert ["8", "0", "14", "70", "7"] in [line.split()[2:7] for line in report(totals).splitlines()]


def test_a_seed_that_was_too_short_too_quiet_or_too_idle_is_not_full() -> None:
    assert Run(60 * SECOND, 5, 1000).full
    assert not any(run.full for run in (Run(59 * SECOND, 5, 1000), Run(60 * SECOND, 4, 1000), Run(60 * SECOND, 5, 999)))


def test_what_failed_once_is_run_first(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one = campaign_of(tmp_path)
    harness.keep_seed(one.seeds, "comm", 2)
    one.kept()
    assert one.failures == 0
    harness.keep_seed(one.seeds, "comm", 3)
    one.kept()
    assert one.failures == 1
    assert "FAILED comm 3" in capsys.readouterr().out


def test_sigint_ends_it_after_the_seed_at_work(tmp_path: Path) -> None:
    one = campaign_of(tmp_path)
    one.stop()
    one.go(1e18)
    assert read_totals(one.results) == {}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.interpreted] * (name == "group"))
        for name in BODIES
        if not BODIES[name].whole
    ],
)
@pytest.mark.slow
def test_a_seed_of_an_engine_has_operations_and_faults(name: str) -> None:
    run = BODIES[name].run(7)
    assert run.operations > 0
    assert run.faults > 0
    assert replay(name, 7) == run, "the story takes part in the run"
