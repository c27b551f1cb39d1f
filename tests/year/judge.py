"""The model that judges a history. It shares no code with corral.

YEAR-1  A read returns the value of a write that had begun, and that no later confirmed write had replaced.
YEAR-2  No two holders of a lock confirm the same value of its counter.
YEAR-3  A directory never has more than its quota.
YEAR-4  A job whose `put` has returned is taken, and it is not taken again after a `done` that has returned.
YEAR-5  A program gets an error only from a failure of its own node. After that, one sync of each file may fail.
"""

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import accumulate
from math import inf
from typing import NamedTuple

from tests.year.history import ABSENT, LIMIT, TORN, Event

FAILED_SYNC = re.compile("error (?:syncing|opening) '(.*)': Input/output error")


class Write(NamedTuple):
    """A write that is not confirmed ends with its process. It may have taken effect, also in part."""

    value: str
    begun: float
    ended: float
    is_confirmed: bool


class Latest:
    """Finds the latest second time of all pairs whose first time is before a given one."""

    def __init__(self, pairs: Iterable[tuple[float, float]]) -> None:
        ordered = sorted(pairs)
        self._firsts = [first for first, _ in ordered]
        self._latest = [-inf, *accumulate((second for _, second in ordered), max)]

    def before(self, time: float) -> float:
        return self._latest[bisect_left(self._firsts, time)]


class Cell:
    """All writes of one cell."""

    def __init__(self, writes: list[Write]) -> None:
        writes = [Write(ABSENT, 0, 0, True), *writes]
        by_value = defaultdict(list)
        for write in writes:
            by_value[write.value].append((write.begun, write.ended))
        self._ends = {value: Latest(times) for value, times in by_value.items()}
        self._all_ends = Latest((each.begun, each.ended) for each in writes)
        self._unconfirmed_ends = Latest((each.begun, each.ended) for each in writes if not each.is_confirmed)
        self._confirmed_beginnings = Latest((each.ended, each.begun) for each in writes if each.is_confirmed)

    def allows(self, read: Event) -> bool:
        replaced = self._confirmed_beginnings.before(read.since)  # Writes that had ended by then are replaced.
        if read.value == TORN:
            return self._all_ends.before(read.at) >= read.since or self._unconfirmed_ends.before(read.at) >= replaced
        return read.value in self._ends and self._ends[read.value].before(read.at) >= replaced


def writes_of(events: list[Event]) -> dict[str, list[Write]]:
    writes, begun = defaultdict(list), {}
    for event in events:
        if event.kind == "write":
            begun[event.process] = event
        elif event.kind in ("confirmed", "ended"):
            is_confirmed = event.kind == "confirmed"
            if write := begun.pop(event.process if is_confirmed else event.key, None):
                writes[write.key].append(Write(write.value, write.at, event.at, is_confirmed))
    for write in begun.values():
        writes[write.key].append(Write(write.value, write.at, inf, False))
    return writes


def wrong_reads(events: list[Event]) -> Iterator[str]:
    writes = writes_of(events)
    cells, unwritten = {key: Cell(found) for key, found in writes.items()}, Cell([])
    for read in events:
        if read.kind == "read" and not cells.get(read.key, unwritten).allows(read):
            last = [each for each in writes[read.key] if each.begun < read.at][-2:]
            yield f"YEAR-1 {read.process} reads {read.value} in {read.key} at {read.at}; the last writes are {last}"


def double_holders(events: list[Event]) -> Iterator[str]:
    first: dict[tuple[str, str], Event] = {}
    for event in events:
        if event.kind == "counted" and (other := first.setdefault((event.key, event.value), event)) is not event:
            yield f"YEAR-2 {other.process} and {event.process} count to {event.value} in {event.key} at {event.at}"


def exceeded_quotas(events: list[Event]) -> Iterator[str]:
    for event in events:
        if event.kind == "used" and int(event.value) > LIMIT:
            yield f"YEAR-3 {event.process} finds {event.value} bytes in {event.key} at {event.at}"


def wrong_jobs(events: list[Event]) -> Iterator[str]:
    """The last program of a run takes all jobs that are left."""
    taken = {event.key for event in events if event.kind == "taken"}
    done = {event.key: event for event in reversed(events) if event.kind == "done"}
    for event in events:
        if event.kind == "put" and event.key not in taken:
            yield f"YEAR-4 the job {event.key}, which {event.process} has put at {event.at}, is lost"
        if event.kind == "taken" and event.key in done and done[event.key].at < event.since:
            yield f"YEAR-4 {event.process} takes the job {event.key} at {event.at}, after it was done"


def needless_errors(events: list[Event]) -> Iterator[str]:
    """A process is named after its node and program, as in `node2-flock-17`. A trouble names a prefix of that."""
    troubles = [event for event in events if event.kind == "hurt"]
    reported: dict[str, float] = {}  # This is the time at which a sync of each path has failed last.
    for event in (each for each in events if each.kind == "failed"):
        since = event.since
        if found := FAILED_SYNC.search(event.value):  # It may report the loss of an earlier process.
            since, reported[found[1]] = min(since, reported.get(found[1], 0)), event.at
        own = [each for each in troubles if f"{event.key}-".startswith(f"{each.key}-")]
        if not any(each.since <= event.at and since <= each.at for each in own):
            yield f"YEAR-5 {event.key} has failed at {event.at} without a failure of its node: {event.value}"


def violations(events: list[Event]) -> list[str]:
    rules = (wrong_reads, double_holders, exceeded_quotas, wrong_jobs, needless_errors)
    return [found for rule in rules for found in rule(events)]
