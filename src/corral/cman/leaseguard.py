"""Tracks the end of the leases that this node has helped to extend, or that nothing renews any more.

Both engines of links use it. The length of the wait is L(1 + rho) after the last event that could have extended a lease
(docs/internals/design/membership.md, The lease).

CMAN-20  The lease of a node that leaves is not guarded only if neither that node nor a client of it uses it any more.
"""

from typing import Final, final

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import Instant
from corral.base.view import QuorumRecord
from corral.cman.quorum import longest_lease_ns
from corral.cman.timing import Timing, guard_of

RUNNING_MAX: Final = 256  # incarnations whose lease may still run


@final
class LeaseGuard:
    """The leases of other nodes that may still run. `quiet`: an earlier incarnation of this node ran and did not stop
    cleanly, so leases that it has extended may still run. Until they have ended, this node neither votes nor extends
    others."""

    def __init__(self, timing: Timing, record: QuorumRecord | None, now: Instant, *, quiet: bool) -> None:
        self._started_at: Final = now
        self._may_have_echoed = quiet  # An earlier incarnation may have extended leases of a length that is not known.
        self._length = timing.guard_ns if record is None else guard_of(longest_lease_ns(record))
        self._floor: Instant = 0  # the newest instant that was dropped from `running` to limit the memory
        self.running: Final[dict[NodeIncarnation, tuple[int, Instant]]] = {}
        self._given_up: Final[dict[NodeId, NodeIncarnation]] = {}
        self.quiet = quiet
        self.quiet_until: Instant = now + self._length if quiet else now

    def record_changed(self, now: Instant, record: QuorumRecord) -> None:
        self._length = guard_of(longest_lease_ns(record))
        if self._may_have_echoed:
            self.quiet_until = max(self.quiet_until, self._started_at + self._length)
            self.quiet = now < self.quiet_until  # quiet again if the time so far was too short for that lease

    def joined(self) -> None:
        """Notes that a quorate view is installed. No earlier incarnation has echoed under a later record."""
        self._may_have_echoed = False

    def quiet_ends(self, now: Instant) -> bool:
        """True once, when the quiet time has passed."""
        if not self.quiet or now < self.quiet_until:
            return False
        self.quiet = False
        return True

    def extended(self, member: NodeIncarnation, mark: int, now: Instant) -> None:
        """The lease of `member` may run from `now`. A repetition with the same or a lower `mark` extends nothing."""
        known = self.running.get(member)
        if known is not None and known[0] >= mark:
            return
        self.running[member] = mark, now
        if len(self.running) > RUNNING_MAX:
            oldest = min(self.running, key=lambda member: (self.running[member][1], member))
            self._floor = max(self._floor, self.running.pop(oldest)[1])

    def may_act(self, member: NodeIncarnation, now: Instant) -> None:
        """The lease of `member` may run from `now`, whatever has extended it."""
        mark = self.running[member][0] if member in self.running else 0
        self.running[member] = mark, now

    def proved(self, member: NodeIncarnation) -> None:
        """Neither that incarnation nor a client of it can act any more."""
        self.running.pop(member, None)

    def given_up(self, member: NodeIncarnation) -> None:
        """That incarnation leaves, and uses no lease any more, whatever extends it."""
        self._given_up[member.node] = member

    def session_begun(self, member: NodeIncarnation) -> None:
        """A node that has lost its state may return with the same incarnation. A node that still leaves repeats that it
        has given up its lease. Another incarnation changes nothing, so its first view does not wait after a restart."""
        if self._given_up.get(member.node) == member:
            del self._given_up[member.node]

    def until(self, members: tuple[NodeIncarnation, ...]) -> Instant:
        """Returns the time when the leases of all incarnations outside `members` have ended; 0 if there was none."""
        inside = {*members, *self._given_up.values()}
        newest = max((at for member, (_, at) in self.running.items() if member not in inside), default=0)
        newest = max(newest, self._floor)
        return newest + self._length if newest else 0
