"""Has the kernel write back the pages that programs have changed through mappings, for a sync of the whole mount.

  FUSE-55  A sync of the whole mount covers each store into a shared mapping that came before it.

The kernel does not wait for these pages in sync(2), syncfs(2) or an fsync of the root directory. It does so in an fsync
of their file, which drops no page. So a thread makes that call. If it cannot open the file, the pages are dropped.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Final, final

from corral.fuse.session import Session

FILES_AT_ONCE: Final = 8  # Each takes one of the threads that the hand-over of a file needs too.
BATCH: Final = 512  # After so many files, the closed ones are left out, because their opens would fail an unmount.


@final
class MappedPages:
    """`files()` returns the node ids of the files that may have changed pages. While `turn` is held, this process has
    none of them open."""

    def __init__(self, session: Session, files: Callable[[], list[int]]) -> None:
        self.turn: Final = asyncio.Lock()
        self._session: Final = session
        self._files: Final = files

    async def write_back(self) -> None:
        """Returns when the filesystem has the pages. Without such files it does not suspend."""
        if self._files():
            await asyncio.shield(self._write_back())  # A cancellation would not stop the threads.

    async def _write_back(self) -> None:
        async with self.turn:
            due, left = self._files(), list[int]()

            async def write(files: Iterator[int]) -> None:
                left.extend([file for file in files if not await self._session.notifier.write_pages(file)])

            while due:
                batch, rest = iter(due[:BATCH]), set(due[BATCH:])
                await asyncio.gather(*(write(batch) for _ in range(FILES_AT_ONCE)))
                due = [file for file in self._files() if file in rest]
            if left:
                await self._session.write_back(left)
