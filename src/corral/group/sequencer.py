"""The entries that wait at the sequencer for their numbers.

Nodes that lose the sequencer deliver their entries without a number by the id of the origin (`change.py`). The
sequencer may have numbered and delivered the same entries, so its order must never contradict that order (GROUP-1). It
numbers an entry after one of a higher node only when one of the two nodes has acknowledged the earlier number. Any side
that includes both nodes then has this number.
"""

from collections import deque
from collections.abc import Iterator
from typing import Final, final

from corral.base.ids import NodeId
from corral.group.order import Order
from corral.group.wire import Entry


@final
class Sequencer:
    """The sequencer of one view. The window of each node limits its entries here. They end with the view, because their
    origin still has them."""

    def __init__(self, order: Order) -> None:
        self._order: Final = order
        self._waiting: Final[dict[NodeId, deque[Entry]]] = {}
        self._newest: Final[dict[NodeId, int]] = {}  # the number of the last entry, by origin

    def add(self, entry: Entry) -> bool:
        """Returns False for an entry that does not come after the others of its origin."""
        waiting = self._waiting.get(entry.origin)
        if entry.sequence <= (waiting[-1].sequence if waiting else self._order.last.get(entry.origin, 0)):
            return False
        self._waiting.setdefault(entry.origin, deque()).append(entry)
        return True

    def due(self) -> Iterator[Entry]:
        """The entries that get the next numbers; the caller appends each to the order. While a node waits, all higher
        ones do, because their entries would make it wait again."""
        for node in sorted(self._waiting):
            if not self._may_follow(node):
                return
            yield from self._waiting.pop(node)
            self._newest[node] = self._order.received

    def _may_follow(self, node: NodeId) -> bool:
        acknowledged = self._order.acknowledged
        return all(
            max(acknowledged[node], acknowledged[other]) >= number
            for other, number in self._newest.items()
            if other > node
        )
