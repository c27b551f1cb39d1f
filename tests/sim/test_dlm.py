"""Lockspaces under faults: fresh seeds for a few seconds, and for each checker the bug it exists for."""

import os
import time

import pytest

from tests.sim.replay import explained
from tests.support.engines import dlm_deadlocks, dlm_departures, dlm_values
from tests.support.engines.dlm_cluster import run
from tests.support.plants.dlm_plants import FOUND_BY, PLANT_FIRST, PLANT_SEEDS

pytestmark = pytest.mark.slow

SECONDS = float(os.environ.get("CORRAL_SIM_SECONDS", "4"))


def test_fresh_seeds():
    first = seed = time.time_ns() & 0xFFFFFFFF
    total = dict.fromkeys(
        ("granted", "increments", "invalid", "abandoned", "adopted", "purges", "queries", "spoiled"), 0
    )
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline or (seed < first + 100 and not all(total.values())):
        with explained("dlm", seed):
            summary = run(seed)
        for key in total:
            total[key] += summary[key]
        seed += 1
    assert all(total.values()), f"these runs tested too little: {total}"


def test_a_seed_is_one_run():
    assert run(11) == run(11)


def test_no_acknowledged_write_is_missed():
    first = seed = time.time_ns() & 0xFFFFFFFF
    total = dict.fromkeys(("writes", "reads", "alternatives", "abandoned"), 0)
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline or (seed < first + 100 and not all(total.values())):
        with explained("dlm.values", seed):
            summary = dlm_values.run(seed)
        for key in total:
            total[key] += summary[key]
        seed += 1
    assert all(total.values()), f"these runs tested too little: {total}"


def test_members_that_leave_in_good_order_lose_no_value():
    first = seed = time.time_ns() & 0xFFFFFFFF
    total = dict.fromkeys(("writes", "departures", "abandoned"), 0)
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline or (seed < first + 100 and not all(total.values())):
        with explained("dlm.departures", seed):
            summary = dlm_departures.run(seed)
        for key in total:
            total[key] += summary[key]
        seed += 1
    assert all(total.values()), f"these runs tested too little: {total}"


def test_deadlocks_are_found_and_no_others():
    first = seed = time.time_ns() & 0xFFFFFFFF
    total = dict.fromkeys(("circles", "victims", "crossing", "abandoned"), 0)
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline or (seed < first + 100 and not all(total.values())):
        with explained("dlm.deadlocks", seed):
            summary = dlm_deadlocks.run(seed)
        for key in total:
            total[key] += summary[key]
        seed += 1
    assert all(total.values()), f"these runs tested too little: {total}"


# --- the checkers, checked -------------------------------------------------------------------------------------------


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("plant", "invariants", "body"),
    [(plant, invariants, body) for bugs, body in FOUND_BY for plant, invariants in bugs.items()],
    ids=[plant.__name__ for bugs, _ in FOUND_BY for plant in bugs],
)
def test_the_checkers_catch_what_they_exist_for(plant, invariants, body, monkeypatch):
    plant(monkeypatch)
    for seed in (PLANT_FIRST.get(plant.__name__, 0), *range(PLANT_SEEDS)):
        caught = violation_of(seed, body)
        if caught:
            assert caught.startswith(invariants)
            return
    pytest.fail(f"{plant.__doc__} Nobody noticed in {PLANT_SEEDS} seeds.")


def violation_of(seed, body):
    try:
        body(seed)
    except AssertionError as violation:
        return str(violation)
    return ""
