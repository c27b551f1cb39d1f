"""Finds the recoveries in the event log of a node, with the time of each step.

A recovery begins when a view loses a node, or a round begins without a participant that failed alone. It ends when no
round has begun for SETTLED_MS after the last one finished: later rounds belong to something else, such as a new mount.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any, Final, final

from corral.api.cman import FILESYSTEM_PREFIX
from corral.ipc import log

ENTRIES_MAX: Final = 2000  # of the log; corrald keeps 512
SHOWN_MAX: Final = 8
SETTLED_MS: Final = 1000

Entry = tuple[int, log.LogEvent]  # with Unix milliseconds


@final
class Recovery:
    """One recovery on the timeline. `steps`: milliseconds after the beginning, by name, in the order of the names."""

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

    def read(self, at: int, event: log.LogEvent) -> None:
        if self._running is not None and self._running.is_over(at):
            self._running = None
        recovery = self._running
        match event:
            case log.NodeStarted():
                if recovery is not None:
                    recovery.lost = True
                self._members, self._down, self._running = set(), {}, None
            case log.LinkGained(node):
                self._down.pop(node, None)
            case log.LinkLost(node):
                self._down.setdefault(node, at)
            case log.NewMembers(nodes=nodes):
                self._view(at, set(nodes))
            case log.FencingDone(node) if recovery is not None and node in recovery.nodes:
                recovery.failed = True
                recovery.reach("fenced", at)
            case log.ViewActivated() if recovery is not None:
                recovery.active = True
                recovery.reach("leases over", at)
            case log.RoundBegun():
                self._round(at, event)
            case log.RoundFinished(group) if recovery is not None and group in recovery.running:
                recovery.running.discard(group)
                recovery.reach("journals replayed" if group.startswith(FILESYSTEM_PREFIX) else "locks recovered", at)

    def _begin(self, at: int) -> Recovery:
        recovery = self._running = Recovery(at)
        self.found.append(recovery)
        return recovery

    def _view(self, at: int, present: set[int]) -> None:
        lost = self._members - present
        self._members = present
        recovery = self._running
        if recovery is None and lost:
            recovery = self._begin(min([at, *(self._down[node] for node in lost if node in self._down)]))
        if recovery is not None:
            recovery.nodes |= lost
            recovery.failed |= not lost.isdisjoint(self._down)  # a node that leaves keeps its links until then
            recovery.restart(at)

    def _round(self, at: int, begun: log.RoundBegun) -> None:
        recovery = self._running
        if recovery is None:
            if not begun.failed:
                return
            recovery = self._begin(at)
            recovery.active = True
        recovery.running.add(begun.group)
        recovery.last = at
        recovery.failed |= bool(begun.failed)
        if not recovery.nodes:
            recovery.members.update(map(str, begun.failed))
