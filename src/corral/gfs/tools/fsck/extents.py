"""Completes the extents of damaged files from the extent nodes that a scan has found.

The leaves of one tree cover ranges of the file that do not overlap. A leaf that was freed long ago may look as good as
one in use, so the leaves are taken in the order of the evidence for them, until the file has as many blocks as its
dinode counts. The file is in doubt unless a bitmap shows that they are in use. The stamp in each node keeps out the
nodes of earlier files in the same dinode.
"""

from bisect import insort
from collections import Counter
from contextlib import suppress
from itertools import chain
from typing import Final, NamedTuple, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import END, MARK, NUMBER, Extent, ExtentNode, Stamp, may_belong
from corral.gfs.disk.format import BLOCK, FREE, USED, BlockDamaged
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.fsck.blocks import corrected, number_of, stamp_of
from corral.gfs.tools.fsck.claims import Range, divide, merged, overlaps
from corral.gfs.tools.fsck.evidence.history import History
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.parts import Gap, Parts, content_of, items_of, range_of
from corral.gfs.tools.fsck.scan import Found
from corral.gfs.tools.fsck.survey import Survey

UNMARKED: Final = "it is rebuilt from extent nodes that do not identify their file, such as those of earlier versions"


class Candidate(NamedTuple):
    """A leaf of an extent tree that the scan has found. `is_sure` is set if it has the fsid and its block is not
    recorded as free. Its file then keeps its blocks even if another, outdated file claims them too. `formal` is
    0 if its file is not known. `is_current` is set if a trusted bitmap or the journals show that it is in use.
    A leaf with a lower `rank` has better evidence."""

    number: int
    items: list[Extent]
    is_sure: bool
    is_free: bool
    formal: int
    is_current: bool
    rank: tuple[bool, ...] = ()

    @property
    def tier(self) -> tuple[bool, ...]:
        """The rank without its last part, which shows whether an index node names the leaf. That node may be freed or
        an old image, so it is no reason to leave out another leaf."""
        return self.rank[:-1]

    @property
    def blocks(self) -> int:
        return sum(item[2] for item in content_of(self.items))

    @property
    def span(self) -> Range:
        return self.items[0][0], self.items[-1][0] + self.items[-1][2]


def decode_node(block: bytes, owner: int, end: int) -> ExtentNode:
    level = fmt.NODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)[0]
    node = ExtentNode(number_of(block), Glock(INODE, owner), owner, level, is_loaded=False, stamp=stamp_of(block))
    node.load(bytearray(block), end)
    return node


