"""A program as a member of a port (api/port.py)."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from threading import get_ident
from typing import Final, final

from corral.api.port import REQUEST_SECONDS, WINDOW, Peer, PeerJoined, PeerLeft, PortItem, PortMessage
from corral.base.arguments import check_seconds
from corral.base.closing import AsyncClosing
from corral.base.errors import Busy, ClusterError, Disconnected, NotMember, TimedOut
from corral.base.time import Seconds
from corral.base.world import World
from corral.client.ports.connection import PortConnection, checked
from corral.client.ports.inbox import Inbox
from corral.client.ports.outbox import Session, cost_of_items
from corral.ipc import ports as wire

INBOX_MAX: Final = 256 << 20  # A program that leaves more unread loses its port.
CHANGE_COST: Final = 256


@final
class Port(AsyncClosing):
    """Implements `api.port.Port`. Call its methods only in the event loop that opened it."""

    def __init__(self, world: World, name: str, *, receive: bool) -> None:
        self.name: Final = name
        self._world: Final = world
        self._thread: Final = get_ident()
        self._receive: Final = receive
        self._connection: Final = PortConnection(world, _Events(self))
        self._outbox: Final = self._connection.outbox
        self._inbox: Final[Inbox[PortItem]] = Inbox(self._outbox)
        self._requests: Final[dict[Session, dict[int, asyncio.Future[PortMessage | ClusterError]]]] = {}
        self._last_request = 0

    @property
    def me(self) -> Peer:
        return self._connection.own.peer

    @property
    def peers(self) -> tuple[Peer, ...]:
        """Returns the other members at this moment. The iteration may not have reported the newest changes yet."""
        return tuple(session.peer for session in self._connection.others)

    async def send(
        self, data: bytes | str, *, to: Peer | None = None, wait: bool = True, timeout: Seconds | None = None
    ) -> None:
        """Queues a message of up to 1 MiB for one member, or for all `peers`. While one of them has not taken its
        earlier messages, this waits up to `timeout`, or raises Busy with `wait=False`. Raises NotMember if `to` has
        left. After each of these errors, nothing was sent."""
        content = checked(data)
        if timeout is not None:
            check_seconds(timeout)
        self._check_open()
        targets = self._connection.others if to is None else self._session(to).alone
        if not targets or self._outbox.try_add(targets, wire.MESSAGES, 0, content):
            return
        if not wait:
            raise Busy(f"earlier messages to port {self.name} have not been taken yet; send this one later")
        sent = self._outbox.enqueue(targets, wire.Packet(wire.MESSAGES, 0, [content]))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._outbox.wait_sent(targets, sent)
        if sent.cancelled():
            raise TimedOut(f"a message to port {self.name} has waited {timeout:g} s for {_slowest(targets)}")
        if not sent.result():
            self._check_open()
            if to is not None:
                raise NotMember(self._gone(to))

    async def request(self, to: Peer, data: bytes | str, *, timeout: Seconds = REQUEST_SECONDS) -> PortMessage:
        """Sends a message and returns the reply. Raises TimedOut, and Disconnected when the session ends; the peer may
        then have received the message or not."""
        content = checked(data)
        check_seconds(timeout)
        self._check_open()
        session = self._session(to)
        number = self._last_request = self._last_request + 1
        answer: asyncio.Future[PortMessage | ClusterError] = self._world.future()
        pending = self._requests.setdefault(session, {})
        pending[number] = answer
        try:
            async with asyncio.timeout(timeout):
                if not self._outbox.try_add(session.alone, wire.REQUEST, number, content):
                    await self._outbox.add(session.alone, wire.Packet(wire.REQUEST, number, [content]))
                reply = await answer
        except TimeoutError:
            raise TimedOut(f"member {to.member} of port {self.name} has not replied in {timeout:g} s") from None
        finally:
            del pending[number]
        if isinstance(reply, ClusterError):
            raise reply
        return reply

    async def reply(self, request: PortMessage, data: bytes | str) -> None:
        """Answers a message whose `request` is not 0. This waits for the network, but not for the asker. The answer
        is dropped if the asker has gone."""
        content = checked(data)
        if not isinstance(request, PortMessage) or not request.request:
            raise ValueError("only a message of `request` has a reply; answer another one with `send`")
        self._check_open()
        session = self._connection.sessions.get(request.sender.session)
        if session is None or session.peer != request.sender:
            return
        if not self._outbox.try_add(session.replies, wire.REPLY, request.request, content):
            await self._outbox.add(session.replies, wire.Packet(wire.REPLY, request.request, [content]))

    async def close(self) -> None:
        """Leaves the port after the queued messages. Items that have arrived can still be taken. Raises TimedOut if
        corrald stands still."""
        await self._connection.close()

    def __aiter__(self) -> AsyncIterator[PortItem]:
        return self

    async def __anext__(self) -> PortItem:
        while (item := self._inbox.take()) is None:
            if self._connection.is_closing:
                raise StopAsyncIteration
            self._check_open()
            if not self._receive:
                raise ValueError(f"port {self.name} was opened with `receive=False`, so it has no items")
            await self._inbox.wait()
        return item

    def _check_open(self) -> None:
        connection = self._connection
        if connection.is_closing:
            raise NotMember(f"this program has closed port {self.name}")
        if connection.end.reason:
            raise NotMember(f"port {self.name} has ended: {connection.end.reason}")
        if get_ident() != self._thread:
            raise RuntimeError("a port belongs to the thread that opened it; corral.sync is for several threads")

    def _session(self, peer: object) -> Session:
        if not isinstance(peer, Peer):
            raise TypeError(f"`to` is a Peer from `peers` or from an item, not {type(peer).__name__}")
        session = self._connection.sessions.get(peer.session)
        if session is None or session.peer != peer:
            raise NotMember(self._gone(peer))
        return session

    def _gone(self, peer: Peer) -> str:
        return f"the session with member {peer.member} of port {self.name} has ended"

    def _keep(self, items: list[PortItem], session: Session | None, cost: int) -> None:
        self._inbox.add(items, session, cost)
        if not self._receive:
            self._inbox.clear()
        elif self._inbox.cost > INBOX_MAX:
            self._connection.end.close(f"this program has left {INBOX_MAX} bytes unread, without `receive=False`")

    def _end_requests(self, session: Session) -> None:
        for answer in self._requests.pop(session, {}).values():
            if not answer.done():
                gone = self._gone(session.peer)
                answer.set_result(Disconnected(f"{gone}; it may or may not have received the request"))


def _slowest(targets: list[Session]) -> str:
    full = [session.peer for session in targets if session.used >= WINDOW]
    return f"process {full[0].pid} on node {full[0].node} to take its messages" if full else "earlier messages to leave"


@final
class _Events:
    """Implements `connection.Member` for a port, whose own methods are for programs."""

    def __init__(self, port: Port) -> None:
        self._port: Final = port

    def joined(self, session: Session) -> None:
        self._port._keep([PeerJoined(session.peer)], None, CHANGE_COST)

    def left(self, session: Session, reason: str) -> None:
        self._port._end_requests(session)
        self._port._keep([PeerLeft(session.peer, reason)], None, CHANGE_COST)

    def arrived(self, session: Session, packet: wire.Packet, quorate: bool) -> None:
        port, peer, cost = self._port, session.peer, cost_of_items(packet.items)
        if packet.kind in (wire.MESSAGES, wire.REQUEST):
            number = packet.number if packet.kind == wire.REQUEST else 0
            port._keep([PortMessage(data, peer, quorate, number) for data in packet.items], session, cost)
            if number and not port._receive:  # If the network is full, the asker waits for its time limit.
                port._outbox.try_add(session.replies, wire.UNHEARD, number, b"")
            return
        answer = port._requests.get(session, {}).get(packet.number)
        if answer is None or answer.done():
            return
        if packet.kind == wire.REPLY and packet.items:
            answer.set_result(PortMessage(packet.items[0], peer, quorate))
        elif packet.kind == wire.UNHEARD:
            answer.set_result(
                ClusterError(f"member {peer.member} of port {port.name} has `receive=False`; ask another")
            )

    def round_changed(self, message: wire.Stop | wire.Start | wire.Finish) -> None:
        """Does nothing, because a port has no rounds."""

    def ended(self, reason: str) -> None:
        for session in list(self._port._requests):
            self._port._end_requests(session)
        self._port._inbox.wake()
