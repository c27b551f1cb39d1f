"""Drops the pages of a file that busy programs keep using, so that another node gets the file all the same.

An invalidation waits for each page that a READ or WRITE has locked, so these requests must be served. But a request
that is served behind the place that the kernel has reached leaves a page, and the whole file has to be invalidated
again. Several threads can make that go on for ever.

A sweep invalidates the file range by range, and holds each new request back until it reaches the range of that request.
The kernel then finds its pages, waits for the reply if they are locked, and drops them. Requests behind the sweep wait
until this node has the file again. A request that comes during the notification of its range is served only if that
notification stalls, and its own range is invalidated again afterwards. A page that the kernel writes back is not held
back: it was there at the beginning, or another request has filled it.

Invariant GFS-30: programs that keep using a file do not keep another node from getting it.
"""

from collections.abc import Awaitable, Callable
from mmap import PAGESIZE
from typing import Any, Final, NamedTuple, final

from corral.base.time import MILLISECOND
from corral.base.world import Timer, World
from corral.gfs.disk.format import BLOCK

PAGE: Final[int] = max(BLOCK, PAGESIZE)  # A request locks whole pages, which have 64 KiB on some processors.
STEPS: Final = 64  # A sweep divides a file into at most so many ranges.
GROWTH: Final = 4  # After a range without a request, the next one is so many times as long.
STEP_MIN: Final = 16 * BLOCK
END: Final = 1 << 62  # the kernel may have pages behind the end of the file
STALL: Final = 5 * MILLISECOND  # after this time a notification may be waiting for a request that is held back
STALLS_MAX: Final = 200  # after so many stalls all requests are served, in case one outside the range is the cause


class Range(NamedTuple):
    first: int
    end: int

    def meets(self, other: Range) -> bool:
        return self.first < other.end and other.first < self.end

    def joined(self, other: Range) -> Range:
        return Range(min(self.first, other.first), max(self.end, other.end))


EVERYWHERE: Final = Range(0, 1 << 65)


@final
class Sweep:
    """Every READ and WRITE through pages that arrives before `end` awaits `admit` first."""

    def __init__(self, world: World, drop: Callable[[int, int], Awaitable[bool]]) -> None:
        """`drop(offset, length)` does what `Notifier.invalidate_inode` does."""
        self._world: Final = world
        self._drop: Final = drop
        self._refilled: list[Range] = []  # the ranges of the requests that may have left pages
        self._held: list[tuple[Range, Any]] = []  # requests with their futures
        self._busy = False  # A request has come or was released during the present range.
        self._timer: Timer | None = None

    async def admit(self, offset: int, size: int) -> None:
        self._busy = True
        admitted = self._world.future()
        self._held.append((pages_of(offset, size), admitted))
        await admitted

    async def run(self, size: int) -> bool:
        """Invalidates the file, until the kernel has no page of a request that was served. Returns False if the kernel
        did not have the inode."""
        step = least = max(STEP_MIN, _rounded_up(size // STEPS))
        at, known = 0, True
        while at < END:
            # A program that is released into a long range could stall its notification again and again.
            ahead = [pages.first for pages, _ in self._held if pages.end > at]
            end = max(at + least, min([at + step, *ahead]))
            end = end if end < size else END
            self._busy = any(first < end for first in ahead)
            known = await self._invalidate(Range(at, end)) and known
            at, step = end, least if self._busy else step * GROWTH
        while self._refilled:
            ranges, self._refilled = _merged(self._refilled), []
            for each in ranges:
                await self._invalidate(each)
        return known

    def end(self) -> None:
        """Ends the sweep. The requests that are still held back continue when the caller next awaits."""
        self._release(EVERYWHERE)

    async def _invalidate(self, pages: Range) -> bool:
        for covered in self._release(pages):
            pages = pages.joined(covered)
        self._watch(pages, 1)
        try:
            return await self._drop(pages.first, pages.end - pages.first)
        finally:
            if self._timer is not None:
                self._timer.cancel()

    def _watch(self, pages: Range, stalls: int) -> None:
        def stalled() -> None:
            self._refilled += self._release(pages if stalls % STALLS_MAX else EVERYWHERE)
            self._watch(pages, stalls + 1)

        self._timer = self._world.call_at(self._world.now() + STALL, stalled)

    def _release(self, within: Range) -> list[Range]:
        """Lets the requests go on that meet this range. Returns their ranges."""
        held, self._held = self._held, []
        released: list[Range] = []
        for pages, admitted in held:
            if not pages.meets(within):
                self._held.append((pages, admitted))
            elif not admitted.done():
                admitted.set_result(None)
                released.append(pages)
        return released


def pages_of(offset: int, size: int) -> Range:
    """Returns the bytes of the pages that a request locks."""
    return Range(offset // PAGE * PAGE, _rounded_up(offset + max(1, size)))


def _rounded_up(size: int) -> int:
    return (size + PAGE - 1) // PAGE * PAGE


def _merged(ranges: list[Range]) -> list[Range]:
    merged: list[Range] = []
    for each in sorted(ranges):
        if merged and each.first <= merged[-1].end:
            merged[-1] = merged[-1].joined(each)
        else:
            merged.append(each)
    return merged
