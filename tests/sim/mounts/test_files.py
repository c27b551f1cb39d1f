"""Whole nodes with a filesystem in virtual time: one seed under faults, and that a seed replays.

Other seeds are left to the campaign, because each takes ten seconds and more.
"""

from functools import partial

import pytest

from tests.simulator import harness
from tests.support.forms import LONG
from tests.support.mounts import files

pytestmark = pytest.mark.slow


def test_shared_files_under_faults() -> None:
    outcome = harness.run(1009, partial(files.shared, brief=not LONG), knobs=harness.nasty(1009))
    assert outcome.result["operations"] > 100


def test_a_cluster_with_a_filesystem_replays() -> None:
    outcome = harness.replay(17, partial(files.shared, faults=False, brief=not LONG))
    assert outcome.result["operations"] > 100
