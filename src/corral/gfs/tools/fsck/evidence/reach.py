"""Decides whether a narrow search was enough (GFS-106).

A narrow search trusts the bitmaps and the files, so it reads neither free nor claimed blocks. But an outdated bitmap or
file looks sound, and may hide an intact dinode or leaf. The totals do not exclude that, because a lost write may have
freed as many blocks as it has allocated. So a narrow search is enough in two cases only: the walk had already reached
every file, or known damage explains each difference between the result and the bitmaps. Otherwise a wide search reads
the whole device.
"""

from corral.gfs.disk.format import FREE, USED
from corral.gfs.tools.fsck.claims import divide, merged
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.names import DIRECTORY
from corral.gfs.tools.fsck.scan import Found
from corral.gfs.tools.fsck.survey import Survey


async def has_reached_all(survey: Survey, groups: Groups) -> bool:
    """Returns whether the walk has found a name for every dinode that the bitmaps or the totals count, and no directory
    or index node is damaged. Call it before the search, because removed files from the search would falsify the
    counts."""
    if survey.has_lost_pointers or survey.links or any(each.entry.type == DIRECTORY for each in survey.missing):
        return False
    lost = await _lost(survey, groups, {each.entry.number for each in survey.missing})
    if groups.counted is not None and groups.counted.dinodes > groups.claimed().dinodes + len(lost):
        return False
    for index in groups.differing() if groups.claimed() != groups.counted else ():
        if not all(number in lost or survey.is_entered(number) for number in await groups.recorded_dinodes(index)):
            return False
    return not (survey.missing and await _is_contradicted(survey, groups))


async def is_explained(survey: Survey, groups: Groups, found: Found) -> bool:
    """Returns whether the files after a search match the bitmaps and the totals, except for the metadata that is lost
    or replaced."""
    if groups.counted is None or survey.lacks_children or await _is_contradicted(survey, groups):
        return False
    lost, claimed = await _lost(survey, groups, survey.given_up), groups.claimed()
    metadata = set(filter(survey.is_unclaimed, [*lost, *survey.lost_blocks, *found.others]))
    known = merged([(number, number + 1) for number in metadata])
    for index in groups.differing():
        if not all(piece[2] for each in await groups.ownerless(index) for piece in divide(*each, known)):
            return False
    free, dinodes = groups.counted
    return dinodes == claimed.dinodes + len(lost) and 0 <= claimed.free - free <= len(metadata)


async def _lost(survey: Survey, groups: Groups, named: set[int]) -> set[int]:
    """Returns the dinodes in `named`, and those of system files, that are lost. A dinode does not count if its bitmap
    records the block as free or as used for something else, because its file may have been removed."""
    absent = [number for number in sorted(named | survey.system_places) if not survey.is_entered(number)]
    return {number for number in absent if await groups.state(number) not in (FREE, USED)}


async def _is_contradicted(survey: Survey, groups: Groups) -> bool:
    """Returns whether a file claims a block that has a second owner, that is recorded as free, or that is recorded as
    a dinode although the file uses it for something else."""
    for index in groups.differing():
        if await groups.unrecorded(index) or await groups.misrecorded(index):
            return True
    return bool(survey.claims.contested or survey.covered)
