"""Compares the claims with the other evidence of who owns a block, before the repair changes either.

A sound block may be an old version, and the data that it names may have gone to another file since. A file for which
the evidence does not exclude that is *in doubt*. It keeps its content, and moves to lost+found, so that no guest starts
with it.

  GFS-144  No file under a known name has bytes that were another file's.
"""

from typing import Final, NamedTuple, final

from corral.gfs.disk.extentnode import MARK, SHARE, Extent
from corral.gfs.disk.format import BLOCK
from corral.gfs.tools.fsck.claims import Range, divide, merged, overlaps
from corral.gfs.tools.fsck.conflicts import claimants
from corral.gfs.tools.fsck.families import Families
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.parts import Parts, range_of
from corral.gfs.tools.fsck.survey import Survey


class _Claimant(NamedTuple):
    """A file with disputed extents. Of two files with the same block, the one with the higher rank has got it last."""

    number: int
    family: tuple[int, int]
    rank: tuple[bool, int]
    extents: list[Extent]


def _bytes_in(extents: list[Extent], ranges: list[Range]) -> str:
    """Describes the part of a file whose written blocks lie in these ranges. Returns an empty text if none does."""
    found: list[Range] = []
    for extent in extents:
        start, end = range_of(extent)
        for low, high, is_inside in divide(start, end, ranges):
            if is_inside and not extent[1] & MARK:
                found.append(((extent[0] + low - start) * BLOCK, (extent[0] + high - start) * BLOCK))
    total = sum(end - first for first, end in found)
    return f"{total} of its bytes from {min(found)[0]} to {max(found)[1]}" if found else ""


@final
class Owners:
    """Adds the files in doubt to `survey.doubts`, and reports the losses that no file shows."""

    def __init__(self, survey: Survey, groups: Groups, families: Families) -> None:
        self._survey: Final = survey
        self._groups: Final = groups
        self._families: Final = families

    async def examine(self) -> None:
        await self._report_ownerless()
        await self._judge_disputes()
        for number, extents in sorted(self._survey.guessed.items()):
            if extents and not self._are_own(number, extents):
                self._survey.doubts.setdefault(number, "its extents may be outdated, and nothing confirms them")

    async def _report_ownerless(self) -> None:
        groups, findings = self._groups, self._survey.findings
        leaves = [(at, at + 1) for at in sorted(self._survey.replaced) if self._survey.is_unclaimed(at)]
        first = count = 0
        for index in groups.differing():
            pieces = [piece for each in await groups.ownerless(index) for piece in divide(*each, leaves)]
            for low, high in [(piece[0], piece[1]) for piece in pieces if not piece[2]]:
                first, count = first or low, count + high - low
        claimed, counted = groups.claimed(), groups.counted
        if count:
            message = f"{count} blocks are recorded as used, but no file has them; any data in them is lost"
            findings.add_unnamed("no owner", first, message)
        elif counted is None and groups.doubted:
            findings.add_unnamed("no owner", 0, "a bitmap and the totals are lost, so missing data cannot be noticed")
        elif (
            counted is not None
            and (lacking := sum(claimed) - sum(counted) - len(leaves))
            and (lacking > 0 or groups.damaged)
        ):
            message = f"the files have {abs(lacking)} blocks {'less' if lacking > 0 else 'more'} than the totals record"
            findings.add_unnamed("no owner", 0, f"{message}; a file may lack its last changes")

    def _are_own(self, number: int, extents: list[Extent]) -> bool:
        """Returns whether the blocks of guessed extents are in use, and no other file can have lost them."""
        survey, groups = self._survey, self._groups
        places = {survey.claims.index_of(range_of(extent)[0]) for extent in extents}
        if survey.incomplete != {number} or not all(map(groups.is_confirmed, places & groups.doubted)):
            return False
        return not any(extent[1] & SHARE for extent in extents) or self._families.confirms(number)

    async def _judge_disputes(self) -> None:
        """Judges the files with blocks that are recorded as free, or that have a second owner."""
        survey, groups = self._survey, self._groups
        freed: list[Range] = []
        unclear: list[Range] = []  # Either their bitmaps or their files are outdated.
        for index in groups.differing():
            if groups.is_confirmed(index) or groups.claimed() != groups.counted:
                (freed if groups.is_confirmed(index) else unclear).extend(await groups.unrecorded(index))
        contested = merged(survey.claims.contested + self._families.contested)
        if not (freed or unclear or contested):
            return
        files: list[_Claimant] = []
        metadata = [(at, at + 1) for at in survey.reserved]
        async for parts, extents in claimants(survey, merged(freed + unclear + contested)):
            number = parts.inode.number
            metadata += [(at, at + 1) for at in (number, *parts.meta) if overlaps(at, at + 1, contested)]
            if part := _bytes_in(extents, freed):
                survey.doubts.setdefault(number, f"{part} lie in blocks that were freed")
            elif part := _bytes_in(extents, unclear):
                message = f"{part} lie in blocks that are recorded as free; if that is right, they may be foreign data"
                survey.findings.add("possibly old", number, message, number)
            if extents := [extent for extent in extents if overlaps(*range_of(extent), contested)]:
                files.append(_Claimant(number, parts.family, self._rank(parts, freed), extents))
        for file in files:
            lost = metadata + [each for other in files if other.number != file.number for each in _won(other, file)]
            if part := _bytes_in(file.extents, merged(lost)):
                survey.doubts.setdefault(file.number, f"{part} lie in blocks that another file has too")

    def _rank(self, parts: Parts, freed: list[Range]) -> tuple[bool, int]:
        has_freed = any(overlaps(*range_of(extent), freed) for extent in parts.tree.items)
        return not has_freed and parts.inode.number not in self._survey.guessed, parts.inode.ctime_ns


def _won(other: _Claimant, file: _Claimant) -> list[Range]:
    """Returns the blocks of `other` that `file` must not have. With equal ranks, each wins against the other."""
    if other.rank < file.rank:
        return []
    is_related = file.family == other.family or not (file.family[0] and other.family[0])
    shared = merged([range_of(extent) for extent in file.extents if extent[1] & SHARE and is_related])
    pieces = [piece for each in other.extents for piece in divide(*range_of(each), shared if each[1] & SHARE else [])]
    return [(first, end) for first, end, is_shared in pieces if not is_shared]
