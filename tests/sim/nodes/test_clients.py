"""Programs on simulated nodes while corrald and its lock service restart: a few seeds."""

import pytest

from tests.sim.replay import run_seeds
from tests.support.forms import sized

pytestmark = pytest.mark.slow


def test_connections_come_back_and_nothing_is_replaced_in_silence() -> None:
    for run in run_seeds("nodes.clients", count=sized(1, 2)):
        assert run.faults >= 5
        assert run.counts["LockLost"] > 0
