"""The limits for messages that a program has sent and corrald has not confirmed.

Each member has a window of its own, so a group that is held up delays no other one. All windows of a connection share
TOTAL_BYTES. They shrink as these run out, and the last RESERVE_BYTES are for members with nothing in transit.
"""

import asyncio
from collections import deque
from itertools import islice
from typing import Final, final

WINDOW_BYTES: Final = 2 << 20  # of one member
TOTAL_BYTES: Final = 15 << 20  # corrald of every version accepts 16 MiB
RESERVE_BYTES: Final = 4 << 20
WAKE_MAX: Final = 256  # waiting senders of a member that wake together; a sender that finds no room keeps its place


@final
class WaitingSender:
    """A sender that keeps its place in the queue until there is room for its message."""

    __slots__ = ("size", "woken")

    def __init__(self, size: int) -> None:
        self.size: Final = size
        self.woken: asyncio.Future[None] | None = None

    def wake(self) -> None:
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)


@final
class SharedRoom:
    """The bytes that the windows of one connection share. `waiting`: the windows with senders that wait."""

    def __init__(self) -> None:
        self.free = TOTAL_BYTES
        self.waiting: Final[dict[Window, None]] = {}
        self._loop = asyncio.get_running_loop()
        self._waking = False

    def wake_soon(self) -> None:
        if self.waiting and not self._waking:
            self._waking = True
            self._loop.call_soon(self._wake)

    def _wake(self) -> None:
        self._waking = False
        for window in self.waiting:
            window.wake()


@final
class Window:
    """The window of one member. Its senders continue in the order in which they came."""

    def __init__(self, room: SharedRoom) -> None:
        self._room = room
        self._used = 0
        self._queue: deque[WaitingSender] = deque()
        self._closed = False

    def full(self, size: int) -> bool:
        """Returns whether the sender of that many bytes must wait, for room or for earlier senders."""
        return not self._closed and (bool(self._queue) or not self._fits(size))

    def _fits(self, size: int) -> bool:
        free = self._room.free
        if not self._used:
            return size <= free // 2  # so there is always room left for a smaller message
        return self._used < min(WINDOW_BYTES, (free - RESERVE_BYTES) // 4)

    async def wait_for_room(self, size: int) -> None:
        """The caller must send before it awaits anything else. Returns also when the window is closed."""
        sender = WaitingSender(size)
        self._queue.append(sender)
        self._room.waiting[self] = None
        try:
            while not self._closed and (self._queue[0] is not sender or not self._fits(size)):
                sender.woken = asyncio.get_running_loop().create_future()
                await sender.woken
        finally:
            self._queue.remove(sender)
            if self._queue:
                self._room.wake_soon()
            else:
                del self._room.waiting[self]

    def wake(self) -> None:
        if self._fits(self._queue[0].size):
            for sender in islice(self._queue, WAKE_MAX):
                sender.wake()

    def use(self, size: int) -> None:
        self._used += size
        self._room.free -= size

    def release(self, size: int) -> None:
        self.use(-size)
        self._room.wake_soon()

    def close(self) -> None:
        """The member sends no more."""
        self._closed = True
        for sender in self._queue:
            sender.wake()
