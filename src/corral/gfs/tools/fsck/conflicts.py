"""Resolves the blocks that have two owners. Every file has the same content afterwards as before.

Metadata keeps its block, because its checksum proves it, and the file gets a copy. Of several files, all but the first
get a copy. They share the blocks as clones do if the filesystem has clones, or if the copies would be too large. A
journal gives its blocks up.
"""

from collections.abc import AsyncIterator
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.extentnode import MARK, NUMBER, SHARE, Extent
from corral.gfs.disk.format import BLOCK, USED, BlockDamaged
from corral.gfs.tools.fsck.claims import Claims, Range, divide, merged, overlaps
from corral.gfs.tools.fsck.families import Families
from corral.gfs.tools.fsck.parts import Parts, range_of
from corral.gfs.tools.fsck.space import Space, ring_over
from corral.gfs.tools.fsck.survey import Survey
from corral.gfs.tools.fsck.system import System, ranges_of

COPY_MAX: Final = 1 << 18  # blocks: 1 GiB. Each copy passes through the overlay and the undo file.
SMALL: Final = 16  # A copy of so many blocks may take them from a journal.
STEP: Final = 256  # blocks that are copied at a time


async def claimants(survey: Survey, ranges: list[Range]) -> AsyncIterator[tuple[Parts, list[Extent]]]:
    """Yields each entered inode that has a block in these merged ranges, with those of its extents that do."""
    done = 0
    for index in range(len(survey.claims.groups)):
        survey.progress("owners of blocks", done, survey.inodes)
        for number in survey.entered(index):
            done += 1
            parts = await survey.reader.parts(number)
            parts.tree.items = survey.files.get(number, parts.tree.items)
            extents = [extent for extent in parts.tree.items if overlaps(*range_of(extent), ranges)]
            if extents or any(overlaps(each, each + 1, ranges) for each in (number, *parts.meta)):
                yield parts, extents


@final
class Conflicts:
    """Copies or shares the contested blocks. It reads them from `original`, the disk before the repair and the replay,
    because no journal contains file data."""

    def __init__(self, survey: Survey, system: System, families: Families, space: Space, original: Device) -> None:
        self._survey: Final = survey
        self._system: Final = system
        self._families: Final = families
        self._space: Final = space
        self._original: Final = original
        self._contested: list[Range] = []
        self._metadata: list[Range] = []
        self._kept: Final = Claims(survey.claims.groups)  # Some file has kept these contested blocks.
        self._shares = False

    async def resolve(self, free: int) -> None:
        """Resolves all conflicts. `free` is the number of unclaimed blocks, which limits the copies."""
        survey = self._survey
        self._contested = merged(survey.claims.contested)
        if not self._contested:
            return
        self._cut_rings()
        metadata = set(survey.reserved)
        files: list[Parts] = []
        copies = 0
        async for parts, extents in claimants(survey, self._contested):
            metadata.update(parts.meta, [parts.inode.number])
            pieces = [piece for extent in extents for piece in divide(*range_of(extent), self._contested)]
            copies += sum(end - first for first, end, is_contested in pieces if is_contested)
            files += [parts] * bool(extents)
        self._metadata = merged([(at, at + 1) for at in metadata if overlaps(at, at + 1, self._contested)])
        copies -= sum(end - first for first, end in self._contested) - sum(end - first for first, end in self._metadata)
        self._shares = bool(survey.superblock.incompatible & fmt.CLONES) or copies > min(COPY_MAX, free - SMALL)
        for is_written in (True, False):  # Unwritten extents come last, because they lose no data with a block.
            for parts in files:
                await self._settle(parts, is_written=is_written)
        for parts in files:
            inode = parts.inode
            survey.files[inode.number] = parts.tree.items
            survey.members.pop(inode.number, None)
            survey.note_family(inode.number, parts.family, parts.tree.items)
        self._families.unite([parts.inode.number for parts in files])

    def _cut_rings(self) -> None:
        rings = self._system.rings
        for slot, ring in rings.items():
            pieces = [piece for each in ranges_of(ring) for piece in divide(*each, self._contested)]
            if any(is_contested for _, _, is_contested in pieces):
                message = f"journal {slot} has blocks that something else claims too, and gives them up"
                self._survey.findings.add("double", ring.address(0), message)
                rings[slot] = ring_over([(first, end) for first, end, is_contested in pieces if not is_contested])
                self._space.changed.add(slot)

    async def _settle(self, parts: Parts, *, is_written: bool) -> None:
        extents: list[Extent] = []
        doubled: list[Range] = []
        for extent in parts.tree.items:
            logical, physical, _ = extent
            if is_written == bool(physical & MARK):
                extents.append(extent)
                continue
            start = physical & NUMBER
            for first, end, is_contested in divide(*range_of(extent), self._contested):
                piece = logical + first - start, physical + first - start, end - first
                extents += await self._piece(parts, piece) if is_contested else [piece]
                doubled += [(piece[0], piece[0] + piece[2])] * is_contested
        parts.tree.items = extents
        for first, end in merged(doubled):
            result = "it may have the content of the other one" if is_written else "they read as zeros"
            message = f"its bytes {first * BLOCK} to {end * BLOCK} lie in blocks that something else has too; {result}"
            self._survey.findings.add("double", parts.inode.number, message, parts.inode.number)

    async def _piece(self, parts: Parts, extent: Extent) -> list[Extent]:
        """Returns the extents that replace one whose blocks were all claimed twice."""
        logical, physical, _ = extent
        start, is_written = physical & NUMBER, not physical & MARK
        out: list[Extent] = []
        for begin, stop, is_metadata in divide(*range_of(extent), self._metadata):
            pieces = [(begin, stop, True)] if is_metadata else self._kept.divide(begin, stop - begin)
            for first, end, is_taken in pieces:
                at, count = logical + first - start, end - first
                if not is_metadata:
                    self._kept.mark(first, count, USED)
                if is_written and self._shares and not is_metadata:
                    out.append((at, first | SHARE, count))
                elif not is_taken:
                    out.append((at, physical + first - start, count))
                elif is_written:
                    out += await self._copy(parts, at, first, count)
        return out

    async def _copy(self, parts: Parts, logical: int, source: int, count: int) -> list[Extent]:
        survey, space = self._survey, self._space
        places = await space.take(count)
        lacking = count - sum(end - first for first, end in places)
        if lacking <= min(SMALL, space.spare()):
            places += [(number, number + 1) for number in [await space.block() for _ in range(lacking)]]
        elif lacking:
            cause = BlockDamaged(source, "belongs to something else, and there is no room for a copy")
            end = logical + count
            survey.findings.lose(parts.inode.number, parts.inode.size, end - lacking, end, source, str(cause))
        extents: list[Extent] = []
        for first, end in places:
            extents.append((logical, first, end - first))
            for at in range(first, end, STEP):
                content = await self._original.read(source + at - first, min(STEP, end - at))
                for offset in range(0, len(content), BLOCK):
                    survey.blocks.put(at + offset // BLOCK, bytes(content[offset : offset + BLOCK]))
            logical, source = logical + end - first, source + end - first
        return extents
