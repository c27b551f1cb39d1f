"""The threads that write notifications."""

import asyncio
import threading

from corral.fuse.coherence.notify import _Writers


def test_a_notification_that_is_left_behind_keeps_no_other_one_waiting():
    async def run():
        writers, unlocked = _Writers(asyncio.get_running_loop(), 2), threading.Event()
        writers.open(0)
        try:
            stuck = [writers.write(unlocked.wait) for _ in range(2)]
            queued = writers.write(lambda: None)
            assert not (await asyncio.wait([queued], timeout=0.05))[0]
            stuck[0].cancel()
            await asyncio.wait_for(asyncio.gather(queued, writers.write(lambda: None)), 10)
            assert len(writers._threads) == 3
        finally:
            unlocked.set()
            writers.close()
            writers.join(10)

    asyncio.run(run())
