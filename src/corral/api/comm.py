"""The contract of comm: in a session each message is delivered once and in order; after PeerDown none is delivered."""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from corral.base.ids import MemberId

# The limits of the messages on their way to one peer. They differ, so that user ports cannot end a session.
QUEUE_BYTES_MAX: Final = 64 << 20  # above it, a message ends the session
USER_QUEUE_BYTES_MAX: Final = QUEUE_BYTES_MAX // 4  # above it, a message to a user port raises Busy


class PeerUp(NamedTuple):
    """A session with this peer begins. The sessions with one peer have rising numbers."""

    peer: MemberId
    session: int


class PeerDown(NamedTuple):
    """The session is over. `refused`: the reconnect was refused, so no process listens at that address any more.
    `datagrams_pass`: the heartbeats between two corralds go on for a while without the session."""

    peer: MemberId
    session: int
    reason: str
    refused: bool = False
    datagrams_pass: bool = False


class Comm(Protocol):
    """Messages between members.

    `deliver(peer, round, payloads)` is called from the loop with all messages that one wakeup received for the port, in
    order. Calls of `watch` callbacks are in order with deliveries: PeerUp comes before the session's first message,
    PeerDown after its last. `corral.testing.comm` checks an implementation.
    """

    @property
    def me(self) -> MemberId: ...

    @property
    def address(self) -> str:
        """The address at which other members can reach this member."""

    def send(self, peer: MemberId, port: int, round_id: int, payload: bytes) -> None:
        """Sends a message to a peer. `payload` has at most `wire.codec.MESSAGE_MAX` bytes. User ports begin at
        `wire.frame.USER_PORT_MIN`. A message to a peer without a session is dropped; the PeerDown that reports this has
        been delivered or is being delivered. A message to this member itself needs no session, and is delivered in a
        later loop turn."""

    def listen(self, port: int, deliver: Callable[[MemberId, int, list[bytes]], None]) -> None: ...

    def unlisten(self, port: int) -> None: ...

    def watch(self, changed: Callable[[PeerUp | PeerDown], None]) -> None: ...

    def set_peer(self, peer: MemberId, address: str, ticket: bytes) -> None:
        """Expect this member at that address, with that ticket: connect to it (the lower member id does) and accept it.
        corralds are configured by node, and learn the incarnation from the hello; their ticket is empty."""

    def drop_peer(self, peer: MemberId) -> None:
        """Breaks the session and forgets the peer."""
