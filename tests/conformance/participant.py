"""A participant in a process of its own, and its remote control: corrald kills a participant that hangs up.

The two exchange one pickled tuple a line. The child reports what the recovery coordinator calls; the parent calls the
service, and reports when its start has returned. Children are forked from a process that has imported everything.
"""

import asyncio
import base64
import multiprocessing
import pickle
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from corral.api.cman import Recoverable
from corral.base.errors import ClusterError
from corral.base.ids import MemberId
from corral.base.view import Round, View
from corral.cluster import connect
from corral.participant.endpoint import native_endpoint
from corral.participant.participant import Participant
from corral.real.pki import files as pki
from corral.real.world import RealWorld
from corral.testing.suite import eventually

LINE_MAX: Final = 1 << 20
FORKS: Final = multiprocessing.get_context("forkserver")


class Line:
    """One end of the line between parent and child."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer

    def tell(self, *message: object) -> None:
        self.writer.write(base64.b64encode(pickle.dumps(message)) + b"\n")

    async def messages(self) -> AsyncIterator[Any]:
        with suppress(ConnectionResetError):  # the other end was killed before it had read everything
            while line := await self._reader.readline():
                yield pickle.loads(base64.b64decode(line))


class Remote:
    """The parent's side: `api.cman.Membership` of the child."""

    def __init__(self, line: Line, crash: Callable[[], None]) -> None:
        self.crash = crash
        self.opened = False
        self.me: MemberId
        self.view: View | None = None
        self.active = False
        self._line = line
        self._services: dict[str, Recoverable] = {}
        self._starts: dict[str, asyncio.Task[None]] = {}
        self._answers: dict[int, asyncio.Future[None]] = {}

    async def register(self, group: str, level: int, service: Recoverable, *, slots: int = 4096) -> None:
        self._services[group] = service
        await self._ask("register", group, level, slots)

    async def leave(self, group: str) -> None:
        await self._ask("leave", group)

    async def _ask(self, what: str, group: str, *arguments: object) -> None:
        number = len(self._answers)
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        self._line.tell(what, group, number, *arguments)
        await answer

    async def listen(self) -> None:
        """Until the child ends."""
        async for message in self._line.messages():
            self._handle(*message)
        for start in self._starts.values():
            start.cancel()

    def _handle(self, what: str, *arguments: Any) -> None:
        if what == "opened":
            (self.me,) = arguments
            self.opened = True
        elif what == "view":
            self.view, self.active = arguments
        elif what == "answer":
            number, error = arguments
            if error is None:
                self._answers[number].set_result(None)
            else:
                self._answers[number].set_exception(ClusterError(error))
        else:
            self._call(what, *arguments)

    def _call(self, what: str, group: str, round: Round | None = None) -> None:
        if what == "stop":
            self._services[group].stop()
        elif what == "cancel":
            self._starts[group].cancel()
        elif what == "start":
            assert round is not None
            self._starts[group] = asyncio.ensure_future(self._start(group, round))
        else:
            assert what == "finish"
            assert round is not None
            self._services[group].finish(round)

    async def _start(self, group: str, round: Round) -> None:
        await self._services[group].start(round)
        self._line.tell("started", group, round.id)


@asynccontextmanager
async def participant(path: str) -> AsyncIterator[Remote]:
    """A new participant of the node whose corrald has this socket."""
    here, there = socket.socketpair()
    FORKS.set_forkserver_preload([__name__])
    process = FORKS.Process(target=run, args=(path, there))
    process.start()
    there.close()
    line = Line(*await asyncio.open_connection(sock=here, limit=LINE_MAX))
    remote = Remote(line, process.kill)
    listening = asyncio.ensure_future(remote.listen())
    try:
        await eventually(lambda: remote.opened or listening.done(), "a participant attaches")
        assert remote.opened, "the participant has ended; its error is above"
        yield remote
    finally:
        process.kill()
        await listening
        line.writer.close()
        process.join()


# --- the child -------------------------------------------------------------------------------------------------------


class Reporting:
    """A service that the parent carries out."""

    def __init__(self, line: Line, group: str) -> None:
        self._line = line
        self._group = group
        self._round = 0
        self._started: asyncio.Future[None]

    def stop(self) -> None:
        self._line.tell("stop", self._group)

    async def start(self, round: Round) -> None:
        self._round = round.id
        self._started = asyncio.get_running_loop().create_future()
        self._line.tell("start", self._group, round)
        try:
            await self._started
        except asyncio.CancelledError:
            self._line.tell("cancel", self._group)
            raise

    def started(self, round_id: int) -> None:
        if round_id == self._round and not self._started.done():
            self._started.set_result(None)

    def finish(self, round: Round) -> None:
        self._line.tell("finish", self._group, round)


def run(path: str, there: socket.socket) -> None:
    asyncio.run(take_part(path, there))


async def take_part(path: str, there: socket.socket) -> None:
    line = Line(*await asyncio.open_connection(sock=there, limit=LINE_MAX))

    async def answer(number: int, operation: Coroutine[Any, Any, None]) -> None:
        try:
            await operation
        except ClusterError as error:
            line.tell("answer", number, str(error))
        else:
            line.tell("answer", number, None)

    async def report_views() -> None:
        async for change in cluster.watch():
            line.tell("view", change.view, change.active)

    async with connect(path) as cluster:
        paths: dict[str, Any] = await cluster.ask("paths")
        world = RealWorld("/nonexistent", pki.load(paths["certificates"], paths["node"]), guest=True)
        member = Participant(world, path, paths["participants"], native_endpoint, purpose="conformance")
        await member.open()
        line.tell("opened", member.me)
        world.spawn(report_views(), "report views")
        services: dict[str, Reporting] = {}
        async for what, group, number, *arguments in line.messages():
            if what == "register":
                level, slots = arguments
                service = services[group] = Reporting(line, group)
                world.spawn(answer(number, member.register(group, level, service, slots=slots)), "register")
            elif what == "leave":
                world.spawn(answer(number, member.leave(group)), "leave")
            else:
                services[group].started(number)
