"""Stories of a changing quorum record that random seeds seldom meet. The checkers of the simulation judge them."""

from msgspec.structs import replace

from corral.base.time import MILLISECOND, SECOND
from corral.cman import agreement, quorum
from corral.cman.changes import RecordChanges
from corral.cman.heartbeat import HeartbeatEngine
from corral.cman.timing import Timing
from tests.support.engines import cman_changes
from tests.support.engines.cman_faults import DETECT
from tests.support.plants.beside import caught_by

ONES = {1: 1, 2: 1, 3: 1}


class Cluster(cman_changes.Cluster):
    """Three nodes whose only faults are those of the story. A crashed node stays down."""

    def __init__(self):
        super().__init__(1, 3)
        self.unheard = 0  # The heartbeats of this node are lost.
        for node in self.nodes.values():
            node.start()
        assert self.run_until(5 * SECOND, self.whole)

    def datagram(self, sender, peer, message):
        if sender.node != self.unheard:
            super().datagram(sender, peer, message)

    def propose(self, votes, detect=DETECT):
        self.ask(self.nodes[1], quorum.first_record(votes, Timing(detect, heartbeats_per_detect=5).lease_ns))

    def change(self, votes, detect=DETECT):
        number = self.effective.number
        self.propose(votes, detect)
        assert self.run_until(self.now + 5 * SECOND, lambda: self.effective.number > number and self.whole())

    def wait(self, span):
        self.run_until(self.now + span)

    def lose(self, node):
        """Its participants go on until their lease ends."""
        self.nodes[node].crash(zombies=True)
        self.wait(5 * SECOND)
        assert self.nodes[1].serving() is not None


def test_a_change_that_has_failed_does_not_return_with_its_only_holder():
    cluster = Cluster()
    first = cluster.nodes[1]
    cluster.propose({1: 1, 2: 2, 3: 1})
    assert cluster.run_until(cluster.now + SECOND, lambda: first.member.state.record.next is not None)
    cluster.cut = {(1, 2), (1, 3)}
    cluster.wait(50 * MILLISECOND)
    first.crash(zombies=False)
    cluster.wait(5 * SECOND)
    assert first.held().next is not None
    assert cluster.failed
    cluster.cut = set()
    first.start()
    cluster.wait(5 * SECOND)
    assert cluster.whole()
    assert cluster.effective.number == 0


@caught_by("CMAN-16", test_a_change_that_has_failed_does_not_return_with_its_only_holder)
def test_plant_an_abandoned_change_returns(patch):
    patch.setattr(quorum, "standing", lambda record, newest: record)
    patch.setattr(agreement, "standing", lambda record, newest: record)


def test_a_node_is_lost_just_after_detect_has_become_shorter():
    cluster = Cluster()
    cluster.change(ONES, 3 * DETECT)
    cluster.wait(5 * SECOND)
    cluster.change(ONES, DETECT // 2)
    cluster.lose(3)


@caught_by("CMAN-17", test_a_node_is_lost_just_after_detect_has_become_shorter)
def test_plant_a_shorter_lease_is_guarded_at_once(patch):
    right = RecordChanges.next_step
    patch.setattr(RecordChanges, "next_step", lambda self: (step := right(self)[0], 0 if step else right(self)[1]))


def test_a_node_is_lost_just_after_it_has_given_up_the_only_vote():
    """It has extended its lease by itself, so no echo of the new voter shows when that lease ends."""
    cluster = Cluster()
    cluster.change({1: 0, 2: 0, 3: 1})
    cluster.wait(SECOND)
    cluster.unheard = 3
    cluster.wait(DETECT // 2)
    cluster.change({1: 1, 2: 0, 3: 0})
    cluster.lose(3)


@caught_by("CMAN-17", test_a_node_is_lost_just_after_it_has_given_up_the_only_vote)
def test_plant_only_echoed_leases_are_guarded(patch):
    right = HeartbeatEngine._view_installed

    def installed(self, now, event):
        right(self, now, event._replace(record=replace(event.record, next=None)))

    patch.setattr(HeartbeatEngine, "_view_installed", installed)
