"""Messages and records for the recovery of service groups (docs/internals/format/cluster.md). They travel over port
RECOVERY. Tags and fields are append-only."""

from typing import Annotated

import msgspec

from corral.base.ids import MemberId, NodeId, NodeIncarnation, ViewId
from corral.base.limits import ADDRESS_MAX, SERVICE_GROUP_MAX
from corral.base.time import Nanoseconds
from corral.base.view import Round
from corral.base.world import ProcessId
from corral.cman.groups import Entry, ServiceGroup
from corral.wire.codec import Codec


class Begin(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The coordinator announces to all that `round` of `group` begins. For FENCE, `group` is None and the last three
    fields are set."""

    view: ViewId
    sequence: int
    round: Round
    group: ServiceGroup | None
    clean: tuple[NodeIncarnation, ...] = ()
    startup: bool = False
    absent: tuple[NodeId, ...] = ()


class Done(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A member reports to the coordinator that all participants of its node in the group have started."""

    view: ViewId
    round: int
    group: str


class Finish(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The coordinator announces to all that every member has started."""

    view: ViewId
    round: int
    group: str


class Join(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """A participant asks to join. The message goes to all members. Each member must know its process before it starts,
    because each may have to kill it later."""

    view: ViewId
    group: Annotated[str, msgspec.Meta(max_length=SERVICE_GROUP_MAX)]
    level: int
    slots: int
    member: MemberId
    address: Annotated[str, msgspec.Meta(max_length=ADDRESS_MAX)]
    ticket: bytes
    process: ProcessId
    reached: tuple[MemberId, ...] | None = None  # Their ports were tested. A version without PORT_TESTS tests none.


class Depart(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """A participant has left `group` (clean), or is *gone* (not clean; then from every group, and `group` is empty)."""

    view: ViewId
    group: str
    member: MemberId
    clean: bool


class Refuse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    view: ViewId
    group: str
    member: MemberId
    departure: bool  # a Depart is refused because the participant is not a member; otherwise a Join is
    reason: str
    untested: tuple[Entry, ...] = ()  # The join lacks these members in `reached`, and may come again with them.


class Unreachable(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """A report that `member` has lost its session to `peer` in `group` (down), or has a new one."""

    view: ViewId
    group: str
    member: MemberId
    peer: MemberId
    down: bool


class Evict(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    view: ViewId
    member: MemberId
    reason: str


class Noted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """A member reports to the coordinator that the process of a Join is recorded on its disk."""

    view: ViewId
    group: str
    member: MemberId


RecoveryMessage = Begin | Done | Finish | Join | Depart | Refuse | Unreachable | Evict | Noted
CODEC: Codec[RecoveryMessage] = Codec((Begin, Done, Finish, Join, Depart, Refuse, Unreachable, Evict, Noted))


class NodeProcesses(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The known processes of one incarnation. The `process` agent must kill each of them and wait until it is gone."""

    node: NodeIncarnation
    processes: tuple[ProcessId, ...]


class WatchdogLimit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The time after the end of a node's lease within which all its writers end, as known in the quorate view of
    `epoch`. A limit of 0 means that the node promises nothing."""

    node: NodeId
    epoch: int
    limit_ns: Nanoseconds


class Prepared(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The preparations for fencing that all writers of an incarnation had in the quorate view of `epoch`. None means
    that it had no writer (`fence/preparations.py`)."""

    member: NodeIncarnation
    epoch: int
    preparations: tuple[str, ...] | None


class RecoveryState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state that each node keeps on disk: the highest round begun; and, of the members of the newest active view
    and of the views accepted since, the ones that were fenced (or whose fencing was averted) and the processes of the
    others."""

    round: int = 0
    fenced: tuple[NodeIncarnation, ...] = ()
    identities: tuple[NodeProcesses, ...] = ()
    watchdogs: tuple[WatchdogLimit, ...] = ()  # See watchdogs.py.
    prepared: tuple[Prepared, ...] = ()  # See preparations.py.


GROUP_SERVICE = 1
KEY_SERVICE = 2


class Attachment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state that a member adds to its promise. Every member of the new view receives all attachments."""

    state: RecoveryState
    process: ProcessId
    table_view: ViewId
    table_sequence: int
    last_number: int
    table: bytes  # group_table
    services: int = 0  # bits for the services of this corrald besides cman and fence: GROUP_SERVICE, KEY_SERVICE
    fence_digest: bytes = b""  # of its [fence] table; empty in versions without FENCE_CHECKS
    watchdog_ns: Nanoseconds = 0  # This incarnation promises this limit (see WatchdogLimit).
    preparations: tuple[str, ...] | None = None  # See Prepared.


STATE_CODEC: Codec[RecoveryState] = Codec((RecoveryState,))
ATTACHMENT_CODEC: Codec[Attachment] = Codec((Attachment,))
