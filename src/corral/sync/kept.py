"""Locks that threads keep (`keep=True`), and take again without a call into the thread of the event loop.

For the event loop such a lock is simply held. Between two bodies its `Ticket` lies in a table. Invariant: only the
thread that has removed the ticket from this table may use or release the lock. Each change of the table is one call of
a dictionary, which no other thread can interrupt.

A blocking callback first marks the lock, and then looks into the table. The end of a body first puts the ticket into
the table, and then looks at the mark. So at least one of them releases a lock that another client needs.
"""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

from corral.base.errors import ClusterError
from corral.providers.locks import KEPT_MAX, HeldLock, Key
from corral.sync.loop import LoopThread


@final
class Keeping:
    """Receives the blocking callbacks of a lock to keep. `ending`: the lock is released after the present body."""

    __slots__ = ("ending", "key", "locks", "on_block")

    def __init__(self, locks: "KeptLocks", key: Key, on_block: Callable[[int], None] | None) -> None:
        self.locks: Final = locks
        self.key: Final = key
        self.on_block = on_block
        self.ending = False

    def blocked(self, mode: int) -> None:
        """In the thread of the event loop: another client needs `mode`."""
        self.ending = True
        self.locks.release(self.key)
        on_block = self.on_block
        if on_block is not None:
            on_block(mode)


@final
class Ticket:
    """The right to use a kept lock. An exception of a signal handler can end a thread's call at any step, and then
    nothing refers to the ticket any more. So a ticket that is dropped while it is `guarded` releases its lock. It is
    not guarded between `lock()` and `with`, because a program may hold a lock without a reference to it."""

    __slots__ = ("guarded", "held", "keeping")

    def __init__(self, keeping: Keeping, held: HeldLock) -> None:
        self.keeping: Final = keeping
        self.held: Final = held
        self.guarded = True

    def release(self) -> None:
        self.keeping.locks.loop.post(self.held.unlock_nowait)
        self.guarded = False

    def __del__(self) -> None:
        if getattr(self, "guarded", False) and self.held.mode >= 0 and not self.keeping.locks.loop.forked:
            with suppress(ClusterError):  # the connection is closed
                self.release()


@final
class KeptLocks:
    """The kept locks of one lockspace that no thread uses now, the oldest first."""

    def __init__(self, loop: LoopThread) -> None:
        self.loop: Final = loop
        self._idle: OrderedDict[Key, Ticket] = OrderedDict()

    def take(self, key: Key, on_block: Callable[[int], None] | None) -> Ticket | None:
        """An idle lock, if its guarantee holds."""
        self.loop.check_caller()
        ticket = self._idle.pop(key, None)
        if ticket is None:
            return None
        ticket.keeping.on_block = on_block
        if ticket.keeping.ending or not ticket.held.valid:
            ticket.release()
            return None
        return ticket

    def give_back(self, ticket: Ticket) -> None:
        """The body has ended. A lock in another mode than the requested one is not kept. Of two locks of one name in
        the same shared mode, only one is."""
        keeping = ticket.keeping
        keeping.on_block = None
        key = keeping.key
        try:
            if keeping.ending or ticket.held.mode != key[1] or self._idle.setdefault(key, ticket) is not ticket:
                ticket.release()
        finally:
            if keeping.ending and (idle := self._idle.pop(key, None)) is not None:
                idle.release()
        if len(self._idle) > KEPT_MAX:
            with suppress(KeyError):
                self._idle.popitem(last=False)[1].release()

    # --- in the thread of the event loop -----------------------------------------------------------------------------

    def release(self, key: Key) -> None:
        ticket = self._idle.pop(key, None)
        if ticket is not None:
            ticket.held.unlock_nowait()

    def release_all(self) -> None:
        """Before the lockspace ends, because a lock that ends with it makes its value block invalid."""
        with suppress(KeyError):
            while True:
                ticket = self._idle.popitem()[1]
                ticket.held.unlock_nowait()
