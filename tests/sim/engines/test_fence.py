"""Fencing under random faults, and every checker against the bug it exists for."""

from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from corral.fence.engine import FenceEngine
from tests.sim.replay import explained, outputs_by_hash_seed
from tests.support.engines import fence_cluster
from tests.support.forms import sized
from tests.support.plants.fence_plants import PLANTS

SEEDS = range(sized(50, 150))
PLANT_SEEDS = range(50)


@pytest.mark.slow
def test_no_violation() -> None:
    for seed in SEEDS:
        with explained("fence", seed):
            fence_cluster.run(seed)


@pytest.mark.slow
def test_a_seed_is_one_story() -> None:
    """In another process, with another hash seed."""
    code = "from tests.support.engines.fence_cluster import run; print([run(seed) for seed in range(20)])"
    assert len(outputs_by_hash_seed(code)) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("method", "bug", "invariant"), PLANTS, ids=[bug.__name__ for _, bug, _ in PLANTS])
def test_a_planted_bug_is_caught(method: str, bug: Callable[..., Any], invariant: str) -> None:
    verdicts: list[str] = []
    with mock.patch.object(FenceEngine, method, bug):
        for seed in PLANT_SEEDS:
            try:
                fence_cluster.run(seed)
            except fence_cluster.Violation as error:  # the checker's word, not the engine's own assert
                verdicts.append(str(error))
                if f"{invariant}:" in str(error):
                    return
    raise AssertionError(f"{invariant} was never named: {verdicts}")
