"""The members of services on this node, and their part in the rounds of recovery (docs/internals/design/ports.md).

Such a member is no participant. corrald neither watches its event loop nor kills it, so its rounds wait without a
limit, and `waits` reports the cause. All members share one line of the page, which has the lease of the node.

Invariants:
  SERVICE-1  No member starts a round with a failed member that is still valid.
  SERVICE-2  A member starts a round only when the lockspaces and filesystems that it has named have finished theirs.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, final, get_args

from corral.api.cman import LEVEL_USER
from corral.api.service import SERVICE_PREFIX
from corral.base.ids import MemberId
from corral.base.limits import WAITS_MAX
from corral.base.text import excerpt
from corral.base.time import SECOND, Instant
from corral.base.view import Round
from corral.base.world import World
from corral.cman.recovery_events import (
    FinishGroup,
    LocalDone,
    LocalGone,
    LocalJoin,
    LocalLeave,
    LocalReach,
    LocalRefused,
    RecoveryEvent,
    StartGroup,
    StopAll,
    ViewActive,
)
from corral.ipc import ports as wire
from corral.ipc.answers import ServiceWait
from corral.ipc.end import SocketEnd

PAUSE_MIN: Final = SECOND  # A new round follows so long after a failed one. The pause doubles up to PAUSE_MAX.
PAUSE_MAX: Final = 32 * SECOND
SERVICES_MAX: Final = 256  # The other service groups of the cluster are kept for lockspaces and filesystems.
WAITS_SHOWN: Final = 16


class ServiceHost(NamedTuple):
    """The parts of the node that services use. `groups()` returns the names of all service groups, and `lease_line()`
    the line of the page for all members. `refusal()` is the reason why the node takes no member now."""

    feed: Callable[[RecoveryEvent], None]
    groups: Callable[[], Iterable[str]]
    lease_line: Callable[[], wire.Welcome]
    refusal: Callable[[], str]
    new_serial: Callable[[], int]


@final
class ServiceMember:
    def __init__(self, id: MemberId, pid: int, opened: wire.Open, end: SocketEnd[wire.ToPorts, wire.FromPorts]) -> None:
        self.id: Final = id
        self.pid: Final = pid
        self.group: Final = opened.name
        self.slots: Final = opened.slots
        self.below: Final = opened.below
        self.end: Final = end
        self.has_begun = False  # It has got a Start, so its end needs a recovery.
        self.round: Round | None = None  # This is None after a Stop.
        self.is_held = False  # The Start of `round` waits for the groups below.
        self.since: Instant | None = None  # It has not completed a start since then.
        self.delay: tuple[wire.Delay, str] = "handler", ""
        self.awaited: tuple[int, int] | None = None
        self.failing_since: Instant | None = None  # Its handler has raised then, and has not finished a round since.
        self.pause = PAUSE_MIN


@final
class ServiceMembers:
    def __init__(self, world: World, host: ServiceHost) -> None:
        self._world: Final = world
        self._host: Final = host
        self._members: Final[dict[MemberId, ServiceMember]] = {}
        self._unfinished: set[str] = set()  # These groups have a round before them or under way.
        self._is_closed = False
        self.new_serial: Final = host.new_serial

    def close(self) -> None:
        self._is_closed = True

    def waits(self) -> list[ServiceWait]:
        """Returns the member with the most exact cause for each service that waits, the longest first."""
        now, found = self._world.now(), []
        for member in self._members.values():
            if member.since is not None and member.round is not None:
                cause, detail = ("failed", member.end.reason) if member.end.reason else member.delay
                if member.is_held:
                    cause, detail = "below", ", ".join(self._below(member))
                name = member.group.removeprefix(SERVICE_PREFIX)
                detail, awaited = excerpt(detail, WAITS_MAX), member.awaited if cause == "members" else None
                found.append(ServiceWait(name, member.pid, now - member.since, cause, detail, awaited))
        most_exact = {each.service: each for each in sorted(found, key=_exactness)}
        return sorted(most_exact.values(), key=lambda each: -each.waited_ns)[:WAITS_SHOWN]

    # --- from the programs -------------------------------------------------------------------------------------------

    def refusal(self, group: str) -> str:
        groups = {name for name in self._host.groups() if name.startswith(SERVICE_PREFIX)}
        groups |= {member.group for member in self._members.values()}
        if group not in groups and len(groups) >= SERVICES_MAX:
            return f"the cluster has {SERVICES_MAX} services already; end one first"
        return self._host.refusal()

    def join(self, member: ServiceMember) -> None:
        self._members[member.id] = member
        member.end.send(self._host.lease_line())
        # The process is that of corrald, because a fence agent kills the processes of members.
        self._host.feed(LocalJoin(member.id, member.group, LEVEL_USER, member.slots, "", b"", self._world.process.me))

    def depart(self, member: ServiceMember, *, clean: bool) -> None:
        if self._members.pop(member.id, None) is not None and not self._is_closed:
            is_clean = clean or not member.has_begun
            self._host.feed(LocalLeave(member.id, member.group) if is_clean else LocalGone(member.id))

    def started(self, member: ServiceMember, round_id: int) -> None:
        if _runs(member, round_id):
            member.since = None
            member.delay = "handler", ""
            self._host.feed(LocalDone(member.id, member.group, round_id))

    def resumed(self, member: ServiceMember) -> None:
        member.failing_since, member.pause = None, PAUSE_MIN

    def delayed(self, member: ServiceMember, message: wire.Delayed) -> None:
        if not _runs(member, message.round):
            return
        if message.cause == "failed":
            now = self._world.now()
            member.failing_since = now if member.failing_since is None else member.failing_since
            member.since = member.failing_since if member.since is None else member.since
            self._world.call_at(now + member.pause, lambda: self._repeat(member, message.round))
            member.pause = min(2 * member.pause, PAUSE_MAX)
        if message.cause == "failed" or member.delay[0] != "failed":  # The exception stays the cause in later rounds.
            member.delay, member.awaited = (message.cause, message.detail), message.awaited

    def _repeat(self, member: ServiceMember, round_id: int) -> None:
        """Requests a round with the same members. Coordinators of all versions begin one for a lost session."""
        if member.id in self._members and _runs(member, round_id) and not self._is_closed:
            for down in (True, False):
                self._host.feed(LocalReach(member.id, member.group, member.id, down))

    # --- from the recovery engine ------------------------------------------------------------------------------------

    def happened(self, event: object) -> None:
        if isinstance(event, StopAll):
            for member in self._members.values():
                _stop(member)
        elif isinstance(event, ViewActive):
            self._unfinished = set(self._host.groups())
        elif isinstance(event, StartGroup):
            self._begin(event)
        elif isinstance(event, FinishGroup):
            self._finish(event)
        elif isinstance(event, LocalRefused) and (refused := self._members.pop(event.member, None)) is not None:
            refused.end.refuse(event.reason)

    def _begin(self, event: StartGroup) -> None:
        self._unfinished |= {event.group.name, *event.stops}
        for member in self._members.values():
            if member.group in event.stops or member.id in event.local:
                _stop(member)
            if member.id in event.local:
                member.round, member.is_held = event.round, True
                member.since = self._world.now() if member.since is None else member.since
                self._release(member)

    def _finish(self, event: FinishGroup) -> None:
        self._unfinished.discard(event.group)
        for member in self._members.values():
            if member.is_held:
                self._release(member)
            elif member.group == event.group and _runs(member, event.round.id):
                member.end.send(wire.Finish(event.round.id))

    def _below(self, member: ServiceMember) -> list[str]:
        return [name for name in member.below if name in self._unfinished and not name.startswith(SERVICE_PREFIX)]

    def _release(self, member: ServiceMember) -> None:
        """Decides SERVICE-2."""
        if member.round is not None and not self._below(member):
            member.is_held, member.has_begun = False, True
            if member.delay[0] != "failed":
                member.delay = "handler", ""
            member.end.send(wire.Start(member.round))


def _exactness(wait: ServiceWait) -> tuple[int, int]:
    return -get_args(wire.Delay).index(wait.cause), wait.waited_ns


def _runs(member: ServiceMember, round_id: int) -> bool:
    return member.round is not None and member.round.id == round_id and not member.is_held


def _stop(member: ServiceMember) -> None:
    if member.round is not None and not member.is_held:
        member.end.send(wire.Stop())
    member.round, member.is_held = None, False
