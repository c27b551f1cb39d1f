"""The recovery coordinator under random faults, and every checker against the bug it exists for."""

import pytest

from tests.sim.replay import explained, outputs_by_hash_seed
from tests.support.engines import recovery_cluster
from tests.support.forms import sized
from tests.support.plants.recovery_plants import PLANTS, Plant
from tests.support.plants.search import seeds_for

SEEDS = range(sized(25, 100))


@pytest.mark.slow
def test_no_violation() -> None:
    total: dict[str, int] = {}
    for seed in SEEDS:
        with explained("recovery", seed):
            counts = recovery_cluster.Cluster(seed).go().counts
        for what, number in counts.items():
            total[what] = total.get(what, 0) + number
    wanted = ("rounds", "finished", "settled", "left", "refused", "evicted", "excluded", "active views", "joined again")
    assert all(total.get(what) for what in wanted), f"these runs tested too little: {total}"


@pytest.mark.slow
def test_a_seed_is_one_story() -> None:
    """In another process, with another hash seed."""
    code = "from tests.support.engines.recovery_cluster import run\n"
    code += f"print([run(seed) for seed in range({sized(3, 20)})])"
    assert len(outputs_by_hash_seed(code)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.plant.__name__)
def test_a_planted_bug_is_caught(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant.plant(monkeypatch.setattr)
    verdicts: list[str] = []
    for seed in seeds_for("recovery", plant.plant.__name__):
        try:
            recovery_cluster.run(seed)
        except recovery_cluster.Violation as error:  # the checker's word, not the engine's own assert
            verdicts.append(str(error))
            if str(error).startswith(f"{plant.caught_by}:"):
                return
        except AssertionError as error:
            verdicts.append(f"the engine: {error}")
    raise AssertionError(f"{plant.caught_by} was never named: {verdicts}")
