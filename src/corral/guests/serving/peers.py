"""Connects the services of all hosts through a cluster port, for their states, changes of records, and requests."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, final

import msgspec
from msgspec.structs import replace

import corral
from corral.guests.pure.records import NAME, Host, with_floor

CHANGED: Final = b""  # This message reports that a record has changed.
REQUESTS_MAX: Final = 64


def _timeless(host: Host | None) -> Host | None:
    return replace(host, guest_report=replace(host.guest_report, at=0)) if host and host.guest_report else host


@final
class Peers:
    """Exchanges messages with the services of the other hosts. `hosts` has the last announcement of each connected
    service that keeps its records on the same `datastore`. `changed()` is called when a host or a record has
    changed."""

    def __init__(self, cluster: corral.Cluster, datastore: str, changed: Callable[[], None]) -> None:
        self._cluster: Final = cluster
        self.datastore = datastore
        self._changed: Final = changed
        self._port: corral.Port | None = None
        self._hosts: dict[corral.Peer, Host] = {}
        self._own: Host | None = None
        self._informed: set[corral.Peer] = set()  # These peers have the present announcement.

    @property
    def hosts(self) -> dict[int, Host]:
        return {host.node: host for host in self._hosts.values() if host.records == self.datastore}

    @property
    def locations(self) -> tuple[str, ...]:
        """Returns the longest location history of another host that leads through the datastore of this one, or ()."""
        return max((it.locations for it in self._hosts.values() if self.datastore in it.locations), key=len, default=())

    @property
    def pid(self) -> int:
        return 0 if self._port is None else self._port.me.pid

    async def run(self, answer: Callable[[bytes], Coroutine[Any, Any, bytes]]) -> None:
        """Receives the messages of the port, and replies to requests with `answer`, until it is cancelled. The port is
        opened again after a restart of corrald."""
        free = asyncio.Semaphore(REQUESTS_MAX)

        async def reply(port: corral.Port, request: corral.PortMessage) -> None:
            async with free:
                with suppress(corral.ClusterError):
                    await port.reply(request, await answer(request.data))

        async with asyncio.TaskGroup() as replies:
            while True:
                with suppress(corral.ClusterError):
                    port = self._port = await self._cluster.port(NAME)
                    async for item in port:
                        if isinstance(item, corral.PortMessage) and item.request:
                            replies.create_task(reply(port, item))
                        else:
                            await self._take(item)
                self._port, self._hosts, self._informed = None, {}, set()
                await asyncio.sleep(1)

    async def _take(self, item: corral.PortMessage | corral.PeerJoined | corral.PeerLeft) -> None:
        if isinstance(item, corral.PeerJoined):
            await self.announce(self._own)
        elif isinstance(item, corral.PeerLeft):
            self._informed.discard(item.peer)
            if self._hosts.pop(item.peer, None):
                self._changed()
        elif item.data == CHANGED:
            self._changed()
        else:
            with suppress(msgspec.DecodeError):
                earlier = self._hosts.get(item.sender)
                self._hosts[item.sender] = with_floor(msgspec.json.decode(item.data, type=Host))
                if _timeless(earlier) != _timeless(self._hosts[item.sender]):
                    self._changed()

    async def announce(self, host: Host | None) -> None:
        """Sends the state of this host to each peer that has not received that state yet."""
        if host != self._own:
            self._own, self._informed = host, set()
        for peer in self._port.peers if self._port and host else ():
            if peer not in self._informed and await self._send(msgspec.json.encode(host), peer):
                self._informed.add(peer)

    async def notify(self) -> None:
        """Reports a changed record to all services, also to this one."""
        self._changed()
        for peer in list(self._hosts):
            await self._send(CHANGED, peer)

    async def _send(self, data: bytes, peer: corral.Peer) -> bool:
        """Sends a message, and returns whether that has worked. It does not wait, so a peer that hangs delays no
        other."""
        with suppress(corral.ClusterError):
            if self._port is not None:
                await self._port.send(data, to=peer, wait=False)
                return True
        return False
