"""The short form of `make test-year`: four rounds, which have each kind of trouble once."""

import pytest

from tests.support.forms import sized
from tests.year.site import FULL, LIGHT
from tests.year.troubles import run

SEED = 1


@pytest.mark.slow
@pytest.mark.rare
@pytest.mark.root
@pytest.mark.fuse
def test_nothing_is_lost_in_four_rounds(tmp_path):
    outcome = run(tmp_path, SEED, lambda rounds: rounds == 4, load=sized(LIGHT, FULL))
    assert outcome.violations == []
    assert {"kill_mount", "change_nodes", "fill_state"} <= set(outcome.troubles)
    assert {"confirmed", "read", "counted", "used", "put", "done", "failed", "scrubbed"} <= set(outcome.events)
