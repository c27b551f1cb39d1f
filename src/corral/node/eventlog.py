"""The event log of this node: the lines of its log with their times, for `corral status` and for measuring recoveries.
Its length is bounded."""

from collections.abc import Callable
from typing import Final, NamedTuple, final

from corral.base.limits import SENTENCE_MAX
from corral.base.text import shortened
from corral.base.time import Instant

ENTRIES_MAX: Final = 512


class LogEntry(NamedTuple):
    """`at` is CLOCK_BOOTTIME of this machine, so the times of different processes on one machine can be compared."""

    at: Instant
    kind: str  # link, view, fence, round, active, participant, lease, service
    text: str


@final
class EventLog:
    """`log(kind, text)` writes each entry to the log. `publish(kind, text)`, once set, publishes it as an event on the
    cluster's channel. `explain` adds the names of nodes to a text."""

    def __init__(
        self, now: Callable[[], Instant], log: Callable[[str, str], None], explain: Callable[[str], str] = str
    ) -> None:
        self.publish: Callable[[str, str], None] | None = None
        self._now = now
        self._log = log
        self._explain = explain
        self._entries: list[LogEntry] = []

    def note(self, kind: str, text: str) -> None:
        text = shortened(self._explain(text[: SENTENCE_MAX + 1]), SENTENCE_MAX)
        if len(self._entries) >= ENTRIES_MAX:
            del self._entries[: ENTRIES_MAX // 4]
        self._entries.append(LogEntry(self._now(), kind, text))
        self._log(kind, text)
        if self.publish is not None:
            self.publish(kind, text)

    def since(self, at: Instant) -> list[LogEntry]:
        return [entry for entry in self._entries if entry.at >= at]
