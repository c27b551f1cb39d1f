"""One subscriber: the events that match its patterns and that it has not taken yet.

Retained events are read from their channel when the subscriber reaches them, so it can begin with any number of them.
New events wait in a queue. When there is no room for an event, it is read from the channel later if it is retained, and
lost otherwise.

Invariant EVENT-2: a subscriber receives every event that it requested, or one Lost in its place.
"""

from collections import deque
from typing import Final, final

from corral.api.event import PRIORITIES, Lost
from corral.base.time import Instant
from corral.event.backlog import Backlog
from corral.event.retained import Retained, RetainedEvent, RetainedRow
from corral.event.topics import Topics

WAITING: Final = 4096  # events that may wait
WAITING_BYTES: Final = 8 << 20
SEARCHED: Final = 1024  # retained events that one `take()` examines to find a match


@final
class Subscriber:
    """An event matches if its topic matches one of `patterns` (`topics.py`). `after`: the id of the last event that
    it has, until its channel is known here."""

    def __init__(self, patterns: tuple[str, ...], after: int | None) -> None:
        self.after = after
        self.begun = False  # whether it receives the events of its channel
        self.settled = False  # its node has applied all that was ordered before it came, so `after` may be unknown
        self.searched = 0  # retained events that it has looked at
        self._topics: Final = Topics(patterns)
        self._waiting: Final[tuple[deque[RetainedEvent], ...]] = tuple(deque() for _ in range(PRIORITIES))
        self._count = 0
        self._bytes = 0
        self._lost = 0
        self._backlogs = tuple(Backlog(RetainedRow(), 0, 0) for _ in range(PRIORITIES))
        self._begun: Instant = 0  # the backlogs leave out events whose time was over before this

    def begin(self, retained: Retained, now: Instant) -> None:
        """Begins with all events that the channel retains."""
        self._leave_rows()
        self._topics.meet(retained.topics)
        self._begun = now
        self._backlogs = tuple(Backlog(row, row.oldest - 1, row.last) for row in retained.rows)

    def resume(self, retained: Retained, after: int, until: int) -> int:
        """Begins with the retained events after one id, up to another. Returns their number."""
        self._leave_rows()
        self._topics.meet(retained.topics)
        self._backlogs = tuple(Backlog(row, row.place(after), row.place(until)) for row in retained.rows)
        return sum(backlog.events for backlog in self._backlogs)

    def _leave_rows(self) -> None:
        """The places that it has belong to a channel that a partition has removed."""
        self._lost += sum(map(len, self._backlogs))
        for queue in self._waiting:
            for entry in queue:
                entry.place = 0

    def offer(self, entry: RetainedEvent) -> bool:
        """Returns whether the event matches."""
        if not self._topics.select(entry.published.topic):
            return False
        self._waiting[entry.published.priority].append(entry)
        self._count += 1
        self._bytes += entry.size
        while self._count > WAITING or self._bytes > WAITING_BYTES:
            self._drop_one()
        return True

    def lose(self, count: int) -> None:
        self._lost += count

    def _drop_one(self) -> None:
        """Drops the oldest event of the lowest priority."""
        priority = next(priority for priority in reversed(range(PRIORITIES)) if self._waiting[priority])
        entry = self._taken(self._waiting[priority].popleft())
        if entry.place:
            self._backlogs[priority].add(entry)
        else:
            self._lost += 1

    def _taken(self, entry: RetainedEvent) -> RetainedEvent:
        self._count -= 1
        self._bytes -= entry.size
        return entry

    @property
    def searching(self) -> bool:
        """True if `take()` may find an item later, although it has returned None."""
        return any(self._backlogs)

    def position(self, last: int) -> int | None:
        """Returns the id up to which it has taken all its events and losses. `last`: the newest id of the channel.
        None: a loss comes next, or an event that a partition has removed from the channel."""
        following = [backlog.next_id for backlog in self._backlogs if backlog]
        following += [queue[0].id for queue in self._waiting if queue]
        if self._lost or not all(0 < id <= last for id in following):
            return None
        return min(following) - 1 if following else last

    def take(self) -> RetainedEvent | Lost | None:
        """The next item: first a loss, then events by priority, and among these the oldest first."""
        if not self._lost:
            entry = self._next()
            if not self._lost:
                return entry
        lost, self._lost = Lost(self._lost), 0
        return lost

    def _next(self) -> RetainedEvent | None:
        """Returns None also where events are lost, and while the search continues."""
        for backlog, queue in zip(self._backlogs, self._waiting, strict=True):
            if backlog:
                entry = self._search(backlog)
                if entry is not None or backlog or self._lost:
                    return entry
            if queue:
                return self._taken(queue.popleft())
        return None

    def _search(self, backlog: Backlog) -> RetainedEvent | None:
        for _ in range(SEARCHED):
            self.searched += 1
            entry = backlog.take()
            if entry is None:
                self._lost += backlog.skip()
                if self._lost or not backlog:
                    return None
            elif entry.until > self._begun and self._topics.select(entry.published.topic):
                return entry
        return None
