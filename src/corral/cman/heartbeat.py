"""Heartbeats: the state of the links, and the time until which this node may act (the lease).

This engine never persists and never waits for a disk, so it has its own driver. Datagrams may be lost, repeated or
reordered; comm has checked their origin and dropped replays. Silence of a peer is measured in the time in which this
node ran (`_was_stalled`), the lease in real time.

Every heartbeat carries two different answers:
  ack    The newest counter received on this link. It makes links and keeps them up.
  echo   The same counter, but only for members of the newest view accepted here, and never while this node is quiet or
  without memory. It extends leases.

Why the lease is safe. X acts until L after it *sent* the newest counter that a quorum has echoed. A quorate view
without X has a member Y that was in that quorum, and Y stopped echoing X when it accepted the view. Y first echoed that
counter after X had sent it. So when L(1 + rho) has passed on Y's clock since Y's last *new* echo to X, X's lease is
over. Every member waits that long (`guard_until`) before services start, because no member knows which one is Y.
Repeating the echo of a counter does not extend the lease of X, so it does not extend the wait either.

CMAN-6   An echo goes only to members of the newest accepted view. A node that is quiet, without memory or unwilling
         echoes none (so it echoes none after it has left).
CMAN-7   The lease is counted from the sending of a counter that a quorum of the record has echoed.
CMAN-8   At `guard_until(view)`, the lease of every node outside the view that this node has ever echoed has ended.

Source: the lease after Gray and Cheriton 1989. The guard is described in docs/internals/design/membership.md, The
lease.
"""

from typing import Final, final

from corral.api.comm import PeerDown, PeerUp
from corral.base.engine import Ready, Received
from corral.base.ids import NO_VIEW, Incarnation, MemberId, NodeId, NodeIncarnation, ViewId
from corral.base.time import FOREVER, MICROSECOND, MILLISECOND, Instant, Nanoseconds
from corral.base.view import QuorumRecord, Tally, View
from corral.cman.events import (
    Accepted,
    ConnectivityChanged,
    FlagsChanged,
    HeartbeatEvent,
    Installed,
    LeaseExtended,
    LeaseGivenUp,
    LeaseLapsed,
    LinkDown,
    LinksNarrow,
    LinkUp,
    LossReported,
    MessageWaits,
    Proved,
    RecordChanged,
    Row,
    StateHangs,
    Suspect,
    ViewWaits,
)
from corral.cman.leaseguard import LeaseGuard
from corral.cman.loss import HeartbeatGaps
from corral.cman.quorum import known_nodes, shortest_lease_ns
from corral.cman.suspects.find import suspect_of
from corral.cman.suspects.links import ShakyLinks
from corral.cman.suspects.returns import Returns
from corral.cman.timing import Timing
from corral.cman.wire import (
    EPOCH_JUMP_MAX,
    EPOCH_MAX,
    FORGOTTEN,
    HANGING,
    QUIET,
    SILENT_FIRST,
    SUSPECTS,
    WILLING,
    Heartbeat,
)

HISTORY: Final = 256  # counters whose sending time is kept; an echo of an older one is ignored
UP_MAX: Final = 64  # nodes in one heartbeat's list


@final
class HeartbeatLink:
    """The state of one peer in its present incarnation."""

    def __init__(self, peer: MemberId, session: int) -> None:
        self.peer: Final = peer
        self.node: Final[NodeId] = peer.node
        self.incarnation: Final[Incarnation] = peer.incarnation
        self.session: int | None = session
        self.outlasts_since: Instant | None = None  # the end of its last session, if heartbeats have gone on (CMAN-29)
        self.counter = 0  # the newest counter received from it
        self.counter_at: Instant = 0
        self.round_trip_ns: Nanoseconds = 0  # an average of the last ones; 0: not known
        self.received_at: Instant = 0
        self.ack = 0  # the newest of our counters that it has received
        self.ack_at: Instant = 0
        self.echo = 0  # the newest of our counters in its echoes
        self.up = False
        self.row = Row(peer.incarnation, frozenset(), 0)  # from its newest heartbeat
        self.reported: object = None  # the fields from which `row` was made
        self.lossy: tuple[NodeId, ...] | None = None  # from its newest heartbeat
        self.was_paused = False
        self.waiting: tuple[int | None, int] = (None, 0)  # the session and number of a message without acknowledgement
        self.waiting_since: Instant = 0
        self.wait_until: Instant = 0  # It asks this node not to join before this time.


