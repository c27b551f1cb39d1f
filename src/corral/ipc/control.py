"""The messages on corrald's control socket and on the socket of its lock service (docs/internals/format/ipc.md).

Whole messages, each one msgspec array with an integer tag. Tags below 32 are sent to corrald, tags from 32 by corrald;
messages of the lock service start at 64. Tags and fields are append-only.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Annotated, Any, Final

import msgspec

from corral.api.cman import Peer
from corral.api.dlm import Completion, LockWaits, Request
from corral.base.ids import MemberId, NodeId
from corral.base.view import Round, View
from corral.base.world import DEFAULT_TRANSPORT
from corral.wire.codec import MESSAGE_MAX, Codec

IPC_VERSION: Final = 1
PARTICIPANT: Final = "participant"
CLIENT: Final = "client"
MOUNT: Final = "mount "  # the beginning of the purpose of each participant that serves a mount
LOCK_SERVICE: Final = "lock service"  # the purpose of the one that runs the lockspaces of light clients
WITHDRAWN: Final = "withdrawn"  # the topic of the notice with which a mount gives up
# Reasons in Opened and SpaceGone by which a client decides whether to open the lockspace again. They never change.
SERVICE_ENDS: Final = "the lock service of this node ends"
SPACE_RELEASED: Final = "lockspace {} was released on this node"
MOUNT_TEXT_MAX: Final = 4096  # characters; Linux has no longer path

MountText = Annotated[str, msgspec.Meta(max_length=MOUNT_TEXT_MAX)]


class ParticipantKind(StrEnum):
    MOUNT = "mount"
    LOCK_SERVICE = "lock service"
    PROGRAM = "program"  # an application, also one that opens a filesystem


# --- to corrald ------------------------------------------------------------------------------------------------------


class MountRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The arguments of `corral gfs mount`."""

    mountpoint: MountText
    device: MountText = ""
    options: MountText = ""


