"""Mounts restart and fail under programs whose kernel outlives its server."""

import pytest

from tests.simulator import harness
from tests.support.mounts import restarts


@pytest.mark.slow
def test_programs_keep_their_locks_and_waiting_requests_through_restarts() -> None:
    counts = harness.run(1, restarts.calm, knobs=harness.nasty(1)).result["counts"]
    assert counts["restarts"] >= 3
    assert counts["locks passed"] > 0
    assert counts["requests passed"] > 0


@pytest.mark.slow
def test_programs_go_on_when_a_restart_is_called_off() -> None:
    assert harness.run(1, restarts.called_off, knobs=harness.nasty(1)).result["counts"]["called off"] == 4


@pytest.mark.slow
def test_all_nodes_that_restart_at_once_keep_their_mounts() -> None:
    assert harness.run(1, restarts.together, knobs=harness.nasty(1)).result["counts"]["restarts"] == 3
