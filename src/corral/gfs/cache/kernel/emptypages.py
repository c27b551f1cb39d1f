"""The pages of the READs that wait for a disk that hangs, and the invalidation of all other pages of their files.

The kernel keeps such a page locked until the reply, and an invalidation would wait for it. But the page has no content
yet, and gets it under a later hold of the glock. So a hand-over leaves it out.
"""

from typing import Final, final

from corral.api.gfs import Notifier
from corral.base.coroutines import Interrupted, Interruptible
from corral.gfs.cache.kernel.sweep import EVERYWHERE, Range

NO_END: Final = EVERYWHERE.end


@final
class EmptyPages:
    """Tracks the locked pages of the READs that wait for the disk. Each file is identified by its node id."""

    def __init__(self) -> None:
        self.by_file: Final[dict[int, list[Range]]] = {}
        self._dropping: Final[dict[int, Interruptible[bool]]] = {}

    def add(self, ino: int, pages: Range) -> None:
        """An invalidation that is under way may be waiting for these pages, so it is left behind and begins again."""
        self.by_file.setdefault(ino, []).append(pages)
        if ino in self._dropping:
            self._dropping[ino].interrupt()

    def remove(self, ino: int, pages: Range) -> None:
        """Precedes the next attempt at the READ, which a hand-over treats like any new one."""
        self.by_file[ino].remove(pages)
        if not self.by_file[ino]:
            del self.by_file[ino]

    async def drop_others(self, notifier: Notifier, ino: int, offset: int = 0, length: int = 0) -> bool:
        """Does what `Notifier.invalidate_inode` does, for the hand-over of a file."""
        end, known = offset + length if length else NO_END, True
        while offset < end:
            upto = end
            for pages in sorted(self.by_file.get(ino, ())):
                if pages.first > offset:
                    upto = min(end, pages.first)
                    break
                offset = max(offset, pages.end)
            if offset >= end:
                break
            notification = notifier.invalidate_inode(ino, offset, 0 if upto == NO_END else upto - offset)
            self._dropping[ino] = Interruptible(notification)
            try:
                known = await self._dropping[ino] and known
            except Interrupted:
                continue
            finally:
                del self._dropping[ino]
            offset = upto
        return known
