"""Finds a link that drops large packets and carries small ones (docs/internals/design/comm.md, Bad links).

In each round, corrald sends a padded probe and then a small one. The peer answers only the small one, with the number
of the last padded probe that it has received, and with the size of its own largest datagram. The padded probes have the
smaller size of the two ends, as the segments of TCP do. Each end tests the direction in which it sends. The answer
also has that result, because a node whose large packets are dropped cannot answer `corral health` itself.

Only an answered round counts, so an outage or a stalled peer changes nothing. Plain loss would have to hit all padded
probes of MISSES answered rounds in a row.
"""

import struct
from typing import Final, final

from corral.base.packets import LOST, PASS, SILENCE_NS, UNKNOWN
from corral.base.time import SECOND, Instant

PROBE: Final = struct.Struct("<Q")  # the number of the round; a padded probe has zeros after it
# This has the round, that of the last padded probe, the largest datagram or 0, and whether `outward` is LOST there.
ANSWER: Final = struct.Struct("<QQI?")
ROUND_NS: Final = 10 * SECOND
HASTY_ROUND_NS: Final = SECOND  # while the state is not known, or may be about to change
MISSES: Final = 12
PASSES: Final = 8  # in a row, which end a warning
PHASES: Final = 32


@final
class SizeProbe:
    """Tests one link to one node. `outward` is PASS, LOST or UNKNOWN, for the way to that node. `size` is that of a
    padded datagram, and 0 while it is not known. Links with different `phase` have their rounds at different times, so
    that no socket overflows."""

    def __init__(self, now: Instant, phase: int) -> None:
        self.outward: str = UNKNOWN
        self.size = 0
        self._phase: Final = phase % PHASES
        self._round = 0
        self._round_at: Instant = now
        self._is_open = False  # The newest round has no answer yet.
        self._is_padded = False  # The newest round has a padded probe.
        self._answered_at: Instant = now
        self._received = 0  # the last padded probe of which the peer has reported
        self._misses = 0
        self._passes = 0
        self._is_lost_inward = False

    @property
    def state(self) -> str:
        """The state of both directions."""
        return LOST if self._is_lost_inward else self.outward

    @property
    def deadline(self) -> Instant:
        doubts = self._passes if self.outward == LOST else self._misses
        interval = HASTY_ROUND_NS if self.size and (doubts or self.outward == UNKNOWN) else ROUND_NS
        return self._round_at + interval - (self._round_at - interval * self._phase // PHASES) % interval

    def begin(self, now: Instant) -> int:
        """Begins a round at `deadline`, and returns its number. It has a padded probe unless `size` is 0."""
        if now - self._answered_at >= SILENCE_NS:
            self._forget()
        self._round += 1
        self._round_at, self._is_open, self._is_padded = now, True, self.size > 0
        return self._round

    def answered(self, now: Instant, number: int, received: int, size: int, is_lost_inward: bool) -> None:
        """Takes an answer of the peer. `size` is the largest datagram of both ends, or 0 if one does not know it."""
        if number != self._round or not self._is_open:
            return
        self._is_open, self._answered_at, self.size = False, now, size
        # The small probe may overtake the padded one, so that of the round before is enough.
        has_passed = received > 0 and (received != self._received or received == number - 1)
        self._received, self._is_lost_inward = received, is_lost_inward
        if not size:
            self._forget()
        elif self._is_padded and has_passed:
            self._misses, self._passes = 0, self._passes + 1
            if self.outward != LOST or self._passes >= PASSES:
                self.outward = PASS
        elif self._is_padded:
            self._misses, self._passes = self._misses + 1, 0
            if self._misses >= MISSES:
                self.outward = LOST

    def _forget(self) -> None:
        self.outward, self._is_lost_inward = UNKNOWN, False
        self.size = self._misses = self._passes = 0