@final
class HeartbeatEngine:
    """One per corrald. Call `lease_until` and `guard_until` directly; all other results are events (`events.py`)."""

    def __init__(
        self,
        me: NodeIncarnation,
        nodes: tuple[NodeId, ...],
        timing: Timing,
        record: QuorumRecord | None,
        now: Instant,
        *,
        quiet: bool,
        flags: int,
    ) -> None:
        """Starts without links. `quiet`: an earlier incarnation of this node ran and did not stop cleanly
        (`State.quiet`)."""
        self.me: Final = me
        self.nodes = known_nodes(nodes, record)
        self.timing: Final = timing
        self.record: QuorumRecord | None = record
        self._tallies = () if record is None else record.tallies()
        self._lease_ns = timing.lease_ns if record is None else shortest_lease_ns(record)
        self.flags = flags & ~QUIET
        self.lease_until: Instant = 0
        self.dropped = 0  # invalid messages
        self.gaps: Final = HeartbeatGaps()
        self._hanging = 0  # HANGING while the state disk does not answer
        self._lapsed = True
        self._given_up = False
        self._links: dict[NodeId, HeartbeatLink] = {}
        self._accepted_id: ViewId = NO_VIEW
        self._echoed: frozenset[NodeIncarnation] = frozenset()
        self._extra_voters: frozenset[NodeId] = frozenset()  # absent nodes with whose votes the view is quorate
        self._installed: ViewId = NO_VIEW
        self._guard: Final = LeaseGuard(timing, record, now, quiet=quiet)
        # If the state directory was lost, this incarnation may have the same number as an earlier one. So its counters
        # begin above the earlier ones, and an old echo never counts as a new one.
        # (Heartbeats are more than 1 ms apart.)
        self._counter = now // MILLISECOND
        self._sent_at: list[Instant] = [0] * HISTORY
        self._lease_of: list[Nanoseconds] = [0] * HISTORY  # A longer lease counts only for later counters.
        self._last_beat: Instant = now - timing.heartbeat_ns
        self._next_beat: Instant = now
        self._changed = True
        self._expiry: Instant = FOREVER  # no link that is up expires earlier; each of them later with every heartbeat
        self._leased = 0  # the counter from which the lease runs
        self._lacking = 0  # Nodes of at least this weight must still echo a newer one before the lease can grow.
        self.returns: Final = Returns(timing)
        self._bad: Final = ShakyLinks(timing)
        self._suspect: Suspect | None = None
        self._paused_until: Instant = 0  # Heartbeats report a stall of this node until then.
        self._out = Ready()

    # --- the engine contract ---------------------------------------------------------------------------------------

    @property
    def deadline(self) -> Instant:
        due = self._next_beat
        if self._guard.quiet and self._guard.quiet_until < due:
            due = self._guard.quiet_until
        if not self._lapsed and self.lease_until < due:
            due = self.lease_until
        if self._expiry < due:
            # Only now is a look at every link worth its time: with each heartbeat, it would cost n³ in a cluster.
            self._expiry = min((self._expires(link) for link in self._links.values() if link.up), default=FOREVER)
            due = min(due, self._expiry)
        return due

    def step(self, now: Instant, event: HeartbeatEvent) -> None:
        late = now - self.deadline
        if late > self.timing.late_ns:
            self._was_stalled(now, late)
            self.gaps.stalled(now, self.timing.heartbeat_ns)
        if isinstance(event, Received):
            self._received(now, event.peer, event.message)
            self._check(now)
            return
        self._lacking = 0  # whose votes count may change
        if isinstance(event, PeerUp):
            self._guard.session_begun(NodeIncarnation(event.peer.node, event.peer.incarnation))
            self._peer_up(now, event.peer, event.session)
        elif isinstance(event, PeerDown):
            self._peer_down(now, event)
        elif isinstance(event, ViewWaits):
            self._view_waits()
        elif isinstance(event, LinksNarrow):
            self._bad.narrow = self.returns.narrow = event.nodes
        elif isinstance(event, MessageWaits):
            self._message_waits(now, event)
        elif isinstance(event, Accepted):
            self._accepted(now, event.view)
        elif isinstance(event, Installed):
            self._view_installed(now, event)
        elif isinstance(event, RecordChanged):
            self._record_changed(now, event.record)
        elif isinstance(event, FlagsChanged):
            if self.flags != event.flags & ~QUIET:
                self.flags = event.flags & ~QUIET
                self._changed = True
        elif isinstance(event, Proved):
            self._guard.proved(NodeIncarnation(event.node, event.incarnation))
        elif isinstance(event, LeaseGivenUp):
            self._lease_given_up(now, event.member)
        elif isinstance(event, StateHangs):
            self._hanging = HANGING if event.hangs else 0
            self._changed = True
        self._check(now)

    def ready(self) -> Ready:
        out, self._out = self._out, Ready()
        return out

    # --- for direct calls ------------------------------------------------------------------------------------------

    @property
    def quiet(self) -> bool:
        return self._guard.quiet

    @property
    def quiet_until(self) -> Instant:
        return self._guard.quiet_until

    @property
    def up(self) -> tuple[NodeId, ...]:
        return tuple(node for node in sorted(self._links) if self._links[node].up)

    def round_trip_ns(self, node: NodeId) -> Nanoseconds:
        link = self._links.get(node)
        return link.round_trip_ns if link is not None and link.up else 0

    @property
    def wait_until(self) -> Instant:
        """Returns the time until which the members ask this node not to join."""
        return max((link.wait_until for link in self._links.values() if link.up), default=0)

    def guard_until(self, members: tuple[NodeIncarnation, ...]) -> Instant:
        """The earliest instant at which services of a view of `members` may start on this node (CMAN-8)."""
        return self._guard.until(members)

    def echoes_end(self) -> Instant:
        """Returns the time from which no echo of this node, also of an earlier incarnation, can extend a lease any
        more. A clean stop waits for this after the node has left, because the next incarnation will not be quiet."""
        return max(self.guard_until(()), self.quiet_until if self.quiet else 0)

    # --- links -----------------------------------------------------------------------------------------------------

    def _peer_up(self, now: Instant, peer: MemberId, session: int) -> None:
        if peer.node not in self.nodes or peer.node == self.me.node or peer.serial != 0:
            self.dropped += 1
            return
        self.gaps.session_begun(peer.node)
        link = self._links.get(peer.node)
        if link is not None:
            if peer.incarnation == link.incarnation:
                link.session = session
                self._bad.session_returned(now, peer.node)
                self._beat_soon(now)
                return
            # The newest session is valid, even if a lost state directory has made the incarnation fall.
            self._link_down(link, "it has restarted")
            self._bad.restarted(peer.node, was_paused=link.was_paused)
        self._links[peer.node] = HeartbeatLink(peer, session)
        self._beat_soon(now)

    def _peer_down(self, now: Instant, event: PeerDown) -> None:
        link = self._links.get(event.peer.node)
        if link is None or link.peer != event.peer or link.session != event.session:
            return
        link.session = None
        link.outlasts_since = now if event.datagrams_pass and link.up else None
        if event.refused:
            self._link_down(link, "its corrald refuses connections")

    def _view_waits(self) -> None:
        """Lets each link without a session expire as if its heartbeats had ended with that session."""
        for link in self._links.values():
            if link.session is None and link.outlasts_since is not None:
                link.received_at = min(link.received_at, link.outlasts_since)
                link.outlasts_since = None
                self._expiry = min(self._expiry, self._expires(link))

    def _message_waits(self, now: Instant, event: MessageWaits) -> None:
        if (link := self._links.get(event.node)) is not None:
            message = link.session, event.number
            if message != link.waiting or self._was_paused(now, link):
                link.waiting, link.waiting_since = message, now
            self._bad.measured(now, link.node, now - link.waiting_since)

    def _was_paused(self, now: Instant, link: HeartbeatLink) -> bool:
        """Returns whether one of the two processes has lately been paused. Then a delay is no sign of a bad link."""
        return link.was_paused or now < self._paused_until

    def _expires(self, link: HeartbeatLink) -> Instant:
        """Returns the time at which a link expires: `detect` after the newest message of the peer. The peer cannot
        acknowledge a heartbeat before it was sent, so a missing acknowledgement counts from the sending."""
        answered_at = link.ack_at
        asked = link.ack + 1
        if asked > self._counter:
            answered_at = link.received_at
        elif self._counter - asked < HISTORY:
            answered_at = max(answered_at, self._sent_at[asked % HISTORY])
        return min(link.received_at, answered_at) + self.timing.detect_ns

    def _was_stalled(self, now: Instant, late: Nanoseconds) -> None:
        """Allows for a time in which this node or its loop did not run. The node could not receive heartbeats in that
        time, so no peer was silent."""
        for link in self._links.values():
            if link.outlasts_since is not None:
                link.outlasts_since += late
            link.received_at += late
            link.ack_at += late
        if late > self.timing.heartbeat_ns:
            self._paused_until = now + self.timing.detect_ns

    def _link_down(self, link: HeartbeatLink, reason: str) -> None:
        if link.up:
            link.up = False
            link.outlasts_since = None
            self._changed = True
            self._out.emit.append(LinkDown(link.node, link.incarnation, reason))

    def _received(self, now: Instant, peer: MemberId, beat: Heartbeat) -> None:
        link = self._links.get(peer.node)
        if link is None or not _has_heartbeats(link) or link.peer != peer or not self._plausible(beat):
            self.dropped += 1
            return
        if self.gaps.arrived(now, peer.node, beat.counter):
            self._bad.missed(now, peer.node)
        if beat.counter <= link.counter:
            return  # late or repeated: it contains nothing new
        link.counter = beat.counter
        link.counter_at = link.received_at = now
        link.was_paused = beat.was_paused
        if beat.ack > link.ack:
            self._measure(now, link, beat)
            link.ack = beat.ack
            link.ack_at = now
        elif beat.ack == 0:
            self._beat_soon(now)  # the peer has received no heartbeat of ours yet
        link.wait_until = now + beat.wait_ms * MILLISECOND if beat.wait_ms else 0
        reported = beat.up, beat.flags, beat.silent, beat.shaky, beat.wait_ms > 0
        if reported != link.reported:
            link.reported = reported
            up, silent, shaky = frozenset(beat.up), frozenset(beat.silent), frozenset(beat.shaky)
            link.row = Row(link.incarnation, up, beat.flags, silent, shaky, beat.wait_ms > 0)
            self._changed = self._changed or link.up
        if beat.lossy != link.lossy:  # It is no part of the row, whose changes each cost a search for a view.
            link.lossy = beat.lossy
            self._out.emit.append(LossReported(link.node, beat.lossy))
        if not link.up and link.ack > 0 and self._expires(link) > now:
            link.up = True
            self._expiry = min(self._expiry, self._expires(link))
            self._changed = True
            self._out.emit.append(LinkUp(link.node, link.incarnation))
        if beat.echo > link.echo:
            if self._tallies and link.echo <= self._leased < beat.echo:
                self._lacking -= self._tallies[0].weights.get(link.node, 0)
            link.echo = beat.echo
            if self._lacking <= 0:
                self._extend_lease(now)

    def _measure(self, now: Instant, link: HeartbeatLink, beat: Heartbeat) -> None:
        """Measures the time to the peer and back, without the time for which the peer held the counter."""
        if beat.held_us > 0 and self._counter - beat.ack < HISTORY and not self._was_paused(now, link):
            found = now - self._sent_at[beat.ack % HISTORY] - beat.held_us * MICROSECOND
            if found > 0:
                link.round_trip_ns = (7 * link.round_trip_ns + found) // 8 if link.round_trip_ns else found

    def _plausible(self, beat: Heartbeat) -> bool:
        return (
            beat.to == self.me.incarnation
            and 0 < beat.counter < EPOCH_MAX
            and 0 <= beat.ack <= self._counter
            and 0 <= beat.echo <= self._counter
            and max(len(beat.up), len(beat.silent), len(beat.shaky), len(beat.lossy)) <= UP_MAX
            and 0 <= beat.wait_ms < EPOCH_JUMP_MAX
        )

    # --- the lease -------------------------------------------------------------------------------------------------

    def _silent(self) -> bool:
        """Returns whether this node neither votes nor echoes: it is quiet, without memory, or not willing to be a
        member."""
        return self.quiet or self.flags & (WILLING | FORGOTTEN) != WILLING

    def _accepted(self, now: Instant, view: View) -> None:
        if view.id > self._accepted_id:
            self._accepted_id = view.id
            self._echoed = frozenset(view.members)
            self._extra_voters = self._absent_voters(view)
            self._beat_soon(now)

    def _view_installed(self, now: Instant, event: Installed) -> None:
        """Guards the leases that members may have got without an echo of this node until they accepted the view: as one
        of two nodes, or from a quorum of the record before a change."""
        self._installed = event.view.id
        willing = [node for node, link in self._links.items() if link.up and link.row.flags & WILLING]
        self.returns.installed(event.view, [member.node for member in event.left], willing)
        if event.view.quorate:
            self._guard.joined()
        if len(event.record.voters) == 2 or event.record.next is not None:
            for member in event.view.members:
                if member != self.me:
                    self._guard.may_act(member, now)

    def _record_changed(self, now: Instant, record: QuorumRecord) -> None:
        """Follows the nodes of the record, and the times, which the owner of `timing` has changed before."""
        self.record, self._tallies, self._lease_ns = record, record.tallies(), shortest_lease_ns(record)
        self.nodes = known_nodes(self.nodes, record)
        self._extra_voters = frozenset()
        was_quiet = self.quiet
        self._guard.record_changed(now, record)
        self._changed = self._changed or was_quiet != self.quiet
        self._expiry = min(self._expiry, now)
        self._beat_soon(now)
        for node in sorted(self._links.keys() - set(self.nodes)):
            self._link_down(self._links.pop(node), "it was removed from the cluster")
            self._bad.removed(node)

    def _absent_voters(self, view: View) -> frozenset[NodeId]:
        """Returns the absent nodes with whose votes a view is quorate. One of two nodes may continue with the vote of
        the other (`secondvote.py`). No lease depends on the absent node."""
        record = self.record
        if record is None or not view.quorate or record.quorate(frozenset(view.nodes)):
            return frozenset()
        return frozenset(self.nodes) - frozenset(view.nodes)

    def _extend_lease(self, now: Instant) -> None:
        """CMAN-7: finds the newest counter that nodes with a quorum of votes have echoed. This node echoes itself."""
        if self.record is None:
            return
        echoes = [(link.echo, node) for node, link in self._links.items() if link.echo]
        echoes += [(self._counter, node) for node in self._extra_voters]
        if not self._silent():
            echoes.append((self._counter, self.me.node))
        echoes.sort(reverse=True)
        counter = self._leased = min(_newest_echoed(echoes, tally) for tally in self._tallies)
        weights, needed = self._tallies[0]
        self._lacking = needed - sum(weights.get(node, 0) for echo, node in echoes if echo > counter)
        if counter and self._counter - counter < HISTORY:
            length = min(self._lease_of[counter % HISTORY], self._lease_ns)
            self._lease(now, self._sent_at[counter % HISTORY] + length)

    def _lease_given_up(self, now: Instant, member: NodeIncarnation) -> None:
        if member == self.me:
            self._given_up = self._lapsed = True
            self.lease_until = min(self.lease_until, now)
        else:
            self._guard.given_up(member)

    def _lease(self, now: Instant, until: Instant) -> None:
        if until > self.lease_until and not self._given_up:
            self.lease_until = until
            if until > now:
                self._lapsed = False
            self._out.emit.append(LeaseExtended(until))

    # --- sending ---------------------------------------------------------------------------------------------------

    def _beat_soon(self, now: Instant) -> None:
        """A change that other nodes wait for: send the next heartbeat early, but at most four in one interval."""
        self._next_beat = min(self._next_beat, max(now, self._last_beat + self.timing.heartbeat_ns // 4))

    def _check(self, now: Instant) -> None:
        if self._guard.quiet_ends(now):
            self._changed = True
            self._lacking = 0  # this node's own vote counts from now on
        for link in self._links.values() if self._expiry <= now else ():
            if link.up and self._expires(link) <= now:
                silent = link.received_at + self.timing.detect_ns <= now
                self._link_down(link, "no heartbeat" if silent else "it does not receive this node's heartbeats")
        if self._changed:
            self._beat_soon(now)
        is_due = now >= self._next_beat
        if (is_due and self._look_at_links(now)) or self._changed:
            self._changed = False
            self._out.emit.append(self._connectivity())
        if is_due:
            self._out.emit += self.returns.look(now, self._suspect)
            self._beat(now)
        if not self._lapsed and now >= self.lease_until:
            self._lapsed = True
            self._out.emit.append(LeaseLapsed(self.lease_until))

    def _look_at_links(self, now: Instant) -> bool:
        """Returns whether other links are bad than in the last heartbeat."""
        late = now + self.timing.detect_ns - self.timing.shaky_after_ns
        for node, link in self._links.items():
            if link.ack:
                is_late = self._expires(link) <= late or (link.session is None and link.outlasts_since is not None)
                is_willing = bool(link.row.flags & WILLING)
                self._bad.look(now, node, is_late=is_late, was_paused=link.was_paused, is_willing=is_willing)
                self._bad.measured(now, node, self.round_trip_ns(node))
        lossy = self._bad.lossy
        has_changed = self._bad.renew(now)
        if self._bad.lossy != lossy:
            self._out.emit.append(LossReported(self.me.node, self._bad.lossy))
        return has_changed

    def _own_flags(self) -> int:
        return self.flags | SUSPECTS | SILENT_FIRST | self._hanging | (QUIET if self.quiet else 0)

    def _connectivity(self) -> ConnectivityChanged:
        up, silent, shaky = self.up, frozenset(self._bad.silent), frozenset(self._bad.shaky)
        rows = {self.me.node: Row(self.me.incarnation, frozenset(up), self._own_flags(), silent, shaky)}
        rows.update((node, self._links[node].row) for node in up)
        self._suspect = suspect_of(rows)
        return ConnectivityChanged(rows, None if self._suspect is None else self._suspect.node)

    def _beat(self, now: Instant) -> None:
        self._counter += 1
        self._sent_at[self._counter % HISTORY] = now
        self._lease_of[self._counter % HISTORY] = self._lease_ns
        self._last_beat = now
        self._next_beat = now + self.timing.heartbeat_ns
        up = self.up
        flags = self._own_flags()
        for node in sorted(self._links):
            link = self._links[node]
            if not _has_heartbeats(link):
                continue
            echo = self._echo(now, link)
            held_us = max(1, (now - link.counter_at) // MICROSECOND) if link.counter else 0
            beat = Heartbeat(
                self._counter,
                link.incarnation,
                link.counter,
                echo,
                up,
                self._accepted_id,
                self._installed,
                flags,
                held_us,
                self._bad.silent,
                self._bad.shaky,
                now < self._paused_until,
                self.returns.wait_ns(now, node) // MILLISECOND if now < self.lease_until else 0,
                self._bad.lossy,
            )
            self._out.send.append((link.peer, beat))
        self._extend_lease(now)

    def _echo(self, now: Instant, link: HeartbeatLink) -> int:
        """CMAN-6: the counter that this heartbeat echoes to that peer. Records when a counter was echoed first."""
        member = NodeIncarnation(link.node, link.incarnation)
        if not link.counter or self._silent() or member not in self._echoed:
            return 0
        self._guard.extended(member, link.counter, now)
        return link.counter


def _has_heartbeats(link: HeartbeatLink) -> bool:
    return link.session is not None or link.outlasts_since is not None


def _newest_echoed(echoes: list[tuple[int, NodeId]], tally: Tally) -> int:
    """Returns the newest counter that enough nodes have echoed, or 0. `echoes` are sorted, newest first."""
    weights, missing = tally
    for counter, node in echoes:
        missing -= weights.get(node, 0)
        if missing <= 0:
            return counter
    return 0
