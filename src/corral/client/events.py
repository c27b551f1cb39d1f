"""Event channels for programs.

channel = await cluster.channel("orders")
await channel.publish("orders.new", b"42", retain=60)
async for event in channel.subscribe("orders.*"): ...
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Final, final
from weakref import WeakValueDictionary, finalize

from corral.api.event import (
    CHANNEL_MAX,
    DATA_MAX,
    NORMAL,
    PRIORITIES,
    RETAIN_MAX,
    TOPIC_MAX,
    Event,
    Lost,
)
from corral.base.errors import ClusterError, Disconnected, NotMember, OutcomeUnknown, OutOfRange
from corral.base.time import Seconds
from corral.client.groups.group import Connect
from corral.event.topics import pattern_for
from corral.ipc import events as wire
from corral.ipc.end import SocketEnd
from corral.ipc.limits import ID_MAX, check_number, check_text

TAKEN: Final = 128  # items that a program takes before corrald is notified


@final
class Channels:
    """The channels of one program, over one connection. The next use after its end makes a new one."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._end: SocketEnd[wire.FromEvents, wire.ToEvents] | None = None
        self._opening = asyncio.Lock()
        self._next = 0
        self._requests: dict[int, asyncio.Future[Any]] = {}
        # A program need not close a subscription that it does not use any more (`break` in a loop does not).
        self._subscriptions: WeakValueDictionary[int, Subscription] = WeakValueDictionary()
        self._open: set[int] = set()  # the numbers of the subscriptions that the service has
        self.awaited: set[Subscription] = set()  # a task waits for an event, and may have the only reference

    async def channel(self, name: str) -> "Channel":
        check_text("the name of a channel", name, CHANNEL_MAX)
        await self.open()
        return Channel(self, name)

    async def open(self) -> None:
        async with self._opening:
            if self._end is None:
                end = SocketEnd("the event service", wire.FROM_EVENTS, wire.TO_EVENTS, self._handle, self._ended)
                end.attach(await self._connect(end))
                self._end = end

    async def ask(self, make: Any) -> Any:
        """Sends `make(request)` and returns the value of its Done."""
        await self.open()
        self._next += 1
        done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._requests[self._next] = done
        self.transmit(make(self._next))
        return await done

    def subscribe(
        self, channel: str, patterns: tuple[str, ...], after: int | None, exact: bool = False
    ) -> "Subscription":
        self._next += 1
        request = wire.Subscribe(self._next, channel, list(map(pattern_for, patterns) if exact else patterns), after)
        subscription = Subscription(self, request, frozenset(patterns) if exact else None)
        finalize(subscription, _dropped, asyncio.get_running_loop(), self, self._next).atexit = False
        if self._end is not None:
            self.begin(subscription)
        return subscription

    def begin(self, subscription: "Subscription") -> None:
        request = subscription.request
        self.transmit(request)
        self._open.add(request.subscription)
        self._subscriptions[request.subscription] = subscription
        subscription.begun = True

    def forget(self, number: int) -> None:
        if number in self._open:
            self._open.discard(number)
            self.transmit(wire.Unsubscribe(number))

    def transmit(self, message: wire.ToEvents) -> None:
        if self._end is None:
            raise NotMember("the connection to the event service is closed; connect again")
        self._end.send(message)

    def close(self, reason: str = "") -> None:
        if self._end is not None:
            self._end.close(reason)

    def disown(self, reason: str) -> None:
        if self._end is not None:
            self._end.disown(reason)

    def _handle(self, message: wire.FromEvents) -> None:
        if isinstance(message, wire.EventBatch):
            subscription = self._subscriptions.get(message.subscription)
            if subscription is not None:
                subscription.add(message.items)
        elif isinstance(message, wire.Refused):
            self.close(message.reason)
        elif (done := self._requests.pop(message.request, None)) is not None and not done.done():
            if message.error:
                done.set_exception((OutcomeUnknown if message.unknown else ClusterError)(message.error))
            else:
                done.set_result(message.value)

    def _ended(self, reason: str) -> None:
        self._end = None
        requests, self._requests = self._requests, {}
        for done in requests.values():
            if not done.done():
                done.set_exception(Disconnected(f"{reason}; the event may or may not have been published"))
        self._open.clear()
        subscriptions = list(self._subscriptions.values())
        self._subscriptions.clear()
        for subscription in subscriptions:
            subscription.end(reason)


def _dropped(loop: asyncio.AbstractEventLoop, channels: Channels, number: int) -> None:
    """The program has no reference to this subscription any more. May run in any thread."""
    with suppress(RuntimeError):  # the loop is closed, and the connection with it
        loop.call_soon_threadsafe(channels.forget, number)


