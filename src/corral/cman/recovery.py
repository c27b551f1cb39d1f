"""Recovery of service groups: the order in which they stop, start and finish in a view
(docs/internals/design/recovery.md).

Each node has one RecoveryEngine, which carries out the rounds on this node. On the coordinator of an installed, quorate
view it also has a RecoveryCoordinator (`coordinator.py`), which begins the rounds for all members.

    Stop(view)        this node has promised a view: every group stops here at once, highest level first
    NewView(view)     every member merges the attachments of all promises in the same way: the newest group table, the
                      highest round, the newest active view, and the incarnations that must be fenced since
    FENCE             the coordinator begins the global round. A member reports Done when all victims are fenced or
                      averted and its lease guard has passed. When all have, the view is *active*
    per stack         groups by level; a level begins when the levels below it in its stack have finished
    round             Begin (persist the id, stop, start local members) -> Done -> all Done: Finish

A change within a view begins a new round of the group: a participant joins, leaves, is gone, or cannot reach another.
This stops the groups above it in the stack and abandons a round under way. The failures of an abandoned round carry
over, because `failed` counts from the last *finished* round (groups.py).

Invariants
  RECOVERY-1, RECOVERY-2  groups.py
  RECOVERY-3   a round id is persisted here before any message of the round leaves or any member starts; ids only rise
  RECOVERY-4   no group above FENCE starts in a view that is not active
  RECOVERY-5   a group starts only when every group below it in its stack has finished its newest round
  RECOVERY-6   a Finish is emitted only for the newest round begun here
  RECOVERY-7   a promise leaves when all services have stopped; after that, no message of the previous view changes the
               state, so the attachment stays true
  RECOVERY-8   a member that has departed from a group is in no later round of it, unless it joins again after a round
               with its departure has finished
  RECOVERY-9   a round is the same on every member
  RECOVERY-10  after the faults end, every request is answered and every group has finished, within a bound
  RECOVERY-11  a participant starts for the first time when every member has its process on disk, so that any of them
               can have it killed if its node fails
  RECOVERY-12  node/supervision/portcheck.py

The model is CMAN 2004 (`cman-kernel/src/sm_*.c`). Two things differ: the coordinator counts answers instead of using
two-phase barriers, because its own failure makes a new view, which starts over; and above FENCE the order is per stack.
"""

from collections.abc import Mapping, Sequence
from typing import Final, final

from msgspec.structs import replace

from corral.api.cman import FENCE_GROUP
from corral.api.service import SERVICE_PREFIX
from corral.base.causes import ParticipantCause
from corral.base.engine import Ready, Received, Tick
from corral.base.errors import PeerError
from corral.base.ids import MemberId, NodeId, NodeIncarnation, ViewId
from corral.base.time import FOREVER, Instant
from corral.base.view import Round, View
from corral.base.world import ProcessId
from corral.cman import group_table
from corral.cman.coordinator import JOIN_WAIT, RecoveryCoordinator
from corral.cman.events import LossReported
from corral.cman.groups import ServiceGroup, groups_of, stack_above
from corral.cman.identities import keep_identities, merge_identities, without_departed
from corral.cman.preparations import merge_preparations
from corral.cman.recovery_events import (
    EvictLocal,
    Fenced,
    FinishGroup,
    LocalDone,
    LocalGone,
    LocalJoin,
    LocalLeave,
    LocalLeft,
    LocalReach,
    LocalRefused,
    NewView,
    Promised,
    RecoveryEvent,
    StartFence,
    StartGroup,
    StopAll,
    Stopped,
    Suspected,
    ViewActive,
)
from corral.cman.recovery_wire import (
    Attachment,
    Begin,
    Depart,
    Done,
    Evict,
    Finish,
    Join,
    NodeProcesses,
    Noted,
    RecoveryMessage,
    RecoveryState,
    Refuse,
    Unreachable,
)
from corral.cman.timing import Timing
from corral.cman.watchdogs import merge_watchdogs
from corral.wire.frame import GROUP_PORT_MIN

