"""Runs the search for overlays before a guest starts, and skips images that a host without disk paths has locked.

Such a host keeps the locks of the images that its guests write, so a look at one hangs until its mount fails. Each
search leaves out the disks of protected guests. If it hangs at an image that a host lists for an unprotected guest, it
begins again without the images of that list. It keeps waiting for any other file, which may be an overlay of the guest
(GUEST-4).
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Hashable
from functools import partial
from typing import Final, final

from corral.guests.adapters.images import Looking
from corral.guests.adapters.threads import Threads
from corral.guests.pure.records import ImageList

HUNG_S: Final = 2  # A hand-over of an image takes less time.
LOOK_S: Final = 0.25

type Find = Callable[[Collection[str], Looking], str]


@final
class _Progress:
    """The file at which the thread of a search looks, and since when."""

    def __init__(self) -> None:
        self.at = "", 0.0

    def note(self, path: str) -> None:
        self.at = path, time.monotonic()


@final
class Searches:
    """Runs searches in threads, and notices one that hangs. `image_lists()` reads the image lists of all hosts."""

    def __init__(self, image_lists: Callable[[], Awaitable[list[ImageList]]]) -> None:
        self._image_lists: Final = image_lists
        self._hanging: Final[dict[asyncio.Future[str], frozenset[str]]] = {}  # Each search hangs at one of its images.
        self._threads: Final = defaultdict[tuple[Hashable, int], Threads](lambda: Threads(4))

    async def run(self, kind: Hashable, find: Find, in_use: Collection[str]) -> str:
        """Returns `find(in_use, looking)`, which blocks, and calls `looking` before it accesses a file. Each `kind`
        has its own threads. So has each number of hosts that are left out, because earlier threads may all hang."""
        while True:
            skipped, progress = {*self._hanging.values()}, _Progress()
            in_thread = self._threads[kind, len(skipped)](partial(find, {*in_use}.union(*skipped), progress.note))
            search = asyncio.ensure_future(in_thread())
            try:
                while skipped >= {*self._hanging.values()}:
                    await asyncio.wait([search], timeout=LOOK_S)
                    if search.done():
                        return search.result()
                    await self._examine(search, progress)
            finally:
                if search not in self._hanging:
                    search.cancel()

    async def _examine(self, search: asyncio.Future[str], progress: _Progress) -> None:
        """Notes the images of a host for as long as the search hangs at one of them."""
        path, since = progress.at
        if path and time.monotonic() - since >= HUNG_S:
            for listed in await self._image_lists():
                if listed.unprotected and path in listed.unprotected and progress.at == (path, since):
                    self._hanging[search] = listed.unprotected
                    search.add_done_callback(self._ended)
                    return

    def _ended(self, search: asyncio.Future[str]) -> None:
        del self._hanging[search]
        if not search.cancelled():
            search.exception()  # The start has gone on without its result.
