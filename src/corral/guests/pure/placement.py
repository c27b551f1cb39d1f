"""Chooses the hosts for guests by their memory, their rules and the findings of the hosts. This is pure code.

GUEST-8  A guest starts only on the hosts that its rule allows. It shares a host with a guest that it should avoid only
         if no other host can run it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Final, final

from corral.guests.pure.records import CANNOT_RECEIVE, CANNOT_START, End, Guest, Host
from corral.guests.pure.rules import Label

WARNING_WEIGHT: Final = 3  # A failed check of a host counts as this number of failed starts there.


@final
class Placement:
    """Chooses hosts for guests. It tracks the free memory and the anti-affinity groups on each available host."""

    def __init__(self, hosts: Iterable[Host], guests: Iterable[Guest]) -> None:
        self._hosts: Final = {host.node: host for host in hosts if host.takes_guests}
        self._room: Final = {node: host.memory for node, host in self._hosts.items()}
        self._groups: Final[Counter[tuple[str, int]]] = Counter()
        self._faults: Final[defaultdict[tuple[int, str], set[str]]] = defaultdict(set)
        for node, host in self._hosts.items():
            for finding in host.findings:
                self._faults[node, finding.kind].update(finding.guests)
        for guest in guests:
            reserved = guest.destination if guest.runners else 0
            for node in self._hosts.keys() & {guest.starter, reserved, *(runner.node for runner in guest.runners)}:
                self.add(guest, node)

    def add(self, guest: Guest, node: int) -> None:
        """Reserves the memory of a guest on a host, and notes its anti-affinity group there for the placement of later
        guests."""
        self._room[node] -= guest.definition.memory
        self._groups[guest.apart, node] += bool(guest.apart)

    def homes_for(self, guest: Guest) -> list[int]:
        """Returns the hosts that could run a guest if they had the memory, the best one first. A host whose check of
        the guest has failed comes last. It is still tried when the others keep failing, because that check may be
        outdated or too strict."""

        def rank(node: int) -> tuple[int, ...]:
            cannot_start = guest.name in self._faults[node, CANNOT_START]
            cannot_receive = bool(guest.runners) and guest.name in self._faults[node, CANNOT_RECEIVE]
            attempts = guest.attempts.count(node)
            failed_starts = (attempts if guest.end is End.FAILED else 0) + WARNING_WEIGHT * cannot_start
            return (
                failed_starts, cannot_receive, self._groups[guest.apart, node], attempts,
                node != guest.returns_to, node != guest.home, -self._room[node], node,
            )  # fmt: skip

        return sorted((node for node in self._hosts if self._suits(guest, node)), key=rank)

    def hosts_for(self, guest: Guest) -> list[int]:
        """Returns the hosts that can run a guest now, the best one first. After a failure, a guest may use the host on
        which it ran even if the memory of that host is overcommitted."""
        restarts_on = guest.home if guest.end else 0
        memory = guest.definition.memory
        return [node for node in self.homes_for(guest) if self._room[node] >= memory or node == restarts_on]

    def _suits(self, guest: Guest, node: int) -> bool:
        host, needs = self._hosts[node], guest.definition
        needs_home = needs.is_saved or guest.restarts_at_home
        has_files = {*needs.datastores} <= {*host.datastores} and (node == guest.home or not needs_home)
        return guest.may_use(node) and has_files

    def lack_for(self, guest: Guest, label: Label) -> str:
        """Returns the reason why `hosts_for` finds no host."""
        needs = guest.definition
        if needs.is_saved:
            return f"its saved memory is on {label(guest.home)}, which cannot take it now"
        if self.homes_for(guest):
            return f"no host with its datastores has {needs.memory >> 20} MiB of memory left"
        if any(map(guest.may_use, self._hosts)):
            return f"no host that takes guests has all of its datastores: {', '.join(needs.datastores)}"
        allowed = f", and it may run only on {', '.join(map(label, guest.hosts))}" if guest.hosts else ""
        return f"no other host takes it now{allowed}"
