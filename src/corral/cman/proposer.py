"""The role of the coordinator: this node chooses the next view, and has the members agree on it (`agreement.py`).

Every node chooses a view and its coordinator, the lowest id with a memory in that view. If that is this node, it makes
an attempt, and after a failure another one. Otherwise it reminds the coordinator. For `recover`, it does not choose a
coordinator without progress for `patience`, nor a member that fails to answer twice.

A newcomer waits for `settle`, because others may follow, and while a fence agent works on its node. Both waits run at
the same time. If each agent restarted the first one, a node whose fencing fails again and again would never join,
although its return ends that fencing.

A missing answer can also mean that the state disks of all nodes are busy, as on hosts that boot from one array. The
messages of a coordinator leave only after its own write, so the time of that write does not count against the members.
And a view without a node whose disk may just have returned waits for `reprieve` after the last promise. That happens
once for each view, because a disk that stays slow would use each reprieve.
"""

from functools import partial
from typing import Final, final

from corral.base.ids import MemberId, NodeId, NodeIncarnation, ViewId
from corral.base.time import FOREVER, Instant
from corral.cman import agreement
from corral.cman.agreement import Step, ViewAttempt
from corral.cman.changes import RecordChanges
from corral.cman.events import Row
from corral.cman.latemembers import LateMembers
from corral.cman.member import LocalMember
from corral.cman.peers import Peers
from corral.cman.suspects.removals import Removals
from corral.cman.target import LastTargets, WantedView
from corral.cman.timing import Timing
from corral.cman.wire import (
    DISPLACING,
    HANGING,
    PROMISED,
    QUIET,
    WAIT,
    WILLING,
    Accept,
    Install,
    Message,
    Nack,
    Prepare,
    Promise,
    Reform,
    Removed,
)


