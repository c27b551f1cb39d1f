"""Ports for threads."""

import asyncio
from collections.abc import Iterator
from typing import final

from corral.api.port import REQUEST_SECONDS, Peer, PortItem, PortMessage
from corral.base.closing import Closing
from corral.base.errors import NotMember, TimedOut
from corral.base.time import Seconds
from corral.client.ports.port import Port as AsyncPort
from corral.sync.loop import LoopThread


@final
class Port(Closing):
    """A port like `corral.api.port.Port`, with blocking methods. Iterate over it for messages and changes."""

    def __init__(self, loop: LoopThread, port: AsyncPort) -> None:
        self._loop = loop
        self._port = port

    @property
    def name(self) -> str:
        return self._port.name

    @property
    def me(self) -> Peer:
        return self._port.me

    @property
    def peers(self) -> tuple[Peer, ...]:
        return self._loop.call(_peers(self._port))

    def send(
        self, data: bytes | str, *, to: Peer | None = None, wait: bool = True, timeout: Seconds | None = None
    ) -> None:
        self._loop.call(self._port.send(data, to=to, wait=wait, timeout=timeout))

    def request(self, to: Peer, data: bytes | str, *, timeout: Seconds = REQUEST_SECONDS) -> PortMessage:
        return self._loop.call(self._port.request(to, data, timeout=timeout))

    def reply(self, request: PortMessage, data: bytes | str) -> None:
        self._loop.call(self._port.reply(request, data))

    def receive(self, timeout: Seconds | None = None) -> PortItem:
        """Returns the next item. Raises TimedOut after `timeout` seconds, and NotMember after `close`."""
        item = self._loop.call(_next(self._port, timeout))
        if item is None:
            raise NotMember(f"this program has closed port {self.name}")
        return item

    def __iter__(self) -> Iterator[PortItem]:
        while (item := self._loop.call(_next(self._port, None))) is not None:
            yield item

    def close(self) -> None:
        self._loop.close_part(self._port.close())


async def _peers(port: AsyncPort) -> tuple[Peer, ...]:
    return port.peers


async def _next(port: AsyncPort, timeout: Seconds | None) -> PortItem | None:
    try:
        async with asyncio.timeout(timeout):
            return await anext(port, None)
    except TimeoutError:
        raise TimedOut(f"nothing has arrived at port {port.name} in {timeout:g} s") from None
