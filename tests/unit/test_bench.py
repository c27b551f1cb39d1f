"""The published figures and the targets of `make bench-diff`, with the committed results, and the arithmetic of
`make bench-peers`."""

import json
from pathlib import Path

import pytest
from bench.common import RESULTS
from bench.figures import Run
from bench.peers import pace, tables
from bench.peers.trace import Event, Fabric, Series, in_series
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


@pytest.mark.parametrize(
    ("trace", "series"),
    [
        ([], (0, 0, 0)),
        (["0 10 1 W 0 0", "1 11 1 W 0 0", "2 12 2 R 0 0"], (0.5, 1, 0)),  # side by side
        (["11 21 1 F 0 0", "0 10 1 W 0 0", "21 22 1 T 0 80", "23 33 2 R 0 0"], (1.55, 3, 1)),
        (["0 10 1 W 0 0", "1 2 1 T 0 80", "3 4 2 T 0 80"], (0.5, 1, 0)),  # The request hides both packets.
        (["0 30 1 Z 0 1000000", "1 11 1 W 0 0", "12 22 1 W 0 0"], (1.5, 1, 0)),  # A zeroing costs by its size.
    ],
)
def test_only_events_that_do_not_overlap_are_in_series(trace: list[str], series: tuple[float, int, int]) -> None:
    assert in_series(map(Event.parse, trace), Fabric()) == pytest.approx(series)


def test_a_time_of_several_nodes_ends_with_the_first_of_them() -> None:
    assert tables.milliseconds([[1, 1], [2, 0.1, 0.1, 0.1]]) == pytest.approx(2000 / 3)


def test_a_peer_counts_with_its_best_variant_and_only_in_the_rows_that_it_has() -> None:
    figures = [
        tables.Figure("fill", "corral", "", 1, Series(1, 2, 0)),
        tables.Figure("fill", "OCFS2", "", 3, Series(1.5, 3, 0)),
        tables.Figure("fill", "OCFS2", "1M", 0.5, Series(0.5, 1, 0)),
        tables.Figure("stat", "corral", "", 0.01, Series()),
        tables.Figure("stat", "OCFS2", "", 0.08, Series()),
        tables.Figure("lock", "corral", "", 0.4, Series(0.1, 0, 2)),
    ]
    assert tables.rows_table(figures, ["fill", "stat", "lock"], ["corral", "OCFS2"]).splitlines() == [
        "| milliseconds   | corral     | OCFS2        | lead over OCFS2 |",
        "| -------------- | ---------- | ------------ | --------------- |",
        "| fill           | 1 (2+0)    | 0.5 (1+0) 1M | 0.5 (0.5)       |",
        "| stat           | 0.01 (0+0) | 0.08 (0+0)   | 8               |",
        "| lock           | 0.4 (0+2)  | -            | -               |",
        "| geometric mean |            |              | 2 (0.5)         |",
    ]


@pytest.mark.parametrize("highest", [0.5, 3, 9, 30])
def test_the_chosen_pace_flatters_no_row_if_any_pace_can_avoid_that(highest: float) -> None:
    native = {"stat": 1.0, "create": 1.0}
    chosen, times = pace.choose(lambda each: {"stat": 100 / each, "create": highest / each}, native)
    assert highest / pace.RATIO_MAX <= chosen <= max(1, highest)
    assert ("FLATTERS" in pace.report(chosen, times, native)) == (highest < 1)
