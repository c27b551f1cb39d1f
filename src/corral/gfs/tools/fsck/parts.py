"""Reads the undamaged parts of one inode: its extents or its names, its attributes, and the blocks that store them."""

from bisect import bisect_right
from typing import Final, NamedTuple, final

from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import Directory, Leaf
from corral.gfs.disk.dirents import Dirents
from corral.gfs.disk.extentnode import COUNT_MAX, END, NUMBER, PARKED, TREE_END, Extent, ExtentNode
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.xattrs import FLAGS, LINK_REST, XattrChain, flags_for
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.fsck.blocks import ALONE, Blocks
from corral.gfs.tools.fsck.claims import Claims, Range, divide

_UNUSED: Final = Glock(INODE, 0)  # The decoders need a glock, which fsck never holds.


class Gap(NamedTuple):
    """A range [first, end) of a file's blocks whose extents are lost, because a node of this level is damaged. The
    level is -1 for an extent that lies outside the resource groups."""

    first: int
    end: int
    level: int
    error: BlockDamaged


@final
class Tree:
    """The sound part of a tree of extents or counts. Its items have the bits MARK and SHARE, as in a node."""

    def __init__(self) -> None:
        self.items: list[Extent] = []
        self.parked: list[Extent] = []  # `Reader.parts` keeps these out of the items, which are content (GFS-190).
        self.nodes: Final[set[int]] = set()
        self.gaps: Final[list[Gap]] = []
        self.misplaced: Final[list[Extent]] = []  # No lookup would find these items, because of the index entries.
        self.strays: Final[set[int]] = set()  # An outdated index node has led to these nodes.
        self.has_stale = False  # An index node leads to a freed node, which was not read.
        self.hides_leaves = False  # An index node may be outdated, because blocks of the file are missing.

    @property
    def has_lost_index(self) -> bool:
        """True if the file may have sound leaves to which no node leads."""
        return self.hides_leaves or any(gap.level > 0 for gap in self.gaps)


@final
class Parts:
    """The readable parts of one inode. `meta` lists its sound metadata blocks except the dinode. `names` is the row of
    a directory's entries. `damage` has the errors of its leaves and its hash table, and `attributes_lost` the error of
    its extended attributes."""

    def __init__(self, inode: Inode) -> None:
        self.inode: Final = inode
        self.meta: Final[list[int]] = []
        self.tree: Final = Tree()
        self.names: Final = bytearray()
        self.entries = 0
        self.leaves = 0
        self.damage: Final[list[BlockDamaged]] = []
        self.attributes = 0  # the number of their blocks
        self.attributes_lost: BlockDamaged | None = None

    @property
    def is_torn(self) -> bool:
        """True if its tree or its table must be built anew."""
        return bool(self.damage or self.tree.gaps or self.tree.misplaced or self.tree.hides_leaves)

    @property
    def blocks(self) -> int:
        """The number of its readable blocks, with its dinode."""
        return 1 + len(self.meta) + sum(item[2] for item in self.tree.items)

    @property
    def is_whole(self) -> bool:
        """True if it has as many blocks as its dinode counts."""
        return not self.is_torn and self.inode.blocks == self.blocks

    @property
    def family(self) -> tuple[int, int]:
        return self.inode.family, self.inode.family_formal


def range_of(extent: Extent) -> Range:
    """Returns the blocks of the device that an extent has."""
    return extent[1] & NUMBER, (extent[1] & NUMBER) + extent[2]


def fill(extents: list[Extent], extent: Extent) -> list[Extent]:
    """Adds the pieces of an extent that fall into holes of sorted extents, and returns these pieces."""
    logical, physical, count = extent
    low, high = max(0, bisect_right(extents, (logical, 0, 0)) - 1), bisect_right(extents, (logical + count, 0, 0))
    mapped = [(each[0], each[0] + each[2]) for each in extents[low:high]]
    holes = [piece for piece in divide(logical, logical + count, mapped) if not piece[2]]
    added = [(first, physical + first - logical, end - first) for first, end, _ in holes]
    extents[low:high] = sorted(extents[low:high] + added)
    return added


