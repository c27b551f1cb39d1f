"""Bounds the reads and writes that wait in a mount, and so its memory, however many of them programs submit.

The kernel has one queue for all requests, and a request that was read cannot be given back. So there are two bounds:

    Asynchronous I/O, read-ahead and write-back are *background* requests, of which the kernel sends `max_background`
        at a time. This number follows the room that is left in WINDOW. A greedy program then waits in `io_submit`, as
        it would on a block device. It can be killed there, and all other requests pass it.
    Each thread can have one more request. If the data of all waiting writes exceeds PAYLOAD_MAX, the session reads no
        requests until some have ended. This is the only bound where the kernel's control file cannot be reached.

Guests need more requests in flight to keep a LUN busy. So the direct path sets a *depth* below which `max_background`
does not fall. The bound of the data rises with it, because background requests alone must never stop the reading.

Requests that wait for another node can fill both, while that node waits for a notification here, and the notification
for a request that the kernel holds back. So while a notification is stalled, the stalled requests no longer count. Nor
do the first FROZEN_MAX bytes of writes that wait for a thaw (session.py), because reads and the thaw must pass them.

Direct reads whose replies wait for a page (readreplies.py) can also fill the kernel's queue, and so keep the WRITE out
that would free the page. `max_background` then rises above their number.

Invariant FUSE-10: unless a notification is stalled or the filesystem is frozen, the data of the waiting writes exceeds
its bound by one request at most. That is PAYLOAD_MAX, and one full request for each place of the depth.
"""

from collections.abc import Callable
from typing import Final, final

from corral.base.time import SECOND, Instant
from corral.fuse.negotiation import FuseLimits

WINDOW: Final = 64 << 20  # bytes of the waiting reads and writes
REQUEST_MIN: Final = 64 << 10  # a smaller request counts as so many bytes, because it takes the disk as long
PAYLOAD_MAX: Final = 2 * WINDOW
BACKGROUND_MIN: Final = 16
STEP: Final = 8  # the kernel is not given a smaller change of `max_background`
STALLED_NS: Final = SECOND


@final
class Transfer:
    __slots__ = ("cost", "payload", "since")

    def __init__(self, cost: int, payload: int, since: Instant) -> None:
        self.cost = cost
        self.payload = payload
        self.since = since


@final
class TransferWindow:
    """The waiting reads and writes, by the kernel's numbers of the requests. `set_background(number)` passes a new
    `max_background` to the kernel."""

    def __init__(self, limits: FuseLimits, set_background: Callable[[int], object]) -> None:
        self.transfers: Final[dict[int, Transfer]] = {}  # the oldest first
        self.payload = 0
        self._limits: Final = limits
        self._set_background: Final = set_background
        self._background = limits.max_background  # `max_background` as the kernel has it
        self._cost = 0
        self._lifted = 0
        self.depth = 0
        self.floor = 0  # This is set while replies wait for a page.
        self._payload_max = PAYLOAD_MAX

    @property
    def is_full(self) -> bool:
        """True if no request may be read."""
        return self.payload > self._payload_max and not self._lifted

    @property
    def may_hold_back(self) -> bool:
        """True if the kernel may have requests that it does not send because of the waiting ones."""
        return len(self.transfers) >= BACKGROUND_MIN

    def enter(self, now: Instant, unique: int, size: int, *, write: bool) -> None:
        transfer = self.transfers[unique] = Transfer(max(size, REQUEST_MIN), size if write else 0, now)
        self._cost += transfer.cost
        self.payload += transfer.payload
        self.adjust()

    def leave(self, unique: int) -> None:
        """Ends a transfer. It is called before the reply, at which the kernel sends the next requests."""
        self._discount(self.transfers.pop(unique))
        self.adjust()

    def excuse_stalled(self, now: Instant) -> None:
        for transfer in self.transfers.values():
            if now - transfer.since < STALLED_NS:
                break
            self._discount(transfer)
        self.adjust()

    def lift(self) -> None:
        """Removes the bound until `restore` has been called as often as `lift`."""
        self._lifted += 1
        self.adjust()

    def restore(self) -> None:
        self._lifted -= 1
        self.adjust()

    def adjust(self) -> None:
        most = self._limits.max_background
        bound = PAYLOAD_MAX + self.depth * self._limits.max_write
        if bound > self._payload_max or self.payload <= WINDOW:  # The writes of a former depth may still wait.
            self._payload_max = bound
        wanted = len(self.transfers) + (WINDOW - self._cost) // self._limits.max_write
        wanted = most if self._lifted else min(most, max(BACKGROUND_MIN, wanted, self.depth, self.floor))
        if abs(wanted - self._background) >= STEP:
            self._background = wanted
            self._set_background(wanted)

    def _discount(self, transfer: Transfer) -> None:
        self._cost -= transfer.cost
        self.payload -= transfer.payload
        transfer.cost = transfer.payload = 0
