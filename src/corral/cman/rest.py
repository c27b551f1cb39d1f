"""Decides how long the programs run before a change of the quorum record may stop them again.

Each change stops all services. Without a rest, changes that follow each other would add up to one long pause.
"""

from typing import Final, final

from corral.base.ids import NO_VIEW, ViewId
from corral.base.time import FOREVER, SECOND, Instant
from corral.cman.events import Active
from corral.cman.timing import Timing

REST_MAX: Final = SECOND


@final
class Rest:
    """The services run twice as long as they were stopped, but at most for REST_MAX. A recovery that does not finish
    delays a change only for `recover`, because that change may be its remedy. `ends` is the end of the rest."""

    def __init__(self, timing: Timing) -> None:
        self.ends: Instant = 0
        self._timing: Final = timing
        self._stopped_at: Instant = FOREVER  # FOREVER while the services run
        self._recovering = NO_VIEW

    def stopped(self, now: Instant) -> None:
        self._stopped_at = min(self._stopped_at, now)
        self._recovering = NO_VIEW

    def active(self, now: Instant, event: Active) -> None:
        if event.services:
            self._recovering = event.id
            self.ends = now + self._timing.recover_ns
        else:
            self._stopped_at = FOREVER
            self.ends = now

    def recovered(self, now: Instant, view: ViewId) -> None:
        if view == self._recovering:
            self.ends = now + max(0, min(2 * (now - self._stopped_at), REST_MAX))
            self._stopped_at = FOREVER
            self._recovering = NO_VIEW
