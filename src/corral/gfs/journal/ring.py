"""The blocks of a journal file as a ring: positions wrap at its end."""

from collections.abc import Iterable
from typing import final


@final
class Ring:
    """Maps positions in the ring to block numbers, in contiguous runs."""

    def __init__(self, extents: Iterable[tuple[int, int, int]]) -> None:
        """Makes the ring from the extents of the journal file: (position, block number, count), as in
        `ExtentTree.extents`."""
        self.extents = sorted(extents)
        self.blocks = sum(count for _, _, count in self.extents)
        self.writer = b""  # the mount that owns this ring, as its headers name it (disk/owner.py); empty: not named

    def address(self, position: int) -> int:
        for first, number, count in self.extents:
            if first <= position < first + count:
                return number + position - first
        raise ValueError(position)

    def runs(self, position: int, length: int) -> Iterable[tuple[int, int]]:
        """(block number, count) for `length` blocks from `position`, around the end of the ring."""
        while length:
            for first, number, count in self.extents:
                if first <= position < first + count:
                    take = min(length, first + count - position)
                    yield number + position - first, take
                    position = (position + take) % self.blocks
                    length -= take
                    break
            else:
                raise ValueError(position)
