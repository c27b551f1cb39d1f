"""Gaps in the counters of heartbeats, and the warning for a link that loses packets."""

from random import Random

import pytest

from corral.base.packets import GAP_MAX, LOST, PASS, SILENCE_NS, UNKNOWN, Packets
from corral.base.time import SECOND
from corral.cman.loss import LOOK_NS, MISSING_MAX, HeartbeatGaps, LossWatch


def gaps_after(*counters):
    gaps = HeartbeatGaps()
    gaps.session_begun(2)
    for counter in counters:
        gaps.arrived(0, 2, counter)
    return gaps


def lost(gaps):
    return gaps.take(2).lost + gaps.take(2).lost


def test_a_gap_is_lost_at_the_second_look():
    gaps = gaps_after(100, 101, 104, 104, 101)
    assert [gaps.take(2) for _ in range(3)] == [Packets(2, 0), Packets(0, 2), Packets(0, 0)]
    assert gaps.take(3) == Packets(0, 0)


def test_a_late_heartbeat_is_no_loss():
    gaps = gaps_after(100, 103, 102)
    assert gaps.take(2) == Packets(2, 0)
    gaps.arrived(0, 2, 101)
    assert gaps.take(2) == Packets(1, 0)


def test_an_outage_is_no_loss():
    assert [lost(gaps_after(100, 101 + gap)) for gap in (GAP_MAX, GAP_MAX + 1)] == [GAP_MAX, 0]


@pytest.mark.parametrize("first", [103, 7], ids=["continued", "lower"])
def test_a_new_session_counts_from_its_first_heartbeat(first):
    gaps = gaps_after(100)
    gaps.session_begun(2)
    for counter in (first, first + 2):
        gaps.arrived(0, 2, counter)
    assert lost(gaps) == 1


def test_a_gap_after_an_own_stall_is_no_loss():
    gaps = gaps_after(100)
    gaps.stalled(0, SECOND)
    for seconds, counter in ((0, 101), (1, 105), (2, 107)):
        gaps.arrived(seconds * SECOND, 2, counter)
    assert lost(gaps) == 1


def test_the_missing_counters_are_bounded():
    assert lost(gaps_after(*range(1, 4 * MISSING_MAX, 2))) == MISSING_MAX


class Watched:
    def __init__(self, per_second, seed=1):
        self.watch, self.now, self.rng, self.per_look = LossWatch(), 0, Random(seed), per_second * LOOK_NS // SECOND

    def run(self, seconds, loss):
        """Returns the states in this time."""
        states = set()
        for _ in range(seconds * SECOND // LOOK_NS):
            self.now += LOOK_NS
            missing = sum(self.rng.random() < loss for _ in range(self.per_look))
            self.watch.add(self.now, Packets(self.per_look - missing, missing))
            states.add(self.watch.state)
        return states


@pytest.mark.parametrize("per_second", [1, 5], ids=["detect 10", "detect 2"])
def test_a_tenth_of_loss_warns_in_time_without_flicker_and_until_the_repair(per_second):
    for seed in range(10):
        link = Watched(per_second, seed)
        assert link.run(15, 0) == {UNKNOWN}
        link.run(300, 0)
        assert link.watch.state == PASS
        link.run(110, 0.1)
        assert link.run(1800, 0.1) == {LOST}
        link.run(105, 0)
        assert link.run(300, 0.001) == {PASS}


def test_rare_loss_and_one_short_burst_cause_no_warning():
    link = Watched(5)
    assert LOST not in link.run(3600, 0.003) | link.run(120, 0) | link.run(25, 0.5) | link.run(300, 0)


def test_a_silent_link_is_not_known():
    link = Watched(5)
    link.run(120, 0.1)
    link.watch.add(link.now + SILENCE_NS - 1, Packets(0, 0))
    assert (link.watch.state, round(link.watch.loss, 1)) == (LOST, 0.1)
    link.watch.add(link.now + SILENCE_NS, Packets(0, 0))
    assert (link.watch.state, link.watch.loss) == (UNKNOWN, None)
