"""The retained events of a channel: by id, and in one row for each priority.

A row numbers its events, and the place of an event whose retention has ended stays empty. So a subscriber needs to know
only the last place that it has read, and the events that it can no longer receive are counted.
"""

import heapq
from bisect import bisect_right
from collections import Counter, deque
from typing import Final, final

from corral.api.event import PRIORITIES
from corral.base.time import Instant
from corral.event.wire import Publish

EXPIRED_MAX: Final = 256  # events whose retention is ended in one call; the next calls end the others

Name = tuple[int, int, int]  # node, incarnation, serial: identifies an event permanently


@final
class RetainedEvent:
    """An event that a channel keeps. `until`: the end of its retention; 0: it has ended. `place`: its place in the row
    of its priority, if it was retained."""

    __slots__ = ("id", "place", "published", "until")

    def __init__(self, id: int, published: Publish, until: Instant) -> None:
        self.id: Final = id
        self.published: Final = published
        self.until = until
        self.place = 0

    @property
    def name(self) -> Name:
        return self.published.node, self.published.incarnation, self.published.serial

    @property
    def size(self) -> int:
        return len(self.published.data) + 256


@final
class RetainedRow:
    """The retained events of one priority. `entries`: by place. `ids`: the ids of all events from the oldest entry to
    the newest, whose place is `last`."""

    __slots__ = ("entries", "ids", "last")

    def __init__(self) -> None:
        self.entries: Final[dict[int, RetainedEvent]] = {}
        self.ids: deque[int] = deque()
        self.last = 0

    @property
    def oldest(self) -> int:
        return self.last - len(self.ids) + 1

    def add(self, entry: RetainedEvent) -> None:
        self.last += 1
        entry.place = self.last
        self.entries[entry.place] = entry
        self.ids.append(entry.id)

    def end(self, entry: RetainedEvent) -> None:
        del self.entries[entry.place]
        while self.ids and self.oldest not in self.entries:
            self.ids.popleft()

    def place(self, id: int) -> int:
        """The place of the newest event up to this id."""
        return self.oldest - 1 + bisect_right(self.ids, id)

    def ended(self, read: int, until: int) -> int:
        """The number of events that have ended after the place `read`, up to `until`."""
        if len(self.entries) == len(self.ids):
            return 0
        if read < self.oldest and until == self.last:
            return len(self.ids) - len(self.entries)
        return sum(place not in self.entries for place in range(max(read + 1, self.oldest), until + 1))

    def forget_after(self, id: int) -> None:
        """Other events will receive the ids above the given id, because the events that had them have ended."""
        self.ids = deque(min(other, id) for other in self.ids)


@final
class Retained:
    __slots__ = ("_expiry", "bytes", "entries", "rows", "topics")

    def __init__(self) -> None:
        self.entries: Final[dict[int, RetainedEvent]] = {}  # by id, oldest first
        self.rows: Final = tuple(RetainedRow() for _ in range(PRIORITIES))
        self.topics: Final[Counter[str]] = Counter()  # of the entries
        self.bytes = 0
        # A heap of ends and ids, including events whose retention was ended early.
        self._expiry: Final[list[tuple[Instant, int]]] = []

    def __contains__(self, entry: RetainedEvent) -> bool:
        return self.entries.get(entry.id) is entry

    def add(self, entry: RetainedEvent) -> None:
        self.entries[entry.id] = entry
        self.topics[entry.published.topic] += 1
        self.bytes += entry.size
        self.rows[entry.published.priority].add(entry)
        heapq.heappush(self._expiry, (entry.until, entry.id))

    def end(self, id: int) -> None:
        entry = self.entries.pop(id, None)
        if entry is None:
            return
        entry.until = 0
        self.topics[entry.published.topic] -= 1
        if not self.topics[entry.published.topic]:
            del self.topics[entry.published.topic]
        self.bytes -= entry.size
        self.rows[entry.published.priority].end(entry)
        if len(self._expiry) > 2 * len(self.entries) + EXPIRED_MAX:
            self._expiry[:] = [(entry.until, entry.id) for entry in self.entries.values()]
            heapq.heapify(self._expiry)

    def count(self, after: int, until: int) -> int:
        """Retained events with an id above `after`, up to `until`."""
        places = [(row, row.place(after), row.place(until)) for row in self.rows]
        return sum(max(0, end - read) - row.ended(read, end) for row, read, end in places)

    def end_oldest(self) -> None:
        self.end(min(row.ids[0] for row in self.rows if row.ids))

    def expire(self, now: Instant) -> None:
        for _ in range(EXPIRED_MAX):
            if not self._expiry or self._expiry[0][0] > now:
                return
            until, id = heapq.heappop(self._expiry)
            entry = self.entries.get(id)
            if entry is not None and entry.until == until:  # otherwise a partition has given the id to another event
                self.end(id)

    def present(self, now: Instant) -> list[RetainedEvent]:
        """Retained events whose time is not over, oldest first."""
        return [entry for entry in self.entries.values() if entry.until > now]
