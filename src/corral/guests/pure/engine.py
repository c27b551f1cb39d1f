"""Decides which guests start, in which order and on which host. This is pure code.

Every host computes the same plan from the records, and carries out its own part. A runner is removed from a record when
its host reports the end of the guest, when a fence has switched that host off, or when that host has been isolated for
so long that it must have halted the guest.

GUEST-2  A guest that should run starts within `ends_after`, plus TURN_S for each host that fails to act. This needs a
         host that can run it. After repeated crashes and failed starts, a pause of PAUSE_S is added.
GUEST-5  A guest starts after those of a higher priority, unless they take longer than ORDER_S.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple, final

from msgspec.structs import replace

from corral.guests.pure import rules
from corral.guests.pure.placement import Placement
from corral.guests.pure.records import Domain, End, Guest, Host, Restart, Runner, Wanted
from corral.snapshots.definition import Definition

STABLE_S: Final = 600  # The attempts of a guest that has run for this time are forgotten.
ATTEMPTS_KEPT: Final = 64
TURN_S: Final = 15  # The next best host acts after this time.
PAUSE_S: Final = (0, 0, 5, 15, 60, 120, 300)  # A start waits this long. The index counts its attempts.
STARTER_S: Final = 30  # Another host takes over a start that libvirt has not begun after this time.
ORDER_S: Final = 120  # A guest waits at most this long for one of a higher priority.
FENCE_S: Final = 90  # A host with guests and without a watchdog is fenced when it has been absent this long.
STARTS_MAX: Final = 4  # A host starts this number of guests at a time.
RESTARTS_KEPT: Final = 3
UNSTARTED: Final = "{} has not begun its start in {} s; other starts may be slow there"


class Facts(NamedTuple):
    """The input of `Restarter.step`. `me` is this host, with its report about its guests. `runner` is the entry to add
    to the record of a guest that is found running here.

    `is_current` means that this node had a lease after `now`, in the active view that `saw` got last. `off` maps each
    node that a fence has switched off to its newest such incarnation. `definitions` has the definitions that this host
    should write into the records."""

    now: float
    time_of_day: float
    is_current: bool
    me: Host
    runner: Runner
    others: Mapping[int, Host]
    guests: Mapping[str, Guest]
    domains: Mapping[str, Domain]
    definitions: Mapping[str, Definition]
    off: Mapping[int, int]
    starting: Collection[str]
    migrating: Collection[str]
    label: rules.Label


class Plan(NamedTuple):
    """The output of `Restarter.step`. `changes` has pairs of an old and a new record, and this host starts each guest
    whose new record names it as the starter. `waits` has the cause for each guest that should run and is not being
    started. `is_busy` asks for the next step soon."""

    changes: list[tuple[Guest, Guest]]
    fences: dict[int, int]  # These nodes must be fenced. Each has the incarnation in which it ran guests.
    waits: dict[str, str]
    is_busy: bool


@final
class Restarter:
    """Plans the restarts of guests for one host, without I/O. Call `saw` for each membership view, and `step` for the
    next plan."""

    def __init__(self) -> None:
        self._members: dict[int, int] = {}
        self._absent: dict[int, float | None] = {}  # Each absent node has the time from which its absence counts.
        self._timers: dict[tuple[object, ...], float] = {}
        self._earlier: dict[tuple[object, ...], float] = {}
        self._began: float | None = None  # This is the time of the first step in a working cluster.

    def saw(self, members: Mapping[int, int], *, is_quorate: bool) -> None:
        """Notes a new membership view. `members` has the incarnation of each member. Without a quorum, the timers of
        all absent hosts are reset, because those hosts may form a working cluster elsewhere."""
        self._members = dict(members)
        self._absent = {node: since for node, since in self._absent.items() if is_quorate and node not in members}

    def needs_write(self, guests: Iterable[Guest]) -> bool:
        """Returns whether the caller must write to the datastore and then call `wrote`, because a host with guests is
        newly absent. Call this only in an active view. A successful write then proves that the absent host has lost its
        reservation key on the LUN."""
        for node in {runner.node for guest in guests for runner in guest.runners} - self._members.keys():
            self._absent.setdefault(node, None)
        return None in self._absent.values()

    def wrote(self, now: float) -> None:
        self._absent = {node: now if since is None else since for node, since in self._absent.items()}

    def step(self, facts: Facts) -> Plan:
        self._earlier, self._timers = self._timers, {}
        if self._began is None and facts.is_current:
            self._began = facts.now
        hosts = {**facts.others, facts.me.node: facts.me}
        is_first = facts.me.node == min((node for node, host in hosts.items() if host.has_records), default=0)
        own = {uuid: self._with_own(facts, guest) for uuid, guest in facts.guests.items()}
        known = {uuid: self._with_others(facts, guest) for uuid, guest in own.items()}
        placement = Placement((host for host in hosts.values() if host.node in self._members), known.values())
        for guest in [each for each in known.values() if not each.home and _is_adopted(facts, placement, each)]:
            own[guest.uuid] = known[guest.uuid] = rules.with_home(guest, facts.me.node)
        starts, waits, is_busy = self._place(facts, hosts, placement, known)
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
        """Returns how long the condition named by `key` has held. The time is reset by a step that does not call this
        method with that key."""
        return facts.now - self._timers.setdefault(key, self._earlier.get(key, facts.now))

    def _absence(self, facts: Facts, node: int) -> float:
        since = self._absent.get(node)
        return facts.now - since if facts.is_current and since is not None else 0

    def _with_own(self, facts: Facts, guest: Guest) -> Guest:
        """Updates a record with the state of its guest on this host."""
        me, template, old = facts.me, facts.runner, guest
        if guest.starter == me.node and guest.uuid not in facts.starting:
            guest = replace(guest, starter=0)
        if guest.destination and guest.home == me.node and guest.uuid not in facts.migrating:
            guest = replace(guest, destination=0)
        if (own := guest.runner_on(me.node)) and (end := rules.reported_end(guest, own, me, is_own=True)):
            # The result of a start that is under way shows whether an unknown end was only a failed start.
            is_undecided = end is End.UNKNOWN and guest.uuid in facts.starting
            guest = guest if is_undecided else rules.ended(guest, own, end, facts.label, me)
        if (domain := facts.domains.get(guest.uuid)) and domain.is_up:
            guest = rules.running(guest, template)
        if (own := guest.runner_on(me.node)) and own.boot == me.boot:
            own = replace(own, ends_after=template.ends_after, is_watched=template.is_watched)
            if not own.is_watched:  # Without the service, only this shows the others that the host has not restarted.
                own = replace(own, incarnation=template.incarnation)
            guest = rules.with_runner(guest, own)
            if guest.attempts and own.is_up and self._lasted(facts, "up", guest.uuid, own.since) >= STABLE_S:
                guest = replace(guest, attempts=())
        if domain and domain.autostart and guest.home == me.node:
            guest = replace(guest, autostart=True)
        if guest.home == me.node and guest.uuid in facts.definitions:  # GUEST-4
            if facts.definitions[guest.uuid].xml != guest.definition.xml:
                guest = replace(guest, captured_at=0)  # REPL-4
            guest = replace(guest, definition=facts.definitions[guest.uuid])
            is_seen = (domain and domain.is_up) or not guest.definition.was_running
            if is_seen and guest != old:
                guest = replace(guest, recorded_at=facts.time_of_day)
        return guest

    def _with_others(self, facts: Facts, guest: Guest) -> Guest:
        """Removes other hosts from a guest's record: each host whose QEMU has ended, and a host that has reserved the
        start and has not acted."""
        for runner in guest.runners_beside(facts.me.node):
            if host := facts.others.get(runner.node):
                guest = rules.with_reported_images(guest, runner, host)
            if end := self._end_of(facts, guest, runner):
                guest = rules.ended(guest, runner, end, facts.label, host)
        if guest.starter not in (0, facts.me.node):  # `rules.admitted` refuses a late start by a removed starter.
            lasted = self._lasted(facts, "starter", guest.uuid, guest.version)
            if lasted >= STARTER_S or guest.starter not in self._members:
                guest = replace(guest, starter=0)
        return guest

    def _end_of(self, facts: Facts, guest: Guest, runner: Runner) -> End | None:
        """Returns how the QEMU on another host has ended, or None if it may still run (GUEST-1)."""
        if (host := facts.others.get(runner.node)) and (end := rules.reported_end(guest, runner, host)):
            return end
        is_off = facts.off.get(runner.node, 0) >= runner.incarnation
        return End.LOST if is_off or 0 < runner.ends_after <= self._absence(facts, runner.node) else None

    def _is_running(self, hosts: Mapping[int, Host], runner: Runner) -> bool:
        if runner.node in hosts and runner.node in self._members:
            return runner.is_up and hosts[runner.node].boot == runner.boot
        return runner.is_up and self._members.get(runner.node) == runner.incarnation

    def _place(
        self, facts: Facts, hosts: Mapping[int, Host], placement: Placement, guests: Mapping[str, Guest]
    ) -> tuple[list[Guest], dict[str, str], bool]:
        """Chooses hosts for the guests that should run and do not. Returns the new records of those that this host
        starts now, the reason why each waiting guest waits, and whether any start is pending."""
        due = [guest for guest in guests.values() if guest.wanted is Wanted.ON]
        due = [guest for guest in due if not any(self._is_running(hosts, each) for each in guest.runners)]
        starts: list[Guest] = []
        waits: dict[str, str] = {}
        first: Guest | None = None  # Of the guests whose start is pending, this one has the highest priority.
        is_pausing = False
        for guest in sorted(due, key=lambda guest: (-guest.priority, guest.name)):
            able = [] if guest.runners or guest.starter else placement.hosts_for(guest)
            if cause := self._cause_of_wait(facts, placement, guest, able):
                waits[guest.uuid] = cause
                if not guest.runners:
                    continue
            if able:
                placement.add(guest, able[0])
            pause = PAUSE_S[min(len(guest.attempts), len(PAUSE_S) - 1)]
            if able and pause and self._lasted(facts, "pause", guest.uuid, guest.attempts) < pause:
                waits[guest.uuid] = f"it was started {len(guest.attempts)} times, and is tried again after {pause} s"
                is_pausing = True
                continue
            if able and first is not None and first.priority > guest.priority:  # GUEST-5
                waits[guest.uuid] = f"the guest {first.name} has a higher priority, and starts first"
                continue
            if self._lasted(facts, "due", guest.uuid) < ORDER_S and first is None:
                first = guest
            if able and self._lasted(facts, "able", guest.uuid, guest.attempts) >= ORDER_S:
                waits[guest.uuid] = UNSTARTED.format(facts.label(able[0]), ORDER_S)
            if facts.me.node in able:
                turn = TURN_S * able.index(facts.me.node)
                has_turn = self._lasted(facts, "turn", guest.uuid, guest.attempts) >= turn
                has_turn = has_turn and not self._awaits_former_host(facts, hosts, guest)
                if has_turn and len(starts) + len(facts.starting) < STARTS_MAX and guest.uuid not in facts.starting:
                    starts.append(_reserved(facts, guest))
        return starts, waits, first is not None or is_pausing

    def _awaits_former_host(self, facts: Facts, hosts: Mapping[int, Host], guest: Guest) -> bool:
        """Returns whether the former host of a guest has joined, and its service may be just starting like this one.
        After a boot of all hosts, the first service would otherwise take every guest."""
        former = guest.returns_to or guest.home
        is_ready = former in hosts and hosts[former].has_records
        return former in self._members and not is_ready and self._began is not None and facts.now < self._began + TURN_S

    def _cause_of_wait(self, facts: Facts, placement: Placement, guest: Guest, able: list[int]) -> str:
        for runner in guest.runners:
            host = facts.label(runner.node)
            if runner.node not in self._members and runner.ends_after:
                left = runner.ends_after - self._absence(facts, runner.node)
                return f"it may still run on {host}, which is not known to be off and has {left:.0f} s more to halt it"
            if runner.node not in self._members:
                return f"it may still run on {host}, which has no watchdog and is not known to be off"
            if runner.is_up:
                return f"it may still run on {host}, whose service corral-guests has not reported"
            if self._lasted(facts, "launch", guest.uuid, runner.since) >= ORDER_S:
                return f"its QEMU has been starting on {host} for more than {ORDER_S} s; see the log of libvirt there"
        if guest.runners or guest.starter:
            return ""
        if guest.restoring:
            return guest.restoring.text
        if guest.obstacle and not (guest.restarts_at_home and able):
            return f"its protection is suspended, because {guest.obstacle}"
        if not facts.is_current:
            return "the cluster has no quorum, or has not fenced a failed node yet"
        return "" if able else placement.lack_for(guest, facts.label)


def _is_adopted(facts: Facts, placement: Placement, guest: Guest) -> bool:
    """Returns whether this host should take the definition of a stopped guest that belongs to no host. An earlier
    definition in the local libvirt must be removed first (GUEST-4). No warning keeps a definition from the host to
    which it should return, because it starts nothing there, and the warning may date from that host's maintenance."""
    if guest.wanted is Wanted.ON or guest.runners or guest.restoring or guest.uuid in facts.domains:
        return False
    if guest.returns_to in (homes := placement.homes_for(guest)):
        return guest.returns_to == facts.me.node
    return homes[:1] == [facts.me.node]


def _reserved(facts: Facts, guest: Guest) -> Guest:
    restarts = guest.restarts
    if guest.end:
        restart = Restart(int(facts.time_of_day), guest.home, facts.me.node, guest.reason)
        restarts = (*restarts, restart)[-RESTARTS_KEPT:]
    attempts = (*guest.attempts, facts.me.node)[-ATTEMPTS_KEPT:]
    return replace(guest, starter=facts.me.node, attempts=attempts, restarts=restarts)
