"""The keepers of two nodes under random faults, and the bugs that their checkers must catch."""

import pytest

from tests.sim.replay import run_seeds
from tests.support.engines import keys_pair
from tests.support.plants.key_plants import PLANTS

pytestmark = pytest.mark.slow


def test_no_violation():
    assert sum(run.operations for run in run_seeds("keys", count=200)) > 1000


@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.plant.__name__)
def test_a_planted_bug_is_caught(plant, monkeypatch):
    plant.plant(monkeypatch)
    with pytest.raises(AssertionError, match=plant.caught_by):
        keys_pair.run(plant.seed)