HELD_MAX: Final = 1024  # messages kept for a view that is not installed here yet
ROUND_END: Final = 1 << 32  # the round id is the upper half of a lock's token


@final
class RecoveryEngine:
    def __init__(
        self,
        me: NodeIncarnation,
        process: ProcessId,
        configured: tuple[NodeId, ...],
        timing: Timing,
        state: RecoveryState,
    ) -> None:
        self.me: Final = me
        self.view: View | None = None
        self.active = False
        self.groups: dict[str, ServiceGroup] = {}
        self.rounds: dict[str, Round] = {}  # the newest round begun here, by group
        self.dropped = 0  # messages that are invalid in the present state
        self._process = process
        self.configured = configured
        self._timing: Final = timing
        self._state = state
        self.suspect: NodeId | None = None
        self._lossy: Final[dict[NodeId, tuple[NodeId, ...]]] = {}  # by the node that reports these links
        self._table_view = ViewId(0, 0)
        self._table_sequence = 0
        self._last_sequence = 0  # sequence of the newest Begin of this view
        self._last_number = GROUP_PORT_MIN - 1
        self._ready = Ready()
        self._stopped = True
        self._promised = False  # a view is promised and not installed yet
        self._held: list[tuple[MemberId, RecoveryMessage]] = []
        # Requests of participants of this node that are not in the table yet. Each is sent once in every view.
        self._joins: dict[tuple[MemberId, str], LocalJoin] = {}
        # -> clean; group "" means all groups, because the participant is gone
        self._departs: dict[tuple[MemberId, str], bool] = {}
        self._joined: set[tuple[MemberId, str]] = set()  # participants of this node whose join is confirmed
        self._local_waiting: dict[str, set[MemberId]] = {}
        # Processes that another node would have to kill, besides the members of groups.
        self._corralds: dict[NodeIncarnation, ProcessId] = {}
        # Processes that asked to join a group in this view, and when.
        self._asked_to_join: dict[ProcessId, Instant] = {}
        self._now: Instant = 0
        self._members_since: set[NodeIncarnation] = set()  # members of the newest active view and of later ones
        self._unrecovered: set[str] = set()  # groups that have not finished a round since the view became active
        self._coordinator: RecoveryCoordinator | None = None  # if this node coordinates the view

    @property
    def deadline(self) -> Instant:
        return FOREVER if self._coordinator is None else self._coordinator.deadline

    @property
    def state(self) -> RecoveryState:
        return self._state

    @property
    def recovered(self) -> bool:
        """True if the view is active, and every group that it began with has finished a round in it. The services of
        programs do not count."""
        return self.active and not self._unrecovered

    def identities(self, node: NodeIncarnation) -> list[ProcessId]:
        """Every process of that incarnation that was ever announced."""
        for identity in self._state.identities:
            if identity.node == node:
                return list(identity.processes)
        return []

    def waiting_for(self) -> dict[str, tuple[NodeId, ...]]:
        """Returns the rounds under way, with the nodes that have not reported Done. Only the coordinator knows any."""
        return {} if self._coordinator is None else self._coordinator.waiting_for()

    def joins_waiting(self) -> dict[MemberId, ParticipantCause]:
        """The reasons why participants of this node cannot join yet; a round must finish first."""
        found: dict[MemberId, ParticipantCause] = {}
        for member, name in sorted(self._joins):
            group = self.groups.get(name)
            if group is not None and (reason := group.reason_to_wait(member)):
                found[member] = reason
        return found

    def attachment(self) -> Attachment:
        return Attachment(
            state=self._state,
            process=self._process,
            table_view=self._table_view,
            table_sequence=self._table_sequence,
            last_number=self._last_number,
            table=group_table.pack(self.groups[name] for name in sorted(self.groups)),
        )

    # -- the contract

    def ready(self) -> Ready:
        ready, self._ready = self._ready, Ready()
        return ready

    def step(self, now: Instant, event: RecoveryEvent) -> None:
        self._now = now
        if isinstance(event, Received):
            self._receive(now, event.peer, event.message)
        elif isinstance(event, Promised):
            self._promised = True
            self._stop()
            self._ready.emit.append(Stopped(event.id, self.attachment()))
        elif isinstance(event, NewView):
            self._install(now, event)
        elif isinstance(event, LocalDone):
            self._local_done(event)
        elif isinstance(event, LocalJoin):
            assert (event.member, event.group) not in self._departs, "a member joins again when it has left"
            self._joins[event.member, event.group] = event
            self._send_join(event)
        elif isinstance(event, LocalLeave):
            if (event.member, event.group) not in self._departs:
                self._joins.pop((event.member, event.group), None)
                self._departs[event.member, event.group] = True
                self._send_departure(event.member, event.group)
        elif isinstance(event, LocalGone):
            self._forget_member(event.member)
            self._departs[event.member, ""] = False
            self._send_departure(event.member, "")
        elif isinstance(event, LocalReach):
            self._report(Unreachable(self._view_id(), event.group, event.member, event.peer, event.down))
        elif isinstance(event, Suspected):
            self.suspect = event.node
        elif isinstance(event, LossReported):
            self._lossy[event.node] = event.peers
        elif isinstance(event, Fenced):
            self._fenced(event.node)
        elif isinstance(event, Tick) and self._coordinator is not None:
            self._coordinator.tick(now, self.suspect, self._lossy)

    # -- views

    def _view_id(self) -> ViewId:
        return self.view.id if self.view is not None else ViewId(0, 0)

    def _stop(self) -> None:
        if not self._stopped:
            self._stopped = True
            self.active = False
            self._ready.emit.append(StopAll())

    def _install(self, now: Instant, event: NewView) -> None:
        self._stop()
        self._promised = False
        view = event.view
        self.view = view
        self.active = False
        self._last_sequence = 0
        self._local_waiting.clear()
        self._merge(view, event)
        held, self._held = self._held, []
        self._coordinator = None
        if view.quorate and view.id.coordinator == self.me.node:
            self._coordinate(event)
        for peer, message in held:
            self._receive(now, peer, message)

    def _coordinate(self, event: NewView) -> None:
        self._coordinator = RecoveryCoordinator(
            self.me,
            self._timing,
            event.view,
            self.groups,
            self._state.round,
            self._last_number,
            announce=self._broadcast,
            send=self._send,
        )
        self._coordinator.begin_fence(event, self._victims(event), self.configured)

    def _merge(self, view: View, event: NewView) -> None:
        """Gives the same result on every member, because it uses only the attachments, which are the same."""
        brought = [event.attachments[member] for member in view.members if member in event.attachments]
        attachments = [attachment for attachment in brought if _is_plausible(attachment)]
        self.dropped += len(brought) - len(attachments)
        for newest in sorted(attachments, key=lambda a: (a.table_view, a.table_sequence), reverse=True):
            try:
                table = group_table.unpack(newest.table)
            except PeerError:
                self.dropped += 1
                continue
            if (newest.table_view, newest.table_sequence) >= (self._table_view, self._table_sequence):
                self.groups = {group.name: group for group in table}
                self._table_view, self._table_sequence = newest.table_view, newest.table_sequence
                self._last_number = newest.last_number
            break
        states = [self._state, *(attachment.state for attachment in attachments)]
        if len(self.configured) == 2 and view.quorate and len(view.members) == 1 and view.id.epoch < ROUND_END:
            # This node may have missed rounds that the other node ran alone, but the epoch is higher than their number
            # (`MembershipEngine._other_fenced`).
            states.append(RecoveryState(round=view.id.epoch))
        identities = merge_identities(
            [identity for state in states for identity in state.identities]
            + [NodeProcesses(member, (attachment.process,)) for member, attachment in sorted(event.attachments.items())]
        )
        self._corralds = {member: attachment.process for member, attachment in event.attachments.items()}
        self._asked_to_join.clear()
        self._members_since = {member for accepted in event.accepted for member in accepted.members}
        known = self._members_since | set(view.members)
        holders = {member.node: each.state for member, each in event.attachments.items() if _is_plausible(each)}
        fenced = _still_fenced(holders | {self.me.node: self._state}, event) & known
        self._save(
            RecoveryState(
                round=max(
                    state.round for state in states
                ),  # the member that reported this number may be gone in the next view
                fenced=tuple(sorted(fenced)),
                identities=keep_identities(identities, known - fenced),
                watchdogs=merge_watchdogs(states, event),
                prepared=merge_preparations(states, event, known - fenced),
            )
        )

    def _victims(self, event: NewView) -> set[NodeIncarnation]:
        """Every incarnation outside this view that may still act on rights from an active view: the victims."""
        assert self.view is not None
        return self._members_since - set(self._state.fenced) - set(event.left) - set(self.view.members)

    def _save(self, state: RecoveryState) -> None:
        assert state.round >= self._state.round, "RECOVERY-3"
        if state != self._state:
            self._state = state
            self._ready.persist.append(state)

    def _fenced(self, node: NodeIncarnation) -> None:
        state = self._state
        if node not in state.fenced:
            self._save(replace(state, fenced=tuple(sorted({*state.fenced, node}))))

    # -- messages

    def _broadcast(self, message: Begin | Finish) -> None:
        """Sends to all members, after this node has applied the message.
        So its next attachment already contains the change."""
        assert self.view is not None
        if isinstance(message, Begin):
            self._begun(message)
        else:
            self._finish(message)
        for member in self.view.members:
            if member != self.me:
                self._send(member.corrald(), message)

    def _send(self, peer: MemberId, message: RecoveryMessage) -> None:
        self._ready.then_send.append((peer, message))

    def _report(self, message: RecoveryMessage) -> None:
        if self.view is None or not self.view.quorate:
            return
        coordinator = self.view.id.coordinator
        incarnation = self.view.incarnation_of(coordinator)
        assert incarnation is not None
        self._ready.then_send.append((MemberId(coordinator, incarnation, 0), message))

    def _send_join(self, join: LocalJoin) -> None:
        if self.active and self.view is not None:
            message = Join(
                self.view.id,
                join.group,
                join.level,
                join.slots,
                join.member,
                join.address,
                join.ticket,
                join.process,
                join.reached,
            )
            for member in self.view.members:
                self._ready.then_send.append((member.corrald(), message))

    def _send_departure(self, member: MemberId, group: str) -> None:
        if self.active:
            self._report(Depart(self._view_id(), group, member, self._departs[member, group]))

    def _receive(self, now: Instant, peer: MemberId, message: RecoveryMessage) -> None:
        view = self.view
        if view is None or message.view > view.id:
            if len(self._held) < HELD_MAX:
                self._held.append((peer, message))
            else:
                self.dropped += 1
            return
        if (
            self._promised  # RECOVERY-7: the next view is based on the attachment
            or message.view != view.id
            or NodeIncarnation(peer.node, peer.incarnation) not in view.members
        ):
            self.dropped += 1
            return
        if isinstance(message, Begin | Finish | Refuse | Evict):
            if peer.node != view.id.coordinator:
                self.dropped += 1
            elif isinstance(message, Begin):
                self._begun(message)
            elif isinstance(message, Finish):
                self._finish(message)
            elif isinstance(message, Refuse):
                self._refused(message)
            else:
                self._ready.emit.append(EvictLocal(message.member, message.reason))
        elif self._coordinator is not None:
            self._coordinate_message(now, peer, message, self._coordinator)
        elif isinstance(message, Join):
            self._note(peer, message)
        else:
            self.dropped += 1

    def _coordinate_message(
        self,
        now: Instant,
        peer: MemberId,
        message: Done | Noted | Join | Depart | Unreachable,
        coordinator: RecoveryCoordinator,
    ) -> None:
        if isinstance(message, Done):
            coordinator.count(peer.node, message)
        elif isinstance(message, Noted):
            coordinator.noted_by(peer.node, message)
        elif message.member.node != peer.node or message.member.incarnation != peer.incarnation:
            self.dropped += 1  # a node may only report about its own participants
        elif not coordinator.ordering:
            self.dropped += 1  # no request is valid before the view is active
        elif isinstance(message, Join):
            coordinator.join(message, now)
        elif isinstance(message, Depart):
            coordinator.depart(message)
        else:
            coordinator.reach(now, message)

    def _note(self, peer: MemberId, message: Join) -> None:
        """RECOVERY-11: stores the process of a join. The coordinator stores it with the round that the join causes."""
        node = NodeIncarnation(message.member.node, message.member.incarnation)
        if node.corrald() != peer:
            self.dropped += 1
            return
        self._asked_to_join[message.process] = self._now
        identities = merge_identities([*self._state.identities, NodeProcesses(node, (message.process,))])
        self._save(replace(self._state, identities=tuple(self._without_departed(identities))))
        self._report(Noted(message.view, message.group, message.member))

    def _refused(self, message: Refuse) -> None:
        key = (message.member, message.group)
        if message.departure:
            if message.group and (group := self.groups.get(message.group)) and group.entry(message.member):
                return  # the round without it was lost with its session; the next view brings it
            if self._departs.pop(key, None) is not None and message.group:
                self._ready.emit.append(LocalLeft(message.member, message.group))
        elif self._joins.pop(key, None) is not None:
            self._ready.emit.append(LocalRefused(message.member, message.group, message.reason, message.untested))

    # -- rounds

    def _begun(self, message: Begin) -> None:
        assert self.view is not None
        round = message.round
        last = self.rounds.get(round.group)
        if (last is not None and round.id <= last.id) or not 0 < round.id < ROUND_END:
            self.dropped += 1
            return
        if message.group is not None and message.sequence != self._last_sequence + 1:
            self.dropped += 1  # an earlier Begin was lost with its session, so this table would be incomplete
            return
        self._last_sequence = message.sequence
        self._stopped = False
        self.rounds[round.group] = round
        if message.group is None:
            self._save(replace(self._state, round=max(self._state.round, round.id)))
            self._local_waiting[FENCE_GROUP] = {self.me.corrald()}
            self._ready.emit.append(StartFence(round, frozenset(message.clean), message.startup, message.absent))
            return
        if not self.active:
            self.dropped += 1  # RECOVERY-4; a correct coordinator never causes this
            return
        self._begun_group(message, message.group, round)

    def _begun_group(self, message: Begin, group: ServiceGroup, round: Round) -> None:
        before = self.groups.get(group.name)
        self.groups[group.name] = group
        self._table_view, self._table_sequence = message.view, message.sequence
        self._last_number = max(self._last_number, group.number)
        announced = [
            NodeProcesses(NodeIncarnation(e.member.node, e.member.incarnation), (e.process,)) for e in group.members
        ]
        identities = merge_identities([*self._state.identities, *announced])
        if before is not None and any(group.entry(entry.member) is None for entry in before.members):
            identities = self._without_departed(identities)
        kept = keep_identities(identities, self._members_since | {entry.node for entry in announced})
        self._save(replace(self._state, round=max(self._state.round, round.id), identities=kept))
        self._settle(group, before)
        stops = tuple(above.name for above in stack_above(self.groups, group))
        for name in stops:
            self._local_waiting.pop(name, None)
        local = tuple(e.member for e in group.members if self._is_local(e.member))
        self._local_waiting[group.name] = set(local)
        starting = tuple(member for member in local if (member, group.name) in self._joined)
        self._ready.emit.append(StartGroup(group, round, starting, stops))
        if not local:
            self._report(Done(message.view, round.id, group.name))

    def _settle(self, group: ServiceGroup, before: ServiceGroup | None) -> None:
        """Removes the requests of local participants that the table now fulfils."""
        for entry in group.members:
            key = (entry.member, group.name)
            if self._joins.pop(key, None) is not None:
                self._joined.add(key)
        for entry in before.members if before is not None else ():
            if group.entry(entry.member) is not None:
                continue
            self._joined.discard((entry.member, group.name))
            if self._departs.pop((entry.member, group.name), None) is not None:
                self._ready.emit.append(LocalLeft(entry.member, group.name))
            if not groups_of(self.groups, entry.member):
                self._departs.pop((entry.member, ""), None)

    def _without_departed(self, identities: Sequence[NodeProcesses]) -> list[NodeProcesses]:
        needed = {entry.process for group in self.groups.values() for entry in group.members}
        # A join is answered within JOIN_WAIT, but only its own node receives a refusal.
        since = self._now - 2 * JOIN_WAIT * self._timing.recover_ns
        self._asked_to_join = {process: at for process, at in self._asked_to_join.items() if at > since}
        needed.update(self._asked_to_join)
        return without_departed(identities, self._corralds, needed)

    def _is_local(self, member: MemberId) -> bool:
        return member.node == self.me.node and member.incarnation == self.me.incarnation

    def _forget_member(self, member: MemberId) -> None:
        for key in [key for key in self._joins if key[0] == member]:
            del self._joins[key]
        for key in [key for key in self._departs if key[0] == member]:
            del self._departs[key]

    def _local_done(self, event: LocalDone) -> None:
        round = self.rounds.get(event.group)
        waiting = self._local_waiting.get(event.group)
        if round is None or waiting is None or round.id != event.round_id or self.view is None:
            return
        waiting.discard(event.member)
        if not waiting:
            self._report(Done(self.view.id, round.id, event.group))

    def _finish(self, message: Finish) -> None:
        round = self.rounds.get(message.group)
        if round is None or round.id != message.round:
            self.dropped += 1
            return
        assert round.id == message.round, "RECOVERY-6"
        if message.group == FENCE_GROUP:
            self._finish_fence(round)
            return
        group = self.groups.get(message.group)
        if group is None:
            return
        if group.members:
            self.groups[message.group] = group.finished(round)
        else:
            del self.groups[message.group]
            self.rounds.pop(message.group, None)
            self._local_waiting.pop(message.group, None)
        self._unrecovered.discard(message.group)
        self._ready.emit.append(FinishGroup(message.group, round))

    def _finish_fence(self, round: Round) -> None:
        assert self.view is not None
        view = self.view
        self.active = True
        self._unrecovered = {name for name in self.groups if not name.startswith(SERVICE_PREFIX)}
        self._members_since = set(view.members)
        identities = keep_identities(self._without_departed(self._state.identities), self._members_since)
        self._save(replace(self._state, fenced=(), identities=identities))
        self._ready.emit.append(ViewActive(view))
        for member, group in sorted(self._departs):
            self._send_departure(member, group)
        for _, join in sorted(self._joins.items()):
            self._send_join(join)


def _still_fenced(states: Mapping[NodeId, RecoveryState], event: NewView) -> set[NodeIncarnation]:
    """Decides FENCE-32 for the stored fences. Each member of a view forgets those of the other members. A node that
    has missed a view with the victim may hold a fence from before that view, so its word does not count."""
    return {
        victim
        for holder, state in states.items()
        for victim in state.fenced
        if victim not in event.view.members
        and all(holder in view.nodes for view in event.accepted if victim in view.members)
    }


def _is_plausible(attachment: Attachment) -> bool:
    """An attachment may be wrong, but its round number must leave room for further rounds."""
    return 0 <= attachment.state.round < ROUND_END - 1
