"""One round of a service in a program, with its messages and barriers (api/service.py).

Invariants:
  SERVICE-3  A member receives in a round a beginning of what each other member has sent to it in that round.
  SERVICE-4  No member passes a barrier before every member of the round has reached it.
  SERVICE-5  No member starts a round before every member of it has stopped its earlier one.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Final, final

from corral.api.port import Peer
from corral.api.service import RoundMessage
from corral.base.arguments import check_name, check_seconds
from corral.base.errors import NotMember, RoundEnded, TimedOut
from corral.base.ids import NAME_MAX, MemberId
from corral.base.time import Seconds
from corral.base.view import Round
from corral.client.ports.connection import checked
from corral.client.ports.inbox import Inbox
from corral.client.ports.outbox import Outbox, Session, cost_of_items
from corral.ipc import ports as wire

Waits = Callable[[str, Peer | None], None]
Arrival = tuple[bytes, Session, int]  # This is the data of a member at a barrier, with its session and cost.


@final
class Mail:
    """The packets of one round. They can arrive before that round starts here, and the windows bound them."""

    def __init__(self, outbox: Outbox) -> None:
        self.outbox: Final = outbox
        self.messages: Final[Inbox[RoundMessage]] = Inbox(outbox)
        self.barriers: Final[dict[bytes, dict[MemberId, deque[Arrival]]]] = {}
        self.changed: Final = asyncio.Event()  # A member has reached a barrier.
        self.is_closed = False

    def add(self, session: Session, packet: wire.Packet) -> None:
        sender, cost = session.peer.member, cost_of_items(packet.items)
        if packet.kind == wire.MESSAGES:
            self.messages.add([RoundMessage(data, sender) for data in packet.items], session, cost)
        elif packet.kind == wire.BARRIER and len(packet.items) == 2:
            name, data = packet.items
            self.barriers.setdefault(name, {}).setdefault(sender, deque()).append((data, session, cost))
            self.changed.set()
        else:
            self.outbox.taken_here(session, cost)

    def missing(self, name: bytes, members: list[MemberId]) -> list[MemberId]:
        arrived = self.barriers.get(name, {})
        return [member for member in members if member not in arrived]

    def pass_barrier(self, name: bytes) -> dict[MemberId, bytes]:
        """Takes the first arrival of each member."""
        found = {}
        arrived = self.barriers.pop(name, {})
        for member, arrivals in arrived.items():
            found[member], session, cost = arrivals.popleft()
            self.outbox.taken_here(session, cost)
            if arrivals:
                self.barriers.setdefault(name, {})[member] = arrivals
        return found

    def close(self) -> None:
        self.is_closed = True
        self.messages.clear()
        while self.barriers:
            self.pass_barrier(next(iter(self.barriers)))
        self.changed.set()


@final
class ServiceRound:
    """Implements `api.service.ServiceRound`. It sends only in the `sessions` of its start, which decides SERVICE-3.
    `waits(barrier, peer)` reports a member that has not reached a barrier, or with an empty text the end of that."""

    def __init__(self, round: Round, me: MemberId, sessions: dict[MemberId, Session], mail: Mail, waits: Waits) -> None:
        self.id: Final = round.id
        self.members: Final = round.members
        self.failed: Final = round.failed
        self.joined: Final = round.joined
        self.left: Final = round.left
        self.me: Final = me
        self.slot: Final = round.slot_of(me)
        self._round: Final = round
        self._sessions: Final = sessions
        self._others: Final = [session for member, session in sessions.items() if member != me]
        self._mail: Final = mail
        self._waits: Final = waits
        self._reached: Final[dict[str, bytes]] = {}  # These barriers were not passed yet, with this member's data.
        self._waiting: Final[set[str]] = set()

    @property
    def member_ids(self) -> tuple[MemberId, ...]:
        return self._round.member_ids

    @property
    def ended(self) -> bool:
        return self._mail.is_closed

    def __repr__(self) -> str:
        return str(self._round)

    async def send(self, data: bytes | str, *, to: MemberId | None = None) -> None:
        """Queues a message of up to 1 MiB for one member, or for all others. Raises RoundEnded."""
        content = checked(data)
        self._check()
        if to is not None and not isinstance(to, MemberId):
            raise TypeError(f"`to` is one of the `member_ids` of the round, not a {type(to).__name__}")
        if to is not None and to not in self._sessions:
            raise NotMember(f"{to!r} is not among the `member_ids` of {self._round}")
        targets = self._others if to is None else self._sessions[to].alone
        if targets and not self._mail.outbox.try_add(targets, wire.MESSAGES, self.id, content):
            await self._send(targets, wire.Packet(wire.MESSAGES, self.id, [content]))

    async def receive(self) -> RoundMessage:
        """Returns the next message. Raises RoundEnded."""
        while (message := self._mail.messages.take()) is None:
            self._check()
            await self._mail.messages.wait()
        return message

    async def barrier(
        self, name: str, data: bytes | str = b"", *, timeout: Seconds | None = None
    ) -> dict[MemberId, bytes]:
        """Returns the data of all members when each has reached the barrier. Raises RoundEnded and TimedOut."""
        check_name(name, "the name of a barrier", NAME_MAX)
        content = checked(data)
        if timeout is not None:
            check_seconds(timeout)
        return await self._barrier(name, content, timeout)

    async def all_stopped(self) -> None:
        """Returns when every member has called this, after its stop. This decides SERVICE-5."""
        await self._barrier(wire.STOPPED, b"", None)

    async def _barrier(self, name: str, content: bytes, timeout: Seconds | None) -> dict[MemberId, bytes]:
        self._check()
        if name in self._waiting:
            raise ValueError(f"another task of this member waits at the barrier {name}; use another name")
        key, others = name.encode(), [session.peer.member for session in self._others]
        self._waiting.add(name)
        try:
            async with asyncio.timeout(timeout):
                if name not in self._reached:
                    await self._send(self._others, wire.Packet(wire.BARRIER, self.id, [key, content]), name)
                awaited = None
                while missing := self._mail.missing(key, others):
                    if awaited != missing[0]:
                        awaited = missing[0]
                        self._waits(f"the barrier {name}" if name else "its start", self._sessions[awaited].peer)
                    self._mail.changed.clear()
                    await self._mail.changed.wait()
                    self._check()
        except TimeoutError:
            late = ", ".join(map(str, self._mail.missing(key, others))) or "a member with unread messages"
            raise TimedOut(f"the barrier {name} has waited {timeout:g} s for {late}") from None
        finally:
            self._waiting.discard(name)
            self._waits("", None)
        return dict(sorted((self._mail.pass_barrier(key) | {self.me: self._reached.pop(name)}).items()))

    def __aiter__(self) -> AsyncIterator[RoundMessage]:
        return self

    async def __anext__(self) -> RoundMessage:
        try:
            return await self.receive()
        except RoundEnded:
            raise StopAsyncIteration from None

    async def _send(self, targets: list[Session], packet: wire.Packet, barrier: str | None = None) -> None:
        """Queues a packet when the windows have room. A member that has gone gets nothing, because its failure ends
        this round soon."""
        sent = self._mail.outbox.enqueue(targets, packet)
        try:
            await self._mail.outbox.wait_sent(targets, sent)
        finally:
            if barrier is not None and not sent.cancelled():
                self._reached[barrier] = packet.items[1]
        self._check()

    def _check(self) -> None:
        if self._mail.is_closed:
            raise RoundEnded(f"round {self.id} of {self._round.group} has ended; continue after the next `finish`")
