"""A transport for nodes on one machine: Unix sockets with abstract names, which end with their process."""

import errno
import random
import socket
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

FREE_PORTS = range(32768, 61000)


def _split(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    is_host = host.isascii() and 0 < len(host) <= 64 and (":" not in host or host.startswith("["))
    if not (is_host and port.isascii() and port.isdigit() and len(port) <= 5 and int(port) <= 65535):
        raise OSError(errno.EINVAL, f"{address!a} is not HOST:PORT")
    return host, int(port)


class _Bound:
    """Implements `Listening` and `Datagrams`. Linux has separate abstract names for each kind of socket."""

    def __init__(self, prefix: str, kind: socket.SocketKind, address: str, beside: Sequence[socket.socket]) -> None:
        self._prefix = prefix
        self.address = address
        self.sockets: list[socket.socket] = []
        host, port = _split(address)
        if any(self.address_of(other.getsockname()) == address for other in beside):
            return  # The owner has this address already.
        sock = socket.socket(socket.AF_UNIX, kind | socket.SOCK_NONBLOCK)
        for candidate in [port] if port else random.sample(FREE_PORTS, 100):
            try:
                sock.bind(f"{prefix}{host}:{candidate}")
            except OSError as error:
                failure = error
            else:
                self.address, self.sockets = f"{host}:{candidate}", [sock]
                return
        sock.close()
        raise failure

    def accept(self, listening: socket.socket) -> tuple[socket.socket, str]:
        connection, _ = listening.accept()
        connection.setblocking(False)
        return connection, "this machine"

    def way_to(self, address: str) -> tuple[socket.socket, Any] | None:
        try:
            _split(address)
        except OSError:
            return None
        return (self.sockets[0], self._prefix + address) if self.sockets else None

    def address_of(self, name: Any) -> str:
        return name.decode(errors="replace").removeprefix(self._prefix) if isinstance(name, bytes) else ""

    def close(self) -> None:
        for sock in self.sockets:
            sock.close()


class Unix:
    guarantees = "It connects the nodes of one machine, and notices the end of a process at once."

    class Settings(msgspec.Struct):
        network: int = 0  # Only nodes with the same number reach each other.

    def __init__(self, settings: Settings, warn: Callable[[str, str], None]) -> None:
        self._prefix = f"\0corral-{settings.network}/"

    async def listen(self, address: str, beside: Sequence[socket.socket]) -> _Bound:
        bound = _Bound(self._prefix, socket.SOCK_STREAM, address, beside)
        for sock in bound.sockets:
            sock.listen(socket.SOMAXCONN)
        return bound

    async def datagrams(self, address: str, beside: Sequence[socket.socket]) -> _Bound:
        return _Bound(self._prefix, socket.SOCK_DGRAM, address, beside)

    async def connect(self, address: str, source: str) -> socket.socket:
        """The kernel answers at once. A full queue is EAGAIN, so a refusal proves that no process listens."""
        _split(address)
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            sock.connect(self._prefix + address)
        except OSError:
            sock.close()
            raise
        return sock

    def hang_up(self, connection: socket.socket) -> None:
        connection.close()

    def close(self) -> None:
        """This transport has no work in the background."""
