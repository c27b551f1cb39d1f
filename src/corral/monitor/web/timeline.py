"""Finds the recoveries in the event log of a node, with the time of each step.

A recovery begins when a view loses a node, or a round begins without a participant that failed alone. It ends when no
round has begun for SETTLED_MS after the last one finished: later rounds belong to something else, such as a new mount.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, final

ENTRIES_MAX: Final = 2000  # of the log; corrald keeps 512
SHOWN_MAX: Final = 8
SETTLED_MS: Final = 1000

VIEW: Final = re.compile(r"view \S+ \{([\d,]*)\} (quorate|inquorate)")
LINK: Final = re.compile(r"link to node (\d+)\b.* is (up|down)")
FENCED: Final = re.compile(r"node (\d+)\b.*(?: fenced by | counts as fenced | was fenced | joined again clean)")
ROUND: Final = re.compile(r"(\S+) (recovers|has recovered) \(round \d+\)(?: without (.*))?")

Entry = tuple[int, str, str]  # Unix milliseconds, kind, text


@final
class Recovery:
    """`steps`: milliseconds after the beginning, by name, in the order of the names."""

    STEPS: Final = ("detected", "agreed", "fenced", "leases over", "locks recovered", "journals replayed", "resumed")

    def __init__(self, at: int) -> None:
        self.at = at
        self.last = at  # the newest entry that belongs to it
        self.nodes: set[int] = set()
        self.members: set[str] = set()  # participants that failed alone
        self.running: set[str] = set()  # groups whose round has not finished
        self.failed = False  # otherwise the nodes have left
        self.active = False
        self.lost = False  # corrald of this node ended before the recovery
        self._times: dict[str, int] = {"detected": at}

    def reach(self, step: str, at: int) -> None:
        """The last time counts, because a second failure can make a step begin again."""
        self._times[step] = at
        self.last = at

    def restart(self, at: int) -> None:
        """Another view replaces the one in which this recovery ran."""
        self._times = {step: when for step, when in self._times.items() if step in ("detected", "fenced")}
        self.running.clear()
        self.active = False
        self.reach("agreed", at)

    def is_over(self, at: int) -> bool:
        return self.active and not self.running and at - self.last > SETTLED_MS

    def described(self, now: int) -> dict[str, Any]:
        times = dict(self._times)
        end = "lost" if self.lost else "resumed" if self.is_over(now) else ""
        if end == "resumed":
            times[end] = self.last
        return {
            "at": self.at / 1000,
            "nodes": sorted(self.nodes),
            "members": sorted(self.members),
            "failed": self.failed,
            "end": end,
            "steps": [[step, times[step] - self.at] for step in self.STEPS if step in times],
        }


@final
class Timeline:
    def __init__(self) -> None:
        self._entries: deque[Entry] = deque(maxlen=ENTRIES_MAX)

    def add(self, entries: Iterable[Entry]) -> None:
        self._entries.extend(entries)

    def recoveries(self, now: int) -> list[dict[str, Any]]:
        """The last ones, newest first. `now`: Unix milliseconds."""
        finder = _Finder()
        for entry in self._entries:
            finder.read(*entry)
        return [recovery.described(now) for recovery in finder.found[: -SHOWN_MAX - 1 : -1]]


@final
class _Finder:
    """Reads the log from its beginning, one entry after the other."""

    def __init__(self) -> None:
        self.found: Final[list[Recovery]] = []
        self._running: Recovery | None = None
        self._members: set[int] = set()  # of the last view
        self._down: dict[int, int] = {}  # since when a link is down, by node
        self._readers: Final[dict[str, Callable[[int, str], None]]] = {
            "node": self._node,
            "link": self._link,
            "view": self._view,
            "round": self._round,
            "fence": self._fence,
            "active": self._active,
        }

    def read(self, at: int, kind: str, text: str) -> None:
        if self._running is not None and self._running.is_over(at):
            self._running = None
        reader = self._readers.get(kind)
        if reader is not None:
            reader(at, text)

    def _begin(self, at: int) -> Recovery:
        recovery = self._running = Recovery(at)
        self.found.append(recovery)
        return recovery

    def _node(self, _at: int, text: str) -> None:
        if "is up, incarnation" in text:
            if self._running is not None:
                self._running.lost = True
            self._members, self._down, self._running = set(), {}, None

    def _link(self, at: int, text: str) -> None:
        link = LINK.match(text)
        if link is None:
            return
        if link[2] == "up":
            self._down.pop(int(link[1]), None)
        else:
            self._down.setdefault(int(link[1]), at)

    def _view(self, at: int, text: str) -> None:
        view = VIEW.match(text)
        if view is None:
            return
        present = {int(node) for node in view[1].split(",") if node}
        lost = self._members - present
        self._members = present
        recovery = self._running
        if recovery is None and lost:
            recovery = self._begin(min([at, *(self._down[node] for node in lost if node in self._down)]))
        if recovery is not None:
            recovery.nodes |= lost
            recovery.failed |= not lost.isdisjoint(self._down)  # a node that leaves keeps its links until then
            recovery.restart(at)

    def _round(self, at: int, text: str) -> None:
        change = ROUND.match(text)
        if change is None:
            return
        group, what, without = change[1], change[2], change[3]
        recovery = self._running
        if recovery is None and what == "recovers" and without:
            recovery = self._begin(at)
            recovery.active = recovery.failed = True
        if recovery is None:
            return
        if what == "recovers":
            recovery.running.add(group)
            recovery.last = at
            if without:
                recovery.failed = True
                if not recovery.nodes:
                    recovery.members.update(member.partition(" ")[0] for member in without.split(", "))
        elif group in recovery.running:
            recovery.running.discard(group)
            recovery.reach("journals replayed" if group.startswith("gfs:") else "locks recovered", at)

    def _fence(self, at: int, text: str) -> None:
        fenced = FENCED.search(text)
        if self._running is not None and fenced is not None and int(fenced[1]) in self._running.nodes:
            self._running.failed = True
            self._running.reach("fenced", at)

    def _active(self, at: int, _text: str) -> None:
        if self._running is not None:
            self._running.active = True
            self._running.reach("leases over", at)
