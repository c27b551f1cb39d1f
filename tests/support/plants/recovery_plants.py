"""Bugs planted into the recovery coordinator, each with the invariant that must catch it within 50 seeds.

A plant is a function that patches and is undone by pytest's monkeypatch; `test_recovery.py` runs the seeds.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from corral.api.cman import FENCE_GROUP
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.base.time import Instant
from corral.base.view import Round
from corral.base.world import ProcessId
from corral.cman import coordinator
from corral.cman.coordinator import RecoveryCoordinator
from corral.cman.groups import Entry, ServiceGroup
from corral.cman.identities import merge_identities
from corral.cman.recovery import RecoveryEngine
from corral.cman.recovery_events import NewView, Promised, RecoveryEvent
from corral.cman.recovery_wire import Begin, Done, Finish, Join, NodeProcesses, RecoveryState

Patch = Callable[[Any, str, Any], None]


def gives_a_slot_of_the_dead_away(patch: Patch) -> None:
    """A joiner gets the slot of a member whose failure is not recovered."""

    def free_slot(self: ServiceGroup) -> int | None:
        taken = {entry.slot for entry in self.members}
        return next((slot for slot in range(self.slots) if slot not in taken), None)

    patch(ServiceGroup, "free_slot", free_slot)
    patch(ServiceGroup, "check", lambda self: None)


def forgets_a_joiner_that_died(patch: Patch) -> None:
    """`failed` counts members of the last finished round only."""
    right = ServiceGroup.without

    def without(self: ServiceGroup, gone: frozenset[MemberId], *, clean: bool) -> ServiceGroup:
        return msgspec.structs.replace(right(self, gone, clean=clean), baseline=self.baseline)

    patch(ServiceGroup, "without", without)


def owes_the_last_view_only(patch: Patch) -> None:
    """The victims of an abandoned view are forgotten."""

    def owed(self: RecoveryEngine, event: NewView) -> set[NodeIncarnation]:
        last = set(event.accepted[-1].members) if event.accepted else set()
        return last - set(event.left) - set(event.view.members) - set(self.state.fenced)

    patch(RecoveryEngine, "_victims", owed)


def writes_nothing(patch: Patch) -> None:
    """A round starts without having been written down."""

    def save(self: RecoveryEngine, state: RecoveryState) -> None:
        self._state = state

    patch(RecoveryEngine, "_save", save)


def _done_at_once(patch: Patch, *, fence: bool) -> None:
    right = RecoveryCoordinator.count

    def count(self: RecoveryCoordinator, node: NodeId, message: Done) -> None:
        run = self._running.get(message.group)
        if run is not None and run.round.id == message.round and (message.group == FENCE_GROUP) == fence:
            run.waiting.intersection_update({node})
        right(self, node, message)

    patch(RecoveryCoordinator, "count", count)


def passes_fence_at_the_first_done(patch: Patch) -> None:
    """A view is active when its first member has passed FENCE."""
    _done_at_once(patch, fence=True)


def finishes_at_the_first_done(patch: Patch) -> None:
    """A round finishes when its first node has started it."""
    _done_at_once(patch, fence=False)


def starts_all_levels_at_once(patch: Patch) -> None:
    """No group waits for those below it."""
    patch(coordinator, "stack_below", lambda table, group: [])


def goes_on_after_its_promise(patch: Patch) -> None:
    """Messages of the old view are accepted after a promise."""
    right = RecoveryEngine.step

    def step(self: RecoveryEngine, now: int, event: RecoveryEvent) -> None:
        active = self.active
        right(self, now, event)
        if isinstance(event, Promised):
            self._promised = False
            self.active = active

    patch(RecoveryEngine, "step", step)


def gets_its_own_rounds_late(patch: Patch) -> None:
    """The coordinator's own Begin comes back when it has ordered more, and takes its plan back."""

    def broadcast(self: RecoveryEngine, message: Begin | Finish) -> None:
        assert self.view is not None
        for entry in message.group.members if isinstance(message, Begin) and message.group is not None else ():
            home = NodeIncarnation(entry.member.node, entry.member.incarnation)  # else it would break RECOVERY-11 too
            identities = merge_identities([*self._state.identities, NodeProcesses(home, (entry.process,))])
            self._save(msgspec.structs.replace(self._state, identities=tuple(identities)))
        self._ready.then_send.extend((member.corrald(), message) for member in self.view.members)

    right = RecoveryEngine._begun_group

    def begun_group(self: RecoveryEngine, message: Begin, group: ServiceGroup, round: Round) -> None:
        right(self, message, group, round)
        if self._coordinator is not None:
            self._coordinator._plan[group.name] = group

    patch(RecoveryEngine, "_broadcast", broadcast)
    patch(RecoveryEngine, "_begun_group", begun_group)


