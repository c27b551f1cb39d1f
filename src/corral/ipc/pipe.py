"""Two connected ends in one process, so that a service and its caller need no socket."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, final

from corral.base.ids import NodeId
from corral.base.world import Buffer, Connection, ConnectionHandler, Credentials


@final
class End:
    """Implements `base.world.Connection`. A message reaches the handler of the other end in the next turn of the event
    loop."""

    node: Final[NodeId | None] = None
    pending: Final = 0  # all messages leave at once

    def __init__(self, credentials: Credentials | None) -> None:
        self.credentials: Final = credentials
        self.handler: ConnectionHandler
        self.other: End
        self._loop = asyncio.get_running_loop()
        self._broken = False

    def send(self, messages: Sequence[Buffer]) -> None:
        if not self._broken:
            self._loop.call_soon(self.other.receive, [bytes(message) for message in messages])

    def receive(self, messages: list[bytes]) -> None:
        if not self._broken:
            self.handler.received(messages)

    def close(self) -> None:
        for end in (self, self.other):
            self._loop.call_soon(end.end)

    def end(self) -> None:
        if not self._broken:
            self._broken = True
            self.handler.broken("it was closed")


def join(
    handler: ConnectionHandler, accept: Callable[[Connection], ConnectionHandler], credentials: Credentials
) -> Connection:
    """Returns the caller's end. `accept` receives the other end, and returns its handler."""
    here, there = End(None), End(credentials)
    here.other, there.other = there, here
    here.handler = handler
    there.handler = accept(there)
    return here
