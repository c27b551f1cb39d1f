"""A log whose number of lines is limited per source, for failures that a peer causes, such as a failed handshake.

A host that reaches a port can fail a handshake a thousand times a second, or once a second for months. The first line
about a source is logged at once, the next one after a minute, then after two minutes, four and so on, up to a day.
Suppressed lines are counted in the next one. After a longer silence, or with another sentence, a source starts again
with the shortest interval. Memory is limited.
"""

import logging
from typing import Final, final

from corral.base.time import SECOND, Instant, Nanoseconds

INTERVAL_NS: Final = 60 * SECOND
PAUSE_MAX_NS: Final = 24 * 3600 * SECOND
SOURCES_MAX: Final = 256
LINES_MAX: Final = 20  # per interval, over all sources


@final
class _Source:
    __slots__ = ("held", "logged", "pause", "seen", "sentence")

    def __init__(self, now: Instant) -> None:
        self.sentence = ""  # of the last logged line
        self.logged = now - INTERVAL_NS
        self.seen = now  # the last failure, logged or not
        self.pause: Nanoseconds = INTERVAL_NS  # until the next line may be logged
        self.held = 0


@final
class BoundedLog:
    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._sources: dict[str, _Source] = {}
        self._window: Instant = 0
        self._lines = 0
        self.suppressed = 0

    def warning(self, now: Instant, source: str, sentence: str) -> None:
        if now - self._window >= INTERVAL_NS:
            self._window, self._lines = now, 0
        entry = self._sources.pop(source, None) or _Source(now)
        self._sources[source] = entry
        if now - entry.seen > 2 * INTERVAL_NS or sentence != entry.sentence:
            entry.pause = INTERVAL_NS
        entry.seen = now
        if now - entry.logged < entry.pause or self._lines >= LINES_MAX:
            entry.held += 1
            self.suppressed += 1
        else:
            self._lines += 1
            more = f" ({entry.held} more like it were not shown)" if entry.held else ""
            self._log.warning("%s%s", sentence, more)
            if sentence == entry.sentence:
                entry.pause = min(2 * entry.pause, PAUSE_MAX_NS)
            entry.sentence, entry.logged, entry.held = sentence, now, 0
        if len(self._sources) > SOURCES_MAX:
            del self._sources[next(iter(self._sources))]  # the source whose last failure is the oldest
