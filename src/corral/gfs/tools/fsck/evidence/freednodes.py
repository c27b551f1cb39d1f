"""Finds the entries of outdated index nodes that lead to freed nodes. A freed leaf still looks sound, so its old
extents would fill a hole of the file, or take the place of a later leaf (GFS-106)."""

from contextlib import suppress

from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.tools.fsck.claims import Range, overlaps
from corral.gfs.tools.fsck.extents import decode_node
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.parts import Reader
from corral.gfs.tools.fsck.survey import Survey


async def stale_entries(survey: Survey, groups: Groups) -> set[tuple[int, int]]:
    """Returns the pairs (index node, child) in which the child has been freed."""
    stale: set[tuple[int, int]] = set()
    unrecorded = [each for index in groups.differing() for each in await groups.unrecorded(index)]
    for number, counted in sorted(survey.indexed.items()) if unrecorded else ():
        with suppress(BlockDamaged):
            stale |= await _of_file(survey, groups, number, counted, unrecorded)
    return stale


async def _of_file(
    survey: Survey, groups: Groups, number: int, counted: int, unrecorded: list[Range]
) -> set[tuple[int, int]]:
    """Returns the stale entries of one file. A child that is recorded as free proves nothing alone, because the bitmap
    may be outdated. Either the totals confirm the bitmap, or the file without these children has `counted` blocks, as
    its dinode records."""
    blocks, reader = survey.blocks, Reader(survey.blocks, survey.claims)
    parts = await reader.parts(number)
    tree = parts.tree
    freed = {at for at in tree.nodes if overlaps(at, at + 1, unrecorded)}
    if not freed:
        return set()
    entries: set[tuple[int, int]] = set()
    for at in sorted(tree.nodes - freed):
        node = decode_node(bytes(await blocks.read(at, fmt.EXTENT_NODE, number)), number, blocks.end)
        entries.update((at, child.number) for child in node.children if child.number in freed)
    reader.stale.update(entries)
    if (await reader.parts(number)).blocks == counted:
        return entries
    if not parts.is_torn and parts.blocks == counted and number not in survey.with_strays:
        return set()  # Nothing else contradicts the tree, and the totals may be as old as the bitmap.
    return {entry for entry in entries if groups.is_confirmed(survey.claims.index_of(entry[1]))}
