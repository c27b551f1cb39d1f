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
    """A request to join a group. It is answered by a Changed with `me`."""

    member: Number  # a number that this connection has not used
    group: Name  # 1 to 64 bytes
    state: bool = False  # it takes part in state transfer
    receive: bool = True  # it wants the messages, not changes of the membership alone


class SendBatches(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=97):
    """Sends messages to groups. Each batch is answered by Confirmed. At most 16 MiB may be unanswered."""

    # each is (member, batch, flags, target, body). The member assigns the number `batch`, and a Confirmed returns it.
    # Flags and target are as in an Entry. The body is a MessagePack array of messages, which corrald does not read.
    batches: list[tuple[Number, int, int, tuple[int, int] | None, Body]]


class LeaveGroup(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=98):
    """Answered by Ended, after all messages of the member."""

    member: Number


class Behind(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=99):
    """The program is too slow for the messages of the member."""

    member: Number
    on: bool  # False: it has caught up


class GiveState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=100):
    """The next part of the snapshot that a SnapshotWanted has requested. At most 2 MiB may be unanswered."""

    member: Number
    receiver: GroupMember  # as in SnapshotWanted
    position: int  # as in SnapshotWanted
    part: Body  # the next bytes of the state
    last: bool  # the state is whole


class TakeState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=101):
    """The member acknowledges parts of the state."""

    member: Number
    donor: GroupMember
    position: int
    taken: int  # bytes that it has taken
    whole: bool  # it has restored the whole state


ToGroups = JoinGroup | SendBatches | LeaveGroup | Behind | GiveState | TakeState
TO_GROUPS: Codec[ToGroups] = Codec((JoinGroup, SendBatches, LeaveGroup, Behind, GiveState, TakeState))


# --- from corrald ----------------------------------------------------------------------------------------------------


class Delivered(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A message that is delivered to a member."""

    member: int  # the receiver
    sender: GroupMember
    position: int
    flags: int  # as in Entry
    quorate: bool  # whether the nodes were a quorum
    private: bool  # for this member alone
    body: bytes  # a MessagePack array of messages; empty if `batch` is not 0
    batch: int = 0  # 0, or the receiver's own number of a batch that it has sent itself


class Changed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A change of a group."""

    member: int
    change: GroupChange  # Only the first one of a member has `members`. Later ones have the difference.
    me: GroupMember | None = None  # the member itself, in its first change


class Confirmed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A batch has been ordered, or refused."""

    member: int
    batch: int  # as in SendBatches
    position: int  # 0: it was not sent, because the nodes of the view are not a quorum
    certain: bool  # False: nodes were lost meanwhile that may or may not have delivered it
    # it needs a quorum, which was lost meanwhile: it may or may not have been delivered, here and elsewhere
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
    """The announcement of a state transfer. At this place of its stream the member needs the state of its group. It
    replaces an earlier transfer that is not complete."""

    member: int
    position: int
    donor: GroupMember  # It sends the state by StatePart. Parts from another member belong to an earlier transfer.


class StateAbsent(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """A notice that no member has the state of the group, so the member begins with its own."""

    member: int
    position: int


class StatePart(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """A part of the state that StateComing has announced."""

    member: int
    donor: GroupMember
    position: int
    part: bytes  # the next bytes of the state
    last: bool  # the state is whole


class StateTaken(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """A notice to the donor about the progress of its receiver."""

    member: int  # the donor
    receiver: GroupMember
    position: int
    taken: int  # bytes that the receiver has taken
    whole: bool  # it has everything, or needs no more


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
