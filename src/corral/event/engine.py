"""The event service of one corrald: the channels, and the subscribers of this node.

All corralds apply the same publications in the same order, so each has the same channels. Invariants: EVENT-1 in
`channel.py`, EVENT-2 in `subscriber.py`.
"""

from heapq import heapify, heappop, heappush, heapreplace
from typing import Final, final

from corral.base.time import Instant
from corral.event.channel import Frozen, KnownChannel
from corral.event.retained import RetainedEvent
from corral.event.subscriber import Subscriber
from corral.event.wire import Ordered, Publish, Snapshot

CHANNELS_MAX: Final = 10_000
IDLE_S: Final = 3600  # a channel without events for so long gives way to a new one, when there are CHANNELS_MAX
POSITION_EVERY: Final = 256  # events after which a subscriber that wants none of them gets its new position
KEPT_BYTES: Final = 512 << 20  # of all channels; above this limit a new event replaces older ones of its channel


@final
class EventEngine:
    """The channels and subscribers of one node. `fed`: the subscribers with new items; the caller removes them."""

    def __init__(self) -> None:
        self.channels: Final[dict[str, KnownChannel]] = {}
        self.fed: Final[dict[Subscriber, None]] = {}
        self._subscribers: Final[dict[str, dict[Subscriber, None]]] = {}
        self._kept = 0  # bytes, of all channels
        # Channels with kept events. The one that has had no event for the longest time comes first.
        self._full: Final[dict[KnownChannel, None]] = {}
        self._side = 1  # the lowest of the nodes that are together
        # A heap of (used_until, name) for all channels; a time may have risen since. Empty until it is needed.
        self._by_use: Final[list[tuple[float, str]]] = []

    def nodes_changed(self, lowest: int, *, parted: bool) -> None:
        """Records a change of the nodes. It must be called in the order of the events. `parted`: nodes were lost, and
        the remaining ones have no quorum."""
        self._side = lowest
        if parted:
            self.separated()

    def separated(self) -> None:
        for channel in self.channels.values():
            channel.parted = True

    def apply(self, now: Instant, ordered: Ordered, *, alone: bool = False) -> RetainedEvent | None:
        """Applies the next item of the order. `alone`: the nodes have no quorum.
        Returns the published event, or None when the channel could not be created."""
        channel = self.channels.get(ordered.channel)
        if not isinstance(ordered, Publish):
            if channel is not None:
                self._kept -= channel.size
                channel.retained.end(ordered.id)
                self._kept += channel.size
            return None
        subscribers = self._subscribers.get(ordered.channel, {})
        if channel is None:
            if len(self.channels) >= CHANNELS_MAX and not self._remove_idle(ordered.at):
                return None
            channel = self.channels[ordered.channel] = KnownChannel(ordered.channel)
            if self._by_use:
                heappush(self._by_use, (channel.used_until, channel.name))
            for subscriber in subscribers:
                if subscriber.after is None:
                    self._begin(now, channel, subscriber)
        self._kept -= channel.size
        entry = channel.publish(now, ordered, alone=alone, side=self._side)
        self._bound(now, channel)
        for subscriber in subscribers:
            if not subscriber.begun:
                self._look(now, channel, subscriber)
            elif subscriber.offer(entry) or not entry.id % POSITION_EVERY:
                self.fed[subscriber] = None
        return entry

    def _bound(self, now: Instant, channel: KnownChannel) -> None:
        """Adds the bytes of this channel to the total, within the limit. The channels that have had no event for the
        longest time give up theirs first."""
        self._full.pop(channel, None)
        while self._full and self._kept + channel.size > KEPT_BYTES:
            idle = next(iter(self._full))
            self._kept -= idle.size
            idle.retained.expire(now)
            idle.trim(max(0, KEPT_BYTES - self._kept - channel.size))
            self._kept += idle.size
            if not idle.size:
                del self._full[idle]
        channel.trim(max(0, KEPT_BYTES - self._kept))
        self._kept += channel.size
        if channel.size:
            self._full[channel] = None

    def subscribe(self, now: Instant, name: str, patterns: tuple[str, ...], after: int | None) -> Subscriber:
        """Adds a subscriber to a channel. `after`: the id of the last event that the subscriber has; None: it begins
        with the retained events. If this node does not know that id, call `begin` when it has applied all that was
        ordered up to now."""
        subscriber = Subscriber(patterns, after)
        self._subscribers.setdefault(name, {})[subscriber] = None
        channel = self.channels.get(name)
        if channel is not None:
            self._look(now, channel, subscriber)
        return subscriber

    def begin(self, now: Instant, name: str, subscriber: Subscriber) -> None:
        """Does nothing if it has begun or has ended. If there is no such channel yet, it begins with that."""
        subscriber.settled = True
        channel = self.channels.get(name)
        if channel is not None and subscriber in self._subscribers.get(name, ()):
            self._look(now, channel, subscriber)

    def _look(self, now: Instant, channel: KnownChannel, subscriber: Subscriber) -> None:
        """Lets a subscriber begin, unless it names an event that this node may still receive."""
        after = subscriber.after
        if not subscriber.begun and (after is None or after <= channel.last or subscriber.settled):
            self._begin(now, channel, subscriber)

    def _begin(self, now: Instant, channel: KnownChannel, subscriber: Subscriber) -> None:
        after, subscriber.after = subscriber.after, None
        subscriber.begun = True
        if after is None:
            subscriber.begin(channel.retained, now)
        else:
            unknown = after > channel.last  # nodes without a quorum published it, or all were down since then
            after = 0 if unknown else after
            recent = channel.recent(after)
            until = recent[0].id - 1 if recent else channel.last
            kept = subscriber.resume(channel.retained, after, until)
            if after < channel.first - 1:
                kept = channel.retained.count(channel.first - 1, until)
            subscriber.lose(channel.missing(after, kept, recent) + unknown)
            for entry in recent:
                subscriber.offer(entry)
        self.fed[subscriber] = None

    def unsubscribe(self, name: str, subscriber: Subscriber) -> None:
        self.fed.pop(subscriber, None)
        subscribers = self._subscribers[name]
        del subscribers[subscriber]
        if not subscribers:
            del self._subscribers[name]

    def last(self, name: str) -> int:
        """Returns the id of the newest event of a channel; 0 if it has none."""
        channel = self.channels.get(name)
        return 0 if channel is None else channel.last

    def position(self, name: str, subscriber: Subscriber) -> int | None:
        """Returns the id after which the subscriber can resume without a gap; None if that is not known now."""
        return subscriber.position(self.last(name)) if subscriber.after is None else None

    def subscribers(self, name: str) -> int:
        return len(self._subscribers.get(name, ()))

    # --- snapshots for new members -----------------------------------------------------------------------------------

    def freeze(self, now: Instant) -> list[Frozen]:
        return [self.channels[name].freeze(now) for name in sorted(self.channels)]

    def adopt(self, now: Instant, channel: KnownChannel, *, again: bool = False) -> None:
        """Adds a channel of another node that was not known here. `again`: this node has taken part before, so its
        subscribers may have missed what was published in the meantime."""
        self.channels[channel.name] = channel
        self._by_use.clear()
        self._bound(now, channel)
        for subscriber in self._subscribers.get(channel.name, ()):
            if again and subscriber.after is None and not subscriber.begun:
                subscriber.lose(channel.missing(0, channel.retained.count(channel.first - 1, channel.last), []))
            self._look(now, channel, subscriber)

    def restore(self, now: Instant, snapshot: Snapshot) -> None:
        """Makes the channel the same as on the other side, after a partition. Events that only this side published are
        removed from it."""
        channel = self.channels[snapshot.channel]
        subscribers = self._subscribers.get(snapshot.channel, {})
        self._kept -= channel.size
        self._by_use.clear()
        changed = channel.restore(now, snapshot)
        if changed is None:
            self._full.pop(channel, None)
            for subscriber in subscribers:
                if subscriber.begun:
                    subscriber.lose(1)  # of the other side; their number is unknown
                    subscriber.begun = False
            other = KnownChannel(snapshot.channel)
            other.append(now, snapshot)
            self.adopt(now, other)
            return
        news, missing = changed
        self._bound(now, channel)
        for subscriber in subscribers:
            if not subscriber.begun:
                self._look(now, channel, subscriber)
                continue
            subscriber.lose(missing)
            for entry in news:
                subscriber.offer(entry)
            self.fed[subscriber] = None

    def keep_only(self, names: set[str]) -> None:
        """Removes all channels except these, which the other side has."""
        self._by_use.clear()
        for name in self.channels.keys() - names:
            self._remove(name)

    def _remove_idle(self, at: float) -> bool:
        """Every node removes the same channel, because this depends only on what was published."""
        heap = self._by_use
        if not heap:
            heap.extend((channel.used_until, name) for name, channel in self.channels.items())
            heapify(heap)
        while (used_until := self.channels[name := heap[0][1]].used_until) != heap[0][0]:
            heapreplace(heap, (used_until, name))
        if used_until + IDLE_S > at:
            return False
        heappop(heap)
        self._remove(name)
        return True

    def _remove(self, name: str) -> None:
        channel = self.channels.pop(name)
        self._full.pop(channel, None)
        self._kept -= channel.size
        for subscriber in self._subscribers.get(name, ()):
            subscriber.begun = False
