"""Decides which of the dinodes that a scan has found may come back.

A scan also finds removed files, the files of a former filesystem, and blocks of a guest that look like metadata. A
dinode is *vouched for* if a sound bitmap records it. Any other one is *doubtful*, and is left out if a reachable file
has one of its blocks, because that shows that it was removed or forged.
"""

from bisect import bisect_left
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Final, final

from corral.gfs.cache.inode import S_IFDIR, S_IFMT
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import NUMBER
from corral.gfs.disk.format import DINODE_STATE, FREE, UNLINKED, USED, BlockDamaged
from corral.gfs.tools.fsck.blocks import owner_of
from corral.gfs.tools.fsck.claims import Claims, Range, divide, merged
from corral.gfs.tools.fsck.conflicts import claimants
from corral.gfs.tools.fsck.evidence.history import History
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.names import name_at, offsets
from corral.gfs.tools.fsck.parts import range_of
from corral.gfs.tools.fsck.scan import Found, names_in_leaf
from corral.gfs.tools.fsck.survey import Survey

VOUCHED: Final = DINODE_STATE
DOUBTFUL: Final = USED

_Contested = tuple[int, dict[str, Any], list[Range]]  # This is a dinode, its fields, and its blocks that others claim.


@final
class Admission:
    """Admits found dinodes to the repaired filesystem. `parents` maps each admitted directory to the parent that its
    dinode names."""

    def __init__(self, survey: Survey, groups: Groups, history: History, found: Found) -> None:
        self._survey: Final = survey
        self._groups: Final = groups
        self._history: Final = history
        self._found: Final = found
        self._last_uses: dict[int, int] | None = None
        self._trust: Final = Claims(survey.claims.groups)
        self.unproven: Final[list[int]] = []  # These files come back without their names and their contested blocks.
        self.parents: Final[dict[int, int]] = {}

    def trust(self, number: int) -> int:
        """Returns VOUCHED, DOUBTFUL, or FREE for a block that is not admitted."""
        return self._trust.state(number) if self._trust.covers(number) else FREE

    def has(self, number: int) -> bool:
        return self.trust(number) != FREE

    def add(self, number: int, trust: int) -> None:
        self._trust.mark(number, 1, trust)

    async def holds_metadata(self, number: int) -> bool:
        """Returns whether the block has sound metadata of a surviving file that uses it, or whose damaged tree may lead
        to it. A rebuilt dinode must not overwrite such a block."""
        survey = self._survey
        for kind in (fmt.EXTENT_NODE, fmt.XATTR, fmt.LEAF, fmt.TABLE):
            with suppress(BlockDamaged):
                owner = owner_of(bytes(await survey.blocks.read(number, kind)))
                if self.has(owner) or survey.is_entered(owner):
                    parts = await survey.reader.parts(owner)
                    return parts.is_torn or number in parts.meta
        return False

    async def last_use(self, number: int) -> int:
        """Returns the latest ctime of the admitted files whose data covers block `number`, or 0. It knows only blocks
        for which a journal has the image of a dinode."""
        if self._last_uses is None:
            self._last_uses = {}
            logged = self._history.owners(fmt.DINODE)
            for owner in filter(self.has, self._found.dinodes):
                with suppress(BlockDamaged):
                    parts = await self._survey.reader.parts(owner)
                    time_ns = parts.inode.ctime_ns
                    for first, end in map(range_of, parts.tree.items):
                        for at in logged[bisect_left(logged, first) : bisect_left(logged, end)]:
                            self._last_uses[at] = max(self._last_uses.get(at, 0), time_ns)
        return self._last_uses.get(number, 0)

    async def examine(self) -> None:
        survey, found = self._survey, self._found
        removed = await self._of_removed() if found.dinodes else []
        contested: list[_Contested] = []
        for done, number in enumerate(found.dinodes):
            if not done % 4096:
                survey.progress("found inodes", done, len(found.dinodes))
            try:
                block = await survey.blocks.read(number, fmt.DINODE)
                head, is_marked = fmt.DINODE_HEAD.read(block, fmt.HEADER_SIZE), bool(fmt.fsid_of(block))
                trust = await self._judge(number, head, is_marked=is_marked)
                items = (await survey.reader.parts(number)).tree.items if trust == DOUBTFUL else []
            except BlockDamaged:
                continue
            family = head["family"], head["family_formal"]
            pieces = [
                piece for item in items for each in survey.taken(item, family) for piece in divide(*each, removed)
            ]
            taken = [(first, end) for first, end, is_removed in pieces if not is_removed]
            if trust != FREE and not taken:
                self._admit(number, head, trust)
            elif taken:
                contested.append((number, head, taken))
        if contested:
            await self._admit_genuine(await self._newer(contested))

    async def _of_removed(self) -> list[Range]:
        """Returns the claimed blocks of files that were removed while open. Such a file may be outdated, so its claim
        does not exclude a found dinode."""
        survey = self._survey
        ranges: list[Range] = []
        for number in self._groups.unlinked:
            if survey.claims.state(number) == UNLINKED:
                parts = await survey.reader.parts(number)
                ranges += [(each, each + 1) for each in (number, *parts.meta)]
                ranges += [(at & NUMBER, (at & NUMBER) + count) for _, at, count in parts.tree.items]
        return merged(ranges)

    async def _judge(self, number: int, head: dict[str, Any], *, is_marked: bool) -> int:
        recorded, is_trusted = await self._groups.state(number), self._groups.trusts(number)
        if head["flags"] & fmt.SYSTEM:
            return FREE
        # An outdated bitmap may record a dinode in a block that is now data, where a guest can have forged one.
        if recorded in (DINODE_STATE, UNLINKED) and (is_marked or await self._is_credible(number)):
            return VOUCHED if head["nlink"] or (is_trusted and recorded == DINODE_STATE) else FREE
        is_former = not is_marked and head["btime_ns"] < self._survey.superblock.created_ns
        return FREE if is_trusted or is_former or not head["nlink"] else DOUBTFUL

    async def _is_credible(self, number: int) -> bool:
        """Returns whether a recorded dinode without the fsid is taken for real: the totals confirm its bitmap, no file
        claims its block, or a journal has a version of it."""
        survey = self._survey
        is_confirmed = self._groups.is_confirmed(survey.claims.index_of(number))
        return is_confirmed or survey.is_unclaimed(number) or await self._is_genuine(number)

    def _admit(self, number: int, head: dict[str, Any], trust: int) -> None:
        self.add(number, trust)
        if head["mode"] & S_IFMT == S_IFDIR:
            self.parents[number] = head["parent"]

    async def _newer(self, contested: list[_Contested]) -> list[_Contested]:
        """Returns the dinodes that are newer than all files that claim their blocks. These files may be outdated."""
        newer: list[_Contested] = []
        changed: list[tuple[int, int, int]] = []
        async for parts, extents in claimants(self._survey, merged([each for item in contested for each in item[2]])):
            changed += [(at & NUMBER, (at & NUMBER) + count, parts.inode.ctime_ns) for _, at, count in extents]
        newest = Claims(self._survey.claims.groups)
        changed.sort(key=lambda each: each[2])
        for number, head, taken in sorted(contested, key=lambda each: -each[1]["ctime_ns"]):
            while changed and changed[-1][2] >= head["ctime_ns"]:
                first, end, _ = changed.pop()
                newest.mark(first, end - first, USED)
            if all(newest.is_free(first, end - first) for first, end in taken):
                newer.append((number, head, taken))
        return newer

    async def _admit_genuine(self, newer: list[_Contested]) -> None:
        """Admits each contested dinode that has proof that corral wrote it. A guest could have written any other one
        into its image, to get the blocks of another file."""
        survey = self._survey
        unproven = {(head["formal"], number) for number, head, _ in newer if not await self._is_genuine(number)}
        if unproven:
            async for names in self._genuine_names():
                unproven.difference_update(names)
        disputed: list[Range] = []
        for number, head, taken in newer:
            if (head["formal"], number) in unproven:
                message = f"inode {number} loses the blocks that an older file has, because a guest may have forged it"
                survey.findings.add_unnamed("inode", number, message)
                self.unproven.append(number)
                disputed += taken
            else:
                self._admit(number, head, DOUBTFUL)
        if disputed:
            async for parts, _ in claimants(survey, merged(disputed)):
                message = "an inode that may be forged has some of its blocks; if it is real, they have foreign data"
                survey.findings.add("possibly old", parts.inode.number, message, parts.inode.number)

    async def _is_genuine(self, number: int) -> bool:
        block = bytes(await self._survey.blocks.read(number, fmt.DINODE))
        return self.trust(number) == VOUCHED or bool(fmt.fsid_of(block)) or self._history.knows(block)

    async def _genuine_names(self) -> AsyncIterator[list[tuple[int, int]]]:
        """Yields the formal numbers and the dinodes in each found directory or leaf that no guest can have forged."""
        survey = self._survey
        for number in self.parents:
            with suppress(BlockDamaged):
                row = (await survey.reader.parts(number)).names if await self._is_genuine(number) else bytearray()
                yield [name_at(row, at)[1:3] for at in offsets(row)]
        for owner, number in ((owner, at) for owner, leaves in self._found.leaves.items() for at in leaves):
            with suppress(BlockDamaged):
                if fmt.fsid_of(block := await survey.blocks.read(number, fmt.LEAF, owner)):
                    yield [each[1:3] for each in names_in_leaf(bytes(block))]
