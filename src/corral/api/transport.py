"""The contract of a transport: the sockets below corral's network (docs/python/transports.md).

A transport only makes sockets, and maps addresses to its own names. corral reads and writes the sockets, and adds TLS,
sealed datagrams and sessions. So a transport sees no clear text, and its peers need not be trusted.

Addresses are `host:port`. They come from the configuration and from other members, so an invalid one is an OSError. All
sockets are non-blocking. All methods run in the event loop and must not block. Each failure is an OSError, whose text
names the cause and the next step. corral reports any other exception as a fault of the provider, and continues.

A provider is a class in the entry point `corral.transport`. Each process calls `Provider(settings, warn)` in its event
loop, with the checked `Settings` (config/providers.py). The call raises OSError if this machine lacks the transport. A
class with `uses_ip = True` declares that an address is a TCP and a UDP port of an IP host.

  WORLD-16 A transport reports a refusal only if it is certain that no process listens at the address.
  WORLD-17 An address has at most one listener on a machine, and a killed process frees it.
  WORLD-18 An exception of a transport is an OSError with one sentence, or a lost datagram, and stops no process.
"""

from collections.abc import Callable, Sequence
from socket import socket
from typing import Any, Protocol

from corral.base.errors import ProviderError
from corral.config.providers import TRANSPORTS

Warn = Callable[[str, str], None]
"""`warn(topic, sentence)` writes to the log of the process. Repetitions of a topic are limited."""

Way = tuple[socket, Any]
"""The socket by which a datagram leaves, and the name of the receiver for `sendto`."""


def uses_ip(name: str) -> bool:
    """Returns whether the probes of an installation, the rules of a firewall and `corral join` fit this transport."""
    try:
        return getattr(TRANSPORTS.load(name), "uses_ip", False) is True
    except ProviderError:
        return False  # This machine may only prepare the nodes, which have the package.


class Bound(Protocol):
    """The sockets at one address. There may be several, for example one for IPv4 and one for IPv6."""

    @property
    def sockets(self) -> Sequence[socket]: ...

    @property
    def address(self) -> str:
        """The address at which other machines reach them, with the chosen port in place of 0."""

    def close(self) -> None:
        """Closes the sockets and frees the address. Accepted connections stay."""


class Listening(Bound, Protocol):
    def accept(self, listening: socket) -> tuple[socket, str]:
        """Takes a connection from one of `sockets`, and names its origin for the log. Raises BlockingIOError if no
        connection waits."""


class Datagrams(Bound, Protocol):
    """Datagrams arrive whole or not at all. They may be lost, repeated or reordered."""

    def way_to(self, address: str) -> Way | None:
        """Returns None if the address is invalid or not resolved yet. The datagram is lost then."""

    def address_of(self, name: Any) -> str:
        """Converts the sender that `recvfrom` has returned to an address. A datagram to that address reaches the
        sender."""


class Transport(Protocol):
    """A connection is a SOCK_STREAM socket: bytes arrive once and in order, until either side closes it or dies."""

    async def listen(self, address: str, beside: Sequence[socket]) -> Listening:
        """Listens at an address, in which port 0 chooses a free port. Raises OSError with EADDRINUSE if the address has
        a listener (WORLD-17). `beside` are the other listening sockets of the same owner; another spelling of one of
        their addresses is no error."""

    async def connect(self, address: str, source: str) -> socket:
        """Returns a connected socket. The caller limits the time by cancellation. ConnectionRefusedError ends a session
        at once, so it needs certainty (WORLD-16); an unreachable machine is another OSError. `source` is "" or an
        address at which the caller listens. The connection should come from its host."""

    def hang_up(self, connection: socket) -> None:
        """Closes a connection without blocking, even if the peer has stopped reading."""

    async def datagrams(self, address: str, beside: Sequence[socket]) -> Datagrams:
        """Binds as `listen` does. Datagrams and connections have separate ports."""

    def close(self) -> None:
        """Ends the background work of the transport. Its sockets stay open, and `hang_up` still works."""
