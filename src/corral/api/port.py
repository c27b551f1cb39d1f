"""The contract of ports: messages between programs, without an order among senders and without a quorum.

Programs that open a port of the same name are its *members*. Each pair of members has a *session*, which begins with
PeerJoined and ends with PeerLeft. docs/python/ports.md explains them for users.
"""

from collections.abc import AsyncIterator
from typing import Final, NamedTuple, Protocol

import msgspec

from corral.base.ids import MemberId, NodeId
from corral.base.time import Seconds

MESSAGE_MAX: Final = 1 << 20  # bytes
WINDOW: Final = 512 << 10  # A sender waits while a peer has not taken so many bytes.
REQUEST_SECONDS: Final = 30.0


class Peer(NamedTuple):
    """A member of a port in one session. `member` is the same for all who see it. `session` is a number of this node,
    so a member that comes back after a lost connection is another Peer."""

    member: MemberId
    pid: int
    session: int

    @property
    def node(self) -> NodeId:
        return self.member.node


class PeerJoined(NamedTuple):
    peer: Peer


class PeerLeft(NamedTuple):
    """A session has ended. `reason` is LEAVE, PROCESS_DOWN or NODE_DOWN of `corral.api.group`. After NODE_DOWN the peer
    may still run."""

    peer: Peer
    reason: str


class PortMessage(msgspec.Struct, frozen=True, gc=False):
    """A message from a member of a port. `quorate` is True if the sender's node was part of a quorum when it took the
    message. `request` is not 0 if the sender waits for a `reply`."""

    data: bytes
    sender: Peer
    quorate: bool
    request: int = 0


PortItem = PortMessage | PeerJoined | PeerLeft


class Port(Protocol):
    """A program as a member of a port. `corral.testing.port` checks an implementation.

    Within a session each message arrives exactly once and in order. A session that ends may lose its last messages, but
    no earlier one. The iteration yields PeerJoined before the first message of a session, and PeerLeft after its last.
    It ends after `close`, and raises NotMember when the port has ended otherwise."""

    @property
    def me(self) -> Peer: ...

    @property
    def peers(self) -> tuple[Peer, ...]:
        """Returns the other members at this moment. The iteration may not have reported the newest changes yet."""

    async def send(
        self, data: bytes | str, *, to: Peer | None = None, wait: bool = True, timeout: Seconds | None = None
    ) -> None:
        """Queues a message for one member, or for all `peers`. While one of them has WINDOW bytes that it has not
        taken, this waits up to `timeout`, or raises Busy if `wait` is False. Raises NotMember if the session with `to`
        has ended. After an error, nothing was sent."""

    async def request(self, to: Peer, data: bytes | str, *, timeout: Seconds = REQUEST_SECONDS) -> PortMessage:
        """Sends a message and returns the reply. After TimedOut, and after Disconnected when the session has ended, the
        peer may or may not have received it."""

    async def reply(self, request: PortMessage, data: bytes | str) -> None:
        """Answers a request, without waiting for its asker. The answer is dropped if that waits no longer."""

    async def close(self) -> None:
        """Leaves the port. Peers get the queued messages before their PeerLeft."""

    def __aiter__(self) -> AsyncIterator[PortItem]: ...

    async def __anext__(self) -> PortItem: ...
