"""Decides which guests start, in which order and on which host. This is pure code.

Every host computes the same plan from the records, and carries out its own part. A runner is cleared by the testimony
of its host, by a fence that has switched that host off, or when that host must have ended the guest itself.

GUEST-2  A guest that should run does so within `ends_after` and TURN_S for each host that does not act, if a host has
         memory for it and its attempts are not used up.
GUEST-5  A guest starts after those of a higher priority, unless they take longer than ORDER_S.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple, final

from msgspec.structs import replace

from corral.guests import rules
from corral.guests.records import Definition, Domain, End, Guest, Host, Restart, Runner, Wanted

ATTEMPTS: Final = 3
STABLE_S: Final = 3600  # A guest that has run for so long gets all its attempts again.
TURN_S: Final = 15  # The next best host acts after this time.
PAUSE_S: Final = (0, 5, 60)  # Each attempt waits for so long after a failed start, so that its cause can pass.
STARTER_S: Final = 30  # Another host takes over a start that libvirt has not begun after this time.
ORDER_S: Final = 120
FENCE_S: Final = 90  # A host without a watchdog is fenced if it has left with guests so long ago.
STARTS_MAX: Final = 4  # A host starts so many guests at a time.
RESTARTS_KEPT: Final = 3


class Facts(NamedTuple):
    """The input of one step. `me` has its testimony, and `runner` stands for a guest that is found here now.

    `is_current`: after `now`, this node had a lease in the active view of the last call of `saw`. `off` has the newest
    incarnation of each node that is known to be switched off. `definitions` has those that this host should record."""

    now: float
    time_of_day: int
    is_current: bool
    me: Host
    runner: Runner
    others: Mapping[int, Host]
    guests: Mapping[str, Guest]
    domains: Mapping[str, Domain]
    definitions: Mapping[str, Definition]
    off: Mapping[int, int]
    starting: Collection[str]
    label: rules.Label


class Plan(NamedTuple):
    """The output of one step. This host starts each changed guest of which it has become the starter. `waits` has the
    cause for each guest that should run and is not being started. The next step should follow soon if `is_busy`."""

    changes: list[tuple[Guest, Guest]]
    fences: dict[int, int]  # It has the incarnation that each of these nodes is known to have had.
    waits: dict[str, str]
    is_busy: bool


def room_of(hosts: Iterable[Host], guests: Iterable[Guest]) -> dict[int, int]:
    """Returns the memory that is left on each host which takes guests."""
    room = {host.node: host.memory for host in hosts if host.takes_guests}
    for guest in guests:
        for node in room.keys() & {guest.starter, *(runner.node for runner in guest.runners)}:
            room[node] -= guest.definition.memory
    return room


def hosts_for(guest: Guest, hosts: Mapping[int, Host], room: Mapping[int, int]) -> list[int]:
    """Returns the hosts that can run a guest, the best one first."""
    needs = guest.definition
    able = [node for node in room if room[node] >= needs.memory and {*needs.datastores} <= {*hosts[node].datastores}]
    able = [node for node in able if node == guest.home or not needs.is_saved]
    return sorted(able, key=lambda node: (node in guest.attempts, node != guest.home, -room[node], node))


@final
class Restarter:
    def __init__(self) -> None:
        self._members: dict[int, int] = {}
        self._absent: dict[int, float | None] = {}  # It has the time since which each absence counts.
        self._timers: dict[tuple[object, ...], float] = {}
        self._earlier: dict[tuple[object, ...], float] = {}

    def saw(self, members: Mapping[int, int], *, is_quorate: bool) -> None:
        """Takes each view, with the incarnation of each member. Without a quorum, an absent host may be in another."""
        self._members = dict(members)
        self._absent = {node: since for node, since in self._absent.items() if is_quorate and node not in members}

    def needs_write(self, guests: Iterable[Guest]) -> bool:
        """Returns whether a host with guests is newly absent. Call this in an active view, and `wrote` after a write to
        the datastore. That write proves that the host has lost its key there."""
        for node in {runner.node for guest in guests for runner in guest.runners} - self._members.keys():
            self._absent.setdefault(node, None)
        return None in self._absent.values()

    def wrote(self, now: float) -> None:
        self._absent = {node: now if since is None else since for node, since in self._absent.items()}

    def step(self, facts: Facts) -> Plan:
        self._earlier, self._timers = self._timers, {}
        hosts = {**facts.others, facts.me.node: facts.me}
        is_first = facts.me.node == min((node for node, host in hosts.items() if host.has_records), default=0)
        own = {uuid: self._with_own(facts, guest) for uuid, guest in facts.guests.items()}
        known = {uuid: self._with_others(facts, guest) for uuid, guest in own.items()}
        starts, waits, is_busy = self._place(facts, hosts, known)
        changes = [(facts.guests[guest.uuid], guest) for guest in starts]
        for uuid in sorted(known.keys() - {guest.uuid for guest in starts}):
            old, new = facts.guests[uuid], known[uuid]
            is_busy |= new != old
            # The host that starts a guest records the end of its runners too, so the others leave it time for that.
            if own[uuid] != old or (new != old and is_first and self._lasted(facts, "unrecorded", uuid) >= 1):
                changes.append((old, new))
        runners = (runner for guest in known.values() for runner in guest.runners if is_first and runner.is_watched)
        unproven = (each for each in runners if not each.ends_after and self._absence(facts, each.node) >= FENCE_S)
        fences = {runner.node: runner.incarnation for runner in unproven}
        return Plan(changes, fences, waits, is_busy)

    def _lasted(self, facts: Facts, *key: object) -> float:
        """Returns the time for which every step has asked for this key."""
        return facts.now - self._timers.setdefault(key, self._earlier.get(key, facts.now))

    def _absence(self, facts: Facts, node: int) -> float:
        since = self._absent.get(node)
        return facts.now - since if facts.is_current and since is not None else 0

    def _with_own(self, facts: Facts, guest: Guest) -> Guest:
        """Adds the facts of this host to a record."""
        me, template = facts.me, facts.runner
        if guest.starter == me.node and guest.uuid not in facts.starting:
            guest = replace(guest, starter=0)
        if (own := guest.runner_on(me.node)) and (end := rules.end_in_testimony(guest, own, me, is_own=True)):
            guest = rules.ended(guest, own, end, facts.label)
        if (domain := facts.domains.get(guest.uuid)) and domain.is_up:
            guest = rules.running(guest, template)
        if (own := guest.runner_on(me.node)) and own.boot == me.boot:
            own = replace(own, ends_after=template.ends_after, is_watched=template.is_watched)
            if not own.is_watched:  # Without the service, only this shows the others that the host has not restarted.
                own = replace(own, incarnation=template.incarnation)
            guest = rules.with_runner(guest, own)
            if guest.attempts and own.is_up and self._lasted(facts, "up", guest.uuid, own.since) >= STABLE_S:
                guest = replace(guest, attempts=())
        if guest.home == me.node and guest.uuid in facts.definitions:  # GUEST-4
            guest = replace(guest, definition=facts.definitions[guest.uuid])
        return guest

    def _with_others(self, facts: Facts, guest: Guest) -> Guest:
        """Removes from a record what the other hosts can no longer do."""
        for runner in guest.runners_beside(facts.me.node):
            if end := self._end_of(facts, guest, runner):
                guest = rules.ended(guest, runner, end, facts.label)
        if guest.starter not in (0, facts.me.node):  # `rules.admitted` refuses its start if that still comes.
            lasted = self._lasted(facts, "starter", guest.uuid, guest.version)
            if lasted >= STARTER_S or guest.starter not in self._members:
                guest = replace(guest, starter=0)
        if guest.wanted is Wanted.ON and not guest.runners and not guest.starter and len(guest.attempts) >= ATTEMPTS:
            guest = replace(guest, wanted=Wanted.FAILED, reason=f"{guest.reason}; it was started {ATTEMPTS} times")
        return guest

    def _end_of(self, facts: Facts, guest: Guest, runner: Runner) -> End | None:
        """Returns the end of the runner on another host, if that is certain (GUEST-1)."""
        if (host := facts.others.get(runner.node)) and (end := rules.end_in_testimony(guest, runner, host)):
            return end
        is_off = facts.off.get(runner.node, 0) >= runner.incarnation
        return End.LOST if is_off or 0 < runner.ends_after <= self._absence(facts, runner.node) else None

    def _is_running(self, hosts: Mapping[int, Host], runner: Runner) -> bool:
        if runner.node in hosts and runner.node in self._members:
            return runner.is_up and hosts[runner.node].boot == runner.boot
        return runner.is_up and self._members.get(runner.node) == runner.incarnation

    def _place(
        self, facts: Facts, hosts: Mapping[int, Host], guests: Mapping[str, Guest]
    ) -> tuple[list[Guest], dict[str, str], bool]:
        """Returns the guests that this host starts now, the causes of waits, and whether a guest is on its way."""
        room = room_of((host for host in hosts.values() if host.node in self._members), guests.values())
        due = [guest for guest in guests.values() if guest.wanted is Wanted.ON]
        due = [guest for guest in due if not any(self._is_running(hosts, each) for each in guest.runners)]
        starts: list[Guest] = []
        waits: dict[str, str] = {}
        first: Guest | None = None  # This guest has the highest priority among those on their way.
        for guest in sorted(due, key=lambda guest: (-guest.priority, guest.name)):
            able = [] if guest.runners or guest.starter else hosts_for(guest, hosts, room)
            if cause := self._cause_of_wait(facts, guest, able):
                waits[guest.uuid] = cause
                if not guest.runners:
                    continue
            if able:
                room[able[0]] -= guest.definition.memory
            if able and first is not None and first.priority > guest.priority:  # GUEST-5
                waits[guest.uuid] = f"the guest {first.name} has a higher priority, and starts first"
                continue
            if self._lasted(facts, "due", guest.uuid) < ORDER_S and first is None:
                first = guest
            if facts.me.node in able:
                turn = TURN_S * able.index(facts.me.node) + PAUSE_S[len(guest.attempts)] * (guest.end is End.FAILED)
                has_turn = self._lasted(facts, "turn", guest.uuid, guest.attempts) >= turn
                if has_turn and len(starts) + len(facts.starting) < STARTS_MAX and guest.uuid not in facts.starting:
                    starts.append(_reserved(facts, guest))
        return starts, waits, first is not None

    def _cause_of_wait(self, facts: Facts, guest: Guest, able: list[int]) -> str:
        for runner in guest.runners:
            host = facts.label(runner.node)
            if runner.node not in self._members and runner.ends_after:
                left = runner.ends_after - self._absence(facts, runner.node)
                return f"it may still run on {host}, which is not known to be off and has {left:.0f} s more to end it"
            if runner.node not in self._members:
                return f"it may still run on {host}, which has no watchdog and is not known to be off"
            if runner.is_up:
                return f"it may still run on {host}, whose service corral-guests has not reported"
        if guest.runners or guest.starter:
            return ""
        if guest.definition.obstacle:
            return f"its protection is suspended, because {guest.definition.obstacle}"
        if not facts.is_current:
            return "the cluster has no quorum, or has not fenced a failed node yet"
        if guest.definition.is_saved and not able:
            return f"its saved memory is on {facts.label(guest.home)}, which cannot take it now"
        return "" if able else f"no host with its datastores has {guest.definition.memory >> 20} MiB of memory left"


def _reserved(facts: Facts, guest: Guest) -> Guest:
    restarts = guest.restarts
    if guest.end:
        restarts = (*restarts, Restart(facts.time_of_day, guest.home, facts.me.node, guest.reason))[-RESTARTS_KEPT:]
    return replace(guest, starter=facts.me.node, attempts=(*guest.attempts, facts.me.node), restarts=restarts)
