"""The messages on corrald's event socket (docs/internals/format/events.md). Tags and fields are only ever appended."""

from typing import Annotated, Any

import msgspec

from corral.api.event import DATA_MAX, PRIORITIES, RETAIN_MAX, TOPIC_MAX, Event, Lost
from corral.event.wire import Channel, Count, Topic
from corral.wire.codec import Codec

PATTERNS_MAX = 64  # of one subscription

Number = Annotated[int, msgspec.Meta(ge=1, le=(1 << 31))]
Pattern = Annotated[str, msgspec.Meta(min_length=1, max_length=TOPIC_MAX)]


class PublishEvent(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=128):
    """Answered by one Done with the same `request`, whose `value` is the id of the event."""

    request: Number
    channel: Channel
    topic: Topic
    data: Annotated[bytes, msgspec.Meta(max_length=DATA_MAX)]
    priority: Annotated[int, msgspec.Meta(ge=0, lt=PRIORITIES)]
    retain_ms: Annotated[int, msgspec.Meta(ge=0, le=RETAIN_MAX * 1000)]


class ClearEvent(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=129):
    """New subscribers no longer receive the event. Answered by Done, whose `value` is the channel's newest id."""

    request: Number
    channel: Channel
    id: Count


class Subscribe(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=130):
    """Answered by EventBatch for as long as the subscription lasts. `after`: the id of the last event that the
    subscriber has; None: the subscription begins with the retained events."""

    subscription: Number
    channel: Channel
    patterns: Annotated[list[Pattern], msgspec.Meta(min_length=1, max_length=PATTERNS_MAX)]
    after: Count | None = None


class TakeEvents(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=131):
    """The program has taken `count` further items of the subscription."""

    subscription: Number
    count: Count


class Unsubscribe(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=132):
    subscription: Number


ToEvents = PublishEvent | ClearEvent | Subscribe | TakeEvents | Unsubscribe
TO_EVENTS: Codec[ToEvents] = Codec((PublishEvent, ClearEvent, Subscribe, TakeEvents, Unsubscribe))


class Done(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=144):
    """The answer to a request to the event service. `error` is empty if the request succeeded. `unknown`: it may have
    taken effect in spite of the error."""

    request: int
    error: str
    value: Any = None
    unknown: bool = False


class EventBatch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=145):
    """`position`: with this batch, each event of the subscription up to this id has been sent or reported as lost."""

    subscription: int
    items: list[Event | Lost]
    position: Count | None = None


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=146):
    """corrald closes the connection after this."""

    reason: str


FromEvents = Done | EventBatch | Refused
FROM_EVENTS: Codec[FromEvents] = Codec((Done, EventBatch, Refused))
