"""The recovery coordinator of one view: it orders the rounds of all service groups (`recovery.py` describes the order).

One exists on the node that coordinates an installed, quorate view, until the next view is installed. It counts the
members' answers, adds and removes members of groups, and evicts participants that cannot reach each other.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, final

from msgspec.structs import replace

from corral.api.cman import FENCE_GROUP, LEVEL_GFS, LEVEL_USER
from corral.base.causes import phrase
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.base.time import FOREVER, Instant
from corral.base.view import Round, Slotted, View
from corral.cman import group_table
from corral.cman.groups import Entry, ServiceGroup, free_number, groups_of, stack_above, stack_below
from corral.cman.recovery_events import NewView
from corral.cman.recovery_wire import (
    Begin,
    Depart,
    Done,
    Evict,
    Finish,
    Join,
    Noted,
    RecoveryMessage,
    Refuse,
    Unreachable,
)
from corral.cman.timing import Timing

GROUPS_MAX: Final = 1024
JOINS_MAX: Final = 1024  # joins that wait for a round to finish
# A join waits for so many times `recover`: for the slot of a failed member, or for its own departure.
JOIN_WAIT: Final = 4

Lossy = Mapping[NodeId, tuple[NodeId, ...]]  # for each node, the peers of which it has lately missed a heartbeat


@final
class _Running:
    """A round under way, with the nodes whose Done the coordinator is waiting for."""

    __slots__ = ("round", "waiting")

    def __init__(self, round: Round, waiting: set[NodeId]) -> None:
        self.round = round
        self.waiting = waiting


@final
class RecoveryCoordinator:
    """Orders the rounds of recovery in one view. `announce(message)` applies a Begin or Finish on this node, and then
    sends it to all members. `send(peer, message)` sends to one node. `_plan` is the coordinator's own table of groups,
    with every change that it has ordered, also the changes whose round has not begun."""

    def __init__(
        self,
        me: NodeIncarnation,
        timing: Timing,
        view: View,
        announced: Mapping[str, ServiceGroup],
        last_round: int,
        last_number: int,
        *,
        announce: Callable[[Begin | Finish], None],
        send: Callable[[MemberId, RecoveryMessage], None],
    ) -> None:
        self.deadline: Instant = FOREVER
        self._me = me
        self._timing: Final = timing
        self._view = view
        self._announced = announced  # the table of all members, which every Begin changes
        self._last_round = last_round
        self._last_number = last_number
        self._announce = announce
        self._send = send
        self._plan: dict[str, ServiceGroup] = {}
        self._sequence = 0  # sequence of the newest Begin
        self._running: dict[str, _Running] = {}
        self._finished: dict[str, int] = {}  # group -> id of the round that finished in this view
        self._waiting_joins: dict[tuple[str, MemberId], tuple[Join, Instant]] = {}  # and since when
        self._noted: dict[tuple[str, MemberId], set[NodeId]] = {}  # nodes that have the process of that join on disk
        self._unreachable: dict[tuple[str, MemberId, MemberId], Instant] = {}
        self._broken_at: dict[frozenset[MemberId], Instant] = {}  # the last report about each pair
        self._evicted: set[MemberId] = set()

    @property
    def ordering(self) -> bool:
        """True if FENCE has finished. Every member, including this node, receives the coordinator's later orders after
        that."""
        return FENCE_GROUP in self._finished

    def waiting_for(self) -> dict[str, tuple[NodeId, ...]]:
        """The rounds under way, with the nodes that have not reported Done."""
        return {name: tuple(sorted(run.waiting)) for name, run in sorted(self._running.items())}

    def tick(self, now: Instant, suspect: NodeId | None, lossy: Lossy) -> None:
        self._evict_unreachable(now, suspect, lossy)
        self._refuse_late_joins(now)
        self._arm()

    # -- rounds

    def begin_fence(self, event: NewView, victims: Iterable[NodeIncarnation], configured: tuple[NodeId, ...]) -> None:
        """Begins the global round of the view."""
        view = event.view
        before = set(event.accepted[0].members) if event.accepted else set()
        members = tuple(Slotted(member.corrald(), slot) for slot, member in enumerate(view.members))
        failed = tuple(Slotted(node.corrald(), 0) for node in sorted(victims))
        round = Round(
            id=self._next_round(),
            group=FENCE_GROUP,
            members=members,
            failed=failed,
            joined=tuple(m.corrald() for m in view.members if m not in before),
            left=tuple(node.corrald() for node in sorted(event.left)),
        )
        clean = tuple(m for m in view.members if m not in event.unclean)
        nodes = set(view.nodes)
        absent = tuple(node for node in configured if node not in nodes)
        self._running[FENCE_GROUP] = _Running(round, set(view.nodes))
        self._announce(Begin(view.id, 0, round, None, clean=clean, startup=event.first, absent=absent))

    def count(self, node: NodeId, message: Done) -> None:
        """Finishes a round when the last node has reported Done, and begins the rounds that waited for it."""
        run = self._running.get(message.group)
        if run is None or run.round.id != message.round:
            return  # a newer round has replaced this round
        run.waiting.discard(node)
        if run.waiting:
            return
        del self._running[message.group]
        self._finished[message.group] = message.round
        self._announce(Finish(self._view.id, message.round, message.group))
        if message.group == FENCE_GROUP:
            here = frozenset(self._view.members)
            for name in sorted(self._announced):
                self._change(self._announced[name].of_nodes(here))
        else:
            self._plan[message.group] = self._plan[message.group].finished(run.round)
            if not self._plan[message.group].members:
                del self._plan[message.group]
                del self._finished[message.group]
            for name, member in sorted(self._waiting_joins):
                if name == message.group:
                    self.join(*self._waiting_joins.pop((name, member)))
            self._arm()
        self._advance()

    def _change(self, group: ServiceGroup) -> None:
        """Puts a changed group into the plan; `_advance` begins its round."""
        self._plan[group.name] = group
        self._running.pop(group.name, None)
        self._finished.pop(group.name, None)

    def _advance(self) -> None:
        """Begins every round that may begin now."""
        for name in sorted(self._plan, key=lambda n: (self._plan[n].level, n)):
            group = self._plan[name]
            if name in self._running or name in self._finished:
                continue
            if any(below.name not in self._finished for below in stack_below(self._plan, group)):
                continue
            for above in stack_above(self._plan, group):
                self._running.pop(above.name, None)
                self._finished.pop(above.name, None)
            self._begin(group)

    def _begin(self, group: ServiceGroup) -> None:
        assert self.ordering, "RECOVERY-4"
        assert all(below.name in self._finished for below in stack_below(self._plan, group)), "RECOVERY-5"
        round = group.round(self._next_round())
        self._sequence += 1
        self._running[group.name] = _Running(round, set(self._view.nodes))
        self._announce(Begin(self._view.id, self._sequence, round, group))

    def _next_round(self) -> int:
        self._last_round += 1
        return self._last_round

    # -- joins and departures

    def join(self, message: Join, since: Instant) -> None:
        key = message.group, message.member
        if not self._others() <= self._noted.get(key, set()):
            self._wait(message, since)
            return
        group = self._plan.get(message.group)
        if group is None:
            if len(self._plan) >= (limit := self._limit(GROUPS_MAX, message)):
                self._refuse(message, f"the cluster has its {limit} service groups; leave one first")
                return
            self._last_number = free_number(self._plan, self._last_number)
            group = ServiceGroup(message.group, message.level, self._last_number, message.slots, (), (), ())
        if group.entry(message.member) is not None:
            return
        if group.level != message.level:
            self._refuse(message, f"group {message.group} runs at level {group.level}, not {message.level}")
            return
        if group.members and group.slots != message.slots:
            group = replace(group, slots=max(group.slots, message.slots))
        if group.reason_to_wait(message.member):
            self._wait(message, since)
            return
        if untested := _untested(group, message):
            self._refuse(message, "the group has members whose ports were not tested", untested)
            return
        self._noted.pop(key, None)
        added = group.with_member(message.member, message.address, message.ticket, message.process)
        if added is None:
            reason = f"members have all {group.slots} slots of {message.group}; let one leave first"
            if group.level == LEVEL_GFS:  # each slot is a journal
                reason += ", or add a journal with `corral gfs jadd` where it is mounted"
            self._refuse(message, reason)
            return
        packed = group_table.pack({**self._plan, added.name: added}.values())
        if len(packed) > self._limit(group_table.TABLE_MAX, message):
            self._refuse(message, "the cluster's service groups and their members are as many as it can keep; end some")
            return
        self._change(added)
        self._advance()

    def _limit(self, limit: int, message: Join) -> int:
        """Keeps the last quarter of a limit for mounts (ACCESS-4). Programs join as members of services, or through a
        lock service, which differs from a mount by its groups in other stacks."""
        stack = message.group.partition(":")[2]
        joined = [group.name for group in groups_of(self._plan, message.member)]
        joined += [name for name, member in self._waiting_joins if member == message.member]
        is_program = message.level == LEVEL_USER or any(name.partition(":")[2] != stack for name in joined)
        return limit * 3 // 4 if is_program else limit

    def noted_by(self, node: NodeId, message: Noted) -> None:
        """The process of a join is on that node's disk."""
        key = message.group, message.member
        if key not in self._noted and len(self._noted) >= JOINS_MAX:
            # The join of an older entry may have been given up; then no message will remove it.
            self._noted.pop(next((old for old in self._noted if old not in self._waiting_joins), key), None)
        self._noted.setdefault(key, set()).add(node)
        if key in self._waiting_joins:
            self.join(*self._waiting_joins.pop(key))
            self._arm()

    def _others(self) -> set[NodeId]:
        return set(self._view.nodes) - {self._me.node}

    def _wait(self, message: Join, since: Instant) -> None:
        if len(self._waiting_joins) >= (limit := self._limit(JOINS_MAX, message)):
            self._refuse(message, f"{limit} others wait to join service groups; try again when some have")
            return
        self._waiting_joins[message.group, message.member] = message, since
        self._arm()

    def _refuse(self, message: Join | Depart, reason: str, untested: tuple[Entry, ...] = ()) -> None:
        departure = isinstance(message, Depart)
        self._noted.pop((message.group, message.member), None)
        refusal = Refuse(self._view.id, message.group, message.member, departure, reason, untested)
        self._send(_corrald_of(message.member), refusal)

    def _refuse_late_joins(self, now: Instant) -> None:
        """Refuses joins that have waited too long, because the recovery that they wait for may need an operator."""
        for key, (message, since) in sorted(self._waiting_joins.items()):
            if now - since >= JOIN_WAIT * self._timing.recover_ns:
                del self._waiting_joins[key]
                unaware = self._others() - self._noted.get(key, set())
                reason = f"nodes {sorted(unaware)} have not taken note of it"
                if not unaware:
                    cause = self._plan[message.group].reason_to_wait(message.member)
                    reason = phrase(cause) or "its round has not finished"
                self._refuse(message, f"{reason}; see what its recovery waits for, then try again")

    def depart(self, message: Depart) -> None:
        for name, member in sorted(self._waiting_joins):
            if member == message.member and message.group in ("", name):
                del self._waiting_joins[name, member]
        for key in [key for key in self._noted if key[1] == message.member and message.group in ("", key[0])]:
            del self._noted[key]
        for group in groups_of(self._plan, message.member):
            if message.group in ("", group.name):
                self._change(group.without(frozenset((message.member,)), clean=message.clean))
        # For an announced member, the round without it is the answer.
        if not any(message.group in ("", group.name) for group in groups_of(self._announced, message.member)):
            self._refuse(message, "it is not a member")
        self._unreachable = {k: v for k, v in self._unreachable.items() if message.member not in k[1:]}
        self._broken_at = {pair: at for pair, at in self._broken_at.items() if message.member not in pair}
        self._advance()

    # -- participants that cannot reach each other

    def reach(self, now: Instant, message: Unreachable) -> None:
        group = self._plan.get(message.group)
        if group is None:
            return
        if group.entry(message.member) is None or group.entry(message.peer) is None:
            return
        key = (message.group, message.member, message.peer)
        if not message.down:
            self._unreachable.pop(key, None)
            return
        if key in self._unreachable:
            return  # reported again, in the round that the first report has begun
        self._unreachable[key] = self._broken_at[frozenset(key[1:])] = now
        self._arm()
        # Messages of the broken session are lost, so the group needs a new round even with the same members.
        self._change(group)
        self._advance()

    def _arm(self) -> None:
        due = [since + self._timing.recover_ns for key, since in self._unreachable.items() if self._mutual(key)]
        due += [since + JOIN_WAIT * self._timing.recover_ns for _, since in self._waiting_joins.values()]
        self.deadline = min(due, default=FOREVER)

    def _mutual(self, key: tuple[str, MemberId, MemberId]) -> bool:
        group, member, peer = key
        return (group, peer, member) in self._unreachable

    def _evict_unreachable(self, now: Instant, suspect: NodeId | None, lossy: Lossy) -> None:
        """Evicts one of two participants without a session for `recover`. The first of these that differs decides: it
        runs on the suspect, has fewer peers, has lately lost more sessions, has more lossy links, has the higher id."""
        for key, since in sorted(self._unreachable.items()):
            group, member, peer = key
            if not self._mutual(key) or now - since < self._timing.recover_ns or {member, peer} & self._evicted:
                continue
            broken = [m for pair, at in self._broken_at.items() if now - at < self._timing.shaky_for_ns for m in pair]
            victim = max(
                (m.node == suspect, self._unreached(group, m), broken.count(m), self._lossy_links(lossy, m.node), m)
                for m in (member, peer)
            )[-1]
            self._evicted.add(victim)
            other = peer if victim == member else member
            reason = f"it and {other} of {group} could not talk for {self._timing.recover_ns / 1e9:g} s"
            if entries := [each for name in (victim, other) if (each := self._entry(group, name)) is not None]:
                reason += f"; check that the firewalls admit {' and '.join(each.address for each in entries)}"
            self._send(_corrald_of(victim), Evict(self._view.id, victim, reason))
        self._unreachable = {k: v for k, v in self._unreachable.items() if not {k[1], k[2]} & self._evicted}

    def _lossy_links(self, lossy: Lossy, node: NodeId) -> int:
        """The number of members whose link to this node loses heartbeats, in either direction."""
        return sum(other in lossy.get(node, ()) or node in lossy.get(other, ()) for other in self._view.nodes)

    def _entry(self, group: str, member: MemberId) -> Entry | None:
        return self._plan[group].entry(member) if group in self._plan else None

    def _unreached(self, group: str, member: MemberId) -> int:
        """The number of members without a session to this member. The report of one side is enough, because the other
        may have had no message to send."""
        pairs = {frozenset((one, other)) for name, one, other in self._unreachable if name == group}
        return sum(member in pair for pair in pairs)


def _untested(group: ServiceGroup, join: Join) -> tuple[Entry, ...]:
    """Decides RECOVERY-12 for members that have joined since the test."""
    reached = join.reached
    return () if reached is None else tuple(entry for entry in group.members if entry.member not in reached)


def _corrald_of(member: MemberId) -> MemberId:
    return NodeIncarnation(member.node, member.incarnation).corrald()
