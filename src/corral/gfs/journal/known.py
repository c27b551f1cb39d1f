"""Metadata blocks whose newest committed content is in memory, for the glocks that pass between nodes.

Such a block has come with its glock, or was read or committed since the glock came. A read takes it from here, and a
hand-over passes it on (cache/handovers.py). Any of them may be dropped at any time, because the device has the same
content.
"""

from typing import Final, final

from corral.gfs.locking.glock import Glock

KNOWN_MAX: Final = 2048  # This is the number of blocks of a mount: 8 MiB.
IMAGES_MAX: Final = 32  # This is the number of blocks of one glock.


@final
class KnownBlocks:
    """The images lie in `Glock.images`, which is None for a glock that has had no part in a hand-over."""

    def __init__(self) -> None:
        self._glocks: Final[dict[int, Glock]] = {}  # The keys are the numbers of the blocks, the oldest first.

    def get(self, number: int) -> bytes | None:
        glock = self._glocks.get(number)
        return None if glock is None or glock.images is None else glock.images[number]

    def follow(self, glock: Glock) -> None:
        """Keeps the blocks of a glock from now on, although no other node has had it."""
        if glock.images is None and glock.handle:
            glock.images = {}

    def put(self, glock: Glock, number: int, image: bytes) -> None:
        """Replaces what is known of a block that this glock protects."""
        self.forget(number)
        images = glock.images
        if images is None or (len(images) >= IMAGES_MAX and number != glock.number):
            return
        images[number] = image
        self._glocks[number] = glock
        if len(self._glocks) > KNOWN_MAX:
            self.forget(next(iter(self._glocks)))

    def forget(self, number: int) -> None:
        glock = self._glocks.pop(number, None)
        if glock is not None and glock.images is not None:
            del glock.images[number]

    def forget_all(self, glock: Glock) -> None:
        """Drops the blocks of a glock that is given up."""
        for number in glock.images or ():
            del self._glocks[number]
        glock.images = None
