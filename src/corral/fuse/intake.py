"""Decides when a session reads requests from the kernel. It pauses while the window of transfers is full."""

import asyncio
import os
import select
import time
from collections.abc import Callable
from typing import Final, final

from corral.base.time import SECOND
from corral.fuse.coherence.notify import KernelNotifier
from corral.fuse.control import write_control
from corral.fuse.direct.table import Threads
from corral.fuse.negotiation import FuseLimits
from corral.fuse.statistics import Counts
from corral.fuse.window import BACKGROUND_MIN, STALLED_NS, TransferWindow

RECEIVED_S: Final = 10.0  # the longest wait for the requests that the kernel has queued
FROZEN_MAX: Final = 1 << 30  # Up to this many bytes of writes can wait for a thaw without blocking other requests.
THREADS_ASKING: Final = 1024  # Threads may have queued this many requests in addition to the background requests.


@final
class Intake:
    """`readable` is called when the kernel has requests. `max_background` is a descriptor of the kernel's control file
    of this name, which `close` closes."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, fd: int, readable: Callable[[], None], notifier: KernelNotifier,
        counts: Counts, limits: FuseLimits, max_background: int | None,
    ) -> None:  # fmt: skip
        self.is_reading = self.is_paused = False
        self.has_left = False  # Another process has the connection.
        self._loop: Final = loop
        self._connection: Final = fd
        self._fd = fd  # This is readable when the session can get a request.
        self._threads: Threads | None = None  # These read the connection in place of the session.
        self._readable: Final = readable
        self._notifier: Final = notifier
        self._counts: Final = counts
        self._queue_max: Final = limits.max_background + THREADS_ASKING
        self._max_background = max_background
        self._stall_timer: asyncio.TimerHandle | None = None
        self.window: Final = TransferWindow(limits, self._set_background)

    def start(self) -> None:
        self.is_reading, self.is_paused = True, False
        self._loop.add_reader(self._fd, self._readable)
        self.adjust()

    def stop(self) -> None:
        if self.is_reading:
            self.is_reading = False
            self._loop.remove_reader(self._fd)

    def read_from(self, threads: Threads | None, queue_fd: int) -> None:
        former, self._fd, self._threads = self._fd, self._connection if threads is None else queue_fd, threads
        if self.is_reading and not self.is_paused:
            self._loop.remove_reader(former)
            self._loop.add_reader(self._fd, self._readable)

    def close(self) -> None:
        control, self._max_background = self._max_background, None
        if control is not None:
            os.close(control)

    def adjust(self) -> None:
        """Reads requests only while the window is not full, and looks for stalls while any read or write waits."""
        paused = self.window.is_full
        if self.is_reading and paused != self.is_paused:
            self.is_paused = paused
            if paused:
                self._loop.remove_reader(self._fd)
            else:
                self._loop.add_reader(self._fd, self._readable)
        if self._stall_timer is None and self.window.transfers:
            self._stall_timer = self._loop.call_later(STALLED_NS / SECOND, self._look_for_stall)

    def _look_for_stall(self) -> None:
        self._stall_timer, requests = None, self._notifier.requests
        frozen = sum(requests.waiting[unique].size for unique in self.window.transfers if requests.is_frozen(unique))
        if self.window.may_hold_back and (self._notifier.longest_wait_ns() >= STALLED_NS or 0 < frozen <= FROZEN_MAX):
            self.window.excuse_stalled(time.monotonic_ns())
            self._notifier.nudge()
        self.adjust()

    def make_room(self, replies: int) -> None:
        """Lets the kernel send further background requests beside so many replies that are held up. 0 ends that."""
        self.window.floor = replies and replies + len(self.window.transfers) + BACKGROUND_MIN
        self.window.adjust()
        if replies:
            self._notifier.nudge()

    async def all_received(self) -> None:
        """Waits until the kernel's queue is empty, or as many requests have arrived as the queue can hold. The kernel
        keeps their order, so even on a busy mount the requests from before the call have arrived by then. The wait
        lasts at most RECEIVED_S, and the window has no bound during it. The queue of the direct threads counts as the
        end of the kernel's."""
        queue = select.poll()
        queue.register(self._connection, select.POLLIN)
        held_back = self.window.may_hold_back
        self.window.lift()
        try:
            self.adjust()
            nudged = self._notifier.nudge() if held_back else None
            if nudged is not None:
                await asyncio.wait([nudged], timeout=STALLED_NS / SECOND)
            end = time.monotonic() + RECEIVED_S
            enough = self._counts.received() + self._queue_max
            threads = self._threads
            enough_passed = 0 if threads is None else threads.progress()[0] + self._queue_max
            while self.is_reading and time.monotonic() < end:
                is_queued = bool(queue.poll(0))  # This comes first, because requests move on to the threads.
                begun, passed = (0, 0) if self._threads is None else self._threads.progress()
                has_enough = self._counts.received() >= enough or 0 < enough_passed <= passed
                if (not is_queued and begun == passed) or (has_enough and not held_back):
                    break
                await asyncio.sleep(0)
        finally:
            self.window.restore()
            self.adjust()

    def _set_background(self, number: int) -> None:
        if self._max_background is not None and not self.has_left:
            write_control(self._max_background, number)
