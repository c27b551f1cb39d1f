"""The present parts of the page, and the browsers that wait for changes.

There is no queue: each browser remembers the number of the last state that it received, and gets what has changed since
then. So a slow browser skips states, and needs no memory here.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, final

from corral.base.errors import Busy
from corral.monitor.web.ring import Parts

BROWSERS_MAX: Final = 16  # pages that are open at the same time
FRESH_S: Final = 1.5  # an older state of the cluster is not shown to a browser that arrives


@final
class Board:
    def __init__(self) -> None:
        self.number = 0  # of the present state
        self.at = 0.0  # Unix seconds of that answer
        self.browsers = 0
        self.arrived = asyncio.Event()  # a browser that waits for fresh data
        self._renewed = 0.0  # when the state of the cluster was put, by the monotonic clock
        self._parts: dict[str, tuple[int, bytes]] = {}
        self._next: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def put(self, at: float, parts: Parts) -> None:
        """A state of the cluster is sent even if nothing has changed, as a sign of life."""
        changed = {name: value for name, value in parts.items() if self._parts.get(name, (0, None))[1] != value}
        if not changed and "cluster" not in parts:
            return
        if "cluster" in parts:
            self._renewed = time.monotonic()
        self.number += 1
        self.at = at
        self._parts.update({name: (self.number, value) for name, value in changed.items()})
        self._next.set_result(None)
        self._next = asyncio.get_running_loop().create_future()

    @property
    def is_fresh(self) -> bool:
        """True if the state of the cluster is recent. It is renewed seldom while no page is open."""
        return time.monotonic() - self._renewed < FRESH_S

    async def next(self) -> None:
        """Returns after the next state."""
        await asyncio.shield(self._next)

    def since(self, number: int) -> Parts:
        """The parts that have changed after the state with this number; 0: all."""
        return {name: value for name, (changed, value) in self._parts.items() if changed > number}

    @contextmanager
    def browser(self) -> Iterator[None]:
        """Raises Busy when there are too many."""
        if self.browsers >= BROWSERS_MAX:
            raise Busy(f"{BROWSERS_MAX} pages are open already; close one of them")
        self.browsers += 1
        self.arrived.set()
        try:
            yield
        finally:
            self.browsers -= 1
