"""Follows the cluster for `corral top`.

The verdict is renewed every second, whatever the interval between the samples is, and also while a sample waits for a
stalled process. A change of the verdict makes the next sample due at once.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

from corral.asking import Corrald
from corral.base.errors import ClusterError
from corral.monitor.activity import Activity, Work, activity_of, compare
from corral.monitor.observing import LIMIT_S, PERIOD_S, Observation, observe
from corral.monitor.sampling import Sample, Sampler

FIRST_S: Final = 1.0  # between the first two samples
FRESH_S: Final = 0.1  # for this long, an observation serves in place of a new one
NO_WORK: Final = Work(notes=["the numbers of the nodes have not arrived yet"])


@final
class Follower:
    """Takes snapshots and samples of a cluster. `changed` is called after each observation and sample. `measured` is
    called with the rates between two samples. An exception from either of them ends `run`."""

    def __init__(
        self,
        socket: str,
        interval: float,
        changed: Callable[[Observation], None],
        measured: Callable[[Activity], None] = lambda _: None,
    ) -> None:
        self.observation: Observation | None = None
        self.hurried: Final = asyncio.Event()  # takes the next sample before its time
        self._socket: Final = socket
        self._interval: Final = interval
        self._changed: Final = changed
        self._measured: Final = measured
        self._corrald: Final = Corrald(socket, limit_s=LIMIT_S)
        self._observing: Final = asyncio.Lock()
        self._begun = self._ended = 0.0  # of the last observation
        self._work = NO_WORK

    @property
    def activity(self) -> Activity | None:
        """The newest state with the newest rates, or None while corrald does not answer."""
        seen = self.observation
        return None if seen is None or seen.snapshot is None else activity_of(seen.snapshot, seen.verdict, self._work)

    async def run(self) -> None:
        """Runs until it is cancelled."""
        loops = [asyncio.create_task(self._take_samples()), asyncio.create_task(self._watch())]
        try:
            await asyncio.gather(*loops)
        finally:
            for loop in loops:
                loop.cancel()
            await asyncio.wait(loops)
            await self._corrald.close()

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(max(FRESH_S, self._begun + PERIOD_S - time.monotonic()))
            if time.monotonic() >= self._begun + PERIOD_S:
                await self._observe()

    async def _observe(self) -> Observation:
        async with self._observing:
            before = self.observation
            if before is not None and time.monotonic() - self._ended < FRESH_S:
                return before
            self._begun = time.monotonic()
            seen = self.observation = await observe(self._corrald, self._socket)
            self._ended = time.monotonic()
            if before is not None and before.failed != seen.failed:
                self.hurried.set()
            self._changed(seen)
            return seen

    async def _take_samples(self) -> None:
        before: Sample | None = None
        while True:
            snapshot, sample = (await self._observe()).snapshot, None
            with suppress(ClusterError):  # the next observation has the cause
                sample = await Sampler(self._corrald, snapshot).everything() if snapshot else None
            self._work = compare(before, sample) if sample else NO_WORK
            assert self.observation is not None
            self._changed(self.observation)
            pause = FIRST_S
            if before and sample and (activity := self.activity):
                self._measured(activity)
                pause = self._interval
            before = sample
            self.hurried.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self.hurried.wait()