@final
class Proposer:
    """Proposes views. `local`: this node as a member."""

    def __init__(self, local: LocalMember, peers: Peers, timing: Timing, now: Instant) -> None:
        self.attempt: ViewAttempt | None = None
        self.changes: Final = RecordChanges(local, peers, timing)
        self.late: Final = LateMembers(local, peers, timing, now)
        self.wanted: tuple[NodeIncarnation, ...] = ()  # the members of the view that this node would choose
        self._me: Final = local.me
        self._local: Final = local
        self._peers: Final = peers
        self._timing: Final = timing
        self._removals: Final = Removals(local, peers, timing)
        self._last_targets: Final = LastTargets()
        self._started_at: Final = now
        self._misses: dict[NodeId, int] = {}
        self._failures = 0  # failed attempts since the last installed view
        self._has_reprieved = False  # since the last installed view
        self._retry_at: Instant = now
        self._wanted_at: Instant = now
        self._expected: tuple[NodeIncarnation, ...] = ()  # `wanted`, if no fence agent worked on any node
        self._expected_at: Instant = now
        self._reminded_at: Instant = -timing.detect_ns
        self._due: Instant = FOREVER

    @property
    def deadline(self) -> Instant:
        return self._due if self.attempt is None else min(self._due, self.attempt.due)

    def advance(self, now: Instant) -> None:
        """Ends an attempt that is over, and begins one if it is due. It is called after each event."""
        local, attempt = self._local, self.attempt
        self.late.count(now)
        if not local.willing or local.leaving:
            self.attempt = None
            self._due = FOREVER
            return
        if attempt is not None and local.state.promised != attempt.id:
            self.attempt = None  # the coordinator with the lower id has priority
        elif attempt is not None and now >= attempt.due:
            self._end_phase(now, attempt)
        self._consider(now)

    def _end_phase(self, now: Instant, attempt: ViewAttempt) -> None:
        if not attempt.promises:
            attempt.due = now + self._timing.phase_ns  # CMAN-31: The Prepare still waits for the own disk.
        elif attempt.missing():
            self._time_out(now, attempt)
        elif (target := self._target(now)) is not None and target.members != attempt.members:
            self._abandon(now, at_once=True)  # A node has come back during the reprieve.
        else:
            self._propose(now, attempt)

    def installed(self) -> None:
        """Starts afresh after this node has installed a view."""
        self._failures = 0
        self._has_reprieved = False
        self.wanted = self._expected = ()
        self._removals.installed()

    def objects(self, now: Instant, peer: MemberId, prepare: Prepare) -> bool:
        """Returns whether the proposal of that peer leaves out a member that this node wants to keep."""
        proposer = NodeIncarnation(peer.node, peer.incarnation)
        return self._removals.objects(now, self._target(now), proposer, prepare.members)

    # --- the choice of the next view -------------------------------------------------------------------------------

    def _eligible(self, node: NodeId, row: Row) -> bool:
        peers, local = self._peers, self._local
        return (
            bool(row.flags & WILLING)
            and local.admits(node)
            and not peers.must_go(NodeIncarnation(node, row.incarnation))
            and row.incarnation >= local.state.known.get(node, 0)
            and not local.would_suspend(NodeIncarnation(node, row.incarnation))
        )

    def _target(self, now: Instant, *, agents: bool = True) -> WantedView | None:
        """Returns the view that this node wants now. `agents`: leave out the newcomers on which a fence agent works."""
        return self._removals.choose(now, partial(self._best_without, agents=agents))

    def _best_without(self, unwanted: set[NodeId], *, agents: bool) -> WantedView | None:
        peers, local = self._peers, self._local
        mine = peers.rows.get(self._me.node)
        if mine is None or mine.flags & HANGING:
            return None  # while its own state disk does not answer, this node cannot judge which peers are slow
        if not local.admits(self._me.node):
            return None
        rows = {
            node: row
            for node, row in peers.rows.items()
            if node in mine.up
            and node not in unwanted
            and self._eligible(node, row)
            and not (agents and local.kept_out.is_refused_here(NodeIncarnation(node, row.incarnation)))
        }
        rows[self._me.node] = Row(self._me.incarnation, mine.up, local.flags | (mine.flags & QUIET))
        newest = local.newest
        kept = frozenset() if newest is None else frozenset(m.node for m in newest.members if peers.linked(m))
        record = local.standing
        while True:
            target = self._last_targets.of(rows, record and peers.counted(record), kept)
            refused = local.kept_out.refused_by(target.members) - {self._me.node} if agents and target else ()
            if not refused:
                return target
            rows = {node: row for node, row in rows.items() if node not in refused}

    def _needed(self, target: WantedView) -> bool:
        view = self._local.view
        if view is None or self._local.stopped or self._local.broken or view.members != target.members:
            return True
        return target.quorate and not view.quorate

    def _starts(self, target: WantedView) -> Instant:
        """Returns the time when an attempt for this target may begin."""
        return max(self._settles(target), self._removals.earliest(target))

    def _settles(self, target: WantedView) -> Instant:
        """Returns the time when the links have settled: at once after a loss; after a gain, more nodes may follow."""
        local, timing = self._local, self._timing
        view = local.view
        if view is None:
            if len(target.members) == len(self._peers.nodes):
                return self._wanted_at
            return max(self._wanted_at + timing.settle_ns, self._started_at + timing.form_ns)
        if local.stopped or local.broken or not all(self._peers.linked(member) for member in view.members):
            return self._wanted_at
        if any(member not in target.members for member in view.members):
            # According to a row, a link between others is down.
            # The row may be older than the view, when all links were up.
            return max(self._wanted_at, local.installed_at + timing.settle_ns)
        return max(self._wanted_at + timing.lull_ns, self._expected_at + timing.settle_ns)

    def _note_expected(self, now: Instant, target: WantedView | None) -> None:
        if self._local.kept_out.knows_agents:
            target = self._target(now, agents=False)
        members = target.members if target is not None and self._needed(target) else ()
        if members != self._expected:
            self._expected = members
            self._expected_at = now

    def _consider(self, now: Instant) -> None:
        """Decides whether another view is needed, and whether this node proposes it."""
        self._due = FOREVER
        if self.attempt is not None:
            return
        stalled = self._peers.stalled
        for _ in self._peers.nodes:  # each iteration passes over one coordinator without progress
            target = self._target(now)
            self._note_expected(now, target)
            self.late.look_at(target)
            if target is None or not self._needed(target):
                self.wanted = ()
                if target is not None and target.coordinator == self._me.node:
                    self._change_when_due(now, target)
                break
            if target.members != self.wanted:
                self.wanted = target.members
                self._wanted_at = now
            coordinator = target.coordinator
            if coordinator == self._me.node:
                self._prepare_when_due(now, target)
                break
            if self._me.node in self._local.kept_out.refused_by(target.members):
                self._wanted_at = now  # The coordinator has a reason to wait.
            delay_ns = self._timing.rejoin_ns if self.late.may_delay(target) else 0
            due = max(self._starts(target) + delay_ns, self._local.progress_at) + self._timing.patience_ns
            if now >= due and self._only_grows(target):
                due = now + self._timing.detect_ns
            if now < due:
                self._due = due
                self._remind(now, coordinator)
                break
            if self._keep_expelled(now, coordinator):
                continue
            stalled[coordinator] = now + self._timing.stalled_ns
        for until in (*stalled.values(), self._removals.abstention.until):
            if until > now:
                self._due = min(self._due, until)

    def _only_grows(self, target: WantedView) -> bool:
        """Returns whether a working view only lacks newcomers. Its coordinator may know that they do not answer, and
        would be fenced if it were passed over for that."""
        local, view = self._local, self._local.view
        if view is None or not view.quorate or local.stopped or local.broken:
            return False
        return target.coordinator in view.nodes and set(view.members) < set(target.members)

    def _keep_expelled(self, now: Instant, coordinator: NodeId) -> bool:
        """Returns whether only an expelled member was the reason for another view. Then that member stays. The
        coordinator does not know of the request, for example because it has joined since, and must not be passed over
        for that: it would be left out and fenced."""
        expelled = self._peers.expelled
        members = sorted(map(NodeIncarnation, expelled, expelled.values()))
        expelled.clear()
        target = self._target(now)
        expelled.update(members)
        if not members or target is None or self._needed(target):
            return False
        for member in members:
            self._local.keep(member, f"node {coordinator}, which proposes the next view, did not leave it out")
        return True

    def _prepare_when_due(self, now: Instant, target: WantedView) -> None:
        if any(member != self._me and member.node not in self._peers.introduced for member in target.members):
            return  # either its session returns soon, or its link goes down
        due = max(self._starts(target), self._retry_at, now + self.late.left_ns)
        if self._local.promised_another():
            due = max(due, self._local.progress_at + self._timing.phase_ns)
        if now >= due:
            self._prepare(now, target.members)
        else:
            self._due = due

    def _change_when_due(self, now: Instant, target: WantedView) -> None:
        step, self._due = self.changes.next_step()
        if step is not None and now >= self._due:
            self._due = FOREVER
            self._prepare(now, target.members, step)

    def _remind(self, now: Instant, coordinator: NodeId) -> None:
        """Reminds the coordinator, which may not know that this node is stopped or has accepted another view."""
        local, timing = self._local, self._timing
        if local.view is None:
            return
        due = max(self._reminded_at + timing.detect_ns, local.progress_at + timing.settle_ns)
        if now >= due:
            self._reminded_at = now
            local.send(coordinator, Reform(local.state.promised, local.broken))
            due = now + timing.detect_ns
        self._due = min(self._due, due)

    # --- the first phase: promises ---------------------------------------------------------------------------------

    def _prepare(self, now: Instant, members: tuple[NodeIncarnation, ...], change: Step | None = None) -> None:
        epoch = 1 + max(self._local.state.promised.epoch, self._peers.epoch_seen)
        attempt = ViewAttempt(ViewId(epoch, self._me.node), members, change)
        attempt.began_at, attempt.due = now, now + self._timing.phase_ns
        attempt.leaves_out_slow_node = self._leaves_out_slow_node(attempt)
        self.attempt = attempt
        self._local.promise(attempt.id, members)
        self._send_others(attempt, Prepare(epoch, members))

    def _send_others(self, attempt: ViewAttempt, message: Message) -> None:
        for member in attempt.members:
            if member != self._me:
                self._local.send(member.node, message)

    def promised_here(self, now: Instant, promise: Promise) -> None:
        """Adds the promise of this node to its own attempt."""
        attempt = self.attempt
        if attempt is not None and attempt.id.epoch == promise.epoch:
            attempt.own_write_ns = min(now - attempt.began_at, self._timing.phase_ns)
            attempt.due = now + self._timing.phase_ns
            self._add(now, attempt, self._me.node, promise)

    def promised(self, now: Instant, peer: MemberId, promise: Promise) -> None:
        attempt = self.attempt
        if not agreement.valid_promise(promise):
            self._peers.dropped += 1
            return
        if attempt is None or attempt.proposal is not None or promise.epoch != attempt.id.epoch:
            return
        if NodeIncarnation(peer.node, peer.incarnation) not in attempt.members:
            return
        self._add(now, attempt, peer.node, promise)

    def _add(self, now: Instant, attempt: ViewAttempt, node: NodeId, promise: Promise) -> None:
        attempt.promises[node] = promise
        if attempt.missing():
            return
        if attempt.leaves_out_slow_node and not self._has_reprieved:
            self._has_reprieved = True
            attempt.due = now + self._timing.reprieve_ns
        else:
            self._propose(now, attempt)

    def _leaves_out_slow_node(self, attempt: ViewAttempt) -> bool:
        """Returns whether the attempt leaves out a running member that reports a hanging disk, or that this node has
        passed over as the coordinator."""
        newest, peers = self._local.newest, self._peers
        left_out = () if newest is None else set(newest.members).difference(attempt.members)
        return any(
            peers.rows[each.node].flags & HANGING or (each < self._me and each.node in peers.stalled)
            for each in filter(peers.linked, left_out)
        )

    # --- the second phase: acceptances -----------------------------------------------------------------------------

    def _propose(self, now: Instant, attempt: ViewAttempt) -> None:
        local = self._local
        accepted = [view for promise in attempt.promises.values() for view in promise.accepted]
        newest = agreement.newest_quorate(accepted)
        local.learn(newest)
        local.check_entry(accepted)
        if local.excluded:
            return
        outsiders = agreement.outsiders(attempt, newest)
        record = agreement.newest_record(attempt)
        if outsiders or record is None:
            for member in outsiders:
                self._peers.barred[member.node] = member.incarnation
                local.send_status(member.node)
            self._abandon(now, at_once=bool(outsiders) and self._failures < 3)
            return
        local.catch_up(record)
        outdated = local.record is not None and local.record.version > record.version  # A Status has brought that one.
        if outdated or not agreement.are_admitted(attempt, agreement.standing_record(attempt, record)):
            self._abandon(now, at_once=self._failures < 3)
            return
        proposal = agreement.proposal_of(attempt, record, self._peers.leavers(), self._peers.counted)
        attempt.proposal = proposal
        attempt.accepts.add(self._me.node)
        attempt.due = now + attempt.own_write_ns + self._timing.phase_ns
        local.accept(proposal)
        self._send_others(attempt, proposal)
        if not attempt.missing():
            self._complete(now, attempt)

    def accepted(self, now: Instant, peer: MemberId, message: Accept) -> None:
        attempt = self.attempt
        if attempt is None or attempt.proposal is None or message.id != attempt.id:
            return
        if NodeIncarnation(peer.node, peer.incarnation) not in attempt.members:
            return
        self._misses.pop(peer.node, None)  # A promise is not enough, because the proposal is much larger.
        attempt.accepts.add(peer.node)
        if not attempt.missing():
            self._complete(now, attempt)

    def _complete(self, now: Instant, attempt: ViewAttempt) -> None:
        """Every member has accepted durably (CMAN-2), so Install need not wait for the disk of this node."""
        assert attempt.proposal is not None
        assert not attempt.missing(), "CMAN-2"
        self.attempt = None
        local, sessions = self._local, self._peers.sessions
        for member in attempt.members:
            session = sessions.get(member.node)
            if session is not None:
                local.out.send.append((session.peer, Install(attempt.id)))
        local.install(now, attempt.proposal)
        self.installed()
        for leaver in attempt.proposal.left:
            session = sessions.get(leaver.node)
            if session is not None and session.peer.incarnation == leaver.incarnation:
                local.send(leaver.node, Removed(attempt.id))

    # --- failed attempts -------------------------------------------------------------------------------------------

    def refused(self, now: Instant, peer: MemberId, nack: Nack) -> None:
        if self._local.plausible(nack.promised.epoch):
            self._peers.epoch_seen = max(self._peers.epoch_seen, nack.promised.epoch)
        attempt = self.attempt
        if attempt is None or nack.epoch != attempt.id.epoch:
            return
        if NodeIncarnation(peer.node, peer.incarnation) not in attempt.members:
            return
        self._misses.pop(peer.node, None)
        self._abandon(now, at_once=nack.reason == PROMISED and self._failures == 0)
        if nack.reason == DISPLACING:
            self._retry_at = now + self._timing.detect_ns
        elif nack.reason == WAIT:
            self._retry_at = now + self._timing.wait_ns

    def session_lost(self, now: Instant, node: NodeId) -> None:
        if self.attempt is not None and any(member.node == node for member in self.attempt.members):
            self._abandon(now, at_once=True)

    def links_changed(self, now: Instant) -> None:
        attempt = self.attempt
        if attempt is None:
            return
        is_outdated = attempt.proposal is None and self._removals.spares(self._target(now), attempt.members)
        if is_outdated or not all(self._peers.linked(member) for member in attempt.members):
            self._abandon(now, at_once=True)

    def _time_out(self, now: Instant, attempt: ViewAttempt) -> None:
        for node in attempt.missing():
            if node == self._me.node:
                continue  # the state disk of this node is slow
            self._misses[node] = self._misses.get(node, 0) + 1
            if self._misses[node] >= 2:
                del self._misses[node]
                self._peers.stalled[node] = now + self._timing.stalled_ns
        self._abandon(now, at_once=False)
        # The next Prepare must arrive before the others lose `patience`, and it first waits for the own disk.
        self._retry_at = min(self._retry_at, now + max(0, self._timing.phase_ns // 2 - attempt.own_write_ns))

    def _abandon(self, now: Instant, *, at_once: bool) -> None:
        """Gives up the attempt. Its members stay stopped, so this node tries again."""
        self.attempt = None
        self._failures += 1
        self._retry_at = now if at_once else now + self._timing.back_off_ns(self._failures, self._me.node)
