"""Process groups on whole nodes: one seed of the campaign's body, and a member that has no group service."""

from functools import partial

import pytest

from corral.base.ids import NodeId
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes.node_groups import PAUSE_SECONDS, talk

pytestmark = pytest.mark.slow


def test_programs_talk_under_faults() -> None:
    harness.run(1, partial(talk, pause_seconds=sized(6, 1) * PAUSE_SECONDS))


OLD: NodeId = 1  # the lowest, which would put the messages in order
