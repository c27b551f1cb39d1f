"""The parked extents of one file, as fsck sees them. They are references to shared blocks, and no content (GFS-190)."""

from bisect import bisect_left
from itertools import pairwise
from typing import Final, final

from corral.gfs.disk.extentnode import NUMBER, PARKED, SHARE, Extent
from corral.gfs.disk.format import PARKS
from corral.gfs.tools.fsck.parts import Parts, range_of


@final
class Parked:
    """`ranges` has their blocks of the device. At each block in `seams`, one of them meets a shared or parked extent
    that it continues, so no run has to end there (GFS-69). `contradiction` is empty unless a write was lost."""

    def __init__(self, parts: Parts) -> None:
        self.ranges: Final = [range_of(extent) for extent in parts.tree.parked]
        self.seams: Final[list[int]] = []
        former = {(logical - PARKED, physical, count) for logical, physical, count in parts.tree.parked}
        beside = {each for extent in former for each in _shared_around(parts.tree.items, extent)}
        self.overlaps_content = not former.isdisjoint(beside)
        for before, behind in pairwise(sorted(former | beside)):
            end = before[0] + before[2]
            self.overlaps_content |= end > behind[0]
            if (end, before[1] + before[2]) == behind[:2] and (before in former or behind in former):
                self.seams.append(behind[1] & NUMBER)
        self.contradiction = ""
        if self.overlaps_content:  # GFS-191
            self.contradiction = "it has parked a range in which it still has shared blocks"
        elif not parts.inode.flags & PARKS or not parts.inode.family:
            self.contradiction = "it has parked extents, but its inode does not record that"


def _shared_around(content: list[Extent], extent: Extent) -> list[Extent]:
    """Returns the shared ones among the sorted extents from that before this range of the file to that behind it."""
    low, high = bisect_left(content, (extent[0], 0, 0)), bisect_left(content, (extent[0] + extent[2] + 1, 0, 0))
    return [each for each in content[max(0, low - 1) : high] if each[1] & SHARE]
