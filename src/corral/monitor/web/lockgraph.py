"""The waits for locks as a graph: each request with the locks that block it, and the circles of deadlocks.

The lock manager is asked for every member's waits, and then follows some of them to their causes. It must not be kept
busy by that, so only the longest waits for each lock are followed, and the others are counted.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, final

from corral.api.dlm import MODE_NAMES, BlockerInfo, Cause, WaitInfo
from corral.api.gfs import FileWait
from corral.monitor.lockwaits import (
    FILESYSTEM,
    LOCKSPACE,
    Ask,
    Member,
    causes_of,
    file_of,
    file_waits,
    kind_of,
    process_of,
    waits_of,
)

EACH_MAX: Final = 4  # waits for one lock that are followed
SHOWN_MAX: Final = 48  # waits in the graph, with those to which the others lead
BLOCKERS_MAX: Final = 8  # locks that block one request
ASKED_MAX: Final = 128  # members of lockspaces that are asked

Key = tuple[str, Any, int]  # a request: lockspace, member, lock
Described = dict[str, Any]


@final
class Starts:
    """When each wait and each lock began. The lock manager reports how long it has lasted, so the difference to the
    present time varies a little with each answer. The first result is kept, because only changes are worth sending."""

    SAME_S: Final = 1.0

    def __init__(self) -> None:
        self._known: dict[Key, float] = {}
        self._seen: dict[Key, float] = {}

    def of(self, key: Key, now: float, lasted_ns: int) -> float | None:
        """Unix seconds; None if it is not known."""
        if lasted_ns < 0:
            return None
        start = round(now - lasted_ns / 1e9, 1)
        before = self._known.get(key, start)
        self._seen[key] = before if abs(before - start) < self.SAME_S else start
        return self._seen[key]

    def forget_others(self) -> None:
        """Those that were not asked for since the last call."""
        self._known, self._seen = self._seen, {}


@final
class LockGraph:
    def __init__(self) -> None:
        self._starts = Starts()

    async def part(self, ask: Ask, node: int, groups: dict[str, list[Member]], now: float) -> Described:
        """`groups`: the service groups in which this node takes part, with their members. `node`: this node."""
        spaces = {group: members for group, members in sorted(groups.items()) if group.startswith(LOCKSPACE)}
        found: list[tuple[str, WaitInfo]] = []
        asked = silent = 0
        for group, members in spaces.items():
            asked += len(members)
            if asked > ASKED_MAX:
                silent += len(members)
                continue
            for member in members:
                waits = await waits_of(ask, group, member)
                silent += waits is None
                found += [(group, wait) for wait in waits or ()]
        causes = await _follow(ask, found)
        circles = _circles(causes)
        shown = sorted(causes, key=lambda key: key not in circles)[:SHOWN_MAX]
        described = [self._describe(key, causes[key], circles, now) for key in shown]
        for group in sorted(groups):
            if group.startswith(FILESYSTEM):
                files = await file_waits(ask, group)
                described += [self._describe_file(node, group, wait, now) for wait in files[:EACH_MAX]]
        self._starts.forget_others()
        hidden = Counter((group, wait.resource) for group, wait in found if _key(group, wait) not in shown)
        return {
            "waits": described,
            "hidden": sum(hidden.values()),
            "more": [_name(*lock) | {"count": count} for lock, count in hidden.most_common(SHOWN_MAX)],
            "silent": silent,
        }

    def _describe(self, key: Key, cause: Cause, circles: dict[Key, int], now: float) -> Described:
        wait = cause.wait
        return {
            **_name(key[0], wait.resource),
            **_program(wait.member.node, wait.program),
            "mode": MODE_NAMES[wait.mode],
            "since": self._starts.of(key, now, wait.waited_ns),
            "circle": circles.get(key, 0),
            "blockers": [
                {
                    **_program(blocker.member.node, blocker.program),
                    "mode": MODE_NAMES[blocker.mode],
                    "queued": blocker.queued,
                    "since": self._starts.of((key[0], blocker.member, blocker.lock), now, blocker.held_ns),
                    "circle": _circle_through(key, blocker, circles),
                }
                for blocker in cause.blockers[:BLOCKERS_MAX]
            ],
            "others": len(cause.blockers[BLOCKERS_MAX:]),
        }

    def _describe_file(self, node: int, group: str, wait: FileWait, now: float) -> Described:
        """The kernel of another node does not report which of its processes has the lock."""
        unknown = {"program": "", "mode": "", "queued": False, "since": None, "circle": 0}
        return {
            "space": group.removeprefix(FILESYSTEM),
            "kind": "a file's record lock (fcntl)",
            "name": str(wait.file),
            "node": node,
            "pid": wait.pid,
            "program": "",
            "mode": "EX" if wait.exclusive else "PR",
            "since": self._starts.of((group, wait.pid, wait.file), now, wait.waited_ns),
            "circle": 0,
            "blockers": [{"node": each, "pid": wait.blocker, **unknown} for each in wait.nodes[:BLOCKERS_MAX]],
            "others": len(wait.nodes[BLOCKERS_MAX:]),
        }


def _key(group: str, wait: WaitInfo) -> Key:
    return group, wait.member, wait.lock


def _name(group: str, resource: bytes) -> Described:
    kind = kind_of(resource)
    name = str(file_of(resource)) if kind else resource.decode(errors="backslashreplace")
    return {"space": group.removeprefix(LOCKSPACE), "kind": kind, "name": name}


def _program(node: int, program: str) -> Described:
    pid, name = process_of(program)
    return {"node": node, "pid": pid, "program": name}


async def _follow(ask: Ask, found: list[tuple[str, WaitInfo]]) -> dict[Key, Cause]:
    """The longest waits, each with its causes behind it."""
    causes: dict[Key, Cause] = {}
    followed: Counter[tuple[str, bytes]] = Counter()
    for group, wait in sorted(found, key=lambda each: -each[1].waited_ns):
        lock = group, wait.resource
        if _key(group, wait) in causes or followed[lock] >= EACH_MAX:
            continue
        if len(causes) >= SHOWN_MAX:
            break
        followed[lock] += 1
        for cause in await causes_of(ask, group, wait):
            causes.setdefault(_key(group, cause.wait), cause)
    return causes


def _next(key: Key, blocker: BlockerInfo) -> Iterator[Key]:
    """The requests for which the owner of this lock waits."""
    return ((key[0], blocker.member, lock) for lock in blocker.waits)


def _circle_through(key: Key, blocker: BlockerInfo, circles: dict[Key, int]) -> int:
    """The number of the circle that this request and the owner of the lock are in; 0 if there is none."""
    number = circles.get(key, 0)
    return number if number and any(circles.get(after) == number for after in _next(key, blocker)) else 0


def _circles(causes: dict[Key, Cause]) -> dict[Key, int]:
    """The requests that wait for each other, with the number of their circle, from 1."""
    after = {key: [n for b in cause.blockers for n in _next(key, b) if n in causes] for key, cause in causes.items()}
    reached = {key: _reached(key, after) for key in after}
    found: dict[Key, int] = {}
    for key in after:
        if key in reached[key] and key not in found:
            number = max(found.values(), default=0) + 1
            found.update({other: number for other in reached[key] if key in reached[other]})
    return found


def _reached(start: Key, after: dict[Key, list[Key]]) -> set[Key]:
    """All requests behind this one; itself only if it is in a circle."""
    found: set[Key] = set()
    waiting = list(after[start])
    while waiting:
        key = waiting.pop()
        if key not in found:
            found.add(key)
            waiting += after[key]
    return found
