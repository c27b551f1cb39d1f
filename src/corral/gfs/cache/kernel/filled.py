"""Recognizes a page that a kernel before Linux 6.16 writes back after the file was given up (GFS-12).

Such a kernel copies a changed page and sends the copy later. An invalidation drops the page and does not wait for the
copy. But the kernel sends no READ or WRITE for a page while a copy of it is under way. So a page that it writes back is
from before the last hand-over exactly if no such request has filled it since. This is needed only where the kernel
could not confirm that it had no copy left (waits.py).
"""

from typing import Final, final

from corral.gfs.disk.format import BLOCK

GROUP: Final = 512  # This many pages share one integer as their bitmap.


@final
class FilledPages:
    """The pages of one file that the kernel has filled since its last hand-over."""

    def __init__(self) -> None:
        self._groups: Final[dict[int, int]] = {}

    def add(self, offset: int, size: int) -> None:
        for group, mask in _masks(offset, size):
            self._groups[group] = self._groups.get(group, 0) | mask

    def covers(self, offset: int, size: int) -> bool:
        return all(self._groups.get(group, 0) & mask == mask for group, mask in _masks(offset, size))


def _masks(offset: int, size: int) -> list[tuple[int, int]]:
    page, end = offset // BLOCK, (offset + size + BLOCK - 1) // BLOCK
    masks = []
    while page < end:
        group, first = divmod(page, GROUP)
        count = min(end - page, GROUP - first)
        masks.append((group, ((1 << count) - 1) << first))
        page += count
    return masks
