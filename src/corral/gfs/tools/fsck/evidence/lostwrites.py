"""Finds the dinodes and extent nodes whose last writes the disk has lost, while a journal still has them.

Such a block is sound, but outdated. A higher generation alone does not prove that an image is newer, because a node
that is freed and allocated again begins with generation 1. So a file that looks whole gets only those images of nodes
that are certainly the last ones. In every case, the blocks that a file gains must be in use and have no other owner.
"""

from contextlib import suppress
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import MARK, SHARE, may_belong
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.journal.sector import differs_only_in_times
from corral.gfs.tools.fsck.blocks import changed_at, formal_of, generation_of, stamp_of
from corral.gfs.tools.fsck.claims import divide, merged
from corral.gfs.tools.fsck.evidence.history import History, Image
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.parts import Parts, range_of
from corral.gfs.tools.fsck.survey import Survey

LOST_WRITE: Final = "the disk has lost a write of its metadata"


def _footprint(parts: Parts) -> object:
    """Returns the facts about a file that bitmaps, families and directories record too."""
    data = merged([(physical & ~MARK, (physical & ~MARK) + count) for _, physical, count in parts.tree.items])
    return data, sorted(parts.meta), parts.family, parts.inode.nlink, parts.names


async def _is_newer(history: History, image: Image, dinode: bytes) -> bool:
    """Returns whether an image in a journal is newer than the dinode on the disk. The times decide too, because a
    dinode that a repair has rebuilt has a low generation."""
    if not image.is_committed or (image.formal == formal_of(dinode) and image.generation <= generation_of(dinode)):
        return False
    logged = await history.read(image)
    if image.generation == generation_of(dinode) + 1 and differs_only_in_times(logged, dinode):
        # A power failure can undo such a commit (GFS-6): the replay of the node that had the lock before writes the
        # older dinode again. That is no lost write, unless the commit has other blocks of the file.
        kinds = fmt.EXTENT_NODE, fmt.LEAF, fmt.XATTR
        others = [each for kind in kinds for each in history.images(kind, image.number)]
        if not any((each.btime_ns, each.version) == (image.btime_ns, image.version) for each in others):
            return False
    return changed_at(logged) >= changed_at(dinode)


async def give_up_images(survey: Survey, history: History) -> None:
    """Reports each file with a newer image that the repair could not use. Its dinode gets a higher generation than that
    image, or the next check would find the same lost write."""
    for number in history.owners(fmt.DINODE):
        if survey.is_entered(number) and number not in survey.system_places and number not in survey.reserved:
            with suppress(BlockDamaged):
                dinode = await survey.blocks.read(number, fmt.DINODE)
                image = history.newest(fmt.DINODE, number, formal_of(bytes(dinode))).get(number)
                if image is not None and await _is_newer(history, image, bytes(dinode)):
                    survey.findings.add("possibly old", number, f"{LOST_WRITE}; its last changes are lost", number)
                    generation = (image.generation + 1) % (1 << 63)
                    survey.blocks.put(number, fmt.seal(dinode, fmt.DINODE, number, generation, survey.blocks.fsid))


@final
class LostWrites:
    """Searches for lost writes after a walk. `survey` has the claims of that walk, and `placed` reads the disk without
    its corrections. The result is `newer`: for each inode that has lost a write, the images that replace its blocks.
    It has no images for an inode if they contradict the rest of the disk."""

    def __init__(self, survey: Survey, groups: Groups, history: History, placed: Survey) -> None:
        self._survey: Final = survey
        self._groups: Final = groups
        self._history: Final = history
        self._placed: Final = placed
        self._missing: Final = {each.entry.number: each.entry.formal for each in survey.missing}
        self._seems_clean: Final = groups.agree()
        self._unproven: Final[set[int]] = set()  # A later commit may have freed blocks that these files gain.
        self.newer: Final[dict[int, dict[int, bytes]]] = {}

    async def search(self) -> None:
        owners = self._history.owners(fmt.DINODE)
        for done, number in enumerate(owners):
            self._survey.progress("inodes for lost writes", done, len(owners))
            if self._survey.is_entered(number) or await self._groups.state(number) == fmt.DINODE_STATE:
                with suppress(BlockDamaged):
                    await self._examine(number)

    async def report(self, survey: Survey) -> None:
        """Adds the results to `survey`, whose walk has seen the images in `newer`."""
        survey.guessed.update(self._unproven)
        for number, images in self.newer.items():
            if images:
                message = f"{LOST_WRITE}; it is taken from a journal, and later ones may be lost"
                survey.findings.add("possibly old", number, message, number)
            elif survey.is_entered(number):
                survey.guess(number, (await survey.reader.parts(number)).tree.items)

    async def _examine(self, number: int) -> None:
        survey, history = self._survey, self._history
        if number in survey.system_places or number in survey.reserved:
            return
        dinode = bytes(await self._placed.blocks.read(number, fmt.DINODE))
        formal = formal_of(dinode) if survey.is_entered(number) else self._missing.get(number, formal_of(dinode))
        image, blocks = history.newest(fmt.DINODE, number, formal).get(number), {}
        if image is None or not image.is_committed:
            return
        if await _is_newer(history, image, dinode):
            blocks[number] = dinode = await history.read(image)
        nodes = await self._newer_nodes(number, dinode) if formal == formal_of(dinode) else []
        if not blocks and not nodes:
            return
        if blocks:
            self.newer[number] = {}
        since = history.complete_since(dinode)  # A gap may be a repair, which builds nodes without a commit.
        unproven = {each.number for each in nodes if each.version < since}
        if blocks and not history.is_last(image):
            unproven.add(number)
        await self._choose(number, blocks, {each.number: await history.read(each) for each in nodes}, unproven)

    async def _choose(self, number: int, dinode: dict[int, bytes], nodes: dict[int, bytes], unproven: set[int]) -> None:
        """Takes the first set of images with which the file is whole and fits the disk. The images of the blocks in
        `unproven` may not be the last ones, so such nodes are tried only if the file is not whole without them."""
        old = await self._placed.reader.parts(number)
        proven = {at: image for at, image in nodes.items() if at not in unproven}
        for attempt in (dinode | proven, dinode, dinode | nodes):
            new = await self._with(number, attempt)
            is_contradicted = self._seems_clean and not dinode and _footprint(new) != _footprint(old)
            if not new.is_whole or not new.inode.nlink or is_contradicted:
                continue
            if (gain := await self._gain(old, new)) is not None:
                if used := {at: attempt[at] for at in (number, *new.meta) if at in attempt}:
                    self.newer[number] = used
                if gain and not unproven.isdisjoint(used):
                    self._unproven.add(number)
                return

    async def _newer_nodes(self, number: int, dinode: bytes) -> list[Image]:
        """Returns the committed images of a file's nodes that have higher generations than the nodes on the disk."""
        images: list[Image] = []
        stamp = stamp_of(dinode)
        for at, image in self._history.newest(fmt.EXTENT_NODE, number, stamp[0]).items():
            with suppress(BlockDamaged):
                node = bytes(await self._placed.blocks.read(at, fmt.EXTENT_NODE, number))
                is_own = image.btime_ns == stamp[1] and may_belong(stamp_of(node), stamp)
                if image.is_committed and is_own and image.generation > generation_of(node):
                    images.append(image)
        return images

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
        """Returns the number of data blocks that only the new version has, or None if one is free or has an owner."""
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