@final
class Channel:
    """An event channel. Created by `Cluster.channel()`."""

    def __init__(self, channels: Channels, name: str) -> None:
        self.name: Final = name
        self._channels = channels

    async def publish(self, topic: str, data: bytes | str = b"", *, retain: Seconds = 0, priority: int = NORMAL) -> int:
        """Returns the id of the event when its order is fixed. `retain`: the number of seconds during which new
        subscribers still receive it. `priority`: 0 to 3; a subscriber that is behind receives events with priority 0
        first. Raises OutcomeUnknown when the event may or may not have been published."""
        check_text("a topic", topic, TOPIC_MAX)
        data = data.encode() if isinstance(data, str) else bytes(memoryview(data))
        if len(data) > DATA_MAX:
            raise OutOfRange(f"an event has at most {DATA_MAX} bytes, not {len(data)}")
        if not 0 <= retain <= RETAIN_MAX:
            raise OutOfRange(f"an event is retained for 0 to {RETAIN_MAX} seconds, not {retain!r}")
        check_number("the priority of an event", priority, 0, PRIORITIES - 1)
        id: int = await self._channels.ask(
            lambda request: wire.PublishEvent(request, self.name, topic, data, priority, round(retain * 1000))
        )
        return id

    async def clear(self, id: int) -> None:
        """New subscribers no longer receive this event."""
        check_number("the id of an event", id, 1, ID_MAX)
        await self._channels.ask(lambda request: wire.ClearEvent(request, self.name, id))

    def subscribe(self, *patterns: str, after: int | None = None, exact: bool = False) -> "Subscription":
        """Iterate over the result: it has an `Event` for each event whose topic matches one of `patterns` (no pattern:
        all topics). It begins with the retained events, or with those after the id `after`. A `Lost` marks a place
        where events are missing.

        `*` stands for any characters, `?` for one, and `[ab]` for one of the listed characters; `[*]`, `[?]` and `[[]`
        stand for the character itself. A pattern also matches the topic with the same text. Once the subscription has
        met that topic, a pattern without `*` matches no other one. `exact`: the patterns are topics, without any
        wildcards."""
        for pattern in patterns:
            check_text("a pattern", pattern, TOPIC_MAX)
        if len(patterns) > wire.PATTERNS_MAX:
            raise OutOfRange(f"a subscription has at most {wire.PATTERNS_MAX} patterns, not {len(patterns)}")
        if after is not None:
            check_number("the id of an event", after, 0, ID_MAX)
        return self._channels.subscribe(self.name, patterns or ("*",), after, exact and bool(patterns))


@final
class Subscription:
    """A subscription to a channel. `begun`: corrald has the request. If there was no connection, the first `__anext__`
    makes one. `topics`: the only ones that the program wants, because the patterns of the request can match a few
    more."""

    def __init__(self, channels: Channels, request: wire.Subscribe, topics: frozenset[str] | None = None) -> None:
        self._topics = topics
        self.request: Final = request
        self.begun = False
        self._channels = channels
        self._items: deque[Event | Lost] = deque()  # bounded, because corrald sends only a limited number ahead
        self._taken = 0
        self._arrived = asyncio.Event()
        self._ended = ""

    def __aiter__(self) -> AsyncIterator[Event | Lost]:
        return self

    async def __anext__(self) -> Event | Lost:
        """Raises NotMember when the connection has ended."""
        while not self._items:
            if self._ended:
                raise NotMember(f"the subscription has ended: {self._ended}; subscribe again, with after= its last id")
            if not self.begun:
                await self._channels.open()
                self._channels.begin(self)
            self._arrived.clear()
            self._report_taken()
            self._channels.awaited.add(self)
            try:
                await self._arrived.wait()
            finally:
                self._channels.awaited.discard(self)
        self._taken += 1
        if self._taken >= TAKEN:
            self._report_taken()
        return self._items.popleft()

    async def aclose(self) -> None:
        """Ends the subscription. Items that have already arrived can still be taken."""
        self._channels.forget(self.request.subscription)
        self.end("it was closed")

    def add(self, items: list[Event | Lost]) -> None:
        topics = self._topics
        wanted = items if topics is None else [item for item in items if isinstance(item, Lost) or item.topic in topics]
        self._taken += len(items) - len(wanted)
        self._items.extend(wanted)
        self._arrived.set()

    def end(self, reason: str) -> None:
        self._ended = self._ended or reason
        self._arrived.set()

    def _report_taken(self) -> None:
        if self._taken and not self._ended:
            taken, self._taken = self._taken, 0
            self._channels.transmit(wire.TakeEvents(self.request.subscription, taken))
