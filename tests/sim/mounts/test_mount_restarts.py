"""Mounts restart and fail under programs whose kernel outlives its server."""

from functools import partial

import pytest

from corral.participant.filesystem.gracekeeper import GraceKeeper
from corral.participant.filesystem.wire import Release
from tests.simulator import harness
from tests.support.mounts import restarts


@pytest.mark.slow
@pytest.mark.interpreted
def test_programs_keep_their_locks_and_waiting_requests_through_restarts() -> None:
    counts = harness.run(1, restarts.calm, knobs=harness.nasty(1)).result["counts"]
    assert counts["restarts"] >= 3
    assert counts["locks passed"] > 0
    assert counts["requests passed"] > 0


@pytest.mark.slow
@pytest.mark.interpreted
def test_programs_go_on_when_a_restart_is_called_off() -> None:
    assert harness.run(1, restarts.called_off, knobs=harness.nasty(1)).result["counts"]["called off"] == 4


@pytest.mark.slow
@pytest.mark.interpreted
def test_all_nodes_that_restart_at_once_keep_their_mounts() -> None:
    assert harness.run(1, restarts.together, knobs=harness.nasty(1)).result["counts"]["restarts"] == 3


@pytest.mark.slow
@pytest.mark.interpreted
def test_no_grace_outlasts_a_restart_if_the_leave_overtakes_a_release(monkeypatch) -> None:
    deliver, expire, lost, expired = GraceKeeper.deliver, GraceKeeper._expire, [], []

    def lose_last_release(keeper, peer, message):
        """Only a process that is about to leave has two graces."""
        own = [grace.id for grace in keeper._graces.kept.values() if grace.owner == peer]
        if isinstance(message, Release) and message.id in own[:-1]:
            lost.append(message)
        else:
            deliver(keeper, peer, message)

    def note_expiry(keeper, id):
        expired.extend({id} & keeper._graces.kept.keys())
        expire(keeper, id)

    monkeypatch.setattr(GraceKeeper, "deliver", lose_last_release)
    monkeypatch.setattr(GraceKeeper, "_expire", note_expiry)
    harness.run(1, partial(restarts.faults, hurts=False, episodes=1), knobs=harness.nasty(1))
    assert lost
    assert not expired