def content_of(items: list[Extent]) -> list[Extent]:
    """Returns the sorted items of a file without the parked ones."""
    return items[: bisect_right(items, (END, 0, 0))]


def items_of(leaf: ExtentNode) -> list[Extent]:
    if max(leaf.sizes, default=0) <= COUNT_MAX:  # No extent has flags.
        return list(zip(leaf.starts, leaf.places, leaf.sizes, strict=True))
    return [leaf.item(index) for index in range(leaf.count)]


@final
class Reader:
    def __init__(self, blocks: Blocks, claims: Claims) -> None:
        self._blocks: Final = blocks
        self._claims: Final = claims
        self._small: Final[dict[int, tuple[bytearray, Inode]]] = {}  # The walk reads each directory twice.
        self.stale: Final[set[tuple[int, int]]] = set()  # Each pair is an index node and a child that it has given up.

    async def _read(self, number: int, kind: int, owner: int) -> bytearray:
        if not self._claims.covers(number):
            raise BlockDamaged(number, "lies in no resource group")
        return await self._blocks.read(number, kind, owner)

    async def inode(self, number: int, formal: int = 0) -> Inode:
        """Reads only the dinode. Raises BlockDamaged."""
        block, known = await self._read(number, fmt.DINODE, formal), self._small.pop(number, None)
        if known is not None and known[0] == block:
            return known[1]
        inode = Inode(number, _UNUSED)
        inode.take(block, self._blocks.end)
        if inode.is_directory and inode.flags & fmt.STUFFED and not inode.xattr:
            if len(self._small) >= ALONE:
                del self._small[next(iter(self._small))]
            self._small[number] = (block, inode)
        return inode

    async def parts(self, number: int, formal: int = 0) -> Parts:
        """Raises BlockDamaged if nothing of the inode can be kept."""
        inode = await self.inode(number, formal)
        parts = Parts(inode)
        await self._attributes(parts)
        if inode.directory is not None:
            await self._directory(parts, inode.directory)
        elif inode.extents is not None:
            tree = parts.tree
            await self.tree(tree, inode.extents.root)
            parts.meta.extend(tree.nodes)
            for extent in tree.misplaced:
                fill(tree.items, extent)
            tree.items = [extent for extent in tree.items if self._is_inside(tree, number, extent)]
            if tree.items and tree.items[-1][0] >= PARKED:
                content = content_of(tree.items)
                tree.items, tree.parked = content, tree.items[len(content) :]
            if inode.extents.root.level > 1 and not tree.gaps:
                tree.hides_leaves = tree.hides_leaves or inode.blocks > parts.blocks
        return parts

    def _is_inside(self, tree: Tree, number: int, extent: Extent) -> bool:
        logical, physical, count = extent
        if self._claims.covers(physical & NUMBER, count):
            return True
        error = BlockDamaged(number, "has an extent outside the resource groups")
        tree.gaps.append(Gap(logical, logical + count, -1, error))
        return False

    async def _attributes(self, parts: Parts) -> None:
        inode = parts.inode
        if not inode.xattr and not inode.flags & FLAGS:
            return
        chain = XattrChain(inode.number, _UNUSED)
        try:
            await chain.load(inode.xattr, self._blocks.reader(fmt.XATTR, inode.number), self._blocks.end)
            values = chain.values(inode.flags)
            if inode.flags & FLAGS != flags_for(values):
                raise BlockDamaged(inode.number, "has the flag of an extended attribute that is missing")
            if inode.is_long_link and len(values.get(LINK_REST, b"")) != inode.size - fmt.PAYLOAD:
                raise BlockDamaged(inode.number, "lacks the end of its target")
            if not all(self._claims.covers(block.number) for block in chain.blocks):
                raise BlockDamaged(inode.xattr, "leads to a block outside the resource groups")
        except BlockDamaged as error:
            if inode.is_long_link:
                raise
            parts.attributes_lost = error
            return
        inode.xattrs = chain
        parts.meta.extend([block.number for block in chain.blocks])
        parts.attributes = len(chain.blocks)

    # --- trees -------------------------------------------------------------------------------------------------------

    async def tree(self, tree: Tree, node: ExtentNode, first: int = 0, end: int = TREE_END) -> None:
        """Adds the items and the nodes below `node` to `tree`. The node should cover the blocks [first, end)."""
        if not node.level:
            items = items_of(node)  # These are sorted, and do not overlap.
            if tree.items:
                first = max(first, tree.items[-1][0] + tree.items[-1][2])
            if items and first <= items[0][0] and items[-1][0] + items[-1][2] <= end:
                tree.items.extend(items)
                return
            for item in items:
                (tree.items if first <= item[0] and item[0] + item[2] <= end else tree.misplaced).append(item)
            return
        children, node.children = node.children, []  # So a large tree is never in memory as a whole.
        starts = [first, *node.starts[1:], end]
        for index, child in enumerate(children):
            low, high = max(first, starts[index]), min(end, starts[index + 1])
            if child.number in tree.strays:
                continue
            if (node.number, child.number) in self.stale:
                tree.hides_leaves = tree.has_stale = True
                continue
            try:
                if child.number in tree.nodes:
                    raise BlockDamaged(child.number, "is twice in its tree")
                child.load(await self._read(child.number, child.kind, child.inode), self._blocks.end)
            except BlockDamaged as error:
                tree.gaps.append(Gap(low, max(low, high), child.level, error))
                continue
            tree.nodes.add(child.number)
            if low >= high:
                tree.strays.add(child.number)
            await self.tree(tree, child, low, high)

    # --- directories -------------------------------------------------------------------------------------------------

    async def _directory(self, parts: Parts, directory: Directory) -> None:
        if directory.area is not None:
            add_names(parts, directory.area)
            return
        pointers = list(directory.pointers)
        for table in directory.tables:
            try:
                table.load(await self._read(table.number, fmt.TABLE, directory.number))
                parts.meta.append(table.number)
            except BlockDamaged as error:
                parts.damage.append(error)
            pointers += table.pointers or [-1] * fmt.TABLE_POINTERS
        seen = {-1}
        index = 0
        while index < len(pointers):
            end = index + 1
            while end < len(pointers) and pointers[end] == pointers[index]:
                end += 1
            if pointers[index] >= 0:
                await self._chain(parts, pointers[index], seen, index, end, directory.depth)
            index = end

    async def _chain(self, parts: Parts, number: int, seen: set[int], first: int, end: int, depth: int) -> None:
        """Adds the leaves of the pointers [first, end) of a table of this depth."""
        names: set[bytes] = set()
        while True:
            leaf = Leaf(number, _UNUSED, parts.inode.number, 0)
            try:
                if number in seen:
                    raise BlockDamaged(number, "is twice in its directory")
                seen.add(number)
                leaf.load(await self._read(number, fmt.LEAF, leaf.directory))
            except BlockDamaged as error:
                parts.damage.append(error)
                return
            parts.meta.append(number)
            parts.leaves += 1
            add_names(parts, leaf.area)
            low, high = _hashes_of(leaf.area)
            share = 1 << depth - leaf.depth if leaf.depth <= depth else 0
            if share != end - first or first % share or (leaf.next and leaf.depth != fmt.DEPTH_MAX):
                parts.damage.append(BlockDamaged(number, "does not match the hash table, so one of them is outdated"))
            elif low <= high and not first <= low >> 32 - depth <= high >> 32 - depth < end:
                parts.damage.append(BlockDamaged(number, "has a name that belongs into another leaf"))
            elif not names.isdisjoint(leaf.area.names):
                parts.damage.append(BlockDamaged(number, "has a name that an earlier leaf has too"))
            if not leaf.next:
                return
            names.update(leaf.area.names)
            number = leaf.next


def add_names(parts: Parts, area: Dirents) -> None:
    """Appends the dirents of an area to `parts.names`."""
    parts.entries += area.entries
    if area.live == area.used:
        parts.names.extend(area.buffer[area.base : area.base + area.used])
        return
    for at in area.names.values():
        parts.names.extend(area.buffer[at : at + fmt.DIRENT.unpack_from(area.buffer, at)[3]])


def _hashes_of(area: Dirents) -> tuple[int, int]:
    """Returns the lowest and the highest hash of the names in an area."""
    hashes = list(map(fmt.name_hash, area.names))
    return min(hashes, default=1 << 32), max(hashes, default=-1)
