"""The datagrams of the transport `tcp`.

Host names are resolved in the background; datagrams sent to a name before that are lost. A name keeps its last address
until a later lookup succeeds, because a name server that fails must cost no node its heartbeats.

There is one socket for each address of this node's name. A datagram leaves by the socket with the address that the
kernel would choose, because a receiver may drop one that comes from another of its networks.
"""

import asyncio
import contextlib
import socket
from collections.abc import Sequence
from typing import Any, Final, final

from corral.api.transport import Warn, Way
from corral.real.net import address as addresses

NAMES_MAX: Final = 512  # resolved datagram addresses remembered
NAME_SECONDS: Final = 60.0  # between a successful lookup of a name and the next one
RETRY_SECONDS: Final = 2.0  # after a failed one


@final
class UdpSockets:
    """Implements `Datagrams`. All sockets have the same port. The family of the first one is preferred for names that
    have several."""

    def __init__(self, loop: asyncio.AbstractEventLoop, socks: Sequence[socket.socket], warn: Warn) -> None:
        self.sockets: Final = socks
        self.address: Final = addresses.unparse(socks[0].getsockname())
        self._loop = loop
        self._warn = warn
        same = all(sock.family == socks[0].family for sock in socks)
        self._family = socks[0].family if same else socket.AF_UNSPEC
        self._names: dict[str, Way | None] = {}  # by the address as text; None until it is resolved
        self._due: set[str] = set()  # the addresses to be looked up again when they are used
        self._tasks: set[asyncio.Task[None]] = set()

    def way_to(self, address: str) -> Way | None:
        way = self._names.get(address)
        return self._name(address) if way is None or address in self._due else way

    def address_of(self, name: Any) -> str:
        return addresses.unparse(name)

    def close(self) -> None:
        for sock in self.sockets:
            sock.close()
        for task in self._tasks:
            task.cancel()

    def _name(self, address: str) -> Way | None:
        """The way there, at once for a numeric host. A host name is looked up in the background; meanwhile the result
        is that to its last address, or None."""
        try:
            host, port = addresses.parse(address)
        except ValueError:
            return None  # an invalid address, perhaps from a peer, is treated as unreachable
        if address in self._names and address not in self._due:
            return None  # being resolved
        if len(self._names) >= NAMES_MAX:
            self._names.clear()
        try:
            found = socket.getaddrinfo(host, port, self._family, socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        except UnicodeError:
            return None
        except OSError:
            self._due.discard(address)
            last = self._names.setdefault(address, None)
            task = self._loop.create_task(self._resolve(address, host, port))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return last
        way = self._names[address] = self._way(found)
        self._due.discard(address)
        if len(self.sockets) > 1:  # the network may still change, and with it the socket
            self._loop.call_later(NAME_SECONDS, self._due.add, address)
        return way

    def _way(self, found: list[Any]) -> Way:
        """Chooses the socket and the address for a receiver. `found`: the addresses of the receiver, from
        getaddrinfo."""
        family, _, _, _, name = next((entry for entry in found if entry[0] == self.sockets[0].family), found[0])
        socks = [sock for sock in self.sockets if sock.family == family]
        if len(socks) > 1:
            with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(name)  # sends nothing
                source = probe.getsockname()[0]
                return next((sock for sock in socks if sock.getsockname()[0] == source), socks[0]), name
        return socks[0], name

    async def _resolve(self, address: str, host: str, port: int) -> None:
        pause = NAME_SECONDS
        try:
            found = await self._loop.getaddrinfo(host, port, family=self._family, type=socket.SOCK_DGRAM)
            self._names[address] = self._way(found)
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error)
            self._warn(host[:100], f"host {host[:100]!r} cannot be resolved: {reason}; check the address")
            pause = RETRY_SECONDS
        self._loop.call_later(pause, self._due.add, address)
