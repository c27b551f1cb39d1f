"""The waits of all nodes as a graph: each request with the locks that block it, and the cycles of deadlocks.

The lock manager must not be kept busy with the search for holders, so only the longest waits for each lock are
followed, and the others are counted.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, final

from corral.api.dlm import BlockerInfo
from corral.base.ids import MemberId, NodeId
from corral.ipc.waits import process_of
from corral.monitor.activity import SampleNames, mode_of, name_mode
from corral.monitor.explain.facts import FLOCK, RECORD, REQUEST, Wait, WaitFacts
from corral.monitor.sampling import Sample

EACH_MAX: Final = 4  # waits for one lock that are followed
SHOWN_MAX: Final = 48  # waits in the graph, with those to which the others lead
BLOCKERS_MAX: Final = 8  # locks that block one request

Key = tuple[str, MemberId, int]  # `Wait.key`
Described = dict[str, Any]


@final
class Starts:
    """The times at which each wait and each lock began. The lock manager reports how long it has lasted, so the
    difference to the present time varies a little with each answer. The first result is kept, because only changes are
    worth sending."""

    SAME_S: Final = 1.0

    def __init__(self) -> None:
        self._known: dict[object, float] = {}
        self._seen: dict[object, float] = {}

    def of(self, key: object, now: float, lasted_ns: int) -> float | None:
        """Unix seconds; None if it is not known."""
        if lasted_ns < 0:
            return None
        start = round(now - lasted_ns / 1e9, 1)
        before = self._known.get(key, start)
        self._seen[key] = before if abs(before - start) < self.SAME_S else start
        return self._seen[key]

    def forget_others(self) -> None:
        """Forgets the starts that were not asked for since the last call."""
        self._known, self._seen = self._seen, {}


@final
class LockGraph:
    ROUNDS: Final = 2  # of questions: for the holders, and for the names of their programs

    def __init__(self) -> None:
        self._starts = Starts()

    def look_up(self, sample: Sample) -> None:
        """Adds the facts that the graph needs and lacks to `sample.waits.wanted`."""
        facts = sample.waits
        for wait in _chosen(facts.waits(), {}):
            for node, pid, _ in _holders(facts, wait)[:BLOCKERS_MAX]:
                if wait.kind in (FLOCK, RECORD):  # the lock manager knows the names of the others
                    facts.process(node, pid)

    def part(self, sample: Sample, now: float) -> Described:
        facts, names = sample.waits, SampleNames(sample)
        waits = facts.waits()
        cycles = _cycles({wait.key: facts.blockers_of(wait) for wait in waits if facts.is_followed(wait)})
        shown = _chosen(waits, cycles)
        described = [self._describe(facts, names, wait, cycles, now) for wait in shown]
        self._starts.forget_others()
        hidden = Counter((wait.space, names.awaited(wait)) for wait in waits if wait not in shown)
        return {
            "waits": described,
            "hidden": hidden.total(),
            "more": [{"space": s, "name": name, "count": count} for (s, name), count in hidden.most_common(SHOWN_MAX)],
            "notes": sample.notes,
        }

    def _describe(
        self, facts: WaitFacts, names: SampleNames, wait: Wait, cycles: dict[Key, int], now: float
    ) -> Described:
        holders = _holders(facts, wait)
        return {
            "space": wait.space,
            "name": names.awaited(wait),
            "node": wait.node,
            "pid": wait.pid,
            "program": names.waiter(wait),
            "mode": mode_of(wait),
            "since": self._starts.of((wait.key, wait.pid, wait.inode), now, wait.waited_ns),
            "cycle": cycles.get(wait.key, 0),
            "blockers": [
                {
                    "node": node,
                    "pid": pid,
                    "program": names.program(node, pid, lock.program if lock else ""),
                    "mode": name_mode(lock.mode) if lock else "",
                    "queued": bool(lock and lock.queued),
                    "since": lock and self._starts.of((wait.space, lock.member, lock.lock), now, lock.held_ns),
                    "cycle": _cycle_through(wait.key, lock, cycles) if lock else 0,
                }
                for node, pid, lock in holders[:BLOCKERS_MAX]
            ],
            "others": len(holders[BLOCKERS_MAX:]),
        }


def _chosen(waits: list[Wait], cycles: dict[Key, int]) -> list[Wait]:
    """Chooses the waits of deadlocks, and then the longest ones for each lock."""
    taken: Counter[tuple[str, bytes, int]] = Counter()
    chosen = []
    for wait in sorted(waits, key=lambda wait: wait.key not in cycles):
        lock = wait.space, wait.resource, wait.inode
        taken[lock] += 1
        if taken[lock] <= EACH_MAX or wait.key in cycles:
            chosen.append(wait)
    return chosen[:SHOWN_MAX]


def _holders(facts: WaitFacts, wait: Wait) -> list[tuple[NodeId, int, BlockerInfo | None]]:
    """The node and the pid of each process that blocks a wait, and its lock if the lock manager keeps that."""
    if wait.kind == REQUEST:
        return []
    if wait.kind == RECORD:
        record = facts.record_of(wait)
        named = [(holder.node, holder.pid) for holder in record.holders]
        return [(node, pid, None) for node, pid in named or [(node, record.blocker) for node in record.nodes]]

    def pid_of(lock: BlockerInfo) -> int:
        use = facts.flock_of(wait.space, lock.member, lock.lock) if wait.kind == FLOCK else None
        return use.pid if use else process_of(lock.program)[0]

    return [(lock.member.node, pid_of(lock), lock) for lock in facts.blockers_of(wait)]


def _next(key: Key, blocker: BlockerInfo) -> Iterator[Key]:
    """The requests for which the owner of this lock waits."""
    return ((key[0], blocker.member, lock) for lock in blocker.waits)


def _cycle_through(key: Key, blocker: BlockerInfo, cycles: dict[Key, int]) -> int:
    """The number of the cycle that this request and the owner of the lock are in; 0 if there is none."""
    number = cycles.get(key, 0)
    return number if number and any(cycles.get(after) == number for after in _next(key, blocker)) else 0


def _cycles(blockers: dict[Key, list[BlockerInfo]]) -> dict[Key, int]:
    """The requests that wait for each other, with the number of their cycle, from 1."""
    after = {key: [n for b in locks for n in _next(key, b) if n in blockers] for key, locks in blockers.items()}
    reached = {key: _reached(key, after) for key in after}
    found: dict[Key, int] = {}
    for key in after:
        if key in reached[key] and key not in found:
            number = max(found.values(), default=0) + 1
            found.update({other: number for other in reached[key] if key in reached[other]})
    return found


def _reached(start: Key, after: dict[Key, list[Key]]) -> set[Key]:
    """All requests behind this one; itself only if it is in a cycle."""
    found: set[Key] = set()
    waiting = list(after[start])
    while waiting:
        key = waiting.pop()
        if key not in found:
            found.add(key)
            waiting += after[key]
    return found