@final
class FoundExtents:
    def __init__(self, survey: Survey, groups: Groups, history: History, found: Found) -> None:
        self._survey: Final = survey
        self._groups: Final = groups
        self._history: Final = history
        self._found: Final = found
        self._rivals: Final[dict[tuple[int, tuple[int, int]], list[Candidate]]] = {}  # The key is dinode and family.

    async def _candidates(self, owner: int, stamp: Stamp, reached: set[int]) -> tuple[list[Candidate], list[int]]:
        """Returns the found leaves of a file, the likeliest first, and the blocks of its found index nodes. A field of
        `stamp` is 0 if it is lost. Without a formal number, it returns the nodes of all files that had this dinode.
        The walk has claimed the nodes in `reached`."""
        blocks, groups = self._survey.blocks, self._groups
        named: set[int] = set()
        images = self._history.images(fmt.EXTENT_NODE, owner)
        for image in images:
            with suppress(BlockDamaged):
                node = decode_node(await self._history.read(image), owner, blocks.end)
                named.update(child.number for child in node.children)
        nodes: list[tuple[ExtentNode, bool]] = []
        for number in self._found.nodes.pop(owner, ()):
            with suppress(BlockDamaged):
                block = bytes(await blocks.read(number, fmt.EXTENT_NODE, owner))
                nodes.append((decode_node(block, owner, blocks.end), bool(fmt.fsid_of(block))))
        if not stamp[1]:
            stamp = next((node.stamp for node, _ in nodes if node.stamp[0] == stamp[0]), stamp)
        leaves: list[Candidate] = []
        inner: list[int] = []
        for node, has_fsid in nodes:
            is_free = await groups.state(node.number) == FREE
            is_current = groups.trusts(node.number) and groups.counted is not None and not is_free
            if not stamp[0] or may_belong(node.stamp, stamp):
                formal = node.stamp[0] and (stamp[0] or node.stamp[0])
            elif not stamp[1] and await groups.shows_use(node.number):  # A repair may have changed its formal number.
                formal = 0
            else:
                continue
            named.update(child.number for child in node.children)
            if not node.level:
                is_sure = has_fsid and not is_free
                leaves.append(Candidate(node.number, items_of(node), is_sure, is_free, formal, is_current))
            elif not is_free and node.number not in reached:
                inner.append(node.number)
        for index, leaf in enumerate(leaves):
            is_used = await groups.shows_use(leaf.number)
            rank = leaf.is_free, not is_used, not leaf.formal, not leaf.is_sure, leaf.number not in named
            leaves[index] = leaf._replace(rank=rank)
        leaves.sort(key=lambda leaf: leaf.rank)
        await self._note_covered(owner, named.union(image.number for image in images) - reached)
        return leaves, inner

    async def _note_covered(self, owner: int, numbers: set[int]) -> None:
        """Looks for nodes of a file in those of these blocks that the scan has left out, because they are claimed. A
        replayed image proves nothing, because the disk may have data in its place."""
        survey = self._survey
        for number in sorted(numbers - survey.replayed):
            if survey.claims.covers(number) and not survey.is_unclaimed(number):
                block = corrected(bytes(await survey.blocks.device.read(number)))
                if block is not None and survey.blocks.fits(block, number, fmt.EXTENT_NODE, owner):
                    survey.covered.add(number)

    async def _usable(
        self, items: list[Extent], family: tuple[int, int], *, is_sure: bool, is_current: bool = False
    ) -> tuple[list[Extent], list[Range]]:
        """Divides extents into those that the file may keep, and the ranges of the file whose blocks it cannot get.
        Parked extents are left out (GFS-190)."""
        kept: list[Extent] = []
        refused: list[Range] = []
        for logical, physical, count in sorted(content_of(items), key=range_of):  # So each bitmap is read once.
            first = physical & NUMBER
            taken = [(first, first + count)]
            if self._survey.claims.covers(first, count):
                taken = []
                if not is_sure:
                    taken = self._survey.taken((logical, physical, count), family)
                if not is_sure and not is_current and self._groups.is_credible(first):
                    taken = merged(taken + await self._groups.free_in(first, first + count))
            for begin, end, is_taken in divide(first, first + count, taken):
                if is_taken:
                    refused.append((logical + begin - first, logical + end - first))
                else:
                    kept.append((logical + begin - first, physical + begin - first, end - begin))
        return sorted(kept), refused

    async def doubt_if_reused(self, number: int) -> None:
        """Doubts a found or restored dinode if a journal or a found node shows a later file in its block. That file
        may have lost its dinode. Only the clocks order the two, so the earlier one keeps its content."""
        survey = self._survey
        stamps = {(image.formal, image.btime_ns) for image in self._history.images(fmt.DINODE, number)}
        for at in self._found.nodes.get(number, ()):
            with suppress(BlockDamaged):
                stamps.add(stamp_of(bytes(await survey.blocks.read(at, fmt.EXTENT_NODE, number))))
        if stamps:
            with suppress(BlockDamaged):
                inode = await survey.reader.inode(number)
                if any(stamp[1] > inode.ctime_ns and not may_belong(stamp, inode.stamp) for stamp in stamps):
                    survey.guess(number, (await survey.reader.parts(number)).tree.items)

    async def doubt_miscounted(self) -> None:
        """Doubts each file that has another number of blocks than its dinode counts. A file is spared if the number
        is right with those of its attribute blocks that the bitmaps record: only its attributes are outdated then."""
        for parts in self._survey.miscounted:
            blocks = {*parts.meta[: parts.attributes], *self._found.attributes.get(parts.inode.number, ())}
            used = [await self._groups.state(at) for at in sorted(blocks)].count(USED)
            if not used or parts.blocks - parts.attributes + used != parts.inode.blocks:
                self._survey.guess(parts.inode.number, parts.tree.items)

    async def note_strays(self) -> None:
        """Notes the files that look whole, although the search has found further nodes of theirs in used blocks."""
        survey = self._survey
        for owner in sorted(survey.indexed.keys() & self._found.nodes.keys()):
            if USED in [await self._groups.state(at) for at in self._found.nodes[owner] if survey.is_unclaimed(at)]:
                survey.with_strays.add(owner)

    async def clip(self, parts: Parts, cause: str) -> None:
        """Removes the blocks that are free or have another owner from a file, and notes them as gaps."""
        parts.tree.items, refused = await self._usable(parts.tree.items, parts.family, is_sure=False)
        error = BlockDamaged(parts.inode.number, cause)
        parts.tree.gaps.extend(Gap(first, end, -1, error) for first, end in merged(refused))

    async def _take(self, number: int, leaf: Candidate, family: tuple[int, int]) -> tuple[list[Extent], list[Range]]:
        """Divides the extents of a leaf as `_usable` does. A leaf without a formal number may be that of a removed
        file, so the file that gets it moves to lost+found."""
        kept, refused = await self._usable(leaf.items, family, is_sure=leaf.is_sure, is_current=leaf.is_current)
        self._survey.replaced.add(leaf.number)
        if kept and not leaf.formal:
            self._survey.doubts[number] = UNMARKED
        return kept, refused

    async def of_lost(self, number: int, stamp: Stamp, family: tuple[int, int]) -> list[Extent]:
        """Returns the extents of a file whose dinode is lost. A field of `stamp` is 0 if it is lost too."""
        extents: list[Extent] = []
        spans: list[Range] = []
        formal = stamp[0]
        leaves, inner = await self._candidates(number, stamp, set())
        self._survey.replaced.update(filter(self._groups.trusts, inner))
        for leaf in leaves:
            formal = formal or leaf.formal
            if not leaf.is_free and leaf.formal in (0, formal) and not overlaps(*leaf.span, spans):
                insort(spans, leaf.span)
                kept = (await self._take(number, leaf, family))[0]
                if not leaf.is_current:
                    self._survey.guess(number, kept)
                    self._survey.unconfirmed.add(number)
                extents += kept
        if extents:
            self._survey.from_leaves[number] = formal
        return extents

    @staticmethod
    def size_of(extents: list[Extent], old: int) -> int:
        """Returns the likely size of a file whose dinode is lost. `old` is an earlier size of it."""
        end = max((logical + count for logical, physical, count in extents if physical < MARK), default=0)
        return old if old > (end - 1) * BLOCK else min(end * BLOCK, (1 << 63) - 1)

    async def complete_torn(self) -> None:
        while self._survey.torn:
            await self._complete(self._survey.torn.pop())

    async def _complete(self, parts: Parts) -> None:
        inode, tree = parts.inode, parts.tree
        lacks_nodes = bool(tree.gaps) or tree.hides_leaves
        leaves, inner = await self._candidates(inode.number, inode.stamp, tree.nodes) if lacks_nodes else ([], [])
        used = sum([await self._groups.shows_use(at) for at in inner])  # Freed ones could make the count seem right.
        lost_nodes = sum(gap.level >= 0 for gap in tree.gaps) + used * any(gap.level > 1 for gap in tree.gaps)
        lacking = inode.blocks - parts.blocks - lost_nodes
        mapped = merged([(logical, logical + count) for logical, _, count in tree.items])
        spans: list[Range] = []
        added: list[Extent] = []
        lost: list[Range] = []
        unproven: list[Extent] = []
        old = await self._old_leaves(parts)
        # A leaf in use is taken even outside the gaps, because an outdated index node may not list it. The unreadable
        # children of that node may be freed ones, which the dinode no longer counts.
        in_use = {leaf.number for leaf in leaves if await self._groups.shows_use(leaf.number)}
        # If the tree has no damage, the missing blocks may all be those of the lost attributes.
        is_unharmed = not (tree.gaps or tree.misplaced or tree.has_stale)
        may_be_whole = is_unharmed and parts.attributes_lost is not None and 0 < lacking <= fmt.XATTR_BLOCKS_MAX
        # A truncation may have freed a leaf behind the end. A leaf in the place of a lost index node may be outdated.
        unlikely = {gap.error.number for gap in tree.gaps if gap.level > 0}
        unlikely |= {leaf.number for leaf in leaves if leaf.span[0] * BLOCK >= inode.size} - in_use
        waiting = [(leaf, False) for leaf in leaves if leaf.number not in unlikely] + [(leaf, False) for leaf in old]
        last = [(leaf, True) for leaf in leaves if leaf.number in unlikely]
        chosen: Counter[tuple[bool, ...]] = Counter()  # This has the blocks that the leaves of each tier have added.
        for leaf, has_waited in chain(waiting, last):
            first, end = leaf.span
            gap = next((gap for gap in tree.gaps if gap.first <= first and end <= gap.end), None)
            is_hidden = tree.hides_leaves and not leaf.is_free and not may_be_whole
            is_wanted = is_hidden if gap is None else gap.level > 0 or leaf.number == gap.error.number
            if overlaps(first, end, spans) or overlaps(first, end, mapped):
                continue
            is_unsure = is_wanted and leaf.number not in in_use
            # Freed nodes can use up the count. It then is no reason to leave a hole where a leaf fits.
            may_exceed = lacking < 0 and first * BLOCK < inode.size and not await self._groups.shows_free(leaf.number)
            if is_unsure and not has_waited and leaf.blocks >= lacking and leaf not in old:
                # This leaf has more blocks than the file lacks, so it may have been freed. It is tried again later.
                waiting.append((leaf, True))
            elif (is_wanted and (lacking > 0 or may_exceed)) or (leaf.number in in_use and lacking + lost_nodes > 0):
                kept, refused = await self._take(inode.number, leaf, parts.family)
                unproven += [] if leaf.is_current else kept
                insort(spans, leaf.span)
                added += kept
                lost += refused
                lacking -= sum(item[2] for item in kept) + (gap is None or gap.level > 0)
                chosen[leaf.tier] += leaf.blocks + 1
            elif has_waited and leaf.blocks < chosen[leaf.tier] and first * BLOCK < inode.size:
                self._rivals.setdefault((inode.number, parts.family), []).append(leaf)
        self._survey.give(inode.number, added, parts.family)
        if may_be_whole and not spans:
            return  # No hidden leaf is found, and the lost attributes explain the missing blocks.
        if lacking > 0 and tree.has_lost_index:
            self._survey.lacks_children = True
        if lacking or unproven:  # A right count proves no leaf, because a freed one may have as many blocks.
            self._survey.guess(inode.number, added if lacking else unproven)  # A lost reservation may hide one.
            self._survey.unconfirmed.add(inode.number)
        if lacking and self._history.may_lack_replay():  # A lost commit may have freed the missing node, and more.
            self._survey.guess(inode.number, tree.items + added)
        await self._report(parts, added, spans, lost, is_counted=not lacking)

    async def _report(
        self, parts: Parts, added: list[Extent], spans: list[Range], lost: list[Range], *, is_counted: bool
    ) -> None:
        """Reports a completed file. Its found leaves cover `spans`, but it could not get the blocks in `lost`."""
        findings, inode, tree = self._survey.findings, parts.inode, parts.tree
        if tree.misplaced or tree.hides_leaves:
            # An outdated index node may lead to a freed leaf, unless the bitmaps show that all nodes are in use.
            if not all([await self._groups.shows_use(at) for at in sorted(tree.nodes)]):
                self._survey.guess(inode.number, tree.items)
            message = "a wrong index entry or an outdated node has hidden a part of its content; check the file"
            findings.add("unverified", inode.number, message, inode.number)
        if added and tree.gaps:
            message = f"a part of it is rebuilt from extent nodes that were found: {tree.gaps[0].error}"
            findings.add("unverified", tree.gaps[0].error.number, message, inode.number)
        for gap in () if is_counted else tree.gaps:
            holes = [piece[:2] for piece in divide(gap.first, min(gap.end, END), spans) if not piece[2]]
            for first, end in merged([*holes, *(each for each in lost if gap.first <= each[0] < gap.end)]):
                findings.lose(inode.number, inode.size, first, end, gap.error.number, str(gap.error))
        if tree.gaps and is_counted and not added:
            findings.add(
                "lost data", tree.gaps[0].error.number, f"no content is lost: {tree.gaps[0].error}", inode.number
            )

    async def add_rivals(self) -> None:
        """Adds the leaves that only the choice of equally likely ones has left out. A freed leaf puts old bytes into a
        hole, but a missing one loses data (GFS-106). Call it when the other found files have their blocks."""
        survey = self._survey
        for (number, family), leaves in self._rivals.items():
            spans = merged([(logical, logical + count) for logical, _, count in survey.files[number]])
            added: list[Extent] = []
            for leaf in leaves:
                refused = (await self._usable(leaf.items, family, is_sure=False, is_current=True))[1]
                if not refused and not overlaps(*leaf.span, spans):
                    insort(spans, leaf.span)
                    added += (await self._take(number, leaf, family))[0]
            survey.give(number, added, family)
            survey.guess(number, added)

    async def _old_leaves(self, parts: Parts) -> list[Candidate]:
        """Returns the newest image in a journal of each leaf that is lost."""
        number = parts.inode.number
        wanted = {gap.error.number for gap in parts.tree.gaps if not gap.level}
        leaves: list[Candidate] = []
        for at, image in self._history.newest(fmt.EXTENT_NODE, number, parts.inode.formal).items():
            with suppress(BlockDamaged):
                node = decode_node(await self._history.read(image), number, self._survey.blocks.end)
                if at in wanted and not node.level:
                    is_last = self._history.is_last(image)
                    leaves.append(
                        Candidate(
                            at, items_of(node), is_sure=False, is_free=False, formal=image.formal, is_current=is_last
                        )
                    )
        return leaves
