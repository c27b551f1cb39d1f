"""The timer of the direct path, which runs while the mount has a grant.

It renews the permission of the direct threads, takes their figures, and ends them after the last grant. It also sets
the depth of the kernel's queue (window.py). A program can fill that depth with writes of 1 MiB, which the mount must
then hold. So the depth grows only for many small requests.
"""

import asyncio
from typing import Final, final

from corral.fuse.direct.loop import SLOTS, DirectLoop
from corral.fuse.window import WINDOW, TransferWindow

INTERVAL_S: Final = 0.5
DEPTH_MIN: Final = 288  # This covers eight guests with 32 requests each, and some others.
DEPTH_MAX: Final = 1024
STEP_DOWN: Final = 32  # After a step down, no request begins until so many have ended.


@final
class Upkeep:
    def __init__(self, loop: asyncio.AbstractEventLoop, direct: DirectLoop, window: TransferWindow) -> None:
        self.is_running = False
        self._loop: Final = loop
        self._direct: Final = direct
        self._window: Final = window

    def run(self) -> None:
        direct = self._direct
        self.is_running = direct.has_grants
        if self.is_running:
            self._loop.call_later(INTERVAL_S, self.run)
            direct.threads.renew()
        else:
            direct.threads.stop()
            direct.threads.serve_queued()
        direct.count_threads()
        self._window.depth = self._depth() if self.is_running else 0
        self._window.adjust()

    def _depth(self) -> int:
        table = self._direct.threads.table
        if table is None or self._direct.threads.off_because:
            return SLOTS - 2
        requests, payload = table.threads.take_peaks()
        wanted = min(DEPTH_MAX, 2 * requests) if payload + self._window.payload < WINDOW else 0
        return max(DEPTH_MIN, wanted, self._window.depth - STEP_DOWN)
