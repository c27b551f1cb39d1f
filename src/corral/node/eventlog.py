"""The event log of this node: its latest events with their times, for `corral cman history` and for measuring
recoveries. Its length is bounded."""

from collections.abc import Callable
from typing import Final, final

import msgspec

from corral.base.causes import Label
from corral.base.limits import NOTICE_MAX, SENTENCE_MAX
from corral.base.text import shortened
from corral.base.time import Instant
from corral.ipc.log import LogEntry, LogEvent, Note

ENTRIES_MAX: Final = 512


@final
class EventLog:
    """The log of the events of this node. `log(kind, text)` writes each entry to the log. `publish(entry)`, once set,
    publishes it as an event on the cluster's channel. `label` names the nodes in the sentences."""

    def __init__(self, now: Callable[[], Instant], log: Callable[[str, str], None], label: Label = str) -> None:
        self.publish: Callable[[LogEntry], None] | None = None
        self._now = now
        self._log = log
        self._label = label
        self._entries: list[LogEntry] = []

    def add(self, event: LogEvent) -> None:
        fields = {
            name: shortened(value, NOTICE_MAX) if isinstance(value, str) else value
            for name, value in msgspec.structs.asdict(event).items()
        }
        text = shortened(event.sentence(self._label), SENTENCE_MAX)
        entry = LogEntry(self._now(), event.kind, text, event.code, {} if isinstance(event, Note) else fields)
        if len(self._entries) >= ENTRIES_MAX:
            del self._entries[: ENTRIES_MAX // 4]
        self._entries.append(entry)
        self._log(entry.kind, text)
        if self.publish is not None:
            self.publish(entry)

    def note(self, kind: str, text: str) -> None:
        self.add(Note(kind, text))

    def since(self, at: Instant) -> list[LogEntry]:
        return [entry for entry in self._entries if entry.at >= at]
