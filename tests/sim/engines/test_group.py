"""Process groups under random faults, and every checker against the bug it exists for."""

import pytest

from tests.sim.replay import explained, outputs_by_hash_seed
from tests.support.engines import group_cluster
from tests.support.forms import sized
from tests.support.plants.group_plants import PLANTS, Plant
from tests.support.plants.search import seeds_for

SEEDS = range(sized(12, 100))

pytestmark = pytest.mark.interpreted  # The checkers replace two methods of the engine, to watch them.


@pytest.mark.slow
def test_no_violation() -> None:
    views = deliveries = transfers = 0
    for seed in SEEDS:
        with explained("group", seed):
            done = group_cluster.run(seed)
        views, deliveries, transfers = views + done.views, deliveries + done.deliveries, transfers + done.transfers
    assert min(views, deliveries, transfers) > len(SEEDS), "these runs tested too little"


@pytest.mark.slow
def test_a_seed_is_one_story() -> None:
    """In another process, with another hash seed."""
    code = "from tests.support.engines.group_cluster import run\n"
    code += f"print([run(seed).trace.hexdigest() for seed in range({sized(3, 10)})])"
    assert len(outputs_by_hash_seed(code)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.plant.__name__)
def test_a_planted_bug_is_caught(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant.plant(monkeypatch.setattr)
    verdicts: list[str] = []
    for seed in seeds_for("group", plant.plant.__name__):
        try:
            group_cluster.run(seed)
        except AssertionError as error:
            verdicts.append(str(error)[:200])
            if str(error).startswith(plant.caught_by):
                return
    raise AssertionError(f"{plant.caught_by} was never named: {verdicts}")
