"""The promises of a newcomer whose outcome it does not know (FENCE-32).

The others may have accepted such a view while its proposal did not reach this node. A later view without this node has
then fenced it, and a fenced incarnation must not join.
"""

from typing import Final, NamedTuple, final

from corral.base.ids import NO_VIEW, MemberId, NodeId, NodeIncarnation, ViewId
from corral.cman.wire import Status


class _Promises(NamedTuple):
    coordinator: MemberId
    first: ViewId
    last: ViewId


@final
class OpenPromises:
    def __init__(self, me: NodeIncarnation) -> None:
        self._me: Final = me
        self._open: Final[dict[NodeId, _Promises]] = {}  # by coordinator

    @property
    def first(self) -> ViewId:
        """Returns the earliest one, or NO_VIEW."""
        return min((each.first for each in self._open.values()), default=NO_VIEW)

    def promised(self, coordinator: MemberId, view_id: ViewId) -> None:
        earlier = self._open.get(coordinator.node, _Promises(coordinator, view_id, view_id))
        self._open[coordinator.node] = earlier._replace(last=view_id)

    def accepted(self, view_id: ViewId) -> None:
        known = self._open.get(view_id.coordinator)
        if known is not None and known.first == view_id:
            del self._open[view_id.coordinator]

    def status_received(self, peer: MemberId, status: Status) -> None:
        """A coordinator accepts its view before it proposes it. So if it has gone on, and knows this incarnation from
        no view, it has proposed none with it."""
        known = self._open.get(peer.node)
        if known and known.coordinator == peer and status.promised > known.last and status.known < self._me.incarnation:
            del self._open[peer.node]
