"""The client side of corrald's control socket: questions, changes of the view, and the end of the connection."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, final

from corral.api.cman import ViewChanged
from corral.base.errors import Busy, ClusterError, NotMember, PeerError
from corral.base.view import View
from corral.base.world import Connection, World
from corral.ipc.control import (
    CLIENT,
    FROM_CORRALD,
    IPC_VERSION,
    TO_CORRALD,
    Answer,
    Ask,
    Attach,
    Attached,
    Refusal,
    ToCorrald,
    ViewNow,
    Watch,
)
from corral.ipc.questions import check_question

CHANGES_MAX: Final = 1024  # view changes that a slow watcher may be behind


async def answers(world: World, socket: str) -> bool:
    """Whether a process serves this Unix socket. Its file can exist without one."""
    try:
        connection = await world.local.connect(socket, _Silent())
    except OSError:
        return False
    connection.close()
    return True


@final
class _Silent:
    """Implements `ConnectionHandler` for a connection that is only a test."""

    def received(self, messages: list[bytes]) -> None: ...

    def broken(self, reason: str) -> None: ...


@final
class CorraldClient:
    """One connection. Implements `ConnectionHandler`. Call its methods only in the event loop that opened it."""

    def __init__(self, world: World, socket: str) -> None:
        self._world = world
        self._socket = socket
        self._connection: Connection | None = None
        self._attached: asyncio.Future[Attached] = world.future()
        self._answers: dict[int, asyncio.Future[Any]] = {}
        self._next = 0
        self._watchers: list[asyncio.Queue[ViewChanged | None]] = []
        self._now = ViewNow(None, False)
        self._first_view: asyncio.Future[None] = world.future()
        self.gone: asyncio.Future[str] = world.future()
        """Resolves with the reason when the connection has ended."""
        self.identity: Attached

    async def open(self) -> None:
        """Raises ClusterError when no corrald answers there or it refuses."""
        try:
            self._connection = await self._world.local.connect(self._socket, self)
        except OSError as error:
            reason = (error.strerror or str(error)).removeprefix(f"{self._socket}: ")
            step = f"start it ({_start(self._socket)}), or name another socket with --socket or CORRAL_SOCKET"
            if isinstance(error, PermissionError):
                step = "run this program as the user of corrald, as root, or as a member of the socket's group"
            raise ClusterError(f"no corrald answers at {self._socket} ({reason}); {step}") from None
        self._send(Attach(IPC_VERSION, CLIENT))
        self._send(Watch())
        self.identity = await self._attached
        await self._first_view

    def close(self) -> None:
        self._end("the connection to corrald was closed")

    def disown(self, reason: str) -> None:
        """Runs in the child of a fork: the connection belongs to the parent."""
        self._connection = None
        with suppress(RuntimeError):  # the event loop is closed, so no task waits for the end
            self._end(reason)

    @property
    def view(self) -> View | None:
        return self._now.view

    @property
    def active(self) -> bool:
        return self._now.active

    async def ask(self, what: str, **arguments: Any) -> Any:
        """Sends one question or command. Raises ClusterError with corrald's error message."""
        if self.gone.done():
            raise NotMember(self.gone.result())
        check_question(what, arguments)
        self._next += 1
        answer: asyncio.Future[Any] = self._world.future()
        self._answers[self._next] = answer
        self._send(Ask(self._next, what, arguments))
        return await answer

    async def watch(self) -> AsyncIterator[ViewChanged]:
        """The present view and then each change, until the connection to corrald ends. Raises NotMember if it has ended
        already. A watcher that is more than `CHANGES_MAX` changes behind gets Busy instead of a gap."""
        if self.gone.done():
            raise NotMember(self.gone.result())
        queue: asyncio.Queue[ViewChanged | None] = asyncio.Queue(CHANGES_MAX)
        self._watchers.append(queue)
        try:
            if self._now.view is not None:
                yield ViewChanged(self._now.view, self._now.active)
            while (change := await queue.get()) is not None:
                yield change
            if not self.gone.done():
                raise Busy(f"this watcher was more than {CHANGES_MAX} view changes behind; read faster")
        finally:
            if queue in self._watchers:
                self._watchers.remove(queue)

    # -- ConnectionHandler

    def received(self, messages: list[bytes]) -> None:
        for payload in messages:
            try:
                message = FROM_CORRALD.decode(payload)
            except PeerError as error:
                self._end(f"corrald sent an unknown message ({error}); use the same version of both programs")
                return
            if isinstance(message, Answer):
                self._answer(message)
            elif isinstance(message, ViewNow):
                self._view(message)
            elif isinstance(message, Attached):
                if not self._attached.done():
                    self._attached.set_result(message)
            elif isinstance(message, Refusal):
                self._end(message.reason)

    def broken(self, reason: str) -> None:
        self._end(f"the connection to corrald at {self._socket} broke: {reason}")

    # -- handlers and helpers

    def _send(self, message: ToCorrald) -> None:
        assert self._connection is not None
        self._connection.send([TO_CORRALD.encode(message)])

    def _answer(self, message: Answer) -> None:
        answer = self._answers.pop(message.id, None)
        if answer is None or answer.done():
            return
        if message.error:
            answer.set_exception(ClusterError(message.error))
        else:
            answer.set_result(message.body)

    def _view(self, message: ViewNow) -> None:
        self._now = message
        if not self._first_view.done():
            self._first_view.set_result(None)
        if message.view is None:
            return
        for queue in list(self._watchers):
            if queue.qsize() >= CHANGES_MAX - 1:
                self._watchers.remove(queue)
                queue.put_nowait(None)
            else:
                queue.put_nowait(ViewChanged(message.view, message.active))

    def _end(self, reason: str) -> None:
        if self.gone.done():
            return
        self.gone.set_result(reason)
        for future in (self._attached, self._first_view):
            if not future.done():
                future.set_exception(ClusterError(reason))
                future.exception()  # `open` awaits only one of the two; the other must not log an unretrieved exception
        for answer in self._answers.values():
            if not answer.done():
                answer.set_exception(NotMember(reason))
        self._answers.clear()
        for queue in self._watchers:
            if not queue.full():
                queue.put_nowait(None)
        if self._connection is not None:
            self._connection.close()


def _start(socket: str) -> str:
    """The command that starts the corrald of this socket. A local cluster has its sockets in DIR/nodeN."""
    node = Path(socket).absolute().parent
    if node.name.startswith("node") and (node.parent / "cluster.toml").exists():
        return f"corral node start {node.name.removeprefix('node')} --dir {shlex.quote(str(node.parent))}"
    return "systemctl start corrald"
