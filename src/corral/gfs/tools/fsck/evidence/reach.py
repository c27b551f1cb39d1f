"""Decides whether a narrow search was enough (GFS-106).

A narrow search trusts the bitmaps and the files, so it reads neither free nor claimed blocks. But an outdated bitmap or
file looks sound, and may hide an intact dinode or leaf. The totals do not exclude that, because a lost write may have
freed as many blocks as it has allocated. So a narrow search counts only if the walk has left nothing to hide, or if
its result is explained block by block.
"""

from corral.gfs.disk.format import FREE, USED
from corral.gfs.tools.fsck.claims import divide, merged
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.names import DIRECTORY
from corral.gfs.tools.fsck.scan import Found
from corral.gfs.tools.fsck.survey import Survey


async def has_reached_all(survey: Survey, groups: Groups) -> bool:
    """Returns whether the walk has met every dinode, and lacks no names and no index node. It is called before the
    search, which may add removed files."""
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
    """Returns the lost dinodes among these and the system files. A name alone may be that of a removed file."""
    absent = [number for number in sorted(named | survey.system_places) if not survey.is_entered(number)]
    return {number for number in absent if await groups.state(number) not in (FREE, USED)}


async def _is_contradicted(survey: Survey, groups: Groups) -> bool:
    """Returns whether a file has a block that a bitmap or another file denies it."""
    for index in groups.differing():
        if await groups.unrecorded(index) or await groups.misrecorded(index):
            return True
    return bool(survey.claims.contested or survey.covered)
