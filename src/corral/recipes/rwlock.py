"""Many readers or one writer.

It is fair: requests are granted in the order in which they are made. A new reader waits behind a waiting writer, so
writers do not starve, and no later request overtakes a waiting reader. The lock is not reentrant: a task that holds it
for reading and requests it again, behind a waiting writer, waits for itself.

A writer may continue as a reader without letting another writer in between: `await held.convert(corral.PR)`.
"""

from typing import Final, final

from corral.api.dlm import EX, PR, Lockspace, Pending
from corral.base.ids import NAME_MAX
from corral.base.time import Seconds
from corral.recipes.waiting import named


@final
class ReadWriteLock:
    """Readers hold the resource `name` in PR, the writer holds it in EX."""

    def __init__(self, space: Lockspace, name: str) -> None:
        self.name: Final = named(space, name, NAME_MAX)
        self._space = space

    def read(self, *, timeout: Seconds | None = None, wait: bool = True) -> Pending:
        """Use it with `async with`.
        Raises TimedOut, WouldBlock without `wait`, and LockLost if the lock is lost in the body."""
        return self._space.lock(self.name, PR, timeout=timeout, wait=wait)

    def write(self, *, timeout: Seconds | None = None, wait: bool = True) -> Pending:
        """Takes the lock as `read` does, but exclusively."""
        return self._space.lock(self.name, EX, timeout=timeout, wait=wait)
