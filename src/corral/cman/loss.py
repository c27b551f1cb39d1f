"""Counts lost heartbeats, and decides whether a link loses packets (docs/internals/design/comm.md, Bad links).

That decision is only for operators. The membership does not use it.

Each heartbeat has the next counter of its sender, so a gap is a lost packet. A sender that is stalled leaves no gap,
because its counter waits too. These gaps are no loss:

  - one that a late heartbeat fills;
  - one before the first heartbeat of a session, because the counter also advances without a session;
  - one just after a stall of this node, whose socket may have overflowed;
  - one of more than GAP_MAX heartbeats, which is an outage.
"""

from typing import Final, NamedTuple, final

from corral.base.ids import NodeId
from corral.base.packets import GAP_MAX, LOST, PASS, SILENCE_NS, UNKNOWN, Packets
from corral.base.time import SECOND, Instant, Nanoseconds

LOOK_NS: Final = 5 * SECOND  # between two calls of `take`, and of `add`
MISSING_MAX: Final = 1024  # More counters of one peer are not remembered between two looks.

# The loss is computed over this time, or over a longer one that has this many packets.
WINDOW_NS: Final = 120 * SECOND
WINDOW_PACKETS: Final = 200
# A warning begins at this loss, if so many looks have found some, of which the first and the last are so far apart.
BEGIN_LOSS: Final = 0.02
BEGIN_LOOKS: Final = 4
BEGIN_NS: Final = 30 * SECOND
END_LOSS: Final = 0.0025  # It ends below this loss in the newer half of the window.


@final
class _Sender:
    __slots__ = ("arrived", "missing", "newest", "overdue")

    def __init__(self) -> None:
        self.newest = 0  # 0: The session has brought no heartbeat yet.
        self.arrived = 0
        self.missing: set[int] = set()  # the counters that were skipped since the last look
        self.overdue: set[int] = set()  # and those of the look before


@final
class HeartbeatGaps:
    """The heartbeat engine reports to this object, and the watcher of the links calls `take` every LOOK_NS."""

    def __init__(self) -> None:
        self._senders: Final[dict[NodeId, _Sender]] = {}
        self._excused_until: Instant = 0

    def session_begun(self, node: NodeId) -> None:
        self._senders.setdefault(node, _Sender()).newest = 0

    def stalled(self, now: Instant, heartbeat_ns: Nanoseconds) -> None:
        """This node runs again. It first reads what its socket has kept, and finds a gap with the next heartbeat."""
        self._excused_until = now + 2 * heartbeat_ns

    def arrived(self, now: Instant, node: NodeId, counter: int) -> bool:
        """Returns whether heartbeats are missing just before this one."""
        sender = self._senders[node]
        gap = counter - sender.newest - 1
        if gap < 0:
            if counter in sender.missing or counter in sender.overdue:
                sender.missing.discard(counter)
                sender.overdue.discard(counter)
                sender.arrived += 1
            return False
        counts = sender.newest > 0 and gap <= GAP_MAX and now >= self._excused_until
        if counts:
            sender.arrived += 1
            if gap and len(sender.missing) < MISSING_MAX:
                sender.missing.update(range(sender.newest + 1, counter))
        sender.newest = counter
        return counts and gap > 0

    def take(self, node: NodeId) -> Packets:
        """Returns the heartbeats since the last call. One is lost if it has been missing since before that call."""
        sender = self._senders.get(node)
        if sender is None:
            return Packets(0, 0)
        found = Packets(sender.arrived, len(sender.overdue))
        sender.arrived, sender.missing, sender.overdue = 0, set(), sender.missing
        return found


class _Look(NamedTuple):
    at: Instant
    sent: int
    lost: int


@final
class LossWatch:
    """Judges one link to one node. `state` is PASS, LOST or UNKNOWN."""

    def __init__(self) -> None:
        self.state: str = UNKNOWN
        self._looks: list[_Look] = []  # Each has a packet, so the window limits their number.
        self._ended_at: Instant = 0  # Earlier losses cause no new warning.

    @property
    def loss(self) -> float | None:
        """The lost part of the packets in the window, or None without any."""
        return _loss(self._looks) if self._looks else None

    def add(self, now: Instant, packets: Packets) -> None:
        if not packets.arrived and not packets.lost:
            if self._looks and now - self._looks[-1].at >= SILENCE_NS:
                self.state, self._looks = UNKNOWN, []
            return
        self._looks.append(_Look(now, packets.arrived + packets.lost, packets.lost))
        self._looks = self._newest(now - WINDOW_NS, WINDOW_PACKETS)
        if self.state == LOST:
            if _loss(self._newest(now - WINDOW_NS // 2, WINDOW_PACKETS // 2)) < END_LOSS:
                self.state, self._ended_at = PASS, now
        elif self._is_lossy([look for look in self._looks if look.at > self._ended_at]):
            self.state = LOST
        elif sum(look.sent for look in self._looks) >= WINDOW_PACKETS // 2 and _loss(self._looks) < BEGIN_LOSS:
            self.state = PASS

    def _newest(self, after: Instant, packets: int) -> list[_Look]:
        """Returns the looks after that time, and as many earlier ones as are needed for that number of packets."""
        first = len(self._looks)
        while first and (packets > 0 or self._looks[first - 1].at > after):
            first -= 1
            packets -= self._looks[first].sent
        return self._looks[first:]

    def _is_lossy(self, looks: list[_Look]) -> bool:
        times = [look.at for look in looks if look.lost]
        return len(times) >= BEGIN_LOOKS and times[-1] - times[0] >= BEGIN_NS and _loss(looks) >= BEGIN_LOSS


def _loss(looks: list[_Look]) -> float:
    return sum(look.lost for look in looks) / sum(look.sent for look in looks)
