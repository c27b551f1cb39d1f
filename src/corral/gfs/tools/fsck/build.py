"""Builds the trees of files and the tables of directories anew. Their old blocks are not changed, so the write of the
dinode replaces the old structure at once."""

from struct import pack
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import TableBlock
from corral.gfs.disk.extentnode import Extent, ExtentNode
from corral.gfs.disk.format import BLOCK, DEPTH_MAX, INLINE_DEPTH, LEAF_SIZE, TABLE_POINTERS
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.fsck.names import DIRECTORY, offsets, split_off
from corral.gfs.tools.fsck.parts import Parts
from corral.gfs.tools.fsck.space import Space
from corral.gfs.tools.fsck.survey import Survey

_TYPE_AT: Final = 23  # This is the offset of the type in a dirent.


@final
class Builder:
    def __init__(self, survey: Survey, space: Space) -> None:
        self._survey: Final = survey
        self._blocks: Final = survey.blocks
        self._space: Final = space

    async def _begin(self, number: int) -> Parts:
        """Frees the metadata blocks of an inode except its dinode, and returns its former parts."""
        parts = await self._survey.reader.parts(number)
        attributes = {block.number for block in parts.inode.xattrs.blocks} if parts.inode.xattrs is not None else set()
        for each in parts.meta:
            if each not in attributes:
                self._space.release(each)
        return parts

    async def tree(self, root: ExtentNode, items: list[Extent]) -> list[int]:
        """Builds a tree with these items under an empty root. Returns the blocks of the new nodes, which it needs if
        the items do not fit into the root."""
        numbers: list[int] = []
        if len(items) <= fmt.ROOT_ITEMS:
            root.replace(0, 0, items)
            return numbers
        below: list[ExtentNode] = []
        while not root.level or len(below) > fmt.ROOT_ITEMS:
            level: list[ExtentNode] = []
            for at in range(0, len(below if root.level else items), fmt.NODE_ITEMS):
                node = type(root)(await self._space.block(), root.glock, root.inode, root.level, is_loaded=True)
                node.stamp = root.stamp
                node.replace(0, 0, [] if root.level else items[at : at + fmt.NODE_ITEMS])
                for child in below[at : at + fmt.NODE_ITEMS]:
                    node.adopt(node.count, child)
                self._blocks.write(node)
                level.append(node)
            numbers += [node.number for node in level]
            below, root.level = level, root.level + 1
        for child in below:
            root.adopt(root.count, child)
        return numbers

    async def file(self, number: int, extents: list[Extent]) -> None:
        """Gives a regular file these extents, whose blocks are claimed, and no parked ones."""
        old = await self._begin(number)
        root = ExtentNode(number, Glock(INODE, number), number, 0, is_loaded=True, stamp=old.inode.stamp)
        nodes = await self.tree(root, extents)
        payload = bytearray(fmt.PAYLOAD)
        root.pack_items(payload, 0)
        blocks = 1 + old.attributes + len(nodes) + sum(extent[2] for extent in extents)
        flags = old.inode.flags & ~(fmt.STUFFED | fmt.PARKS)
        fields = {"height": root.level, "items": root.count, "blocks": blocks, "flags": flags}
        await self._blocks.edit(number, fields, bytes(payload))

    async def directory(self, number: int, row: bytearray) -> None:
        """Replaces the entries of a directory. No two of the new entries may have the same name."""
        old = await self._begin(number)
        types = bytes(row[at + _TYPE_AT] for at in offsets(row))
        fields = {"entries": len(types), "nlink": 2 + types.count(DIRECTORY), "height": 0}
        flags, blocks = old.inode.flags & ~(fmt.STUFFED | fmt.EXHASH), 1 + old.attributes
        del old
        if len(row) <= fmt.PAYLOAD:
            fields |= {"flags": flags | fmt.STUFFED, "depth": 0, "items": len(row), "size": fmt.PAYLOAD}
            await self._blocks.edit(number, fields | {"blocks": blocks}, bytes(row))
            return
        heads: list[tuple[int, int]] = []
        leaves = await self._leaves(number, row, 0, heads)
        depth = max(each for each, _ in heads)
        pointers = [leaf for each, leaf in heads for _ in range(1 << depth - each)]
        if depth > INLINE_DEPTH:
            pointers = await self._tables(number, pointers)
            blocks += len(pointers)
        fields |= {"flags": flags | fmt.EXHASH, "depth": depth, "items": 0, "size": leaves * BLOCK}
        await self._blocks.edit(number, fields | {"blocks": blocks + leaves}, pack(f"<{len(pointers)}Q", *pointers))

    async def _leaves(self, directory: int, row: bytearray, depth: int, heads: list[tuple[int, int]]) -> int:
        """Writes the leaves for names whose hashes have the same first `depth` bits, and returns their number. It
        appends the depth and the block of the first leaf of each chain to `heads`. It changes `row`, to save memory."""
        if len(row) > LEAF_SIZE and depth < DEPTH_MAX:
            high = split_off(row, 31 - depth)
            leaves = await self._leaves(directory, row, depth + 1, heads)
            return leaves + await self._leaves(directory, high, depth + 1, heads)
        borders, counts = [0], [0]
        starts = offsets(row)
        for at, end in zip(starts, [*starts[1:], len(row)], strict=False):
            if end - borders[-1] > LEAF_SIZE:
                borders.append(at)
                counts.append(0)
            counts[-1] += 1
        following = 0
        for first, end, count in reversed([*zip(borders, [*borders[1:], len(row)], counts, strict=True)]):
            block, number = bytearray(BLOCK), await self._space.block()
            fmt.LEAF_HEAD.pack_into(block, fmt.HEADER_SIZE, depth, end - first, count, following, directory)
            block[fmt.LEAF_AT : fmt.LEAF_AT + end - first] = row[first:end]
            self._blocks.put(number, fmt.seal(block, fmt.LEAF, number, 1, self._blocks.fsid))
            following = number
        heads.append((depth, following))
        return len(borders)

    async def _tables(self, directory: int, pointers: list[int]) -> list[int]:
        numbers: list[int] = []
        for index in range(len(pointers) // TABLE_POINTERS):
            numbers.append(await self._space.block())
            part = pointers[index * TABLE_POINTERS : (index + 1) * TABLE_POINTERS]
            self._blocks.write(TableBlock(numbers[-1], Glock(INODE, directory), directory, index, part))
        return numbers
