"""Fences the other node of a cluster of two, so that this one may continue alone with its vote (`two_node`).

Both nodes may do this at the same time, when only the network between them has failed. The node that is fenced first
cannot finish its own attempt, so at most one continues (CMAN-14).
"""

from collections.abc import Callable
from typing import final

from corral.api.cman import FENCE_GROUP
from corral.api.comm import PeerDown, PeerUp
from corral.api.fence import ANY_INCARNATION
from corral.api.fence_config import FenceConfig
from corral.base.ids import MemberId, NodeIncarnation
from corral.base.time import FOREVER, Nanoseconds
from corral.base.view import Round, Slotted, View
from corral.cman.secondvote import SecondVote
from corral.fence.events import Start


@final
class VoteClaim:
    """The claim of this node to the vote of the other one. `start`: has the fencing of this node begin a round.
    `round_id`: the newest round that this node has begun. `votes`: whether this node votes; without that, the vote of
    the other one is of no use. `claimed`: the other node is fenced, so its vote is free."""

    def __init__(
        self,
        me: NodeIncarnation,
        vote: SecondVote,
        fence: FenceConfig,
        recover_ns: Nanoseconds,
        *,
        start: Callable[[Start], None],
        round_id: Callable[[], int],
        votes: Callable[[], bool],
        claimed: Callable[[], None],
    ) -> None:
        self._me = me
        self._vote = vote
        self._fence = fence
        self._recover_ns = recover_ns
        self._start = start
        self._round_id = round_id
        self._votes = votes
        self._alone = False  # in an inquorate view
        self._newest: View | None = None
        self._claimed = claimed
        self._other_ended = False  # no process listens at its address, so it cannot be fencing this node
        self.running = False

    def session(self, change: PeerUp | PeerDown) -> None:
        if change.peer.node == self._vote.other and change.peer.serial == 0:
            self._other_ended = isinstance(change, PeerDown) and change.refused

    def installed(self, view: View, newest: View | None) -> None:
        """Considers a claim in a new view. `newest`: the newest quorate view that this node knows."""
        self._alone = not view.quorate and view.members == (self._me,)
        self._newest = newest
        self.consider()

    def consider(self) -> None:
        """Begins when this node is alone and votes. Call this when either may have changed."""
        if self.running or not self._alone or not self._vote.exists or not self._votes():
            return
        self.running = True
        known = self._newest.incarnation_of(self._vote.other) if self._newest is not None else None
        victim = MemberId(self._vote.other, known or ANY_INCARNATION, 0)
        members = (Slotted(self._me.corrald(), 0),)
        round = Round(self._round_id(), FENCE_GROUP, members, (Slotted(victim, 0),), (), ())
        self._start(Start(round, frozenset(), quorate=False, hold_ns=self._hold_ns()))

    def done(self) -> bool:
        """Completes the claim if the round that has ended was one of its own, and returns whether it was."""
        if not self.running:
            return False
        self.stop()
        self._claimed()
        return True

    def stop(self) -> None:
        self.running = self._alone = False

    def _hold_ns(self) -> Nanoseconds:
        """Returns how long this node waits before it fences the other one. Of two nodes that only cannot reach each
        other, the one with the lower id wins, unless the configuration has delays. A node that has just started waits
        for the other one, or for an operator."""
        if not self._vote.served:
            return FOREVER
        decided = any(node.delay for node in self._fence.nodes.values())
        return 0 if self._other_ended or decided or self._me.node < self._vote.other else self._recover_ns
