"""The wait of the first quorum after an outage of the network (docs/internals/design/membership.md).

The ports of a switch return one by one. A quorate view without a member ends that member's mounts and guests, so the
coordinator waits for the rest. A member that has died during the outage costs the others that wait.

CMAN-25  After a loss of the quorum, a view of several nodes with a member that has not restarted leaves out another
         member only after a wait. That is as long as its coordinator has been without a quorum, at least `form` and at
         most `rejoin`. A coordinator that has restarted takes that time from the others. The wait is `form` if a node
         of the view lacks the flag PATIENT. A newcomer does not wait for a member that has failed to answer it.
"""

from typing import Final, final

from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, Instant, Nanoseconds
from corral.cman.member import LocalMember
from corral.cman.peers import Peers
from corral.cman.target import WantedView
from corral.cman.timing import Timing
from corral.cman.wire import PATIENT


@final
class LateMembers:
    """Decides how long a possible quorum still waits. Every node counts the wait, because each one shows it in its
    status and may become the coordinator. All waits of one outage add up, so a link that flaps cannot put the quorum
    off for ever."""

    def __init__(self, local: LocalMember, peers: Peers, timing: Timing, now: Instant) -> None:
        self.nodes: tuple[NodeId, ...] = ()  # the members that a possible quorum lacks
        self.left_ns: Nanoseconds = 0  # how much longer it waits for them
        self._local: Final = local
        self._peers: Final = peers
        self._timing: Final = timing
        self._outage_ns: Nanoseconds = 0  # the time without a quorum, less the wait
        self._waited_ns: Nanoseconds = 0
        self._had_quorum = False
        self._is_new = True  # This node has had no quorum since its start.
        # This node has stopped for a view without a quorum. If its state disk is away too, it cannot install that view.
        self._is_cut_off = False
        self._counted_at: Instant = now

    def count(self, now: Instant) -> None:
        """Adds the time since the last call. It is called after each event, and before `look_at`."""
        passed, self._counted_at = now - self._counted_at, now
        if self._had_quorum:
            self._outage_ns = self._waited_ns = 0
        elif self.nodes:
            self._waited_ns += passed
        else:
            self._outage_ns += passed
        self._is_cut_off &= self._local.stopped
        self._had_quorum = self._has_quorum()
        self._is_new &= not self._had_quorum
        self.nodes, self.left_ns = (), 0

    def outage_ms(self, now: Instant) -> int:
        uncounted = 0 if self.nodes else now - self._counted_at
        return 0 if self._had_quorum else min(self._outage_ns + uncounted, self._timing.rejoin_ns) // MILLISECOND

    def learn(self, now: Instant, outage_ms: int) -> None:
        """Takes the length of an outage that has begun before the start of this node from another node."""
        missed_ms = min(outage_ms, self._timing.rejoin_ns // MILLISECOND) - self.outage_ms(now)
        if self._is_new and missed_ms > 0:
            self._outage_ns += missed_ms * MILLISECOND

    def look_at(self, target: WantedView | None) -> None:
        """Sets `nodes` and `left_ns` for the view that this node wants now."""
        self._is_cut_off |= target is not None and not target.quorate
        self.nodes = self._missing(target) if target is not None and self.may_delay(target) else ()
        self.left_ns = max(0, self._limit_ns(target) - self._waited_ns) if target is not None and self.nodes else 0

    def may_delay(self, target: WantedView) -> bool:
        """Returns whether the coordinator of this view may be waiting. The other nodes must not pass over it then, so
        this uses only what all of them know."""
        newest = self._local.newest
        if newest is None or not target.quorate or self._has_quorum():
            return False
        if len(target.members) == 1:
            return False  # One of two nodes has fenced the other, or no link was needed for this quorum.
        has_survivor = any(member in newest.members for member in target.members)
        return has_survivor and not {member.node for member in target.members}.issuperset(newest.nodes)

    def _has_quorum(self) -> bool:
        return self._local.view is not None and self._local.view.quorate and not self._is_cut_off

    def _missing(self, target: WantedView) -> tuple[NodeId, ...]:
        """Returns the members that may still return: those that have neither left nor restarted. If a newcomer waited
        for one that does not answer, the others could have a quorum, and would pass over it and fence it."""
        local, peers = self._local, self._peers
        assert local.newest is not None
        settled = {*target.members, *peers.leavers(), *local.state.left}
        stalled = {node for node, until in peers.stalled.items() if self._is_new and until > self._counted_at}
        return tuple(
            member.node
            for member in local.newest.members
            if member not in settled
            and (member.node not in peers.rows or (peers.linked(member) and member.node not in stalled))
        )

    def _limit_ns(self, target: WantedView) -> Nanoseconds:
        local, timing = self._local, self._timing
        if not all(local.flags_of(member.node) & PATIENT for member in target.members):
            return timing.form_ns  # This is below `patience`.
        return min(max(self._outage_ns, timing.form_ns), timing.rejoin_ns)
