"""The requests of a filesystem whose disk hangs while other nodes wait for its locks (docs/internals/design/gfs.md).

The server cancels the requests that change nothing, so that they drop their locks. It serves each of them again when
the disk answers.
"""

from collections.abc import Callable, Container
from typing import Final, Protocol, final, runtime_checkable

from corral.base.time import MILLISECOND, SECOND

HUNG_NS: Final = SECOND  # A disk hangs if it has not answered a request in this time.
LOOK_NS: Final = 100 * MILLISECOND  # This is the time between two reports of a stall.


@final
class Patience:
    """The time limit of a read that holds locks while the disk hangs. At the limit, the read is cancelled and later
    repeated. The limit grows with each attempt, so the read can still finish on a disk that is only slow."""

    def __init__(self) -> None:
        self._looks = 0
        self._limit = 2

    def runs_out(self) -> bool:
        """Counts a report of a stall, and returns whether the present attempt is to be cancelled."""
        self._looks += 1
        if self._looks < self._limit:
            return False
        self._looks, self._limit = 0, max(HUNG_NS // LOOK_NS, 2 * self._limit)
        return True


@runtime_checkable
class Stalling(Protocol):
    def report_stalls(self, report: Callable[[Container[int]], None]) -> None:
        """From now on, calls `report` every LOOK_NS while the disk hangs and other nodes wait for locks that are held
        here. It gets the node ids of the files among these locks."""

    async def wait_for_disk(self, ino: int, offset: int, size: int) -> None:
        """Returns when the disk answers, for a request that was cancelled. The kernel keeps the pages of these bytes
        locked until the reply, and they have no content. `size` is 0 for any other request than a READ of pages. Raises
        OSError if the disk has failed for good."""
