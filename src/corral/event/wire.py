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
    """An event to be published."""

    node: NodeId  # with the next two fields, the permanent identity of the event
    incarnation: Incarnation
    serial: Count
    channel: Channel  # 1 to 64 bytes
    topic: Topic  # 1 to 256 bytes
    data: bytes  # up to 1,000,000 bytes
    priority: Annotated[int, msgspec.Meta(ge=0, lt=PRIORITIES)]  # 0 to 3, 0 first
    # the time during which new subscribers still receive it, up to a week
    retain_ms: Annotated[int, msgspec.Meta(ge=0, le=RETAIN_MAX * 1000)]
    pid: Count  # of the publisher; 0: the corrald itself
    at: Annotated[float, msgspec.Meta(ge=0, le=1e11)]  # seconds since 1970, on the clock of the publisher's node


class Clear(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """New subscribers no longer receive the event `id`."""

    node: NodeId  # with the next two fields, the identity of this item
    incarnation: Incarnation
    serial: Count
    channel: Channel
    id: Count


class Kept(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that a node keeps."""

    id: Count  # rises by one with each event of the channel
    published: Publish  # the event
    retain_ms: Count  # the rest of its retention


class Snapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One channel, or a part of it, for a new member."""

    channel: Channel
    last: Count  # the id of its newest event
    kept: list[Kept]  # oldest first
    more: bool = False  # another Snapshot of the channel follows
    first: Count = 1  # the id with which the present row begins (channel.py)
    before: Count = 0  # the newest id before that row
    alone: bool = False  # the newest event was published without a quorum
    parted: bool = False  # nodes were lost since the row began, and left the others without a quorum
    # the end of the latest retention, in seconds since 1970. When 10,000 channels exist, a new one replaces the one
    # with the lowest value, if that is an hour old.
    used_until: Annotated[float, msgspec.Meta(ge=0, le=2e11)] = 0.0


Ordered = Publish | Clear
CODEC: Final[Codec[Ordered]] = Codec((Publish, Clear))
SNAPSHOT: Final[Codec[Snapshot]] = Codec((Snapshot,))
