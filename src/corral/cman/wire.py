"""Messages of cman, and the records in its log (docs/internals/format/cluster.md).

`HEARTBEATS` travel as datagrams between HeartbeatEngines, `NODE_STATES` over PORT_PRESENCE between PresenceEngines,
`MESSAGES` over PORT_CMAN between MembershipEngines, `RECORDS` go to the log of the MembershipEngine. Tags are
append-only, fields are only appended."""

from typing import Final

import msgspec

from corral.base.ids import NO_VIEW, Incarnation, NodeId, NodeIncarnation, ViewId
from corral.base.view import QuorumRecord, View
from corral.wire.codec import Codec

# Flags of a node, in heartbeats and promises.
WILLING: Final = 1  # wants to be a member
QUIET: Final = 2  # neither votes nor echoes, because an earlier incarnation may have echoed less than L(1 + rho) ago
FORGOTTEN: Final = 4  # has no memory: neither votes nor echoes until a quorate view has given it one
STATEFUL: Final = 8  # participants of an earlier incarnation may still run, so its return never averts a fencing
HANGING: Final = 16  # its state disk does not answer: no member while the other nodes are a quorum
ANSWERS: Final = 32  # only in a NodeState: it answers a Probe, which version 0.1.0 does not know
CHANGES: Final = 64  # knows the fields of the quorum record from `number` on, and the message Request
PATIENT: Final = 128  # lets a coordinator wait up to `rejoin` for late members (Capability.LATE_MEMBERS)
EXPLAINS: Final = 256  # sends and follows the message KeptOut (Capability.KEPT_OUT)

# Reasons in a Nack, the refusal of a Prepare.
PROMISED: Final = 1  # a higher epoch, which the Nack carries
UNWILLING: Final = 2  # leaving or excluded, or the quorum record does not admit a member of the proposal
UNREACHABLE: Final = 3  # this node has no link to another member of the proposal
DISPLACING: Final = 4  # the proposal of a newcomer leaves out a healthy member of a quorate view
OUTDATED: Final = 5  # a later incarnation of the proposer is known
WAIT: Final = 6  # a fence agent works on a node that this proposal would let in

# A peer that sends a higher one is wrong: at a million views a second this takes 36,000 years.
EPOCH_MAX: Final = 1 << 60
EPOCH_JUMP_MAX: Final = 1 << 32  # an epoch cannot rise by this much between two messages of a peer
ATTACHMENT_MAX: Final = 96 << 10  # a proposal carries the attachments of all members in one message


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The periodic message to a peer. `ack`: the newest counter received (for links). `echo`: the same, but only for
    living members of the newest view that the sender has accepted (for the lease). `held_us`: the time from the arrival
    of the counter in `ack` to this heartbeat, with which the receiver knows the round-trip time; 0: not measured."""

    counter: int
    to: Incarnation
    ack: int
    echo: int
    up: tuple[NodeId, ...]
    accepted: ViewId
    installed: ViewId
    flags: int
    held_us: int = 0


HEARTBEATS: Final[Codec[Heartbeat]] = Codec([Heartbeat])


class NodeState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Sent instead of heartbeats when another cluster's membership is below: the links and flags of the sender."""

    up: tuple[NodeId, ...]
    flags: int


