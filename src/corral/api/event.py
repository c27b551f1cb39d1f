"""The contract of the event service: channels on which programs publish, and others subscribe by topic.

Semantics: the Event Service of the SA Forum (filters, four priorities, retention, an explicit notice of lost events),
with numbered events that a subscriber can resume after. docs/python/messages.md explains them for users.
"""

from collections.abc import AsyncIterator
from typing import Annotated, Final, Protocol

import msgspec

from corral.base import limits
from corral.base.time import Seconds

CHANNEL_MAX: Final = limits.CHANNEL_MAX  # bytes in the name of a channel
TOPIC_MAX: Final = limits.TOPIC_MAX  # bytes in a topic or a pattern
DATA_MAX: Final = 1_000_000  # bytes in one event, which is one message of a group with its topic
RETAIN_MAX: Final = 7 * 24 * 3600  # seconds
PRIORITIES: Final = 4  # 0 is delivered first
NORMAL: Final = 2
CLUSTER_CHANNEL: Final = "corral"  # the cluster's own


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """An event of a channel. `id` rises by one with each event of the channel, from a number that depends on the time.
    `at`: seconds since 1970 on the clock of the publisher's node."""

    id: int
    topic: str
    data: bytes
    priority: int  # 0 to 3, 0 first
    node: int  # of the publisher
    pid: int
    at: Annotated[float, msgspec.Meta(ge=0, le=1e11)]


class Lost(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A gap in a subscription. At most `count` events of the channel are missing here, because this subscriber was too
    slow or because the events are not kept any more. Events from before a partition, or before all nodes were down,
    count as one."""

    count: int


class Subscription(Protocol):
    """Iterating over it yields the events, and a `Lost` where events are missing. Raises NotMember when the connection
    to the event service has ended."""

    def __aiter__(self) -> AsyncIterator[Event | Lost]: ...

    async def __anext__(self) -> Event | Lost: ...

    async def aclose(self) -> None: ...


class Channel(Protocol):
    """A channel of events. `corral.testing.event` checks an implementation."""

    async def publish(self, topic: str, data: bytes | str = b"", *, retain: Seconds = 0, priority: int = NORMAL) -> int:
        """Returns the id of the event when its order is fixed. Later subscribers get the event for `retain` seconds. A
        subscriber that is behind gets the events of priority 0 first, the events of priority 3 last. Raises
        OutcomeUnknown when the event may or may not have been published."""

    async def clear(self, id: int) -> None:
        """Later subscribers do not get this event."""

    def subscribe(self, *patterns: str, after: int | None = None) -> Subscription:
        """The events whose topic matches one of `patterns`, in which `*` stands for any characters, `?` for one, and
        `[ab]` for one of the listed characters; without a pattern, all events. A pattern also matches the topic with
        the same text. Begins with the retained events, or with the events after the id `after`."""
