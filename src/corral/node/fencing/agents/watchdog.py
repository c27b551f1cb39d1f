"""Agent `watchdog`: waits until the writers of the victim have ended, or its machine is reset. Proof: WAITED.

The agent sends nothing. The victim stops itself (`node/fencing/watchdog.py`), within a time that it has announced.

"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Final, final

from corral.api.fence import WAITED
from corral.base.causes import FenceAgent, FenceCause, FenceElsewhere, FenceWatchdog
from corral.base.errors import FenceError
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import SECOND, Instant, Nanoseconds, to_seconds
from corral.base.world import World
from corral.cman.recovery_wire import WatchdogLimit
from corral.cman.timing import guard_of
from corral.config.fence import FenceConfig
from corral.fence.events import Start

LANDING_NS: Final = 2 * SECOND  # This time covers the reset itself, and commands that have left the machine before it.


@final
class WatchdogAgent:
    """The agent that waits for a watchdog. `nodes` and `lease_ns` return the present configuration, and `limits` the
    announced times. `problem_of(node)` returns why the watchdog of that node cannot be used, as far as this node
    knows."""

    proof = WAITED

    def __init__(
        self,
        world: World,
        nodes: Callable[[], Collection[NodeId]],
        lease_ns: Callable[[], Nanoseconds] = int,
        limits: Callable[[], Sequence[WatchdogLimit]] = tuple,
        problem_of: Callable[[NodeId], Awaitable[str]] | None = None,
    ) -> None:
        self._problem_of = problem_of
        self._world = world
        self._nodes = nodes
        self._lease_ns = lease_ns
        self._limits = limits
        self._quorate = False
        # This has each node's incarnation in the quorate views, or None, and the time since which that is so. No other
        # incarnation gets a lease.
        self._since: dict[NodeId, tuple[int | None, Instant]] = {}

    async def check(self, node: NodeId) -> None:
        """Raises FenceError if the watchdog of that node is known to be unusable."""
        if self._problem_of is not None and (problem := await self._problem_of(node)):
            raise FenceError(problem)

    def start(self, event: Start) -> None:
        """Notes the members of a round. Only a view whose round has begun here can have had writers."""
        self._quorate = event.quorate
        members = {member.node: member.incarnation for member in event.round.member_ids}
        for node in self._nodes() if event.quorate else ():
            incarnation = members.get(node)
            if node not in self._since or self._since[node][0] != incarnation:
                self._since[node] = incarnation, self._world.now()

    def wait_ends(self, node: NodeId) -> Instant:
        """Returns the time after which only the node's current member, if any, can write. Raises FenceError."""
        if not self._quorate:
            raise FenceError(f"without a quorum a wait proves nothing, because node {node} may wait for this node too")
        limit = next((entry.limit_ns for entry in self._limits() if entry.node == node), 0)
        if limit <= 0 or node not in self._since:
            raise FenceError(f"node {node} is not known to have run with a watchdog, so a wait proves nothing")
        return self._since[node][1] + guard_of(self._lease_ns() + limit) + LANDING_NS

    def explained(self, cause: FenceCause, config: FenceConfig) -> FenceCause:
        """Returns a FenceWatchdog with the remaining time if `cause` is an attempt that only waits, here or on another
        member. Otherwise it returns `cause`."""
        if isinstance(cause, FenceAgent | FenceElsewhere) and config.only_waits(cause.node, cause.method):
            with suppress(FenceError):
                return FenceWatchdog(cause.node, to_seconds(max(0, self.wait_ends(cause.node) - self._world.now())))
        return cause

    async def off(self, victim: NodeIncarnation) -> None:
        while (end := self.wait_ends(victim.node)) > self._world.now():
            await self._world.sleep_until(end)

    async def on(self, victim: NodeIncarnation) -> None:
        raise FenceError(f"agent watchdog cannot start node {victim.node}")

    async def status(self, victim: NodeIncarnation) -> bool | None:
        return None
