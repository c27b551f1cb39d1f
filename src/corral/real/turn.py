"""The end of a loop turn: everything collected during the turn is processed there, in one callback of the loop.

An object that collects (messages for a stream, requests for a lock manager) registers once, with its first item. A
callback may register further ones, and they run in the same callback: requests become messages, and messages become one
write, without another loop turn between them.
"""

import asyncio
from collections.abc import Callable
from typing import Final, final

from corral.real.polling import Polling

READ_BYTES: Final = 256 << 10


@final
class Turn:
    __slots__ = ("_calls", "loop", "polling", "read")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop: Final = loop
        self.polling: Final = Polling(loop)
        # No other callback of this loop runs between get_buffer and buffer_updated, so one buffer serves all its
        # streams. A loop in another thread does run at that time, so it has its own buffer. Without this buffer, uvloop
        # allocates 256 KiB for every read of a TLS stream and frees most of it again. The system calls and page faults
        # for that were more than half of the time of a 100-byte echo.
        self.read: Final = memoryview(bytearray(READ_BYTES))
        self._calls: list[Callable[[], None]] = []

    def at_end(self, fn: Callable[[], None]) -> None:
        """Calls `fn` once, after all callbacks that are ready now, in the order of registration."""
        calls = self._calls
        if not calls:
            self.loop.call_soon(self._end)
            self.polling.is_turn_due = True
        calls.append(fn)

    def close(self) -> None:
        """Frees the buffer, after the last stream has ended."""
        self.read.release()

    def _end(self) -> None:
        calls = self._calls
        done = 0
        try:
            for fn in calls:  # includes the functions that are registered during this loop
                done += 1
                fn()
        finally:
            del calls[:done]
            self.polling.is_turn_due = bool(calls)
            if calls:  # one of them failed; the rest must run all the same
                self.loop.call_soon(self._end)
