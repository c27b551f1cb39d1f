"""Reads and decodes one part of the metadata, without locks and without the objects that the mount has in memory.

A part is a resource group, or a dinode or family with about PART_BLOCKS of the blocks below it. Each part begins at its
top block again, so a large file may change between two of its parts.
"""

from collections.abc import Iterator
from errno import EBADMSG, EILSEQ, ENODATA
from typing import Annotated, Final, final

import msgspec

from corral.gfs.cache.inode import Inode
from corral.gfs.cache.quota import BUCKETS, Head, QuotaBlock, Tally
from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import Directory, Leaf
from corral.gfs.disk.extentnode import COUNT_MAX, ExtentNode
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.meta import Read
from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.disk.xattrs import XattrChain
from corral.gfs.locking import glock as glocks
from corral.gfs.locking.glock import Glock
from corral.gfs.volume import Volume

PART_BLOCKS: Final = 32
MEDIUM_ERRORS: Final = frozenset((ENODATA, EILSEQ, EBADMSG))

# These are the kinds of parts. The last three are system files.
GROUP: Final = 0
FAMILY: Final = 1
FILE: Final = 2
SYSTEM: Final = 3
QUOTAS: Final = 4
TALLY: Final = 5

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The unit that one mount checks at a time."""

    # 0 resource group, 1 family, 2 file, 3 system file, 4 quota table, 5 tally of quotas
    kind: Annotated[int, msgspec.Meta(ge=GROUP, le=TALLY)]
    number: Count  # its top block
    key: Count = 0  # the index of a group, or the formal number of a family
    start: Count = 0  # a block of the file, a hash of the directory, or a bucket of the quota table

    @property
    def lock(self) -> tuple[int, int]:
        """Returns the kind and the number of the glock that protects the part."""
        if self.kind == FAMILY:
            return glocks.FAMILY, self.key
        return glocks.RGRP if self.kind == GROUP else glocks.INODE, self.number


class Outcome(msgspec.Struct, array_like=True):
    """The result for one part."""

    blocks: Count = 0  # the number of blocks that were read
    following: Count = 0  # the `start` of the next part; 0: there is none
    faults: dict[int, str] = {}  # the bad blocks, each with the reason
    rewritten: dict[int, str] = {}  # likewise, those that were written again
    family: Part | None = None  # the family of a file
    bits: bytes = b""  # the joined bitmaps of a group; empty if it has no dinode


async def read_disk(volume: Volume, number: int, count: int = 1) -> bytearray:
    """Reads blocks from the device. Raises BlockDamaged for an unreadable sector, and OSError if the disk fails."""
    volume.refuse()
    device = volume.device
    try:
        return await device.read(number, count)
    except OSError as error:
        failure = error
    if failure.errno not in MEDIUM_ERRORS:
        # Some drivers have no special error for a sector. So the sector is bad if it fails again, and others do not.
        await device.read(fmt.OWNER_AT)
        try:
            return await device.read(number, count)
        except OSError:
            await device.read(fmt.OWNER_AT)
    raise BlockDamaged(number, f"cannot be read ({failure.strerror or failure})")


@final
class Walk:
    """One pass over a part. It notes each bad block, and goes on with the blocks that it can still reach."""

    def __init__(self, volume: Volume, part: Part, read: Read) -> None:
        self._volume: Final = volume
        self._part: Final = part
        self._source: Final = read
        self._end: Final = volume.superblock.blocks
        self._glock: Final = Glock(*part.lock)  # The decoders need one, but it is in no table.
        self._outcome: Final = Outcome()
        self._numbers: Final[list[int]] = []
        self._nodes: Final[list[ExtentNode]] = []

    async def run(self) -> Outcome:
        """Raises OSError if the disk fails."""
        part, outcome = self._part, self._outcome
        try:
            if part.kind == GROUP:
                await self._group()
            elif part.kind == FAMILY:
                family = Family(part.number, self._glock, part.key)
                family.take(await self._read(part.number, part.number), self._end)
                outcome.following = await self._tree(family.counts.root)
            else:
                outcome.following = await self._file()
        except BlockDamaged as error:
            self._note(error)
        return outcome

    def runs(self) -> Iterator[tuple[int, int]]:
        """Yields the start and length of the metadata and of the extents that `run` has found in a file."""
        yield from ((number, 1) for number in self._numbers)
        for node in self._nodes:
            yield from ((place, size & COUNT_MAX) for place, size in zip(node.places, node.sizes, strict=True))

    def _note(self, error: BlockDamaged) -> None:
        self._outcome.faults.setdefault(error.number, error.reason)

    def _ends_at(self, start: int) -> bool:
        return self._outcome.blocks >= PART_BLOCKS and start > self._part.start

    async def _read(self, number: int, parent: int = 0) -> bytearray:
        if not fmt.SUPERBLOCK_AT < number < self._end:
            raise BlockDamaged(parent or self._part.number, "points outside the filesystem")
        self._outcome.blocks += 1
        self._numbers.append(number)
        await self._volume.yielder.step(4)
        block = await self._source(number)
        if fmt.fsid_of(block) not in (0, self._volume.fsid) and fmt.verified(bytes(block)):
            raise BlockDamaged(number, "belongs to another filesystem")
        return block

    async def _group(self) -> None:
        rgrp = Rgrp(*self._volume.rgrps.entry(self._part.key), self._part.key, self._glock)
        header = await self._read(rgrp.number)
        fmt.check(header, fmt.RGRP, rgrp.number)
        further: list[bytearray] = []
        for number in rgrp.stored(header):
            try:
                further.append(await self._read(number))
                fmt.check(further[-1], fmt.RGRP_BITMAP, number)
            except BlockDamaged as error:
                self._note(error)
        if not self._outcome.faults:
            rgrp.load(header, further)
            self._outcome.bits = bytes(rgrp.bits) if rgrp.dinodes or rgrp.unlinked else b""

    async def _file(self) -> int:
        part = self._part
        inode = Inode(part.number, self._glock)
        inode.take(await self._read(part.number), self._end)
        if not part.start:
            if inode.family_formal:
                if not (fmt.SUPERBLOCK_AT < inode.family < self._end and inode.family_formal < 1 << 63):
                    raise BlockDamaged(inode.number, "names an impossible family")
                self._outcome.family = Part(FAMILY, inode.family, inode.family_formal)
            try:
                await XattrChain(inode.number, self._glock).load(inode.xattr, self._read, self._end)
            except BlockDamaged as error:
                self._note(error)
        if part.kind == QUOTAS:
            return await self._quotas(Head(inode))
        if part.kind == TALLY:
            Tally(inode, 0)
        if inode.directory is not None and inode.directory.area is None:
            return await self._directory(inode.directory)
        return 0 if inode.extents is None else await self._tree(inode.extents.root)

    async def _tree(self, parent: ExtentNode) -> int:
        self._nodes.append(parent)
        for index in range(parent.index(self._part.start), len(parent.children)):
            node, start = parent.children[index], parent.starts[index]
            if index and self._ends_at(start) and start < 1 << 63:
                return start
            try:
                node.load(await self._read(node.number, parent.number), self._end)
            except BlockDamaged as error:
                self._note(error)
                continue
            if following := await self._tree(node):
                return following
        return 0

    async def _directory(self, directory: Directory) -> int:
        """Visits the leaves in the order of their pointers. A leaf has the pointers up to `shared_end`."""
        shift = 32 - directory.depth
        index, last, shared_end = self._part.start >> shift, -1, 0
        while index < 1 << directory.depth:
            table = directory.tables[index >> fmt.INLINE_DEPTH] if directory.tables else None
            try:
                if table is not None and not table.pointers:
                    table.load(await self._read(table.number))
            except BlockDamaged as error:
                self._note(error)
                index, shared_end = (index | fmt.TABLE_POINTERS - 1) + 1, 0
                continue
            if (number := directory.pointer(index)) != last:
                if index < shared_end:
                    self._note(BlockDamaged(last, "does not match the table of its directory"))
                if self._ends_at(index << shift):
                    return index << shift
                depth = await self._leaves(directory, number, directory.number if table is None else table.number)
                last, shared_end = number, (index | (1 << directory.depth - depth) - 1) + 1
            index += 1
        return 0

    async def _leaves(self, directory: Directory, number: int, parent: int) -> int:
        """Checks a chain of leaves, and returns their depth."""
        seen: set[int] = set()
        try:
            while number not in seen:
                seen.add(number)
                leaf = Leaf(number, self._glock, directory.number, 0)
                leaf.load(await self._read(number, parent))
                if leaf.depth > directory.depth:
                    raise BlockDamaged(directory.number, "has a smaller table than its leaves need")
                if not leaf.next:
                    return leaf.depth
                parent, number = number, leaf.next
            raise BlockDamaged(parent, "is in a chain of leaves that has no end")
        except BlockDamaged as error:
            self._note(error)
            return directory.depth

    async def _quotas(self, head: Head) -> int:
        for bucket in range(self._part.start, BUCKETS):
            if self._ends_at(bucket):
                return bucket
            parent, number = head.inode.number, head.buckets[bucket]
            seen: set[int] = set()
            try:
                while number:
                    if number in seen:
                        raise BlockDamaged(number, "is used twice by the quota table")
                    seen.add(number)
                    block = QuotaBlock(number, self._glock, bucket, head.epoch)
                    block.take(await self._read(number, parent))
                    parent, number = number, block.next
            except BlockDamaged as error:
                self._note(error)
        return 0
