"""Coroutines that are started by hand: `send(None)` runs them to their first wait, without a task."""

import asyncio
import types
from collections.abc import Coroutine, Generator
from typing import Any, final

import msgspec


@types.coroutine
def resume[T](coroutine: Coroutine[Any, Any, T], first: Any) -> Generator[Any, Any, T]:
    """Await this in a task to continue a coroutine that was started outside and has reached its first wait, on
    `first`."""
    waits_for = first
    while True:
        try:
            try:
                value = yield waits_for
            except BaseException as error:
                waits_for = coroutine.throw(error)
            else:
                waits_for = coroutine.send(value)
        except StopIteration as end:
            result: T = end.value
            return result


async def continued[T](coroutine: Coroutine[Any, Any, T], first: Any) -> T:
    """Returns `resume` as a coroutine, of which a task can be made."""
    return await resume(coroutine, first)


class Interrupted(Exception):
    """`Interruptible.interrupt` has cancelled a coroutine."""


@final
class Interruptible[T](msgspec.Struct, eq=False):
    """Wraps a coroutine, so that `interrupt` can cancel it while the task that awaits it goes on. A task of its own
    would do the same, but would cost a turn of the event loop."""

    _coroutine: Coroutine[Any, Any, T]
    _waits_for: Any = None
    _is_interrupted: bool = False

    def interrupt(self) -> None:
        """Cancels the present wait, unless it has ended already. The caller of the coroutine then gets Interrupted."""
        self._is_interrupted |= self._waits_for is not None and self._waits_for.cancel()

    def __await__(self) -> Generator[Any, Any, T]:
        try:
            self._waits_for = self._coroutine.send(None)
            while True:
                try:
                    yield self._waits_for
                except BaseException as error:
                    self._waits_for = self._coroutine.throw(error)
                else:
                    self._waits_for = self._coroutine.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        except asyncio.CancelledError:
            if not self._is_interrupted or ((task := asyncio.current_task()) is not None and task.cancelling()):
                raise
            raise Interrupted from None


def awaited_by(task: object) -> object:
    """The future for which an asyncio task waits, or None. asyncio has no public name for it, so use it for reports
    only."""
    return getattr(task, "_fut_waiter", None)
