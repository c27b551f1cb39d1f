"""The parts with which the author of a lock manager makes a `Lockspace` (docs/python/providers.md).

    class MyBackend(BaseBackend):
        def perform(self, handle, request, done): ...

    space = lockspace_over(MyBackend("orders"))

The backend only decides about requests. The lockspace adds futures, cancellation, kept locks, states and LockLost.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, final

from corral.api.dlm import VALUE_SIZE, Completion, Lockspace, LockWaits, Request
from corral.api.lockbackend import Backend, Blocking, Completed
from corral.base.errors import LockLost
from corral.base.time import FOREVER, Instant, to_seconds
from corral.locks.handles import HandleTable, Operation, no_listener
from corral.locks.space import LockSpace

__all__ = ["Backend", "BaseBackend", "Done", "lockspace_over"]

Done = Callable[[Completion], None]


def lockspace_over(backend: Backend) -> Lockspace:
    """Makes a lockspace in the running event loop. `backend.lease_until` counts nanoseconds of CLOCK_BOOTTIME."""
    return LockSpace(_LoopClock(), backend)


class BaseBackend(ABC):
    """A `Backend` that keeps the handles and the callbacks. Create it in the running event loop, and call its methods
    only from there."""

    suspended = False

    def __init__(self, name: str, value_size: int = VALUE_SIZE) -> None:
        self.name: Final = name
        self.value_size: Final = value_size
        self._loop: Final = asyncio.get_running_loop()
        self.lost: Final[asyncio.Future[str]] = self._loop.create_future()
        self.notify: Callable[[LockWaits | None], None] = no_listener
        self._handles: Final = HandleTable()

    @abstractmethod
    def perform(self, handle: int, request: Request, done: Done) -> None:
        """Begins a request for the lock with this handle, without blocking. It calls `done` exactly once, now or
        later."""

    @abstractmethod
    async def close(self) -> None:
        """Releases all locks of this client, and calls `lose`."""

    @abstractmethod
    async def release(self, force: int) -> None:
        """Implements `Lockspace.release`."""

    def lease_until(self) -> Instant:
        """Returns the time until which the locks are valid. A backend whose locks can expire overrides this."""
        return 0 if self.lost.done() else FOREVER

    def block(self, handle: int, mode: int) -> None:
        """Notifies the holder of a lock that it blocks a request for `mode`."""
        self._loop.call_soon(self._handles.block, handle, mode)

    def lose(self, reason: str) -> None:
        """Reports that every lock is lost for good. All open requests then fail."""
        if not self.lost.done():
            self.lost.set_result(reason)

    @final
    def submit(
        self, requests: Sequence[Request], completed: Completed | None, blocking: Blocking | None = None
    ) -> list[int]:
        if self.lost.done():
            raise LockLost(self.lost.result())
        operations: list[Operation] = []
        handles = self._handles.enter(requests, completed, blocking, operations)
        for handle, cookie, request in operations:
            self.perform(handle, request, partial(self._done, handle, cookie))
        return handles

    @final
    def forget(self, handle: int) -> None:
        self._handles.forget(handle)

    def _done(self, handle: int, cookie: int, completion: Completion) -> None:
        self._loop.call_soon(self._deliver, handle, cookie, completion)

    def _deliver(self, handle: int, cookie: int, completion: Completion) -> None:
        if not self.lost.done():  # Otherwise the lockspace completes the request itself.
            self._handles.complete(handle, cookie, completion)


@final
class _LoopClock:
    """Implements `watching.Clock` for a program that has no World."""

    def __init__(self) -> None:
        self._loop: Final = asyncio.get_running_loop()

    def now(self) -> Instant:
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME)

    def call_at(self, when: Instant, fn: Callable[[], None]) -> asyncio.TimerHandle:
        return self._loop.call_later(to_seconds(when - self.now()), fn)

    def spawn(self, coroutine: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        return self._loop.create_task(coroutine, name=name)

    def future(self) -> asyncio.Future[Any]:
        return self._loop.create_future()
