"""The messages on corrald's group socket (docs/internals/format/groups.md).

Whole messages, each one msgspec array with an integer tag. Tags from 96 are sent to corrald, tags from 112 by corrald.
Events of members are items with tags of their own. Tags and fields are only ever appended. Each connection assigns its
own numbers to its members.
"""

from typing import Annotated

import msgspec

from corral.api.group import MESSAGE_MAX, NAME_MAX, GroupChange, GroupMember
from corral.wire.codec import Codec

BATCH_BYTES = MESSAGE_MAX + 64  # the limit for one batch: one message of the largest size, or several messages

Number = Annotated[int, msgspec.Meta(ge=1, le=(1 << 31))]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_MAX)]
Body = Annotated[bytes, msgspec.Meta(max_length=BATCH_BYTES)]


# --- to corrald ------------------------------------------------------------------------------------------------------


class JoinGroup(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=96):
    """A request to join a group. `state`: the member takes part in state transfer. `receive`: it receives messages, not
    only changes."""

    member: Number
    group: Name
    state: bool = False
    receive: bool = True


class SendBatches(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=97):
    """Each entry is (member, batch, flags, target, body). `batch` is a number that the member assigns; a Confirmed
    returns it. `target`: node and number of the only receiver. `body`: a MessagePack array of messages, which corrald
    does not read."""

    batches: list[tuple[Number, int, int, tuple[int, int] | None, Body]]


class LeaveGroup(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=98):
    """Answered by Ended, after all messages of the member."""

    member: Number


class Behind(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=99):
    """The program is too slow for the messages of the member, or (`on` False) has caught up."""

    member: Number
    on: bool


class GiveState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=100):
    """The next part of the snapshot that a SnapshotWanted requested from `member`; it has the same `receiver` and
    `position`."""

    member: Number
    receiver: GroupMember
    position: int
    part: Body
    last: bool


class TakeState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=101):
    """An acknowledgement that `member` has taken that many bytes of the state from `donor`; `whole`: it has restored
    the whole state."""

    member: Number
    donor: GroupMember
    position: int
    taken: int
    whole: bool


ToGroups = JoinGroup | SendBatches | LeaveGroup | Behind | GiveState | TakeState
TO_GROUPS: Codec[ToGroups] = Codec((JoinGroup, SendBatches, LeaveGroup, Behind, GiveState, TakeState))


# --- from corrald ----------------------------------------------------------------------------------------------------


class Delivered(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A message that is delivered to a member. `batch`: 0, or the number of a batch that this member sent; `body` is
    then empty."""

    member: int
    sender: GroupMember
    position: int
    flags: int
    quorate: bool
    private: bool
    body: bytes
    batch: int = 0


class Changed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A change of a group. Only the first Changed of a member has `change.members` and `me`, the member itself. Later
    ones have the difference."""

    member: int
    change: GroupChange
    me: GroupMember | None = None


class Confirmed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A batch has been ordered at `position`. 0: it was not sent, because the nodes of the view are not a quorum.
    `unknown`: the quorum was lost, and the batch may or may not have been delivered."""

    member: int
    batch: int
    position: int
    certain: bool
    unknown: bool = False


class Ended(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The end of a member's stream: no further items follow."""

    member: int
    reason: str


class SnapshotWanted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """A request for a snapshot. At this place of its stream the member must take a snapshot of its state, and send it
    by GiveState."""

    member: int
    receiver: GroupMember
    position: int


class StateComing(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """The announcement of a state transfer. At this place of its stream the member needs the state of its group, which
    `donor` sends by StatePart."""

    member: int
    position: int
    donor: GroupMember


class StateAbsent(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """A notice that no member has the state of the group, so the member begins with its own."""

    member: int
    position: int


class StatePart(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    member: int
    donor: GroupMember
    position: int
    part: bytes
    last: bool


class StateTaken(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """A notice to the donor that its receiver has taken that many bytes; `whole`: all of them, or the receiver needs no
    more."""

    member: int
    receiver: GroupMember
    position: int
    taken: int
    whole: bool


Item = (
    Delivered | Changed | Confirmed | Ended | SnapshotWanted | StateComing | StateAbsent | StatePart | StateTaken
)  # fmt: skip


class Items(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=112):
    """The events of members of this connection, in order."""

    items: list[Item]


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=113):
    """corrald closes the connection after this."""

    reason: str


FromGroups = Items | Refused
FROM_GROUPS: Codec[FromGroups] = Codec((Items, Refused))
