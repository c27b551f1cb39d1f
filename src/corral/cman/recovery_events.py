"""Events and decisions of the RecoveryEngine (`recovery.py` explains when they occur)."""

from typing import final

from corral.base.engine import Received, Tick
from corral.base.ids import MemberId, NodeId, NodeIncarnation, ViewId
from corral.base.view import Round, View
from corral.base.world import ProcessId
from corral.cman.events import LossReported
from corral.cman.groups import Entry, ServiceGroup
from corral.cman.recovery_wire import Attachment, RecoveryMessage

# --- events ----------------------------------------------------------------------------------------------------------


@final
class Promised:
    """The local node has promised a view: stop all services, and return the attachment of the promise (Stopped)."""

    __slots__ = ("id",)

    def __init__(self, id: ViewId) -> None:
        self.id = id


@final
class NewView:
    """An installed view, with the attachment of each member's promise. It is the same on every member.

    `accepted`: the newest active view that any member knew, and every quorate view accepted since. `first`: no view was
    ever active. `left`: members that have left cleanly since then. `unclean`: members whose return averts no fencing.
    """

    __slots__ = ("accepted", "attachments", "first", "left", "unclean", "view")

    def __init__(
        self,
        view: View,
        attachments: dict[NodeIncarnation, Attachment],
        accepted: tuple[View, ...],
        *,
        first: bool,
        left: tuple[NodeIncarnation, ...] = (),
        unclean: tuple[NodeIncarnation, ...] = (),
    ) -> None:
        self.view = view
        self.attachments = attachments
        self.accepted = accepted
        self.first = first
        self.left = left
        self.unclean = unclean


@final
class LocalJoin:
    """A participant of this node asks to join a group. The request is kept until it is a member, also across views.

    The answer is its first StartGroup or LocalRefused. LocalLeave withdraws the request and is answered by LocalLeft.
    Only after an answer may the participant ask to join that group again.
    """

    __slots__ = ("address", "group", "level", "member", "process", "reached", "slots", "ticket")

    def __init__(
        self, member: MemberId, group: str, level: int, slots: int, address: str, ticket: bytes, process: ProcessId
    ) -> None:
        self.member = member
        self.group = group
        self.level = level
        self.slots = slots
        self.address = address
        self.ticket = ticket
        self.process = process
        self.reached: tuple[MemberId, ...] | None = None  # See `Join.reached`.


@final
class LocalLeave:
    """A participant has finished its work in a group and leaves it cleanly."""

    __slots__ = ("group", "member")

    def __init__(self, member: MemberId, group: str) -> None:
        self.member = member
        self.group = group


@final
class LocalGone:
    """A participant of this node is proven to be *gone*."""

    __slots__ = ("member",)

    def __init__(self, member: MemberId) -> None:
        self.member = member


@final
class LocalDone:
    """A local member (in FENCE the node itself) has started that round."""

    __slots__ = ("group", "member", "round_id")

    def __init__(self, member: MemberId, group: str, round_id: int) -> None:
        self.member = member
        self.group = group
        self.round_id = round_id


@final
class LocalReach:
    """A local member has lost its session to a peer of its group, or has a new one."""

    __slots__ = ("down", "group", "member", "peer")

    def __init__(self, member: MemberId, group: str, peer: MemberId, down: bool) -> None:
        self.member = member
        self.group = group
        self.peer = peer
        self.down = down


@final
class Fenced:
    """An incarnation is fenced, or its fencing was averted by a clean return of its node."""

    __slots__ = ("node",)

    def __init__(self, node: NodeIncarnation) -> None:
        self.node = node


@final
class Suspected:
    """The bad links now point to this node, or to none."""

    __slots__ = ("node",)

    def __init__(self, node: NodeId | None) -> None:
        self.node = node


RecoveryEvent = (
    Promised
    | NewView
    | LocalJoin
    | LocalLeave
    | LocalGone
    | LocalDone
    | LocalReach
    | Fenced
    | Suspected
    | LossReported
    | Received[RecoveryMessage]
    | Tick
)


# --- decisions -------------------------------------------------------------------------------------------------------


@final
class StopAll:
    """All groups must stop, the highest level first."""

    __slots__ = ()


@final
class StartFence:
    __slots__ = ("absent", "clean", "round", "startup")

    def __init__(
        self, round: Round, clean: frozenset[NodeIncarnation], startup: bool, absent: tuple[NodeId, ...]
    ) -> None:
        self.round = round
        self.clean = clean
        self.startup = startup
        self.absent = absent


@final
class StartGroup:
    """Stop the groups in `stops` and the group itself; then start it here.
    `stops` are the groups above it in its stack, highest first."""

    __slots__ = ("group", "local", "round", "stops")

    def __init__(self, group: ServiceGroup, round: Round, local: tuple[MemberId, ...], stops: tuple[str, ...]) -> None:
        self.group = group
        self.round = round
        self.local = local
        self.stops = stops


@final
class FinishGroup:
    __slots__ = ("group", "round")

    def __init__(self, group: str, round: Round) -> None:
        self.group = group
        self.round = round


@final
class ViewActive:
    __slots__ = ("view",)

    def __init__(self, view: View) -> None:
        self.view = view


@final
class LocalLeft:
    """A local member's departure from a group is in the table."""

    __slots__ = ("group", "member")

    def __init__(self, member: MemberId, group: str) -> None:
        self.member = member
        self.group = group


@final
class LocalRefused:
    """A join is refused. With `untested`, it may be requested again when the ports of these members were tested."""

    __slots__ = ("group", "member", "reason", "untested")

    def __init__(self, member: MemberId, group: str, reason: str, untested: tuple[Entry, ...] = ()) -> None:
        self.untested = untested
        self.member = member
        self.group = group
        self.reason = reason


@final
class EvictLocal:
    __slots__ = ("member", "reason")

    def __init__(self, member: MemberId, reason: str) -> None:
        self.member = member
        self.reason = reason


@final
class Stopped:
    """The answer to Promised: the attachment of this promise. It does not change before a view is installed."""

    __slots__ = ("attachment", "id")

    def __init__(self, id: ViewId, attachment: Attachment) -> None:
        self.id = id
        self.attachment = attachment