class Probe(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Asks whether the receiver's corrald runs. The next one follows only after an Alive or a NodeState."""


class Alive(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The answer to a Probe."""


PresenceMessage = NodeState | Probe | Alive
NODE_STATES: Final[Codec[PresenceMessage]] = Codec([NodeState, Probe, Alive])


class Status(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The first message of every session. Also sent to the nodes that an installed view leaves out."""

    promised: ViewId
    installed: ViewId
    newest: View | None  # the newest quorate view that any node has accepted, as far as the sender knows
    known: Incarnation  # the receiver's highest incarnation in any view that the sender has accepted
    since: int = 0  # epoch of the first such view
    record: QuorumRecord | None = None  # only one that has been changed
    accepted: ViewId = NO_VIEW  # the newest quorate view that the sender has accepted, if it has memory
    outage_ms: int = 0  # how long the sender has been without a quorum, at the start of a session


class Prepare(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    epoch: int
    members: tuple[NodeIncarnation, ...]


class Promise(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    epoch: int
    accepted: tuple[View, ...]  # quorate views accepted: the newest active one and all later ones, oldest first
    left: tuple[NodeIncarnation, ...]  # clean leavers since the newest active view
    installed: ViewId
    active: ViewId
    record: QuorumRecord | None
    flags: int
    attachment: bytes


class Nack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    epoch: int
    promised: ViewId
    reason: int


class Carried(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The flags and the attachment of one member of a view."""

    member: NodeIncarnation
    flags: int
    attachment: bytes


class Propose(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    view: View
    record: QuorumRecord
    carried: tuple[Carried, ...]
    accepted: tuple[View, ...]  # the accepted views of all promises
    left: tuple[NodeIncarnation, ...]
    active: ViewId  # the newest active view that any member knows


class Accept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    id: ViewId


class Install(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    id: ViewId


class Reform(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """A node reports to the coordinator that it is stopped by this promise, or (`broken`) that a session between two
    members has broken."""

    promised: ViewId
    broken: bool


class Leaving(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """The sender's participants are gone: the next view should leave it out and not count it as a victim."""

    incarnation: Incarnation
    lease_unused: bool = False  # The sender has given up its lease, so the next view need not wait for its end.


class Removed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """A view without the receiver, which marks it as left, is installed."""

    id: ViewId


class Request(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Asks the coordinator to change the quorum record. The request ends with `view`, whose members have checked it."""

    view: ViewId
    record: QuorumRecord


class KeptOut(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """The sender lets none of these nodes join, because a fence agent works on them. This holds until its next KeptOut,
    or the end of the session."""

    nodes: tuple[NodeId, ...]


Message = (
    Status | Prepare | Promise | Nack | Propose | Accept | Install | Reform | Leaving | Removed | Request | KeptOut
)
MESSAGES: Final[Codec[Message]] = Codec(
    [Status, Prepare, Promise, Nack, Propose, Accept, Install, Reform, Leaving, Removed, Request, KeptOut]
)


# --- records -------------------------------------------------------------------------------------------------------


class Started(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A new incarnation has begun. Durable before any of its messages leaves the node."""

    incarnation: Incarnation


class CleanStop(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """All services have stopped, the removal is installed, and no echo of this node can still extend a lease."""


class RecordHeld(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The valid quorum record. A node that holds one has memory."""

    record: QuorumRecord


class PromisedView(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    id: ViewId


class AcceptedView(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    view: View
    left: tuple[NodeIncarnation, ...] = ()
    active: ViewId = NO_VIEW


class InstalledView(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    id: ViewId


class ActiveView(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    id: ViewId


class ExcludedBy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """The next incarnation must wait until its links were up for `recover`, or the quorum needs it. An installed view
    clears this."""

    id: ViewId


class Forgotten(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Other nodes know this incarnation of this node, which it does not remember: its memory is lost."""

    known: Incarnation


class Known(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """The highest incarnation of each node in any accepted view, and the epoch of that view. Only in compacted logs."""

    incarnations: tuple[NodeIncarnation, ...]
    since: tuple[int, ...] = ()


Record = (
    Started
    | CleanStop
    | RecordHeld
    | PromisedView
    | AcceptedView
    | InstalledView
    | ActiveView
    | ExcludedBy
    | Forgotten
    | Known
)
RECORDS: Final[Codec[Record]] = Codec(
    [
        Started,
        CleanStop,
        RecordHeld,
        PromisedView,
        AcceptedView,
        InstalledView,
        ActiveView,
        ExcludedBy,
        Forgotten,
        Known,
    ]
)
