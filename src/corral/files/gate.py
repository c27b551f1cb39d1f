"""The gate between the filesystem and its callers: it holds answers back while the lease has lapsed, and ends calls
that can have no answer."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from errno import EIO
from typing import Any, final

from corral.base.time import SECOND, Nanoseconds


@final
class Gate:
    """The gate of one filesystem. `may_act`: whether this node's lease is running. While it is not, answers wait; it is
    checked every `poll_ns`."""

    def __init__(self, may_act: Callable[[], bool], poll_ns: Nanoseconds) -> None:
        self._may_act = may_act
        self._poll = poll_ns / SECOND
        self._inside: set[asyncio.Task[object]] = set()
        self._lost = ""
        self.disowned = False

    def disown(self, reason: str) -> None:
        """Runs in the child of a fork: every later call fails with EIO."""
        self._lost = reason
        self._inside.clear()
        self.disowned = True

    def lose(self, reason: str) -> None:
        """The guarantee is lost for good.
        Pending calls fail with EIO now; later calls fail as soon as they are made."""
        if not self._lost:
            self._lost = reason
            for task in self._inside:
                task.cancel()

    @property
    def is_busy(self) -> bool:
        return bool(self._inside)

    @property
    def has_caller(self) -> bool:
        """True if the running task is within a request."""
        return asyncio.current_task() in self._inside

    @asynccontextmanager
    async def request(self) -> AsyncIterator[None]:
        """The context of one request of an application. Raises EIO when the guarantee is lost. A request within another
        request of the same task belongs to the outer request."""
        task = asyncio.current_task()
        assert task is not None
        if task in self._inside:
            yield
            return
        self._refuse()
        self._inside.add(task)
        try:
            try:
                yield
            except OSError:
                await self._wait()  # an error is an answer as well
                raise
            await self._wait()
        except asyncio.CancelledError:
            if not self._lost:
                raise
            if task.uncancel():
                raise  # other code cancelled the task too
            self._refuse()
        finally:
            self._inside.discard(task)

    async def guarded[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs one request, and returns its result once the lease allows it."""
        has_begun = False
        try:
            async with self.request():
                has_begun = True
                return await work
        finally:
            if not has_begun:  # A compiled coroutine with a closure cannot be closed after its end.
                work.close()

    async def _wait(self) -> None:
        while not self._may_act():
            self._refuse()
            await asyncio.sleep(self._poll)

    def _refuse(self) -> None:
        if self._lost:
            raise OSError(EIO, self._lost)
