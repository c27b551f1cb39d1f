"""A program as a member of a service: it runs the handler in the rounds that corrald announces (api/service.py)."""

import asyncio
import inspect
import logging
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Final, Self, final

from corral.api.port import Peer
from corral.api.service import Handler
from corral.base.errors import NotMember
from corral.base.ids import MemberId
from corral.base.limits import WAITS_MAX
from corral.base.text import excerpt
from corral.base.time import MILLISECOND, Instant
from corral.base.view import Round
from corral.base.world import World
from corral.client.ports.connection import PortConnection
from corral.client.ports.outbox import Session, cost_of_items
from corral.client.ports.rounds import Mail, ServiceRound
from corral.ipc import ports as wire

LEASE_POLL_NS: Final = 20 * MILLISECOND

log = logging.getLogger("corral")


@final
class Rounds:
    """Implements `connection.Member`. Until its first round has finished, an exception of the handler ends the member,
    and `failure` has it."""

    def __init__(self, world: World, name: str, handler: Handler) -> None:
        self.name: Final = name
        self.connection: Final = PortConnection(world, self)
        self.finished: ServiceRound | None = None
        self.failure: Exception | None = None
        self.has_joined = False
        self.changed: Final = asyncio.Event()
        self._world: Final = world
        self._handler: Final = handler
        self._mail: Final[dict[int, Mail]] = {}
        self._over = 0  # The rounds up to this one have ended here.
        self._begun = 0
        self._started: ServiceRound | None = None
        self._task: asyncio.Task[None] | None = None
        self._in_handler: Final = asyncio.Lock()

    # --- events of the connection ------------------------------------------------------------------------------------

    def joined(self, session: Session) -> None:
        self.changed.set()

    def left(self, session: Session, reason: str) -> None:
        """Does nothing, because corrald begins a new round when a member has gone."""

    def arrived(self, session: Session, packet: wire.Packet, quorate: bool) -> None:
        if packet.number > self._over:
            self._mail_of(packet.number).add(session, packet)
        else:
            self.connection.outbox.taken_here(session, cost_of_items(packet.items))

    def round_changed(self, message: wire.Stop | wire.Start | wire.Finish) -> None:
        if isinstance(message, wire.Stop):
            self.stop()
        elif isinstance(message, wire.Start):
            self._begun = message.round.id
            self._end_rounds(self._begun - 1)
            self._task = self._world.spawn(self._start(message.round), f"start service {self.name}")
        elif self._started is not None and self._started.id == message.round:
            self._finish(self._started)

    def ended(self, reason: str) -> None:
        self.stop()
        self.changed.set()

    # --- the handler -------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        if self._begun <= self._over:
            return
        self._end_rounds(self._begun)
        self.finished = self._started = None
        self.connection.outbox.withdraw(list(self.connection.sessions.values()))
        if self._task is not None:
            self._task.cancel()
        try:
            self._handler.stop()
        except Exception:  # The next round calls it again, and waits if it still fails.
            log.exception("service %s: the handler has raised an exception in stop", self.name)

    async def _start(self, round: Round) -> None:
        async with self._in_handler:  # An earlier start may outlive its cancellation.
            sessions = await self._wait_sessions(round)
            mail, me = self._mail_of(round.id), self.connection.own.peer.member
            started = ServiceRound(round, me, sessions, mail, partial(self._waits, round.id))
            try:
                self._handler.stop()
            except Exception as error:
                return self._failed(round.id, "stop", error)
            try:
                await started.all_stopped()
                if not inspect.isawaitable(starting := self._handler.start(started)):
                    raise TypeError("the method start of a handler is a coroutine, so define it with `async`")
                await starting
            except Exception as error:
                self._failed(round.id, "start", error)
            except asyncio.CancelledError as error:
                task = asyncio.current_task()
                if task is None or task.cancelling():
                    raise
                self._failed(round.id, "start", RuntimeError(f"it has awaited something that was cancelled: {error!r}"))
            else:
                if round.id > self._over:
                    self._started = started
                    self.connection.end.send(wire.Started(round.id))

    async def _wait_sessions(self, round: Round) -> dict[MemberId, Session]:
        while True:
            known = {session.peer.member: session for session in self.connection.sessions.values()}
            missing = [str(member) for member in round.member_ids if member not in known]
            self._waits(round.id, f"a session with {', '.join(missing)}" if missing else "")
            if not missing:
                return {member: known[member] for member in round.member_ids}
            self.changed.clear()
            await self.changed.wait()

    def _finish(self, round: ServiceRound) -> None:
        try:
            self._handler.finish(round)
        except Exception as error:
            self._failed(round.id, "finish", error)
        else:
            self.finished, self.has_joined = round, True
            self.connection.end.send(wire.Resumed())
            self.changed.set()

    def _failed(self, round_id: int, method: str, error: Exception) -> None:
        if round_id <= self._over:
            return
        if not self.has_joined:
            self.failure = error
            self.connection.end.close(f"its handler has raised an exception in {method}")
            return
        log.error("service %s: the handler has raised an exception in %s", self.name, method, exc_info=error)
        self.connection.end.send(wire.Delayed(round_id, "failed", excerpt(f"{error!r} in {method}", WAITS_MAX // 2)))

    def _waits(self, round_id: int, text: str, peer: Peer | None = None) -> None:
        if self._started is None and round_id > self._over:
            cause: wire.Delay = "members" if text else "handler"
            awaited = None if peer is None else (peer.node, peer.pid)
            self.connection.end.send(wire.Delayed(round_id, cause, excerpt(text, WAITS_MAX // 2), awaited))

    def _mail_of(self, round_id: int) -> Mail:
        if round_id not in self._mail:
            self._mail[round_id] = Mail(self.connection.outbox)
        return self._mail[round_id]

    def _end_rounds(self, last: int) -> None:
        self._over = last
        for round_id in [each for each in self._mail if each <= last]:
            self._mail.pop(round_id).close()


@final
class Service:
    """Implements `api.service.Service`. Call its methods only in the event loop that opened it. An exception that
    leaves its `async with` counts as a failure of the member."""

    def __init__(self, world: World, rounds: Rounds, lease_until: Callable[[], Instant]) -> None:
        self.name: Final = rounds.name
        self._world: Final = world
        self._rounds: Final = rounds
        self._connection: Final = rounds.connection
        self._lease_until: Final = lease_until

    @property
    def me(self) -> MemberId:
        return self._connection.own.peer.member

    @property
    def round(self) -> ServiceRound | None:
        """The finished round, or None while the service is stopped."""
        return self._rounds.finished

    @property
    def valid(self) -> bool:
        """True while no other member can have begun to recover this one."""
        connection = self._connection
        return not connection.is_closing and not connection.end.reason and self._world.now() < self._lease_until()

    async def running(self) -> ServiceRound:
        """Waits until a round has finished and this member is `valid`. Raises NotMember when the membership ends."""
        rounds = self._rounds
        while True:
            if self._connection.is_closing:
                raise NotMember(f"this program has left service {self.name}")
            if reason := self._connection.end.reason:
                raise rounds.failure or NotMember(f"this program is no member of service {self.name}: {reason}")
            if rounds.finished is None:
                rounds.changed.clear()
                await rounds.changed.wait()
            elif self.valid:
                return rounds.finished
            else:
                await self._world.sleep_until(self._world.now() + LEASE_POLL_NS)

    async def ended(self) -> str:
        """Waits until the membership is over, for example by a restart of corrald, and returns the reason."""
        await self._connection.over.wait()
        return self._connection.end.reason

    async def leave(self) -> None:
        """Stops the handler, and leaves without a failure. A second call does nothing."""
        self._rounds.stop()
        await self._connection.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            await self.leave()
        else:
            self._connection.end.close("an exception has left its `async with`")
