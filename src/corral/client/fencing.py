"""The request of a program or a command to fence a node.

The cluster keeps such a request once the node is a victim. Before that, it gives the request up if it loses another
member or the quorum, because a fence long afterwards would surprise the operator. So the caller repeats the request
for as long as it waits.

Invariants
  FENCE-33 A request is repeated only while its caller waits, and has not seen the node join again.
  FENCE-34 A former fence of the node does not count as the requested one. Its record can appear late, for example in
           the history that a node receives after it has joined.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, final

from corral.base.errors import ClusterError, TimedOut
from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND, Seconds
from corral.base.view import View
from corral.base.world import World
from corral.client.corrald import CorraldClient
from corral.client.link import Link
from corral.ipc.answers import FENCING

POLL_NS: Final = 50 * MILLISECOND
REPEAT_NS: Final = 2 * SECOND
AGREEING: Final = "the members have not agreed to go on without it: `corral status` shows what they wait for"


@final
class FenceRequest:
    """Asks corrald to fence a node, and follows the progress. `name` is the id or the name by which the caller knows
    that node. It is used only in error messages."""

    def __init__(self, world: World, corrald: Link | CorraldClient, name: NodeId | str, reason: str) -> None:
        self._world: Final = world
        self._corrald: Final = corrald
        self._name: Final = name
        self._reason: Final = reason
        self._progress = "corrald has not confirmed the request"

    @asynccontextmanager
    async def within(self, seconds: Seconds) -> AsyncIterator[None]:
        """Limits a block to `seconds`. After that it raises TimedOut, whose message says what the fence waits for."""
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            raise TimedOut(f"node {self._name} is not fenced after {seconds:g} s, and {self._progress}") from None

    async def make(self, node: NodeId, *, until_fenced: bool) -> None:
        """Asks for the fence of `node`, and repeats that if the cluster gives the request up. With `until_fenced`, it
        returns when the node is fenced. Otherwise it returns as soon as the node is out of the cluster and waits for
        its fence. Raises ClusterError if the first request is refused, or the node leaves and joins again meanwhile."""
        world, corrald = self._world, self._corrald
        earlier = set((await FENCING.ask(corrald)).history)
        meant = None if corrald.view is None else corrald.view.incarnation_of(node)
        await self._send(node)
        repeat_at = world.now() + REPEAT_NS
        while True:
            view = self._active_view()
            state = await FENCING.ask(corrald)
            victim = next((each for each in state.victims if each.node == node), None)
            is_member = meant is not None and corrald.view is not None and corrald.view.incarnation_of(node) == meant
            if victim or is_member:
                earlier.update(each for each in state.history if each.incarnation != meant)  # FENCE-34
            if any(record.node == node and record not in earlier for record in state.history):
                return
            if victim:
                if not until_fenced:
                    return
                self._progress = f"the request stays: {state.waits_for or victim.waits_for}"
            elif view is None or view != self._active_view():
                self._progress = f"the cluster is busy: {state.waits_for}" if state.victims else AGREEING
            elif view.incarnation_of(node) not in (None, meant):
                raise ClusterError(f"node {self._name} has joined again before its fence; ask again to fence it now")
            elif world.now() >= repeat_at:
                repeat_at = world.now() + REPEAT_NS
                try:
                    await self._send(node)
                except ClusterError as error:
                    self._progress = f"corrald has refused to repeat the request: {error}"
            await world.sleep_until(world.now() + POLL_NS)

    async def _send(self, node: NodeId) -> None:
        await self._corrald.ask("fence.node", node=node, reason=self._reason)
        self._progress = AGREEING

    def _active_view(self) -> View | None:
        return self._corrald.view if self._corrald.active else None
