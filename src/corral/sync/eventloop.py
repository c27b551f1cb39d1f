"""The event loop for corral's thread in an application."""

import asyncio
import socket
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, final

import uvloop

from corral.real.threads import OwnThread


@final
class EventLoop(uvloop.Loop):
    """uvloop without the thread pool of libuv. Once that pool runs, a forked child crashes at its exit, because libuv
    joins threads that the child does not have. The executor of asyncio accepts no work at the end of a program."""

    async def getaddrinfo(  # type: ignore[override]  # uvloop's stub lists every form of an address
        self, host: str, port: int, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> list[Any]:
        with suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)
        found: Future[list[Any]] = Future()

        def look_up() -> None:
            if found.set_running_or_notify_cancel():
                try:
                    found.set_result(socket.getaddrinfo(host, port, family, type, proto, flags))
                except Exception as error:  # passed on to the awaiting task
                    found.set_exception(error)

        try:
            OwnThread(target=look_up, name="corral lookup", daemon=True).start()
        except RuntimeError:  # Python starts no further thread, as at the end of a program
            look_up()
        return await asyncio.wrap_future(found)
