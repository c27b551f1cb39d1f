"""Inputs and outputs of the group engine. Messages between engines are in `wire.py`.

In:  ViewInstalled, Join, Send, Leave, StateReceived, Slow; PeerUp, PeerDown (api.comm); Received (a peer's message)
Out: ViewBegun, Deliver, Change, Moved, Confirm, MemberEnded, SnapshotDue, StateExpected, StateMissing
"""

from typing import Final, NamedTuple

from corral.api.group import Departure, GroupChange, GroupMember
from corral.base.ids import MemberId, ViewId
from corral.base.view import QuorumRecord

RECIPES: Final = ("dict:", "jobs:")  # The names of the groups of replicated recipes begin with these.

# --- in ------------------------------------------------------------------------------------------------------------


class ViewInstalled(NamedTuple):
    """cman has installed a view. `members`: the corralds in it that run the group service, sorted by node."""

    view: ViewId
    members: tuple[MemberId, ...]
    record: QuorumRecord
    quorate: bool


class Join(NamedTuple):
    """A local process joins `group` as the member `number`. `state`: it takes part in state transfer."""

    number: int
    group: str
    pid: int
    state: bool = False


class Send(NamedTuple):
    """One batch of a local member; `batch` is a number that the member assigns.
    `flags`: SAFE, QUORUM. `target`: node and number of the only receiver."""

    number: int
    batch: int
    body: bytes
    flags: int = 0
    target: tuple[int, int] | None = None


class Leave(NamedTuple):
    """The member leaves after all its messages. `reason`: one of api.group.REASONS."""

    number: int
    reason: str


class StateReceived(NamedTuple):
    """The local member `number` has restored the state that its group had at `position`."""

    number: int
    position: int


class Slow(NamedTuple):
    """The local member `number` does not read fast enough, or (`slow` False) has caught up."""

    number: int
    slow: bool


# --- out -----------------------------------------------------------------------------------------------------------


class ViewBegun(NamedTuple):
    """Entries are ordered in this view from now on. `quorate`: its nodes are a quorum."""

    view: ViewId
    quorate: bool


class Deliver(NamedTuple):
    """A batch for the local members `receivers`. `batch`: its sender's number for it if the sender is at this node."""

    receivers: tuple[int, ...]
    sender: GroupMember
    position: int
    flags: int
    quorate: bool
    private: bool
    body: bytes
    batch: int = 0


class Change(NamedTuple):
    """The membership of a group changes for the local members `receivers`. `newcomer` is the receiver that has just
    joined and needs `change.members`; the others know the members from earlier changes."""

    receivers: tuple[int, ...]
    newcomer: int | None
    change: GroupChange


class Moved(NamedTuple):
    """The membership of the group of a recipe changes, whether or not it has a member at this node."""

    group: str
    joined: tuple[GroupMember, ...]
    left: tuple[Departure, ...]


class Confirm(NamedTuple):
    """A batch of the local member `number` has been ordered at `position`; `certain` as in api.group.Sent. Position 0:
    it was not sent, because the nodes of the view are not a quorum. `unknown`: it needs a quorum, and this node has
    lost its quorum before it knew that a quorum has delivered the batch."""

    number: int
    batch: int
    position: int
    certain: bool
    unknown: bool = False


class MemberEnded(NamedTuple):
    """The local member `number` is no longer in its group: nothing more is delivered to it."""

    number: int
    reason: str


class SnapshotDue(NamedTuple):
    """The local member `donor` takes a snapshot of its state at this place of the stream, and sends it to
    `receiver`."""

    donor: GroupMember
    receiver: GroupMember
    position: int


class StateExpected(NamedTuple):
    """The local member `number` needs the state of the group at this place of the stream. `donor` is sending a snapshot
    that it took here, which replaces an earlier one that has not arrived. The position alone would not identify the
    snapshot, because views that a partition has separated use the same positions."""

    number: int
    position: int
    donor: GroupMember


class StateMissing(NamedTuple):
    """The state of the group is missing at all members, so the local member `number` begins with its own."""

    number: int
    position: int
