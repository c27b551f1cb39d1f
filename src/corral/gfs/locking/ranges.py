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

    __slots__ = ("_owners", "count")

    def __init__(self) -> None:
        self.count = 0  # the spans of all owners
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

    def has(self, owner: int) -> bool:
        return owner in self._owners

    def with_owners(self) -> list[tuple[int, Span]]:
        return [(owner, span) for owner, spans in self._owners.items() for span in spans]

    def put(self, owner: int, start: int, end: int, kind: int) -> tuple[list[Span], list[Span]]:
        """Sets [start, end] of `owner` to `kind`, whatever it was before. F_UNLCK removes the range. Returns the spans
        that it has removed, and those that have replaced them."""
        spans = self._owners.get(owner)
        if spans is None:
            if kind == F_UNLCK:
                return [], []
            spans = self._owners[owner] = []
        first, behind, new = _touched(spans, start, end, kind)
        old = spans[first:behind]
        fresh = [] if kind == F_UNLCK else [new]
        if old and old[0].start < new.start:
            fresh.insert(0, Span(old[0].start, new.start - 1, old[0].type))
        if old and old[-1].end > new.end:
            fresh.append(Span(new.end + 1, old[-1].end, old[-1].type))
        spans[first:behind] = fresh
        self.count += len(fresh) - len(old)
        if not spans:
            del self._owners[owner]
        return ([], []) if old == fresh else (old, fresh)

    def gain(self, owner: int, start: int, end: int, kind: int) -> Span | None:
        """Returns the span that `put` would make of this range and its neighbours, or None if `owner` has each byte of
        the range at least as exclusively already."""
        if kind == F_UNLCK:
            return None
        spans = self._owners.get(owner)
        if spans is None:
            return Span(start, end, kind)
        first, behind, new = _touched(spans, start, end, kind)
        reached = start
        for span in spans[first:behind]:
            if span.start <= reached <= span.end and span.type in (kind, F_WRLCK):
                reached = span.end + 1
        return None if reached > end else new

    def splits(self, owner: int, start: int, end: int) -> bool:
        """Returns whether an unlock of this range would leave `owner` more spans than it has."""
        spans = self._owners.get(owner, [])
        first, behind = _overlapped(spans, start, end)
        return behind - first == 1 and spans[first].start < start and spans[first].end > end

    def restore(self, owner: int, spans: tuple[Span, ...]) -> None:
        """Sets all spans of `owner` to an earlier result of `of`."""
        self.count += len(spans) - len(self._owners.pop(owner, ()))
        if spans:
            self._owners[owner] = list(spans)

    def blocker(self, owner: int, start: int, end: int, kind: int) -> tuple[int, Span] | None:
        """The first span that conflicts with a lock of `owner` on [start, end] of type `kind`, and its owner."""
        if kind == F_UNLCK:
            return None
        found: tuple[int, Span] | None = None
        for other, spans in self._owners.items():
            span = None if other == owner else _conflicting(spans, start, end, kind)
            if span is not None and (found is None or (span.start, other) < (found[1].start, found[0])):
                found = other, span
        return found

    def blockers(self, start: int, end: int, kind: int) -> list[int]:
        """The owners with a span that conflicts with another owner's lock on [start, end] of type `kind`."""
        return [owner for owner, spans in self._owners.items() if _conflicting(spans, start, end, kind) is not None]


def _conflicting(spans: list[Span], start: int, end: int, kind: int) -> Span | None:
    if spans[0].start > end or start > spans[-1].end:
        return None
    first, behind = _overlapped(spans, start, end)
    for at in range(first, behind):
        if F_WRLCK in (kind, spans[at].type):
            return spans[at]
    return None


def _touched(spans: list[Span], start: int, end: int, kind: int) -> tuple[int, int, Span]:
    """Returns the slice of spans that a change of [start, end] replaces, and the range after its neighbours of the same
    type have been joined to it."""
    first, behind = _overlapped(spans, start, end)
    if first and spans[first - 1].end + 1 == start and spans[first - 1].type == kind:
        first -= 1
    if behind < len(spans) and spans[behind].start == end + 1 and spans[behind].type == kind:
        behind += 1
    if first < behind and spans[first].type == kind:
        start = min(start, spans[first].start)
    if first < behind and spans[behind - 1].type == kind:
        end = max(end, spans[behind - 1].end)
    return first, behind, Span(start, end, kind)


def _overlapped(spans: list[Span], start: int, end: int) -> tuple[int, int]:
    """The slice of spans that overlap [start, end]."""
    first = bisect_left(spans, start, key=lambda span: span.end)
    behind = bisect_left(spans, end + 1, lo=first, key=lambda span: span.start)
    return first, behind
