"""The record of the fabric, and the requests in series that follow from it."""

import bisect
import dataclasses
from collections import Counter
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple, Self


class Kind(StrEnum):
    READ = "R"
    WRITE = "W"
    FUA = "U"  # a write that is durable when it ends
    FLUSH = "F"
    ZEROING = "Z"
    TCP = "T"
    DATAGRAM = "D"


class Event(NamedTuple):
    """One line of the trace: a request to the LUN, or a packet with a payload."""

    begin: int  # nanoseconds of this machine's monotonic clock
    end: int
    node: int
    kind: Kind
    place: int  # the offset on the LUN
    size: int  # bytes

    @classmethod
    def parse(cls, line: str) -> Self:
        begin, end, node, kind, place, size = line.split()
        return cls(int(begin), int(end), int(node), Kind(kind), int(place), int(size))

    @property
    def is_packet(self) -> bool:
        return self.kind in (Kind.TCP, Kind.DATAGRAM)


@dataclasses.dataclass(frozen=True)
class Fabric:
    """The LUN and the network, by the clocks of the nodes."""

    disk_ms: float = 0.5  # for each request, also a flush
    round_trip_ms: float = 0.1
    mb_per_s: int = 1000  # A zeroing uses this bandwidth as a write does.
    is_volatile: bool = False  # The LUN has a write cache that needs flushes.

    def milliseconds(self, event: Event) -> float:
        return self.round_trip_ms / 2 if event.is_packet else self.disk_ms + event.size / self.mb_per_s / 1000


class Series(NamedTuple):
    """A chain of events, each of which began after the end of the one before."""

    ms: float = 0  # the sum of their latencies, without any time of a processor
    requests: float = 0
    packets: float = 0

    def per(self, operations: int) -> Series:
        return Series(*(value / operations for value in self))


def in_series(events: Iterable[Event], fabric: Fabric) -> Series:
    """Returns the chain with the largest sum of latencies."""
    ordered = sorted(events, key=lambda event: event.end)
    ends = [event.end for event in ordered]
    longest = [Series()]  # among the first 0, 1, 2, ... events
    for index, event in enumerate(ordered):
        ms, requests, packets = longest[bisect.bisect_right(ends, event.begin, hi=index)]
        chain = Series(ms + fabric.milliseconds(event), requests + (not event.is_packet), packets + event.is_packet)
        longest.append(max(longest[-1], chain))
    return longest[-1]


def totals(events: list[Event], operations: int) -> dict[str, float]:
    """Returns the events of each kind and the KiB on the LUN, for one operation."""
    found = Counter(event.kind.name.lower() for event in events)
    kib = sum(event.size for event in events if not event.is_packet) / 1024
    return {name: value / operations for name, value in (*sorted(found.items()), ("kib", kib))}
