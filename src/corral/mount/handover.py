"""Hands a mount over to its next process when corrald restarts (docs/design/restart.md)."""

import asyncio
import logging
import time
from typing import Any, Final, final

from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.fuse.session import Session
from corral.ipc.restart import BEGIN, CHECK, HAND_OVER_SECONDS
from corral.mount.guard import Guard
from corral.participant.restarting import Restarting

RESERVE_SECONDS: Final = 3  # A mount gives up so long before corrald does, so that it can still tell the reason.

log = logging.getLogger("corral.mount")


@final
class HandOver:
    """Answers the questions of corrald. `begun` completes when it has asked for the hand-over."""

    def __init__(self, restarting: Restarting, session: Session, guard: Guard, grace_s: int) -> None:
        self.begun: Final[asyncio.Future[None]] = asyncio.get_running_loop().create_future()
        self._restarting: Final = restarting
        self._session: Final = session
        self._guard: Final = guard
        self._grace_s: Final = grace_s

    async def __call__(self, what: str, _arguments: dict[str, Any]) -> None:
        if what == CHECK:
            await self._restarting.check()
        elif what != BEGIN:
            raise ClusterError(f"this mount does not know the question {what!r}")
        elif not self.begun.done():
            self.begun.set_result(None)

    async def run(self) -> str:
        """Returns "" when the guardian has the connection. Otherwise it returns the reason, and the mount must
        withdraw."""
        began = time.monotonic()
        try:
            async with asyncio.timeout(HAND_OVER_SECONDS - RESERVE_SECONDS):
                state, backlog = await self._restarting.hand_over(self._session.pass_on, self._grace_s * SECOND)
        except TimeoutError:
            return f"its hand-over has waited {time.monotonic() - began:.0f} s for {self._restarting.step}"
        except (ClusterError, OSError) as error:
            return f"its hand-over has failed: {error}"
        if not self._guard.hand_over(state, backlog):
            return "it has no guardian that could keep it for its next process"
        log.info(
            "handed over in %.2f s: %d known files, %d open files, %d locks, %d requests",
            time.monotonic() - began, len(state.kernel.files), len(state.kernel.opened), len(state.locks), len(backlog),
        )  # fmt: skip
        return ""
