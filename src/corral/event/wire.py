"""The messages that the event services of corralds order in their own group (docs/internals/format/events.md).
Tags and fields are only ever appended."""

from typing import Annotated, Final

import msgspec

from corral.api.event import CHANNEL_MAX, PRIORITIES, RETAIN_MAX, TOPIC_MAX
from corral.base.ids import Incarnation, NodeId
from corral.wire.codec import Codec

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 53))]
Channel = Annotated[str, msgspec.Meta(min_length=1, max_length=CHANNEL_MAX)]
Topic = Annotated[str, msgspec.Meta(min_length=1, max_length=TOPIC_MAX)]


class Publish(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """An event to be published. `node`, `incarnation` and `serial` identify the event permanently. `retain_ms`: the
    time during which new subscribers still receive it."""

    node: NodeId
    incarnation: Incarnation
    serial: Count
    channel: Channel
    topic: Topic
    data: bytes
    priority: Annotated[int, msgspec.Meta(ge=0, lt=PRIORITIES)]
    retain_ms: Annotated[int, msgspec.Meta(ge=0, le=RETAIN_MAX * 1000)]
    pid: Count
    at: Annotated[float, msgspec.Meta(ge=0, le=1e11)]


class Clear(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """New subscribers no longer receive the event `id`. `node`, `incarnation` and `serial` identify this item."""

    node: NodeId
    incarnation: Incarnation
    serial: Count
    channel: Channel
    id: Count


class Kept(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that a node keeps. `retain_ms`: the rest of its retention."""

    id: Count
    published: Publish
    retain_ms: Count


class Snapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The data of one channel for a new member.
    `last`: the id of its newest event. `more`: another Snapshot of this channel follows. `first`, `before`,
    `alone`, `parted`, `used_until`: see channel.py."""

    channel: Channel
    last: Count
    kept: list[Kept]
    more: bool = False
    first: Count = 1
    before: Count = 0
    alone: bool = False
    parted: bool = False
    used_until: Annotated[float, msgspec.Meta(ge=0, le=2e11)] = 0.0


Ordered = Publish | Clear
CODEC: Final[Codec[Ordered]] = Codec((Publish, Clear))
SNAPSHOT: Final[Codec[Snapshot]] = Codec((Snapshot,))
