"""Finds the files that a bitmap hides although it matches the claims and the totals (GFS-106).

A bitmap may have lost a write that removed one file and created another of the same size, its *replacement*. No total
changes by that. If their directory is lost too, a narrow search finds only the removed file. The lost write has changed
the state of both dinodes, so they lie in the same group. If the directory has lost the same write, it still names the
removed file, whose dinode is erased.

A file that was created and removed again can look exactly like a replacement. So a replacement gets no name, and only
blocks that no other file has.

Other lost writes can keep the totals too, and their files are not found. Only the names would show them, so the report
warns whenever names or dinodes are lost and the search was narrow (GFS-145).
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import DINODE_STATE, FREE, USED, BlockDamaged
from corral.gfs.tools.fsck import lostfound
from corral.gfs.tools.fsck.blocks import generation_of
from corral.gfs.tools.fsck.claims import Claims, Range, merged
from corral.gfs.tools.fsck.conflicts import claimants
from corral.gfs.tools.fsck.evidence.history import History
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.names import DIRECTORY, Name, name_at, offsets
from corral.gfs.tools.fsck.parts import Parts, range_of
from corral.gfs.tools.fsck.scan import Found, unclaimed_dinodes
from corral.gfs.tools.fsck.survey import Survey
from corral.gfs.tools.fsck.walk import Walk

_ANY_SIZE: Final = 0
_UNCONFIRMED: Final = "names are lost, so only the bitmaps show which files existed; check that none is missing"


@final
class Replacements:
    """Collects possible replacements, and adds them to lost+found. It must be created between the walk and the search,
    while `survey.missing` has the lost dinodes that reachable directories name."""

    def __init__(self, survey: Survey, groups: Groups, history: History) -> None:
        self._survey: Final = survey
        self._groups: Final = groups
        self._history: Final = history
        self._named: Final = {each.entry.number for each in survey.missing}
        self._lost_directories: Final = {each.entry.number for each in survey.missing if each.entry.type == DIRECTORY}
        self._files: Final[list[tuple[int, int]]] = []  # This has the ctime and the dinode of each one.
        self._witnesses: Final[list[tuple[int, int]]] = []  # These are all unrecorded files, of any size.

    async def search(self, found: Found, orphans: bytearray, is_empty: Callable[[int, int], bool]) -> None:
        """Reads the free blocks of each trusted group that records a dinode without a current name."""
        survey = self._survey
        nameless = await self._nameless(orphans)
        if orphans or self._lost_directories or not all(map(self._named.issuperset, nameless.values())):
            survey.findings.add_unnamed("lost names", 0, _UNCONFIRMED)
        elif nameless:
            self._warn_of_removal()
        numbers = set(await unclaimed_dinodes(survey, sorted(nameless), is_empty))
        numbers.update(number for number in found.dinodes if not survey.is_entered(number))
        births: dict[int, dict[int, int]] = {}
        for number in sorted(numbers - survey.blocks.pending.keys()):
            index = survey.claims.index_of(number)
            if index not in nameless or await self._groups.state(number) not in (FREE, USED):
                continue
            if index not in births:
                births[index] = await self._earliest_births(nameless[index])
            with suppress(BlockDamaged):
                head = await survey.blocks.head(number)
                is_file = head["nlink"] and head["mode"] >> 12 != DIRECTORY and not head["flags"] & fmt.SYSTEM
                sizes = births[index].keys() & {head["blocks"], _ANY_SIZE}
                has_match = any(head["btime_ns"] >= births[index][size] for size in sizes)
                if is_file:
                    self._witnesses.append((head["ctime_ns"], number))
                if is_file and has_match and not await self._was_removed(number, head["formal"]):
                    self._files.append((head["ctime_ns"], number))

    def _warn_of_removal(self) -> None:
        """Several bitmaps may have lost a write, so the replacement of a lost file can lie in any group."""
        message = "an inode is lost; if its file was removed, the LUN has lost writes and newer files may be missing"
        self._survey.findings.add_unnamed("lost names", 0, message)

    async def _was_removed(self, number: int, formal: int) -> bool:
        """Returns whether the journals prove the removal of a file that a trusted group does not record. They do if
        they have the commit that created it, and no newer bitmap than the disk. `Groups` has compared the header."""
        survey, history = self._survey, self._history
        if not history.has_creation(number, formal):
            return False
        header, first, _ = survey.claims.groups[survey.claims.index_of(number)]
        try:
            for at in filter(history.groups_committed.get, range(header + 1, first)):
                if generation_of(bytes(await survey.blocks.read(at, fmt.RGRP_BITMAP))) < history.groups_committed[at]:
                    return False
        except BlockDamaged:
            return False
        return True

    async def _nameless(self, orphans: bytearray) -> dict[int, list[int]]:
        """Returns the dinodes that a trusted bitmap records and that no current name confirms, by their group."""
        survey, groups = self._survey, self._groups
        nameless: dict[int, list[int]] = {}
        others = survey.system_places | self._lost_directories
        in_lost_and_found = (name_at(orphans, at).number for at in offsets(orphans))
        for number in sorted([*in_lost_and_found, *survey.with_old_names, *survey.given_up | self._named]):
            if number not in others and await groups.state(number) == DINODE_STATE and groups.trusts(number):
                nameless.setdefault(survey.claims.index_of(number), []).append(number)
        return nameless

    async def _earliest_births(self, numbers: list[int]) -> dict[int, int]:
        """Maps each size of these inodes, in blocks, to the earliest birth of an inode of that size. A lost dinode may
        have had any size and any age. It counts too, because a mount in a cluster erases the dinodes that it frees."""
        survey = self._survey
        births: dict[int, int] = {}
        for number in numbers:
            size, time_ns = _ANY_SIZE, survey.superblock.created_ns
            if survey.is_entered(number) and number not in survey.blocks.proposed:
                head = await survey.blocks.head(number)
                size, time_ns = head["blocks"], head["btime_ns"]
            births[size] = min(time_ns, births.get(size, time_ns))
        return births

    def _taken(self, parts: Parts) -> list[Range]:
        """Returns the blocks of a file that have another owner."""
        extents = [*parts.tree.items, *((0, at, 1) for at in (parts.inode.number, *parts.meta))]
        return merged([each for extent in extents for each in self._survey.taken(extent, parts.family)])

    def _unshared(self, parts: Parts) -> int:
        """Returns how many data blocks of a file no entered clone has too."""
        count = 0
        for first, end in merged([range_of(extent) for extent in parts.tree.items]):
            pieces = self._survey.shared.divide(first, end - first)
            count += sum(high - low for low, high, is_shared in pieces if not is_shared)
        return count

    async def contradict_a_file(self) -> bool:
        """Returns whether an unrecorded file has used a block of an entered file after the last change of that file.
        That file is then removed or outdated, so a wide search is needed."""
        uses: list[tuple[int, list[Range]]] = []
        for time_ns, number in self._witnesses:
            with suppress(BlockDamaged):
                uses.append((time_ns, self._taken(await self._survey.reader.parts(number))))
        if contested := merged([each for _, taken in uses for each in taken]):
            owners: list[tuple[int, list[Range]]] = []
            async for parts, extents in claimants(self._survey, contested):
                number = parts.inode.number
                restored = [(number, number + 1)] if number in self._survey.blocks.proposed else []
                owners.append((parts.inode.ctime_ns, [*restored, *map(range_of, extents)]))
            later = Claims(self._survey.claims.groups)
            uses.sort()
            for time_ns, ranges in sorted(owners, reverse=True):
                while uses and uses[-1][0] > time_ns:
                    for first, end in uses.pop()[1]:
                        later.mark(first, end - first, USED)
                if not all(later.is_free(first, end - first) for first, end in ranges):
                    return True
        return False

    async def enter(self, walk: Walk, orphans: bytearray) -> None:
        """Enters the undamaged replacements, newest first, and adds their entries to `orphans`. The claims then exceed
        the totals, which can hide another loss, so the report warns (GFS-145)."""
        if not self._files:
            return
        survey = self._survey
        room = lostfound.room(self._groups, orphans)
        for _, number in sorted(self._files, reverse=True):
            try:
                parts = await survey.reader.parts(number)
            except BlockDamaged:
                continue
            if self._taken(parts):
                continue  # A later file has reused its blocks, so it was removed.
            message = f"inode {number} is recorded as free: either its file was removed, or the bitmap is outdated"
            unshared = self._unshared(parts)
            needed = unshared + len(parts.meta) + 2  # Its dinode and its name need room too.
            survey.findings.add_unnamed("bitmap", number, message + "; there is no room to keep it" * (needed > room))
            if not parts.is_torn and parts.attributes_lost is None and needed <= room:
                room -= needed
                await walk.enter_parts(parts)
                survey.replacements.add(number)
                if unshared:  # If it was removed, a lost file may have reused its blocks.
                    survey.guess(number, parts.tree.items)
                await lostfound.disarm(survey.blocks, number, only_unmarked=False)
                orphans.extend(Name(b"#%d" % number, parts.inode.formal, number, parts.inode.mode >> 12 & 15).pack())
