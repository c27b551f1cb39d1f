"""The links that this node reports as bad in its heartbeats.

A link is *silent* while its heartbeats or acknowledgements are `shaky_after` late. That is also how a crash looks. So
the link becomes *shaky*, and stays so for `shaky_for`, only when the peer shows that it has run all the time.
A steady delay makes no gap, and heartbeats may pass where TCP does not. So a link is also shaky while the round trip of
a heartbeat or of a message takes `shaky_after`.

A link is *lossy* for `shaky_for` after one missed heartbeat. That is too little for a suspicion. It only decides
between two participants without a session, where otherwise their ids would.
"""

from typing import Final, final

from corral.base.ids import NodeId
from corral.base.time import Instant, Nanoseconds
from corral.cman.timing import Timing


@final
class ShakyLinks:
    """The HeartbeatEngine passes its links to `look` before each heartbeat, and then calls `renew`."""

    def __init__(self, timing: Timing) -> None:
        self.silent: tuple[NodeId, ...] = ()
        self.shaky: tuple[NodeId, ...] = ()
        self.lossy: tuple[NodeId, ...] = ()
        self.narrow: frozenset[NodeId] = frozenset()  # Links that drop large packets are shaky too.
        self._timing: Final = timing
        self._silent: Final[set[NodeId]] = set()
        self._restarted: Final[set[NodeId]] = set()  # These were silent, and their new incarnation has not spoken yet.
        self._shaky_until: Final[dict[NodeId, Instant]] = {}
        self._lossy_until: Final[dict[NodeId, Instant]] = {}

    def session_returned(self, now: Instant, node: NodeId) -> None:
        self._mark(now, node)

    def missed(self, now: Instant, node: NodeId) -> None:
        self._lossy_until[node] = now + self._timing.shaky_for_ns

    def restarted(self, node: NodeId, *, was_paused: bool) -> None:
        if node in self._silent and not was_paused:
            self._restarted.add(node)
        self._silent.discard(node)

    def removed(self, node: NodeId) -> None:
        self._silent.discard(node)
        self._shaky_until.pop(node, None)
        self._lossy_until.pop(node, None)

    def look(self, now: Instant, node: NodeId, *, is_late: bool, was_paused: bool, is_willing: bool) -> None:
        """Takes the state of a link that has worked in the present incarnation of the peer."""
        if node in self._restarted:
            self._restarted.remove(node)
            if not is_willing:  # It is on probation, so it has lived to learn of its exclusion.
                self._mark(now, node)
        if node in self.narrow:
            self._mark(now, node)
        if is_late:
            self._silent.add(node)
        elif node in self._silent:
            self._silent.remove(node)
            if not was_paused:
                self._mark(now, node)

    def measured(self, now: Instant, node: NodeId, round_trip_ns: Nanoseconds) -> None:
        if round_trip_ns >= self._timing.shaky_after_ns:
            self._mark(now, node)

    def renew(self, now: Instant) -> bool:
        """Sets `silent`, `shaky` and `lossy`, and returns whether one of the first two has changed."""
        before = self.silent, self.shaky
        self.silent = tuple(sorted(self._silent))
        self.shaky = tuple(sorted(node for node, until in self._shaky_until.items() if until > now))
        self.lossy = tuple(sorted(node for node, until in self._lossy_until.items() if until > now))
        return before != (self.silent, self.shaky)

    def _mark(self, now: Instant, node: NodeId) -> None:
        self._shaky_until[node] = now + self._timing.shaky_for_ns
