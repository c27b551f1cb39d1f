"""Takes over the channels of another node. Each channel arrives in parts."""

from typing import Final, final

from msgspec.structs import replace

from corral.base.time import Instant
from corral.event.channel import KnownChannel
from corral.event.engine import EventEngine
from corral.event.wire import Kept, Snapshot


@final
class Takeover:
    """A channel appears in the engine when it is complete, so that subscribers begin with all its events."""

    def __init__(self, engine: EventEngine, *, again: bool = False) -> None:
        """Begins to take over the channels of another node. `again` has the same meaning as in `EventEngine.adopt`."""
        self._again: Final = again
        self._engine: Final = engine
        self._names: Final[set[str]] = set()
        self._new: KnownChannel | None = (
            None  # a channel that the engine does not have, with the parts that have arrived
        )
        self._kept: list[Kept] = []  # the events of a channel that the engine has

    def add(self, now: Instant, part: Snapshot) -> None:
        self._names.add(part.channel)
        if part.channel in self._engine.channels:
            self._kept += part.kept
            if not part.more:
                self._engine.restore(now, replace(part, kept=self._kept))
                self._kept = []
            return
        if self._new is None or self._new.name != part.channel:
            self._new = KnownChannel(part.channel)
        self._new.append(now, part)
        if not part.more:
            self._engine.adopt(now, self._new, again=self._again)
            self._new = None

    def end(self) -> None:
        """Call this after the last channel: the other node has no others."""
        self._engine.keep_only(self._names)
