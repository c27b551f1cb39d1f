"""Hands a mount over to its next process when corrald restarts (docs/internals/design/restart.md)."""

import asyncio
import logging
import time
from functools import partial
from typing import Any, Final, final

import msgspec

from corral.base.capabilities import Capability
from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.fuse.mount import Mount
from corral.fuse.restart import takeover
from corral.fuse.syncing import block
from corral.fuse.syncing.mapped import MappedPages
from corral.gfs.cache.restartstate import RestartState
from corral.ipc.restart import BEGIN, CHECK, HAND_OVER_SECONDS, LEAVE_QUEUE, OUTCOME, QUEUE, Delay
from corral.mount.guard import Guard
from corral.participant.filesystem.restarting import Restarting

RESERVE_SECONDS: Final = 3  # A mount calls off so long before corrald does, so that it can report the reason.

log = logging.getLogger("corral.mount")


@final
class HandOver:
    """Answers the questions of corrald. `begun` completes when it has asked for the hand-over."""

    def __init__(self, restarting: Restarting, mounted: Mount, guard: Guard, pages: MappedPages, grace_s: int) -> None:
        self.begun: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.limit_s: float = HAND_OVER_SECONDS - RESERVE_SECONDS
        self._restarting: Final = restarting
        self._session: Final = mounted.session
        self._entry: Final = mounted.entry
        self._pages: Final = pages
        self._guard: Final = guard
        self._grace_s: Final = grace_s
        self._called_off: asyncio.Future[str] | None = None  # This is set while a hand-over is under way.

    async def __call__(self, what: str, arguments: dict[str, Any]) -> object:
        if what == CHECK:
            return await self._check(queues=arguments.get(QUEUE) is True)
        if what == BEGIN:
            if self._called_off is None:
                self._called_off = asyncio.get_running_loop().create_future()
                self.begun.set_result(None)
            if arguments.get(OUTCOME) is True:
                raise ClusterError(await asyncio.shield(self._called_off))
        elif what != LEAVE_QUEUE:
            raise ClusterError(f"this mount does not know the question {what!r}")
        elif self._called_off is None:
            self._restarting.turn.leave()
        return None

    async def _check(self, *, queues: bool) -> object:
        if queues:
            await self._restarting.turn.queue()
        if self._called_off is not None:
            delay: Delay | None = Delay("its last hand-over is not over yet")
        elif not self._guard.has_started:
            delay = Delay("its guardian has not started; if that lasts, the log of the mount has the cause")
        elif (delay := await self._restarting.check()) is None and self._session.requests.runs_command:
            delay = Delay("a grow, jadd or freeze is under way there; wait for its end")
        if delay is None and self._entry.has_device and not await asyncio.to_thread(block.is_installed):
            raise ClusterError(
                f"the installed corral is {Capability.DIRTY_BLOCK.lacking}, or is incomplete, and would overlook this "
                f"mount; unmount {self._entry.path} first, or install the later version again"
            )
        if delay is not None and not queues:
            raise ClusterError(delay.sentence)
        return msgspec.to_builtins(delay)

    def _ended(self, how: str) -> str | None:
        """Calls the hand-over off if the mount still serves. Otherwise it returns the reason for the withdrawal."""
        reason = f"its hand-over {how}"
        if self._session.closed.done() or self._session.has_left:
            return reason
        log.warning("the restart is called off, and the mount goes on: %s", reason)
        assert self._called_off is not None
        self._called_off.set_result(reason)
        self._called_off = None
        return None

    async def _steps(self) -> tuple[RestartState, list[bytes]]:
        async with self._pages.turn:  # A thread that waits for this mount would keep the process from ending.
            return await self._restarting.hand_over(partial(takeover.pass_on, self._session), self._grace_s * SECOND)

    async def run(self) -> str | None:
        """Returns "" when the guardian has the connection, and None if the hand-over is called off. Otherwise it
        returns the reason, and the mount must withdraw. Once the requests are passed on, the mount cannot go on, so
        there is no time limit from then on."""
        loop, session, began = asyncio.get_running_loop(), self._session, time.monotonic()
        self.begun = loop.create_future()
        steps = asyncio.ensure_future(self._steps())
        try:
            await asyncio.wait((steps,), timeout=self.limit_s)
            if not steps.done() and not session.has_left:
                steps.cancel()
            await asyncio.wait((steps,))
        finally:
            steps.cancel()
        if steps.cancelled():
            return self._ended(f"has waited {self.limit_s:g} s for {self._restarting.step}")
        try:
            state, backlog = steps.result()
        except (ClusterError, OSError) as error:
            return self._ended(f"has failed: {error}")
        if not self._guard.hand_over(state, backlog):
            return "it has no guardian that could keep it for its next process"
        log.info(
            "handed over in %.2f s: %d known files, %d open files, %d locks, %d requests",
            time.monotonic() - began, len(state.kernel.files), len(state.kernel.opened), len(state.locks), len(backlog),
        )  # fmt: skip
        return ""
