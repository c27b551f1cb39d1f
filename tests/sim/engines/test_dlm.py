"""Lockspaces under faults: some seeds of each workload, and for each checker the bug it exists for."""

from collections import Counter

import pytest

from tests.sim.replay import explained, seeds_of
from tests.support.engines import dlm_deadlocks, dlm_departures, dlm_values
from tests.support.engines.dlm_cluster import run
from tests.support.forms import sized
from tests.support.plants.dlm_plants import FOUND_BY
from tests.support.plants.search import seeds_for

pytestmark = pytest.mark.slow


def run_all(name, body, count, happens):
    """Runs the seeds of a body. Each kind of event in `happens` must occur in one of them."""
    total = Counter()
    for seed in seeds_of(count):
        with explained(name, seed):
            total.update(body(seed))
    assert all(total[kind] for kind in happens), f"these runs tested too little: {total}"


def test_no_invariant_is_violated():
    happens = ("granted", "increments", "invalid", "abandoned", "adopted", "purges", "queries", "spoiled")
    run_all("dlm", run, sized(10, 50), happens)


def test_a_seed_is_one_run():
    assert run(11) == run(11)


def test_no_acknowledged_write_is_missed():
    run_all("dlm.values", dlm_values.run, sized(3, 15), ("writes", "reads", "alternatives", "abandoned"))


def test_members_that_leave_in_good_order_lose_no_value():
    run_all("dlm.departures", dlm_departures.run, sized(5, 30), ("writes", "departures", "abandoned"))


def test_deadlocks_are_found_and_no_others():
    run_all("dlm.deadlocks", dlm_deadlocks.run, sized(4, 25), ("cycles", "victims", "crossing", "abandoned"))


# --- the checkers, checked -------------------------------------------------------------------------------------------


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("plant", "invariants", "body"),
    [(plant, invariants, body) for bugs, body in FOUND_BY for plant, invariants in bugs.items()],
    ids=[plant.__name__ for bugs, _ in FOUND_BY for plant in bugs],
)
def test_the_checkers_catch_what_they_exist_for(plant, invariants, body, monkeypatch):
    plant(monkeypatch)
    for seed in seeds_for("dlm", plant.__name__):
        caught = violation_of(seed, body)
        if caught:
            assert caught.startswith(invariants)
            return
    pytest.fail(f"{plant.__doc__} No seed showed it.")


def violation_of(seed, body):
    try:
        body(seed)
    except AssertionError as violation:
        return str(violation)
    return ""
