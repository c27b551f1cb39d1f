"""Notices a connection that carries nothing although its link answers pings, and keeps the session off that link.

Such a link drops only TCP, or only large packets because two devices disagree about the MTU. Its messages get no
acknowledgement. A stalled peer looks the same, so the session leaves its connection in two steps:

    FLOWING ─no acknowledgement─► TESTING ─the peer accepts a connection on another route─► ANSWERED
            ─still no acknowledgement─► LEAVING ─the next such connection replaces the old one─► FLOWING

  COMM-14 A session leaves a route on which its messages are stuck, if the peer answers on another one. A stalled peer
          moves no session.
"""

from typing import Final, NamedTuple, final

from corral.base.time import FOREVER, SECOND, Instant, Nanoseconds
from corral.comm.contact import Route

HOLD_MIN: Final = 10 * SECOND  # A route is avoided for this long. The time doubles if it fails again.
HOLD_MAX: Final = 160 * SECOND
AVOIDED_MAX: Final = 16  # far more than the routes of a contact
SLOWDOWNS_MAX: Final = 3

FLOWING: Final = 0
TESTING: Final = 1
ANSWERED: Final = 2
LEAVING: Final = 3


class _Hold(NamedTuple):
    until: Instant
    length: Nanoseconds


@final
class Detours:
    """One object serves one peer. The owner calls `look` at `deadline`. `acked` and `sent` are the numbers of the
    session's newest acknowledged and newest sent message."""

    def __init__(self) -> None:
        self.deadline: Instant = FOREVER
        self._interval: Nanoseconds = 0
        self._stage = FLOWING
        self._acked = 0  # at the last look
        self._sent = 0
        self._slowdowns = 0  # Each move that has not helped doubles the interval, because the links may just be slow.
        self._holds: dict[str, _Hold] = {}  # the last one for each address
        self._avoided: list[str] = []  # the addresses whose hold lasts, the newest one last

    @property
    def searching(self) -> bool:
        """Returns whether the session must dial its other routes."""
        return self._stage in (TESTING, LEAVING)

    def watch(self, now: Instant, interval: Nanoseconds, acked: int) -> None:
        """Begins to watch a connection."""
        self._interval = interval
        self._stage = FLOWING
        self._acked = self._sent = acked
        self._plan(now)

    def stop(self) -> None:
        self._stage = FLOWING
        self.deadline = FOREVER

    def _plan(self, now: Instant) -> None:
        """All sessions of a process look at the same instants, so that an idle process wakes rarely."""
        interval = self._interval << self._slowdowns
        self.deadline = (now // interval + 1) * interval

    def look(self, now: Instant, acked: int, sent: int) -> bool:
        """Returns whether `searching` or the order of the routes has changed."""
        before = self.searching, len(self._avoided)
        if acked != self._acked:
            self._stage, self._slowdowns = FLOWING, 0
        elif acked < self._sent and not self.searching:
            self._stage += 1
        self._acked, self._sent = acked, sent
        self._avoided = [address for address in self._avoided if self._holds[address].until > now]
        self._plan(now)
        return before != (self.searching, len(self._avoided))

    def answered(self, now: Instant, acked: int) -> bool:
        """Notes that the peer has accepted a connection on another route. Returns whether the session must take it."""
        if acked != self._acked:
            self._stage = FLOWING
        elif self._stage == TESTING:
            self._stage = ANSWERED
            self.deadline = now + (self._interval << self._slowdowns)
        return self._stage == LEAVING

    def avoid(self, now: Instant, address: str) -> None:
        """Puts the route to that address last for a while."""
        if len(self._holds) >= AVOIDED_MAX:
            self._holds.clear()
            self._avoided.clear()
        last = self._holds.get(address)
        length = HOLD_MIN if last is None or now > last.until + HOLD_MAX else min(2 * last.length, HOLD_MAX)
        self._holds[address] = _Hold(now + length, length)
        self._avoided = [*(each for each in self._avoided if each != address), address]
        self._slowdowns = min(self._slowdowns + 1, SLOWDOWNS_MAX)

    def ordered(self, routes: tuple[Route, ...]) -> tuple[Route, ...]:
        """Returns the routes with the avoided ones last."""
        avoided = self._avoided
        return tuple(sorted(routes, key=lambda route: avoided.index(route.address) if route.address in avoided else -1))
