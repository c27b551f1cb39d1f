"""The retained events of one priority that a subscriber has not read yet."""

from typing import Final, final

from corral.event.retained import RetainedEvent, RetainedRow


@final
class Backlog:
    """The events after the place `_read` of the row, up to `_until`."""

    def __init__(self, row: RetainedRow, read: int, until: int) -> None:
        self._row: Final = row
        self._read = read
        self._until = until
        # Events that had ended before the backlog began; the subscriber does not lose them.
        self._before = row.ended(read, until)

    def __len__(self) -> int:
        """The number of places, including the places of events that have ended."""
        return self._until - self._read

    @property
    def events(self) -> int:
        """The number of events with which it began."""
        return len(self) - self._before

    @property
    def next_id(self) -> int:
        """The id of the event at the next place; 0 if the row no longer knows it. There must be a next place."""
        row, entry = self._row, self._row.entries.get(self._read + 1)
        if entry is not None:
            return entry.id
        return row.ids[self._read + 1 - row.oldest] if self._read + 1 >= row.oldest else 0

    def add(self, entry: RetainedEvent) -> None:
        """A newer event, for which the subscriber has no room."""
        if not self:
            self._read, self._before = entry.place - 1, 0
        self._until = entry.place

    def skip(self) -> int:
        """Continues to the next event that is still retained. Returns the number of lost events before it."""
        start, entries = self._read, self._row.entries
        self._read = max(self._read, min(self._until, self._row.oldest - 1))
        while self._read < self._until and self._read + 1 not in entries:
            self._read += 1
        ended = self._read - start
        excused = min(ended, self._before)
        self._before -= excused
        return ended - excused

    def take(self) -> RetainedEvent | None:
        """Returns the next event. None: it has ended, so `skip` comes next, or this was the last one."""
        entry = self._row.entries.get(self._read + 1) if self._read < self._until else None
        if entry is not None:
            self._read += 1
        return entry
