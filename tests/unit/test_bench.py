"""The published figures and the targets of `make bench-diff`, with the committed results."""

import json
from pathlib import Path

import pytest
from bench.common import RESULTS
from bench.figures import Run
from bench.report import differences
from bench.tables import headline_table, page_tables
from bench.targets import TARGETS, target_of

ROOT = Path(__file__).parents[2]


def test_the_speeds_in_the_readmes_are_the_measured_ones() -> None:
    advice = "print it with: python -m bench.report --peers"
    assert headline_table() in (ROOT / "README.md").read_text(), advice
    page = (ROOT / "bench/README.md").read_text()
    assert [table for table in page_tables() if table not in page] == [], advice
    assert [row for row in headline_table().splitlines() if row not in page] == [], "a headline needs its method"


def test_each_file_of_rows_has_targets() -> None:
    assert set(TARGETS) == {path.stem for path in RESULTS.glob("*.json") if '"median"' in path.read_text()}


@pytest.mark.parametrize("bench", TARGETS)
def test_each_target_has_a_row_and_is_a_ratio_if_that_row_has_a_peer(bench: str) -> None:
    run = Run.of(bench)
    targets = {name: target for name in run.rows if (target := target_of(bench, name))}
    assert set(targets.values()) == set(TARGETS[bench])
    for name, target in targets.items():
        assert (run.figure(name, target.peer or "*").ratio is not None) == bool(target.peer), name


def run_of(medians: dict[str, float], unit: str) -> Run:
    rows = [{"name": name, "unit": unit, "median": median} for name, median in medians.items()]
    return Run(json.dumps({"about": {}, "rows": rows}))


@pytest.mark.parametrize(
    ("job", "unit", "own", "peer", "remarks"),
    [
        ("stat", "/s", 50, 25, "met: at least 2 x"),  # The whole machine is slower, which is no change.
        ("stat", "/s", 100, 100, "MISSED: at least 2 x; 2.00 times WORSE (was 2)"),
        ("untar", "s", 100, 50, "MISSED: at most 0.24 x"),
        ("untar", "s", 10, 50, "met: at most 0.24 x; 10.00 times better (was 2)"),
        ("stat", "/s", 100, None, "not judged: MooseFS has not run"),
    ],
)
def test_a_row_is_judged_by_its_ratio(job: str, unit: str, own: float, peer: float | None, remarks: str) -> None:
    old = run_of({f"{job}: corral": 100, f"{job}: MooseFS": 50}, unit)
    new = run_of({f"{job}: corral": own} | ({f"{job}: MooseFS": peer} if peer else {}), unit)
    assert next(differences("fusepeers", old, new)).endswith(f"  {remarks}")
