"""Changes of a dinode that need no journal, because they lie in one sector.

A device writes a sector as a whole or not at all. The checksum and the fixed fields of a dinode lie in its first
sector. If the rest of the block stays the same, a torn write leaves either the old dinode or the new one.

Invariant:
  GFS-74  A dinode is written in place without a commit only if it differs from the block there in one sector, no image
          of it can be replayed, and either only its times have changed or it is the whole transaction.
"""

from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.meta import Meta

SECTOR: Final = 512

_OFFSETS: Final = {name: fmt.HEADER_SIZE + offset for offset, _, name in fmt.DINODE_HEAD.fields}
_TIMES_AT: Final = _OFFSETS["atime_ns"]
_TIMES_END: Final = _OFFSETS["btime_ns"]


@final
class SectorChange:
    """The new `image` of a dinode, which follows the image of `generation`."""

    __slots__ = ("generation", "image", "meta", "times_only")

    def __init__(self, meta: Meta, image: bytes, times_only: bool) -> None:
        self.meta = meta
        self.generation = meta.generation
        self.image = image
        self.times_only = times_only


def sector_change(dinode: Meta, placed: bytes, fsid: int, *, times_only: bool) -> SectorChange | None:
    """Compares a changed dinode with the block in its place. Returns None if more than the first sector differs.
    `times_only` states that the operations have changed only times, which the bytes must confirm."""
    image = fmt.seal(dinode.pack(), dinode.kind, dinode.number, dinode.generation + 1, fsid)
    if fmt.checksum_of(placed) != dinode.checksum or image[SECTOR:] != placed[SECTOR:]:
        return None
    return SectorChange(dinode, image, times_only and differs_only_in_times(image, placed))


def differs_only_in_times(one: bytes, other: bytes) -> bool:
    """Compares two images of a dinode, without their headers."""
    return (
        one[fmt.HEADER_SIZE : _TIMES_AT] == other[fmt.HEADER_SIZE : _TIMES_AT]
        and one[_TIMES_END:] == other[_TIMES_END:]
    )
