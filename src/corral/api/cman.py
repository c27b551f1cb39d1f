"""The contracts of cman: the members, the quorum, and the order in which services recover. `PresenceProvider` is the
contract of another cluster's membership below it."""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from corral.base.ids import MemberId, NodeId
from corral.base.view import Round, View

# Levels of service groups (CMAN 2004 `service.h`). Groups whose names are equal after the colon, such as `dlm:home` and
# `gfs:home`, form a stack: a group starts when those below it in its stack have finished. All groups stop at once, from
# the top level.
LEVEL_FENCE: Final = 0
LEVEL_DLM: Final = 1
LEVEL_GFS: Final = 2
LEVEL_USER: Final = 3
LEVEL_NAMES: Final = ("fence", "dlm", "gfs", "user")
LOCKSPACE_PREFIX: Final = "dlm:"  # begins the name of the service group of a lockspace
FILESYSTEM_PREFIX: Final = "gfs:"

FENCE_GROUP: Final = "fence"  # the one global group


class Peer(NamedTuple):
    """The address of another member of a service group, and the ticket with which that member identifies the local
    member."""

    member: MemberId
    address: str
    ticket: bytes


class Recoverable(Protocol):
    """A service that the recovery coordinator stops and starts.
    Calls come from the loop, in order, never concurrently for one group."""

    def stop(self) -> None:
        """Block new work at once. This comes before the next `start` and before the end of a `leave`.
        The recovery coordinator may call it in any state, also twice."""

    async def start(self, round: Round) -> None:
        """Recover. To return means start_done(round). A newer round cancels the coroutine."""

    def finish(self, round: Round) -> None:
        """All members have recovered: resume. This is never called for a round that was cancelled."""


class ViewChanged(NamedTuple):
    """A view was installed (`active` False), or its round has passed FENCE (`active` True)."""

    view: View
    active: bool


class Membership(Protocol):
    """The membership of a cluster. At most one active view has a valid lease; active views form one sequence; a member
    sees a subsequence of it. `corral.testing.cman` checks an implementation."""

    @property
    def view(self) -> View | None:
        """The newest view that this node has installed; None before the first."""

    @property
    def active(self) -> bool:
        """Services run in that view: it is quorate, and every failed member is fenced."""

    async def register(self, group: str, level: int, service: Recoverable, *, slots: int = 4096) -> None:
        """Joins the group as a member. Returns when the first round that includes this member has finished.
        `slots`: the maximum number of members at a time. Raises ClusterError when all slots are taken."""

    async def leave(self, group: str) -> None:
        """Returns when the departure is ordered, so that it does not count as a failure. After that, no method of the
        service is called."""


class Presence(NamedTuple):
    """A report of a provider: the nodes of the cluster that are present, this node included, and whether they have a
    quorum.

    `states`: the provider's own words for nodes, such as "JOINING", for status only."""

    nodes: frozenset[NodeId]
    quorate: bool
    states: tuple[tuple[NodeId, str], ...] = ()


class PresenceProvider(Protocol):
    """Replaces corral's own heartbeats by the membership of another cluster (docs/operate/membership.md).

    A provider only has to notice, sooner or later, that a node has gone or come. Nodes may get different reports, late
    and in any order: corral agrees on its views itself. A provider gives no lease, so a view becomes active only after
    every lost member is fenced with a proof that its processes have ended. `corral.testing.presence` checks an
    implementation."""

    @property
    def name(self) -> str: ...

    @property
    def trouble(self) -> str:
        """The reason why there is no report now, as a sentence for status; empty when the provider works."""

    def start(self, report: Callable[[Presence], None]) -> None:
        """Calls `report` from the loop, first with the present state and then at each change. When the provider itself
        fails, it reports no nodes and no quorum, and goes on trying."""

    async def close(self) -> None:
        """Stops the provider. After this returns, nothing is reported."""
