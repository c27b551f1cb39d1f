"""The parts of the page over the last day, within a limit of memory.

Each part is a series of its values with the time of each change. So a cluster that does nothing costs almost nothing,
however often corrald is asked. `_spans` are the times at which it was asked: outside of them nothing is known, because
this process did not run, or the machine was asleep.

Values are compressed, because the rows of many nodes are alike. The numbers of a *thinned* part change all the time, so
they are stored only as often as a share of the memory permits for a whole day.
"""

import zlib
from bisect import bisect_right
from collections.abc import Collection, Mapping
from typing import Final, final

DAY_S: Final = 24 * 3600.0
LIMIT_BYTES: Final = 16 << 20  # of all stored values, with what Python needs for each
VALUE_BYTES: Final = 128  # what a stored value needs beside its text
PAUSE_S: Final = 20.0  # without an answer for longer, nothing is known about the time between
SPANS_MAX: Final = 1000
THINNED_SHARE: Final = 1 / 4  # of the limit, for each thinned part

Parts = dict[str, bytes]


@final
class Series:
    __slots__ = ("checksum", "key", "times", "values")

    def __init__(self) -> None:
        self.key: object = None  # of the newest value
        self.checksum = -1
        self.times: list[float] = []
        self.values: list[bytes] = []

    def at(self, moment: float) -> bytes | None:
        found = bisect_right(self.times, moment)
        return zlib.decompress(self.values[found - 1]) if found else None

    def forget(self, before: float) -> int:
        """Removes the values that were replaced before that time. Returns their size."""
        number = max(0, bisect_right(self.times, before) - 1)
        size = sum(map(_size, self.values[:number]))
        del self.times[:number], self.values[:number]
        return size


def _size(value: bytes) -> int:
    return len(value) + VALUE_BYTES


@final
class Ring:
    def __init__(self, limit: int = LIMIT_BYTES, length_s: float = DAY_S, thinned: Collection[str] = ()) -> None:
        self._thinned = thinned
        self.size = 0
        self._limit = limit
        self._length = length_s
        self._series: dict[str, Series] = {}
        self._spans: list[tuple[float, float]] = []

    @property
    def spans(self) -> list[tuple[float, float]]:
        """The times about which something is known, in order."""
        return list(self._spans)

    def add(self, now: float, parts: Parts, keys: Mapping[str, object] | None = None) -> None:
        """Stores the parts that have changed. `parts` may lack the others. A part with an entry in `keys` has changed
        only if that entry has, or if it is thinned and its time has come. A clock that was set back by much begins a
        new ring."""
        newest = self._spans[-1][1] if self._spans else now
        if now < newest - PAUSE_S:
            self.size = 0
            self._series.clear()
            self._spans.clear()
        else:
            now = max(now, newest)
        if self._spans and now - self._spans[-1][1] <= PAUSE_S:
            self._spans[-1] = self._spans[-1][0], now
        else:
            self._spans.append((now, now))
        for name, value in parts.items():
            series = self._series.setdefault(name, Series())
            checksum = zlib.crc32(value)
            key = (keys or {}).get(name, value == b"null" if name in self._thinned else checksum)
            due = name in self._thinned and checksum != series.checksum and self._has_room(series, now)
            if key != series.key or due:
                series.key, series.checksum = key, checksum
                series.times.append(now)
                series.values.append(zlib.compress(value))
                self.size += _size(series.values[-1])
        self._forget(now - self._length)
        while self.size > self._limit:
            second = [series.times[1] for series in self._series.values() if len(series.times) > 1]
            if not second:
                break  # only the present values are left
            self._forget(min(second))
        if len(self._spans) > SPANS_MAX:
            self._forget(self._spans[1][0])

    def _has_room(self, series: Series, now: float) -> bool:
        bytes_per_second = THINNED_SHARE * self._limit / self._length
        return not series.times or (now - series.times[-1]) * bytes_per_second >= _size(series.values[-1])

    def _forget(self, before: float) -> None:
        if not self._spans or self._spans[0][0] > before:
            return
        self.size -= sum(series.forget(before) for series in self._series.values())
        self._spans = [(max(begin, before), end) for begin, end in self._spans if end >= before]

    def at(self, moment: float) -> Parts | None:
        """The state at that time; None if it is not known."""
        found = bisect_right(self._spans, (moment, float("inf")))
        if not found or moment > self._spans[found - 1][1]:
            return None
        states = ((name, series.at(moment)) for name, series in self._series.items())
        return {name: value for name, value in states if value is not None}

    def change(self, moment: float, parts: tuple[str, ...], *, later: bool) -> float | None:
        """The nearest change of one of these parts before that time, or after it."""
        found = []
        for times in (self._series[name].times for name in parts if name in self._series):
            place = bisect_right(times, moment) if later else bisect_right(times, moment - 0.001) - 1
            if 0 <= place < len(times):
                found.append(times[place])
        if not found:
            return None
        return min(found) if later else max(found)
