"""The connection of one member of a port or service to corrald, with its sessions."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, final

from corral.api.port import MESSAGE_MAX, Peer
from corral.base.errors import ClusterError, OutOfRange, PeerError, TimedOut
from corral.base.world import Connection, ConnectionHandler, World
from corral.client.ports.outbox import Outbox, Session
from corral.client.retry import Unreachable
from corral.ipc import ports as wire
from corral.ipc.end import SocketEnd
from corral.port.events import Delivered, Joined, Left, Taken

CLOSE_SECONDS: Final = 10.0  # A close waits at most so long until corrald has read all.

Connect = Callable[[ConnectionHandler], Awaitable[Connection]]


class Member(Protocol):
    """The owner of a connection. It passes the cost of each packet's items to `Outbox.taken_here` in the end."""

    def joined(self, session: Session) -> None: ...
    def left(self, session: Session, reason: str) -> None: ...
    def arrived(self, session: Session, packet: wire.Packet, quorate: bool) -> None: ...
    def round_changed(self, message: wire.Stop | wire.Start | wire.Finish) -> None: ...
    def ended(self, reason: str) -> None: ...


@final
class PortConnection:
    """The connection of one member to corrald. `others` has its sessions with the other members, and each change
    replaces that list."""

    def __init__(self, world: World, member: Member) -> None:
        self.end: Final[SocketEnd[wire.FromPorts, wire.ToPorts]] = SocketEnd(
            "corrald", wire.FROM_PORTS, wire.TO_PORTS, self._handle, self._ended
        )
        self.outbox: Final = Outbox(world, self.end.send)
        self.sessions: Final[dict[int, Session]] = {}
        self.own: Session
        self.is_closing = False
        self._member: Final = member
        self._is_disowned = False
        self._others: list[Session] | None = None
        self._welcome: Final[asyncio.Future[wire.Welcome | ClusterError]] = world.future()
        self.over: Final = asyncio.Event()

    @property
    def others(self) -> list[Session]:
        if self._others is None:
            self._others = [session for session in self.sessions.values() if session is not self.own]
        return self._others

    async def open(self, connect: Connect, request: wire.Open) -> wire.Welcome:
        """Raises Unreachable if corrald has ended meanwhile, and ClusterError if it refuses."""
        try:
            self.end.attach(await connect(self.end))
            self.end.send(request)
            welcome = await self._welcome
        except BaseException:
            self.end.close()
            raise
        if isinstance(welcome, ClusterError):
            raise welcome
        return welcome

    async def close(self) -> None:
        """Raises TimedOut if corrald does not take the last messages."""
        if self._is_disowned:
            return
        if not self.is_closing:
            self.is_closing = True
            self._end_sessions()
            self.outbox.flush()
            self.end.send(wire.Close())
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                await self.over.wait()
        except TimeoutError:
            raise TimedOut(
                f"corrald has not confirmed a close in {CLOSE_SECONDS:g} s, so the last messages may be lost, and the "
                "other members may see a failure; `corral health` shows the state of the node"
            ) from None
        finally:
            self.end.close()

    def disown(self, reason: str) -> None:
        """Runs in the child of a fork, where no handler may be called."""
        self._is_disowned = True
        self.end.disown(reason)

    def _handle(self, message: wire.FromPorts) -> None:
        if isinstance(message, wire.Ended):
            if not self._welcome.done():
                self._welcome.set_result(ClusterError(message.reason))
            self.end.close(message.reason)
        elif self.is_closing:
            return
        elif isinstance(message, Delivered):
            self._delivered(message)
        elif isinstance(message, Taken):
            self.outbox.taken_by_corrald(message.cost)
        elif isinstance(message, Joined):
            self._joined(Session(Peer(message.member, message.pid, message.session)))
        elif isinstance(message, Left):
            session, self._others = self.sessions.pop(message.session), None
            self.outbox.ended(session)
            self._member.left(session, message.reason)
        elif not isinstance(message, wire.Welcome):
            self._member.round_changed(message)
        elif not self._welcome.done():
            self._welcome.set_result(message)

    def _joined(self, session: Session) -> None:
        if not self.sessions:
            self.own = session
        self.sessions[session.peer.session], self._others = session, None
        if session is not self.own:
            self._member.joined(session)

    def _delivered(self, message: Delivered) -> None:
        session = self.sessions[message.session]
        try:
            packet = wire.PACKETS.decode(message.body)
        except PeerError:
            return  # The peer does not use this library.
        if packet.kind == wire.CREDIT:
            self.outbox.credited(session, packet.number)
        else:
            self._member.arrived(session, packet, message.quorate)

    def _end_sessions(self) -> None:
        sessions = list(self.sessions.values())
        self.sessions.clear()
        self._others = None
        for session in sessions:
            session.is_open = False
        for session in sessions:
            self.outbox.ended(session)

    def _ended(self, reason: str) -> None:
        if self._is_disowned:
            return
        if not self._welcome.done():
            self._welcome.set_result(Unreachable(reason))
        self._end_sessions()
        self.over.set()
        self._member.ended(reason)


def checked(data: bytes | bytearray | memoryview | str) -> bytes:
    """Returns the bytes of a message. Raises TypeError and OutOfRange."""
    if isinstance(data, str):
        data = data.encode()
    elif not isinstance(data, bytes):
        try:
            data = bytes(memoryview(data))
        except TypeError:
            raise TypeError(f"a message is bytes or text, not {type(data).__name__}") from None
    if len(data) > MESSAGE_MAX:
        raise OutOfRange(f"a message has at most {MESSAGE_MAX} bytes, not {len(data)}; send it in parts")
    return data
