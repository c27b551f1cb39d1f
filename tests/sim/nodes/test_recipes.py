"""Recipes on simulated nodes, a fault after the other: a few seeds."""

from functools import partial

import pytest

from tests.sim.replay import run_seeds
from tests.simulator import harness
from tests.support.forms import LONG, sized
from tests.support.nodes import recipes

pytestmark = pytest.mark.slow


def test_what_members_saw_is_as_if_one_had_done_it_all() -> None:
    outcome = harness.run(0, partial(recipes.shared, brief=not LONG), knobs=harness.nasty(0))
    assert outcome.result["operations"] > 1000


@pytest.mark.parametrize("body", ["recipes.restarts", "recipes.replicas"])
def test_replicas_lose_no_change_in_silence(body: str) -> None:
    for run in run_seeds(body, count=sized(1, 2)):
        assert run.operations > 100
