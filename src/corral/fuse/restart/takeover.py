"""Passes the connection of a session from one process to the next (docs/internals/design/restart.md)."""

import asyncio
import errno
from collections.abc import Callable
from typing import Final

from corral.fuse.errors import Withdrawn
from corral.fuse.restart.ledger import MINOR
from corral.fuse.restart.stakes import Durability
from corral.fuse.session import Session

PASS_POLL_S: Final = 0.001
TIDY_S: Final = 0.5  # This is the time between two searches for processes that the ledger no longer needs.


def watch_durability(session: Session, durability: Durability) -> None:
    """Begins to record in the ledger what a crash would lose. Call it before `resume`."""

    def tidy() -> None:
        session.operations.stakes.forget_processes()
        if session.barred is not None and not session.barred.is_needed:
            session.barred = None
        if session.is_serving:
            session.closed.get_loop().call_later(TIDY_S, tidy)

    session.operations.watch(durability)
    tidy()


def resume(session: Session, backlog: list[bytes]) -> None:
    """Starts to serve a connection that an earlier process has served, beginning with the requests that it left."""
    session.operations.inherit()
    session.begin(session.ledger.words[MINOR])
    session.intake.start()
    for request in backlog:
        session.device.take(memoryview(request))
        session.serve(len(request))


async def pass_on(session: Session, keeps_waiting: Callable[[object], bool]) -> list[bytes]:
    """Stops serving for a restart, and returns the unanswered requests. `keeps_waiting(future)` returns whether a
    request that awaits this future waits for the next process. Raises Withdrawn. The session goes on if this call is
    cancelled before `has_left` is set."""
    requests = session.requests.waiting.values()
    session.stop_reading()
    try:
        while session.is_serving and (  # noqa: ASYNC110 (four kinds of events can end this wait)
            session.is_busy or not all(each.can_pass(keeps_waiting) for each in requests)
        ):
            await asyncio.sleep(PASS_POLL_S)
    except asyncio.CancelledError:
        if session.is_serving:
            session.intake.start()
        raise
    if not session.is_serving:
        raise Withdrawn("the mount has ended")
    backlog: list[bytes] = []
    for waiting in requests:
        if waiting.is_own:
            session.refuse(waiting.unique)  # Otherwise its thread would keep this process from ending.
        elif waiting.runs_once:
            session.send(waiting.unique, waiting.opcode, waiting.node, errno.EBUSY, b"")
        else:
            backlog += waiting.as_backlog()
        session.cancel(waiting)
    session.leave()
    await asyncio.sleep(PASS_POLL_S)  # The cancellations reach their handlers.
    return backlog
