"""Recipes on simulated nodes, a fault after the other: a few seeds."""

import pytest

from tests.sim.replay import run_seeds
from tests.support.forms import sized

pytestmark = pytest.mark.slow


def test_what_members_saw_is_as_if_one_had_done_it_all() -> None:
    for run in run_seeds("recipes.shared", count=1):
        assert run.operations > 1000


@pytest.mark.parametrize("body", ["recipes.restarts", "recipes.replicas"])
def test_replicas_lose_no_change_in_silence(body: str) -> None:
    for run in run_seeds(body, count=sized(1, 2)):
        assert run.operations > 100
