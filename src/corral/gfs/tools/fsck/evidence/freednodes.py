"""Finds the entries of outdated index nodes that lead to freed nodes. A freed leaf still looks sound, so its old
extents would fill a hole of the file, or take the place of a later leaf (GFS-106)."""

from contextlib import suppress

from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import FREE, BlockDamaged
from corral.gfs.tools.fsck.extents import decode_node
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.parts import Reader
from corral.gfs.tools.fsck.survey import Survey


async def stale_entries(survey: Survey, groups: Groups) -> set[tuple[int, int]]:
    """Returns each such entry as the blocks of its index node and of its child."""
    stale: set[tuple[int, int]] = set()
    for number, counted in sorted(survey.indexed.items()) if groups.differing() else ():
        with suppress(BlockDamaged):
            stale |= await _of_file(survey, groups, number, counted)
    return stale


async def _of_file(survey: Survey, groups: Groups, number: int, counted: int) -> set[tuple[int, int]]:
    """The bitmap may be the outdated block instead. So the totals must confirm it, or the file must have the `counted`
    blocks without these entries."""
    blocks, reader = survey.blocks, Reader(survey.blocks, survey.claims)
    tree = (await reader.parts(number)).tree
    freed = {at for at in sorted(tree.nodes) if await groups.state(at) == FREE}
    if not freed:
        return set()
    entries: set[tuple[int, int]] = set()
    for at in sorted(tree.nodes - freed):
        node = decode_node(bytes(await blocks.read(at, fmt.EXTENT_NODE, number)), number, blocks.end)
        entries.update((at, child.number) for child in node.children if child.number in freed)
    reader.stale.update(entries)
    if (await reader.parts(number)).blocks == counted:
        return entries
    return {entry for entry in entries if groups.is_confirmed(survey.claims.index_of(entry[1]))}
