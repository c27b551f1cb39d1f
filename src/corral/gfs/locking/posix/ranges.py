"""Byte ranges with owners, as in fcntl(2): which owner has locked which bytes of a file, shared or exclusively.

Each owner has disjoint spans, in order, each of one type. A range is *set* to a type, or to F_UNLCK, whatever it was
before. Spans are joined and split, so that the result does not depend on the calls that led to it. Both ends belong to
a range.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, NamedTuple, final

F_RDLCK: Final = 0
F_WRLCK: Final = 1
F_UNLCK: Final = 2
OFFSET_MAX: Final = (1 << 63) - 1


class Span(NamedTuple):
    start: int
    end: int
    type: int


@final
class Ranges:
    """The spans of each owner: sorted, disjoint, and joined where neighbours have the same type."""

    __slots__ = ("_owners",)

    def __init__(self) -> None:
        self._owners: dict[int, list[Span]] = {}

    def __bool__(self) -> bool:
        return bool(self._owners)

    def __iter__(self) -> Iterator[Span]:
        for spans in self._owners.values():
            yield from spans

    def owners(self) -> tuple[int, ...]:
        return tuple(self._owners)

    def of(self, owner: int) -> tuple[Span, ...]:
        return tuple(self._owners.get(owner, ()))

    def put(self, owner: int, start: int, end: int, kind: int) -> None:
        """Sets [start, end] of `owner` to `kind`, whatever it was before. F_UNLCK removes the range."""
        spans = self._owners.get(owner)
        if spans is None:
            if kind == F_UNLCK:
                return
            spans = self._owners[owner] = []
        first, behind = _overlapped(spans, start, end)
        # A neighbour that only touches the range is joined to it if its type is the same.
        if first and kind != F_UNLCK and spans[first - 1].end + 1 == start and spans[first - 1].type == kind:
            first -= 1
        if behind < len(spans) and kind != F_UNLCK and spans[behind].start == end + 1 and spans[behind].type == kind:
            behind += 1
        fresh: list[Span] = []
        for span in spans[first:behind]:
            if span.type == kind:
                start, end = min(start, span.start), max(end, span.end)
        for span in spans[first:behind]:
            if span.start < start:
                fresh.append(Span(span.start, start - 1, span.type))
        if kind != F_UNLCK:
            fresh.append(Span(start, end, kind))
        for span in spans[first:behind]:
            if span.end > end:
                fresh.append(Span(end + 1, span.end, span.type))
        spans[first:behind] = fresh
        if not spans:
            del self._owners[owner]

    def restore(self, owner: int, spans: tuple[Span, ...]) -> None:
        """Sets all spans of `owner` to an earlier result of `of`."""
        self._owners.pop(owner, None)
        if spans:
            self._owners[owner] = list(spans)

    def blocker(self, owner: int, start: int, end: int, kind: int) -> tuple[int, Span] | None:
        """The first span that conflicts with a lock of `owner` on [start, end] of type `kind`, and its owner."""
        if kind == F_UNLCK:
            return None
        found = [
            (other, span)
            for other, spans in self._owners.items()
            if other != owner
            for span in _conflicting(spans, start, end, kind)
        ]
        return min(found, key=lambda entry: (entry[1].start, entry[0]), default=None)

    def blockers(self, start: int, end: int, kind: int) -> list[int]:
        """The owners with a span that conflicts with another owner's lock on [start, end] of type `kind`."""
        return [owner for owner, spans in self._owners.items() if _conflicting(spans, start, end, kind)]


def _conflicting(spans: list[Span], start: int, end: int, kind: int) -> list[Span]:
    if spans[0].start > end or start > spans[-1].end:
        return []
    first, behind = _overlapped(spans, start, end)
    return [span for span in spans[first:behind] if F_WRLCK in (kind, span.type)]


def _overlapped(spans: list[Span], start: int, end: int) -> tuple[int, int]:
    """The slice of spans that overlap [start, end]."""
    first = bisect_left(spans, start, key=lambda span: span.end)
    behind = bisect_left(spans, end + 1, lo=first, key=lambda span: span.start)
    return first, behind
