"""The suspect that operators see, and its growing wait before a return (CMAN-28).

For a moment, each node that crashes or returns has the most bad links. So a node is *named* only after it has been the
suspect for `detect`, and stays named for `recover` after that, which bridges the gaps of a link that flaps.

Every member counts for itself, in memory, and sends the remaining wait in its heartbeats to that node. The node then
stays on probation, so all members agree that it cannot be chosen.
"""

from collections.abc import Iterable
from typing import Final, final

from corral.base.ids import NodeId
from corral.base.time import SECOND, Instant, Nanoseconds
from corral.base.view import View
from corral.cman.events import ReturnDelayed, Suspect, SuspectChanged
from corral.cman.timing import Timing

FORGET_NS: Final = 3600 * SECOND


@final
class _Record:
    def __init__(self) -> None:
        self.suspected_at: Instant = 0  # the last time
        self.exclusions = 0
        self.waits_until: Instant = 0


@final
class Returns:
    def __init__(self, timing: Timing) -> None:
        self.named: Suspect | None = None
        self.narrow: frozenset[NodeId] = frozenset()  # The links to these nodes drop large packets.
        self._timing: Final = timing
        self._candidate: NodeId | None = None
        self._candidate_since: Instant = 0
        self._members: frozenset[NodeId] = frozenset()  # of the last quorate view
        self._uncounted: set[NodeId] = set()  # A view has left these out against their will.
        self._records: Final[dict[NodeId, _Record]] = {}

    def installed(self, view: View, left: Iterable[NodeId], willing: Iterable[NodeId]) -> None:
        """`willing` are the linked nodes that want to be members. One that fails to join stops the others too."""
        if view.quorate:
            self._uncounted.update(self._members, willing)
            self._uncounted.difference_update(view.nodes, left)
            self._members = frozenset(view.nodes)

    def look(self, now: Instant, suspect: Suspect | None) -> list[SuspectChanged | ReturnDelayed]:
        """Takes the present suspect, before each heartbeat."""
        before, node = self.named, None if suspect is None else suspect.node
        if node != self._candidate:
            self._candidate, self._candidate_since = node, now
        if suspect is not None and now >= self._candidate_since + self._timing.detect_ns:
            self._name(now, suspect)
        elif before is not None and now >= self._records[before.node].suspected_at + self._timing.recover_ns:
            self.named = None
        delays = [] if self.named is None else self._count(now, self.named.node)
        is_same = (before and before.node) == (self.named and self.named.node)
        return [*delays] if is_same else [SuspectChanged(self.named), *delays]

    def exclusions(self, node: NodeId) -> int:
        return self._records[node].exclusions if node in self._records else 0

    def wait_ns(self, now: Instant, node: NodeId) -> Nanoseconds:
        if self.named is None or self.named.node != node or node in self._members:
            return 0
        least_ns = self._timing.recover_ns if node in self.narrow else 0  # Its join would stop all, and then fail.
        return max(least_ns, self._records[node].waits_until - now)

    def _name(self, now: Instant, suspect: Suspect) -> None:
        self.named, record = suspect, self._records.get(suspect.node)
        if record is None or now >= record.suspected_at + FORGET_NS:
            record = self._records[suspect.node] = _Record()
        record.suspected_at = now

    def _count(self, now: Instant, node: NodeId) -> list[ReturnDelayed]:
        """Counts the exclusion of the suspect if a view has newly left it out, and returns its new wait. `node` is the
        named suspect, because the heartbeats point to no node once that node is fenced."""
        if node not in self._uncounted:
            return []
        self._uncounted.remove(node)
        record = self._records[node]
        record.exclusions += 1
        wait_ns = self._timing.return_ns(record.exclusions)
        record.waits_until = now + wait_ns
        return [ReturnDelayed(node, record.exclusions, wait_ns)]
