"""Finds the dinodes and extent nodes whose last writes the disk has lost, while a journal still has them.

Such a block is sound, but outdated. A higher generation alone does not prove that an image is newer, because a node
that is freed and used again counts from 1. So the blocks that the file would gain must also be without an owner.
"""

from contextlib import suppress
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import SHARE
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.tools.fsck.blocks import changed_at, formal_of, generation_of
from corral.gfs.tools.fsck.claims import divide, merged
from corral.gfs.tools.fsck.evidence.history import History
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.parts import Parts, range_of
from corral.gfs.tools.fsck.survey import Survey


@final
class LostWrites:
    """`survey` has the claims of a walk, and `placed` reads the disk without the corrections of that walk. `newer` gets
    the blocks to write for each inode that has lost a write. They are none if its images do not fit the disk."""

    def __init__(self, survey: Survey, groups: Groups, history: History, placed: Survey) -> None:
        self._survey: Final = survey
        self._groups: Final = groups
        self._history: Final = history
        self._placed: Final = placed
        self._missing: Final = {each.entry.number: each.entry.formal for each in survey.missing}
        self.newer: Final[dict[int, dict[int, bytes]]] = {}

    async def search(self) -> None:
        owners = self._history.owners(fmt.DINODE)
        for done, number in enumerate(owners):
            self._survey.progress("inodes for lost writes", done, len(owners))
            if self._survey.is_entered(number) or await self._groups.state(number) == fmt.DINODE_STATE:
                with suppress(BlockDamaged):
                    await self._examine(number)

    async def report(self, survey: Survey) -> None:
        """Names the files in the survey of a walk that has read `newer`."""
        for number, images in self.newer.items():
            result = "it is taken from a journal, and later ones may be lost" if images else "its last changes are lost"
            survey.findings.add("possibly old", number, f"the disk has lost a write of its metadata; {result}", number)
            if not images and survey.is_entered(number):
                survey.guess(number, (await survey.reader.parts(number)).tree.items)

    async def _examine(self, number: int) -> None:
        survey, history = self._survey, self._history
        dinode = bytes(await self._placed.blocks.read(number, fmt.DINODE))
        formal = formal_of(dinode) if survey.is_entered(number) else self._missing.get(number, formal_of(dinode))
        image, blocks = history.newest(fmt.DINODE, number, formal).get(number), {}
        if image is None or not image.is_committed or number in survey.system_places or number in survey.reserved:
            return
        if formal != formal_of(dinode) or image.generation > generation_of(dinode):
            block = await history.read(image)
            if changed_at(block) >= changed_at(dinode):  # A dinode that a repair has rebuilt counts from 1 too.
                blocks[number], self.newer[number] = block, {}
        nodes = await self._newer_nodes(number, formal) if blocks or formal == formal_of(dinode) else {}
        if not blocks and not nodes:
            return
        old = await self._placed.reader.parts(number)
        for attempt in (blocks | nodes, blocks):
            new = await self._with(number, attempt)
            gain = await self._gain(old, new) if new.is_whole and new.inode.nlink else None
            if gain is not None and (gain or attempt == blocks or not old.is_whole):
                if used := {at: attempt[at] for at in (number, *new.meta) if at in attempt}:
                    self.newer[number] = used
                return

    async def _newer_nodes(self, number: int, formal: int) -> dict[int, bytes]:
        nodes: dict[int, bytes] = {}
        for at, image in self._history.newest(fmt.EXTENT_NODE, number, formal).items():
            with suppress(BlockDamaged):
                node = bytes(await self._placed.blocks.read(at, fmt.EXTENT_NODE, number))
                if image.is_committed and formal_of(node) in (0, formal) and image.generation > generation_of(node):
                    nodes[at] = await self._history.read(image)
        return nodes

    async def _with(self, number: int, images: dict[int, bytes]) -> Parts:
        blocks = self._placed.blocks
        for at, image in images.items():
            blocks.propose(at, image)
        try:
            return await self._placed.reader.parts(number)
        finally:
            for at in images:
                del blocks.pending[at]

    async def _gain(self, old: Parts, new: Parts) -> int | None:
        """Returns the number of data blocks that only the new version has, or None if one of them cannot be its own."""
        had = merged([*map(range_of, old.tree.items), *((at, at + 1) for at in old.meta)])
        gain = 0
        for extent in sorted(new.tree.items, key=range_of):
            for first, end, is_old in divide(*range_of(extent), had):
                if not is_old:
                    piece = 0, first | extent[1] & SHARE, end - first
                    if self._survey.taken(piece, new.family) or await self._groups.free_in(first, end):
                        return None
                    gain += end - first
        return gain