class Attach(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The first message. `role` is PARTICIPANT, which receives a serial and a line of the page, or CLIENT. `purpose` is
    for operators. With `answers`, the participant answers Inquire. `kind` is a ParticipantKind, and a mount also sends
    `mount`. With `watches_disk`, it answers HoldWrites, and sends DiskState while it has a filesystem. With
    `follows`, the caller receives Reconfigured. With `restarts`, a mount answers the questions of restart.py.
    With `leaves`, the participant follows AskToLeave. With `transports`, it uses `Attached.transport`."""

    version: int
    role: str
    purpose: str = ""
    answers: bool = False
    kind: str = ""
    mount: MountRequest | None = None
    watches_disk: bool = False
    follows: bool = False
    restarts: bool = False
    leaves: bool = False
    transports: bool = False

    def described(self) -> tuple[ParticipantKind, MountRequest | None]:
        """Returns the kind and the mount. A version without RELAY sends only its purpose, in which a path may be
        cut."""
        if self.kind == ParticipantKind.MOUNT and self.mount is not None:
            return ParticipantKind.MOUNT, self.mount
        if not self.kind and self.purpose.startswith(MOUNT):
            return ParticipantKind.MOUNT, MountRequest(self.purpose.removeprefix(MOUNT)[:MOUNT_TEXT_MAX])
        if self.kind == ParticipantKind.LOCK_SERVICE or (not self.kind and self.purpose == LOCK_SERVICE):
            return ParticipantKind.LOCK_SERVICE, None
        return ParticipantKind.PROGRAM, None


class Register(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A request of a participant to join a service group. `disk`: the path of a filesystem's disk. `disk_number`: the
    number of that block device; 0 for an image file."""

    group: str
    level: int
    slots: int
    address: str
    ticket: bytes
    disk: str = ""
    disk_number: int = 0


class Deregister(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    group: str


class StartDone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    group: str
    round: int


class Reach(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    group: str
    peer: MemberId
    down: bool


class Ask(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """A question or command, answered by one `Answer` with the same id."""

    id: int
    what: str
    arguments: dict[str, Any] = {}


class Watch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Requests a `ViewNow` at once and after each change."""


class Waits(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """The cause for which a start on this participant waits, for operators; empty if it waits for nothing but its own
    work."""

    group: str
    what: str


class Notice(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """A notice for operators. corrald logs it and publishes it on the cluster's channel. It is sent only to a corrald
    that has a group socket, because an older one does not know it."""

    topic: str
    text: str


class Inquired(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """The answer to Inquire, like `Answer`."""

    id: int
    error: str
    body: Any = None


class WritesHeld(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """The answer to HoldWrites: no write or flush is under way."""

    number: int


class DiskState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """A participant's report on the disk of its filesystem. It is sent only to a corrald with `disk_timeout_ns`."""

    filesystem: str
    waited_ns: int = 0  # This is the age of the oldest request that is unanswered or waits to be repeated.
    silent_ns: int = 0  # This is the age of the oldest unanswered attempt.
    read_silent_ns: int = 0  # This is the age of the oldest unanswered attempt to read.
    error: int = 0  # A request is being repeated because of this errno.
    writes: bool = False  # The participant has written recently.
    removal: str = ""  # This is a `condition.Removal` if the mount ends because of a fault of its disk.


ToCorrald = (
    Attach
    | Register
    | Deregister
    | StartDone
    | Reach
    | Ask
    | Watch
    | Waits
    | Notice
    | Inquired
    | WritesHeld
    | DiskState
)
TO_CORRALD: Codec[ToCorrald] = Codec(
    (Attach, Register, Deregister, StartDone, Reach, Ask, Watch, Waits, Notice, Inquired, WritesHeld, DiskState)
)


# --- from corrald ----------------------------------------------------------------------------------------------------


class AttachedDatastore(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A datastore in the configuration of the node."""

    name: str
    mountpoint: str
    stopped: bool = False
    device: str = ""
    checksum: str = ""  # The line in /etc/fstab that was made from this table has it.


class Attached(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=32):
    me: MemberId  # a client receives that of corrald
    cluster: str
    page: str
    page_slot: int
    lock_socket: str
    host: str  # the address at which this node's members listen
    detect_ns: int
    recover_ns: int
    cluster_uuid: bytes
    group_socket: str = ""  # empty: this corrald has no group service
    event_socket: str = ""  # the same for events
    keeps_keys: bool = False  # this corrald registers the keys of the disks, and ends a mount whose key was taken
    disk_timeout_ns: int = 0  # This is 0 if corrald does not watch the disks.
    waits_for_writes: bool = False  # A participant is gone for this corrald only after its asynchronous writes.
    poll: bool = True  # A busy mount or lock service polls for the next request.
    ports: tuple[int, ...] = ()  # A participant listens at the first of these that is free; without any, at any port.
    hosts: tuple[str, ...] = ()  # A participant listens at all of these, on the port that it has at `host`.
    # For each node, also this one, these are our host and its host on each link. The link to use is the first.
    links: dict[NodeId, tuple[tuple[str, str], ...]] = {}
    transport: str = DEFAULT_TRANSPORT
    transport_settings: dict[str, Any] = {}  # Only a participant receives settings, because they may have secrets.
    lockproto: dict[str, dict[str, Any]] = {}  # the settings of lock managers, by name
    port_socket: str = ""  # empty: this corrald has neither ports nor services
    datastores: tuple[AttachedDatastore, ...] = ()  # Only a participant receives them (DATASTORE_CHECKS).


class StopGroups(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=33):
    """Stop these groups, in this order; empty: all groups, the highest level first."""

    groups: tuple[str, ...]


class StartRound(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=34):
    round: Round
    number: int
    peers: tuple[Peer, ...]


class FinishRound(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=35):
    group: str
    round: int


class JoinRefused(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=36):
    group: str
    reason: str


class LeftGroup(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=37):
    group: str


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=38):
    """The answer to a request. `error` is empty if the request succeeded, and `body` is the result. Otherwise `error`
    is one sentence with cause and next step."""

    id: int
    error: str
    body: Any = None


class ViewNow(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=39):
    view: View | None
    active: bool


class Refusal(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """corrald closes the connection after this."""

    reason: str


class Inquire(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=41):
    """A question to the service of a participant in `group`, answered by one `Inquired` with the same id. It is sent
    only to a participant that answers it."""

    id: int
    group: str
    what: str
    arguments: dict[str, Any] = {}


class HoldWrites(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=42):
    """The order to begin no write or flush of a shared disk, and to send WritesHeld when none is under way. The number
    0 ends the hold."""

    number: int


class Reconfigured(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=43):
    """The settings have changed, and `identity` replaces the answer to Attach. It is sent only to a caller that
    follows."""

    identity: Attached


class AskToLeave(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=50):
    """corrald stops. The participant leaves its groups and closes the connection, and its process lives on. It is sent
    only to a participant with `leaves`, in place of SIGTERM."""


FromCorrald = (
    Attached
    | StopGroups
    | StartRound
    | FinishRound
    | JoinRefused
    | LeftGroup
    | Answer
    | ViewNow
    | Refusal
    | Inquire
    | HoldWrites
    | Reconfigured
    | AskToLeave
)
FROM_CORRALD: Codec[FromCorrald] = Codec(
    (
        Attached,
        StopGroups,
        StartRound,
        FinishRound,
        JoinRefused,
        LeftGroup,
        Answer,
        ViewNow,
        Refusal,
        Inquire,
        HoldWrites,
        Reconfigured,
        AskToLeave,
    )
)


# --- lock service ----------------------------------------------------------------------------------------------------


class OpenSpace(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=64):
    space: int  # the number that the client uses for it
    name: str
    value_size: int
    exclusive: bool = False  # refuse if this node is in the lockspace already


class SubmitBatch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=65):
    """Each entry is (handle, cookie, request). The client assigns handles and cookies; a completion returns both. With
    the cookie 0 there is no completion."""

    space: int
    requests: list[tuple[int, int, Request]]


class LooseBatch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=65):
    """A SubmitBatch in which some requests cannot be decoded."""

    space: int
    requests: list[tuple[int, int, Any]]


class CloseSpace(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=66):
    """Frees every lock of this client in the space."""

    space: int


class ReleaseSpace(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=67):
    """A request that this node leave the lockspace, for every client here, unless it is in use and `force` is too
    low."""

    space: int
    force: int


class Opened(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=80):
    """The answer to a request to open a lockspace. `error` is empty if requests may be submitted. `page_slot` and
    `serial` are those of the lock service in the page."""

    space: int
    error: str
    page_slot: int = 0
    serial: int = 0


class CompletedBatch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=81):
    space: int
    completions: list[tuple[int, int, Completion]]


class BlockingBatch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=82):
    """Each entry is (handle, mode): another request needs `mode`, and this lock blocks it."""

    space: int
    blocked: list[tuple[int, int]]


class SpaceGone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=83):
    """Every lock of this space is lost for good."""

    space: int
    reason: str


class Released(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=84):
    """The answer to ReleaseSpace. `error` is empty if this node has left the lockspace. The client may use the number
    again."""

    space: int
    error: str


class SpaceSuspended(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=85):
    """A recovery of this space has begun, or the last one has finished."""

    space: int
    suspended: bool


class WaitingTold(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=86):
    """A request of this client has waited for longer than usual."""

    space: int
    waits: LockWaits


ToLockService = OpenSpace | SubmitBatch | CloseSpace | ReleaseSpace
TO_LOCK_SERVICE: Codec[ToLockService] = Codec((OpenSpace, SubmitBatch, CloseSpace, ReleaseSpace))
FromLockService = Opened | CompletedBatch | BlockingBatch | SpaceGone | Released | SpaceSuspended | WaitingTold
FROM_LOCK_SERVICE: Codec[FromLockService] = Codec(
    (Opened, CompletedBatch, BlockingBatch, SpaceGone, Released, SpaceSuspended, WaitingTold)
)


_LOOSE: Codec[LooseBatch] = Codec((LooseBatch,))


def read_apart(payload: bytes) -> tuple[SubmitBatch, list[tuple[int, int]]]:
    """Separates a SubmitBatch that cannot be decoded as a whole: returns the valid requests, and handle and cookie of
    the others. Raises PeerError when they cannot be separated."""
    batch = _LOOSE.decode(payload)
    good: list[tuple[int, int, Request]] = []
    bad: list[tuple[int, int]] = []
    for handle, cookie, fields in batch.requests:
        try:
            good.append(
                (handle, cookie, msgspec.convert(fields, Request, builtin_types=(bytes,)))
            )  # builtin_types: otherwise text would be accepted as bytes
        except msgspec.ValidationError:
            bad.append((handle, cookie))
    return SubmitBatch(batch.space, good), bad


def in_messages(codec: Codec[Any], batch: Callable[[list[Any]], Any], items: list[Any]) -> list[bytes]:
    """Encodes `batch(items)`, in several messages if one would exceed the limit of a stream, because values and reports
    differ in size. One item always fits."""
    payload = codec.encode(batch(items))
    if len(payload) <= MESSAGE_MAX or len(items) == 1:
        return [payload]
    middle = len(items) // 2
    return in_messages(codec, batch, items[:middle]) + in_messages(codec, batch, items[middle:])
