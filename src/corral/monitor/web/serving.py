"""The addresses of the page.

/           the page, with page.css and page.js; all other addresses need the header `Authorization: Bearer TOKEN`
/events     the state, and each change of it (server-sent events)
/at         the state at a moment, or at the change before or after it: ?t=UNIX_SECONDS[&step=earlier|later]
/day        the times about which something is known
"""

import asyncio
import math
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib import resources
from typing import Final, final

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from corral.base.errors import Busy, ClusterError
from corral.monitor.web.access import Guard
from corral.monitor.web.board import Board
from corral.monitor.web.ring import Parts, Ring
from corral.monitor.web.watching import Watcher

CONNECTIONS_MAX: Final = 64
END_S: Final = 0.5  # until a stream notices that the server ends
READER_S: Final = 10.0  # for a browser that does not read
STEPS: Final = ("cluster", "locks", "recoveries")  # parts whose changes the page steps through
FILES: Final = {"/": "page.html", "/page.css": "page.css", "/page.js": "page.js"}
KINDS: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript"}


def state(at: float, parts: Parts) -> bytes:
    """One JSON document. The parts are JSON already."""
    inner = b",".join(b'"%s":%s' % (name.encode(), value) for name, value in sorted(parts.items()))
    return b'{"at":%.3f,"parts":{%s}}' % (at, inner)


@final
class Events:
    """An ASGI application, because a response of starlette has no limit of time for a browser that does not read."""

    def __init__(self, board: Board, is_ending: Callable[[], bool]) -> None:
        self._board = board
        self._is_ending = is_ending

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            with self._board.browser():
                left = asyncio.create_task(_left(receive))
                sending = asyncio.create_task(self._send(send))
                try:
                    await asyncio.wait((left, sending), return_when=asyncio.FIRST_COMPLETED)
                finally:
                    left.cancel()
                    sending.cancel()
                    await asyncio.gather(left, sending, return_exceptions=True)
        except Busy as error:
            await PlainTextResponse(f"{error}\n", 503)(scope, receive, send)

    async def _send(self, send: Send) -> None:
        headers = [(b"content-type", b"text/event-stream")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        number = 0
        while not self._is_ending():
            if self._board.number > number and (number or self._board.is_fresh):
                body = b"data: %s\n\n" % state(self._board.at, self._board.since(number))
                number = self._board.number
                async with asyncio.timeout(READER_S):
                    await send({"type": "http.response.body", "body": body, "more_body": True})
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(END_S):
                        await self._board.next()
        await send({"type": "http.response.body", "body": b""})


async def _left(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


@final
class Past:
    def __init__(self, ring: Ring) -> None:
        self._ring = ring

    async def at(self, request: Request) -> Response:
        try:
            moment = float(request.query_params.get("t", ""))
        except ValueError:
            moment = math.nan
        if not math.isfinite(moment):
            return PlainTextResponse("t is a time in Unix seconds\n", 400)
        step = request.query_params.get("step")
        if step in ("earlier", "later"):
            found = self._ring.change(moment, STEPS, later=step == "later")
            if found is None:
                return PlainTextResponse(f"there is no {step} change\n", 404)
            moment = found
        parts = self._ring.at(moment)
        if parts is None:
            return PlainTextResponse("nothing is known about this moment\n", 404)
        return Response(state(moment, parts), media_type="application/json")

    async def day(self, _request: Request) -> Response:
        return JSONResponse({"spans": self._ring.spans})


def file(name: str) -> Callable[[Request], Awaitable[Response]]:
    content = resources.files("corral.monitor.web").joinpath(name).read_bytes()
    kind = KINDS[name.rpartition(".")[2]]

    async def answer(_request: Request) -> Response:
        return Response(content, media_type=kind)

    return answer


def application(watcher: Watcher, token: str, is_ending: Callable[[], bool]) -> Guard:
    past = Past(watcher.ring)
    return Guard(
        Starlette(
            routes=[
                *(Route(path, file(name)) for path, name in FILES.items()),
                Route("/events", Events(watcher.board, is_ending)),
                Route("/at", past.at),
                Route("/day", past.day),
            ]
        ),
        token,
        FILES,
    )


def listen(host: str, port: int) -> socket.socket:
    """Raises ClusterError."""
    listener = None
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        listener = socket.socket(family, kind, protocol)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Accepted connections inherit this. It ends those whose browser takes no data, also while they are closed.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(READER_S * 1000))
        listener.bind(address)
        listener.listen(CONNECTIONS_MAX)
    except OSError as error:
        if listener is not None:
            listener.close()
        reason = f"cannot listen at {host} port {port} ({error.strerror or error})"
        raise ClusterError(f"{reason}; choose another address with --listen") from None
    return listener


async def serve(corrald: str, listener: socket.socket, token: str) -> None:
    """Serves the page until SIGINT or SIGTERM."""
    watcher = Watcher(corrald)
    server = uvicorn.Server(
        uvicorn.Config(
            application(watcher, token, lambda: server.should_exit),
            http="h11",
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="critical",
            server_header=False,
            limit_concurrency=CONNECTIONS_MAX,
        )
    )
    watching = asyncio.create_task(watcher.run())
    watching.add_done_callback(lambda _: setattr(server, "should_exit", True))  # an error of ours ends the process
    try:
        await server.serve(sockets=[listener])
    finally:
        watching.cancel()
        await asyncio.wait((watching,))
    if not watching.cancelled():
        watching.result()
