"""The subscribers of one node. Each turn of the event loop sends them a part of what has come for them, because the
same loop serves heartbeats and locks."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, final

from corral.api.event import Event, Lost
from corral.base.world import World
from corral.event.engine import EventEngine
from corral.event.retained import RetainedEvent
from corral.event.subscriber import Subscriber
from corral.ipc import events as wire

AHEAD: Final = 1024  # items that a subscriber may have been sent and not taken
AHEAD_BYTES: Final = 1 << 20
TURN: Final = 2000  # events offered to a subscriber, or sent to one, in one turn of the loop
LOOKED: Final = 4000  # retained events among which one subscriber looks for wanted ones in a turn
ROUND: Final = 512  # events that may come while each subscriber is served once

Tell = Callable[[wire.EventBatch], None]


@final
class ServedSubscription:
    """A subscription that corrald serves. `tell` reaches the program."""

    def __init__(
        self, number: int, channel: str, subscriber: Subscriber, tell: Callable[[wire.EventBatch], None]
    ) -> None:
        self.channel: Final = channel
        self.subscriber: Final = subscriber
        self._number = number
        self._tell = tell
        self._sizes: deque[int] = deque()  # of the items sent and not taken
        self._bytes = 0
        self._position: int | None = None  # that was sent last
        self.unfinished = False  # there is more for it, and room

    @property
    def ahead(self) -> bool:
        """True if the subscription waits to begin, perhaps because another node was faster than this one."""
        return not self.subscriber.begun and self.subscriber.after is not None

    @property
    def full(self) -> bool:
        return len(self._sizes) >= AHEAD or self._bytes >= AHEAD_BYTES

    def taken(self, count: int) -> None:
        for _ in range(min(count, len(self._sizes))):
            self._bytes -= self._sizes.popleft()

    def give(self, engine: EventEngine) -> int:
        """Sends what has come, as far as the program keeps up and one turn allows. Returns the work, in items."""
        items: list[Event | Lost] = []
        subscriber, item = self.subscriber, None
        began = subscriber.searched
        while not self.full and subscriber.searched < began + LOOKED and (item := subscriber.take()) is not None:
            items.append(item if isinstance(item, Lost) else _event(item))
            size = 0 if isinstance(item, Lost) else item.size
            self._sizes.append(size)
            self._bytes += size
        position = engine.position(self.channel, subscriber)
        if items or position not in (None, self._position):
            self._position = position
            self._tell(wire.EventBatch(self._number, items, position))
        self.unfinished = not self.full and (item is not None or subscriber.searching)
        return len(items) + (subscriber.searched - began) // 4


@final
class Subscribers:
    """The subscribers on this node. `run` serves them for as long as the service lives."""

    def __init__(self, world: World, engine: EventEngine) -> None:
        self._world = world
        self._engine = engine
        self._subscriptions: dict[Subscriber, ServedSubscription] = {}
        self._come = asyncio.Event()
        self._served = asyncio.Event()  # a round has ended
        self._offered = 0  # in this turn
        self._events = 0  # since the last round began

    def subscribe(self, message: wire.Subscribe, tell: Tell) -> ServedSubscription:
        subscriber = self._engine.subscribe(self._world.now(), message.channel, tuple(message.patterns), message.after)
        subscription = ServedSubscription(message.subscription, message.channel, subscriber, tell)
        self._subscriptions[subscriber] = subscription
        self._engine.fed[subscriber] = None  # it gets its position, also in a channel without events
        self._come.set()
        return subscription

    def begin(self, subscription: ServedSubscription) -> None:
        """A subscription that was ahead gets what there is. Does nothing if it has ended."""
        self._engine.begin(self._world.now(), subscription.channel, subscription.subscriber)
        self.wake()

    def wake(self) -> None:
        self._come.set()

    def unsubscribe(self, subscription: ServedSubscription) -> None:
        del self._subscriptions[subscription.subscriber]
        self._engine.unsubscribe(subscription.channel, subscription.subscriber)

    def taken(self, subscription: ServedSubscription, count: int) -> None:
        """The program has room for more."""
        subscription.taken(count)
        self._engine.fed[subscription.subscriber] = None
        self._come.set()

    def offered(self, channel: str) -> None:
        """The engine has applied an event of this channel."""
        self._offered += 1 + self._engine.subscribers(channel)
        self._events += 1
        self._come.set()

    @property
    def busy(self) -> bool:
        return self._offered > TURN or self._events > ROUND

    async def wait_turn(self) -> None:
        """Lets other tasks run, and waits for the end of a round if too many events have come. While `busy`, the next
        event waits, and so do publishers in the end."""
        self._offered = 0
        if self._events > ROUND:
            self._served.clear()
            await self._served.wait()
        else:
            await asyncio.sleep(0)

    async def run(self) -> None:
        while True:
            self._events = 0
            self._served.set()
            if not self._engine.fed:
                self._come.clear()
                await self._come.wait()
            await self._round()
            await asyncio.sleep(0)

    async def _round(self) -> None:
        """Serves every subscriber for which something has come."""
        fed, sent = self._engine.fed, 0
        for subscriber in list(fed):
            if subscriber not in fed:
                continue  # it has ended in the meantime
            del fed[subscriber]
            subscription = self._subscriptions[subscriber]
            sent += 1 + subscription.give(self._engine)
            if subscription.unfinished:
                fed[subscriber] = None
            if sent > TURN:
                sent = 0
                await asyncio.sleep(0)


def _event(entry: RetainedEvent) -> Event:
    published = entry.published
    return Event(
        entry.id, published.topic, published.data, published.priority, published.node, published.pid, published.at
    )
