"""Decides who goes when a view would cost a member that still runs (CMAN-27).

The best set of nodes knows only which links are down now, so it drops the other end of the first link that a bad port
loses. Three rules correct that. Each has a bound, after which the best set decides.

1. The suspect goes instead, if the view without it has a quorum and keeps that member. The suspect itself wants no view
   that drops a member for the link between the two, for up to `recover`. It treats the links between others as every
   member does, because as the coordinator it would otherwise be passed over and fenced (CMAN-32).
2. The removal waits for `detect`, in which a second bad link may show the suspect, unless two silent links show it
   already. Marks alone do not end the wait, because they may stem from a fault that has passed (CMAN-33).
3. A member of a quorum objects to a proposal that leaves out a member which it hears and wants, for up to `recover`.
   It believes only the coordinator of its own choice, which alone can know that a member does not answer. A newcomer
   is never believed. That needs no bound, because the members pass over it and then ask for themselves.

The bounds of rules 1 and 3 begin with their first use since the last quorate view. If they began with each use, they
would start again whenever the wait for a member that does not answer has ended.

A node that no member of the view hears any more is removed at once.
"""

from collections.abc import Callable
from typing import Final, final

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import FOREVER, Instant
from corral.cman.agreement import voters
from corral.cman.member import LocalMember
from corral.cman.peers import Peers
from corral.cman.suspects.find import all_report, heard_well, silent_suspect, suspect_of
from corral.cman.target import WantedView, is_well
from corral.cman.timing import Timing


@final
class _Allowance:
    """The time for which a rule may delay a view."""

    def __init__(self, timing: Timing) -> None:
        self.until: Instant = 0  # 0: It has not been used.
        self._timing: Final = timing
        self._used_at: Instant = 0

    def use(self, now: Instant) -> bool:
        """Returns whether some of it is left. It is renewed if the rule has not been needed for a long time."""
        if not self.until or now > self._used_at + self._timing.shaky_for_ns:
            self.until = now + self._timing.recover_ns
        self._used_at = now
        return now < self.until


@final
class Removals:
    def __init__(self, local: LocalMember, peers: Peers, timing: Timing) -> None:
        self._local: Final = local
        self._peers: Final = peers
        self._timing: Final = timing
        self._costly_since: Instant = FOREVER  # The best view has cost a running member since then.
        self.abstention: Final = _Allowance(timing)
        self._objection: Final = _Allowance(timing)

    def installed(self) -> None:
        self._costly_since = FOREVER
        if self._local.view is not None and self._local.view.quorate:
            self.abstention.until = self._objection.until = 0

    def choose(self, now: Instant, best_without: Callable[[set[NodeId]], WantedView | None]) -> WantedView | None:
        """Decides rule 1. `best_without(nodes)` returns the best view without those nodes."""
        stalled = {node for node, until in self._peers.stalled.items() if until > now}
        best = best_without(stalled)
        lost = self._lost(best)
        self._costly_since = min(self._costly_since, now) if lost else FOREVER
        suspect = self._peers.suspect
        if best is None or not lost or suspect is None or all(member.node != suspect for member in best.members):
            return best
        if suspect == self._local.me.node:
            lacks_link = any(member.node not in stalled and not self._reaches(member.node) for member in lost)
            return None if lacks_link and self._others_are_quorum() and self.abstention.use(now) else best
        other = best_without(stalled | {suspect})
        return other if other is not None and other.quorate and lost.intersection(other.members) else best

    def earliest(self, target: WantedView) -> Instant:
        """Returns the time before which no attempt for this view may begin, by rule 2. A member that has failed to
        answer has had that time already."""
        peers, mine = self._peers, self._peers.rows[self._local.me.node]
        for node in (member.node for member in self._lost(target)):
            shown = silent_suspect(peers.rows)
            is_guilty = node == peers.suspect and shown is not None and shown.node == node
            refuses = node not in mine.up | mine.silent  # Its corrald has ended, and the others will soon know.
            if not is_guilty and not refuses and peers.stalled.get(node, 0) <= self._costly_since:
                return self._costly_since + self._timing.detect_ns
        return 0

    def objects(
        self, now: Instant, own: WantedView | None, proposer: NodeIncarnation, members: tuple[NodeIncarnation, ...]
    ) -> bool:
        """Decides rule 3 for a proposal of these members. `own` is the view that this node wants."""
        newest, view = self._local.newest, self._local.view
        if own is None or newest is None or (view and not view.quorate) or not self.spares(own, members):
            return False
        if proposer not in newest.members:
            return True
        is_believed = proposer.node == own.coordinator and not self._has_bad_port(proposer.node)
        return not is_believed and self._objection.use(now)

    def spares(self, own: WantedView | None, members: tuple[NodeIncarnation, ...]) -> bool:
        """Returns whether the view that this node wants keeps a member that it hears well, and `members` do not."""
        newest, peers = self._local.newest, self._peers
        if own is None or not own.quorate or newest is None or not all_report(peers.rows):
            return False
        missed = {member.node for member in set(own.members).intersection(newest.members).difference(members)}
        return bool(missed - peers.rows[self._local.me.node].silent - {peers.suspect})

    def _reaches(self, node: NodeId) -> bool:
        """Returns whether both ends report the link between this node and that one as up and in time."""
        rows, me = self._peers.rows, self._local.me.node
        return node in rows and node in heard_well(rows, [me]) and me in heard_well(rows, [node])

    def _has_bad_port(self, node: NodeId) -> bool:
        """Returns whether that node is the suspect, with at least half of its links. Among many nodes, one old mark and
        the link to a member that does not answer would be enough to make a healthy coordinator the suspect."""
        rows = self._peers.rows
        suspect = suspect_of(rows)
        return suspect is not None and suspect.node == node and 2 * len(suspect.peers) >= len(rows) - 1

    def _lost(self, target: WantedView | None) -> set[NodeIncarnation]:
        """Returns the members that this view hears well, and leaves out only for links or missing answers."""
        newest, peers = self._local.newest, self._peers
        if target is None or newest is None:
            return set()
        lost = set(newest.members).difference(target.members)
        if not lost or not all_report(peers.rows):
            return set()
        heard = heard_well(peers.rows, (member.node for member in target.members))
        return {
            member
            for member in lost
            if member.node in heard
            and not peers.must_go(member)
            and (member.node not in peers.rows or is_well(peers.rows, member))
        }

    def _others_are_quorum(self) -> bool:
        local, rows = self._local, self._peers.rows
        record, heard = local.standing, heard_well(rows, rows) - {local.me.node}
        assert local.newest is not None
        flags = {node: rows[node].flags if node in rows else 0 for node in heard.intersection(local.newest.nodes)}
        return record is not None and record.quorate(voters(flags))