def lets_a_member_return_at_once(patch: Patch) -> None:
    """A participant that leaves and joins again is a member before a round with its departure has finished, and cannot
    fail."""

    def with_member(
        self: ServiceGroup, member: MemberId, address: str, ticket: bytes, process: ProcessId
    ) -> ServiceGroup | None:
        slot = self.free_slot()
        if slot is None:
            return None
        members = (*self.members, Entry(member, slot, address, ticket, process))
        return msgspec.structs.replace(self, members=tuple(sorted(members, key=lambda entry: entry.member)))

    def join(self: RecoveryCoordinator, message: Join, since: Instant) -> None:
        group = self._plan.get(message.group)
        if group is None or message.member not in group.left:
            right(self, message, since)
            return
        added = group.with_member(message.member, message.address, message.ticket, message.process)
        if added is not None:
            self._change(added)
            self._advance()

    right = RecoveryCoordinator.join
    patch(ServiceGroup, "with_member", with_member)
    patch(RecoveryCoordinator, "join", join)


def sends_each_its_own_round(patch: Patch) -> None:
    """Only the coordinator learns which members have failed."""

    def broadcast(self: RecoveryEngine, message: Begin | Finish) -> None:
        right(self, message)
        if isinstance(message, Begin):
            other = msgspec.structs.replace(message, round=msgspec.structs.replace(message.round, failed=()))
            self._ready.then_send[:] = [
                (peer, other if sent is message else sent) for peer, sent in self._ready.then_send
            ]

    right = RecoveryEngine._broadcast
    patch(RecoveryEngine, "_broadcast", broadcast)


def asks_only_once(patch: Patch) -> None:
    """Requests of a view that ended are not repeated in the next."""
    right = RecoveryEngine._finish_fence

    def finish_fence(self: RecoveryEngine, round: Round) -> None:
        joins, departs, self._joins, self._departs = self._joins, self._departs, {}, {}
        right(self, round)
        self._joins, self._departs = joins, departs

    patch(RecoveryEngine, "_finish_fence", finish_fence)


def starts_unrecorded_processes(patch: Patch) -> None:
    """A joiner is a member before the others have its process on disk."""
    patch(RecoveryCoordinator, "_others", lambda self: set())


class Plant(NamedTuple):
    """A bug and the number of the invariant that names it."""

    plant: Callable[[Patch], None]
    caught_by: str


PLANTS = (
    Plant(gives_a_slot_of_the_dead_away, "RECOVERY-1"),
    Plant(forgets_a_joiner_that_died, "RECOVERY-2"),
    Plant(owes_the_last_view_only, "RECOVERY-2"),
    Plant(writes_nothing, "RECOVERY-3"),
    Plant(passes_fence_at_the_first_done, "RECOVERY-4"),
    Plant(starts_all_levels_at_once, "RECOVERY-5"),
    Plant(finishes_at_the_first_done, "RECOVERY-6"),
    Plant(goes_on_after_its_promise, "RECOVERY-7"),
    Plant(gets_its_own_rounds_late, "RECOVERY-8"),
    Plant(lets_a_member_return_at_once, "RECOVERY-8"),
    Plant(sends_each_its_own_round, "RECOVERY-9"),
    Plant(asks_only_once, "RECOVERY-10"),
    Plant(starts_unrecorded_processes, "RECOVERY-11"),
)
