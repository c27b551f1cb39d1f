"""The blocks of a file: a tree of extents whose root is in the dinode (docs/format/disk.md, section 4).

A node is read when a range of the file needs it, and stays in memory while this node has the file. So after a
hand-over, a block costs one read for each level of the tree. Only loading awaits. Lookups and changes are plain
functions, which need their range loaded. Only the nodes changed are journaled. Items of a level-0 node are (logical,
physical, count), above it (logical, ExtentNode). The flags of an extent on the disk are always 0, because this version
knows none.

Invariant GFS-10: extents are in order and do not overlap; no extent is empty.
"""

from bisect import bisect_right
from typing import Any, Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import EXTENT, INDEX, NODE_ITEMS, ROOT_ITEMS, BlockDamaged
from corral.gfs.disk.meta import BlockSource, Meta, Read
from corral.gfs.locking.glock import Glock

COUNT_MAX: Final = (1 << 32) - 1
END: Final = 1 << 51  # no extent reaches this block of a file, so the range from here on leads to the last extent
_LAST: Final = (1 << 64,)  # sorts after any item that begins at the same block

Extent = tuple[int, int, int]  # logical, physical, count


@final
class ExtentNode(Meta):
    """A block of an extent tree. `content` is None until the block has been read."""

    __slots__ = ("content", "inode", "level")

    kind = fmt.EXTENT_NODE

    def __init__(self, number: int, glock: Glock, inode: int, level: int, content: list[Any] | None) -> None:
        super().__init__(number, glock)
        self.inode = inode
        self.level = level
        self.content = content

    @property
    def items(self) -> list[Any]:
        assert self.content is not None, "GFS-10: the node is not loaded"
        return self.content

    def fill(self, generation: int, content: list[Any]) -> None:
        if self.content is None:  # otherwise another reader was faster, and may be loading the nodes below
            self.generation, self.content = generation, content

    def pack(self) -> bytearray:
        block = bytearray(fmt.BLOCK)
        fmt.NODE_HEAD.pack_into(block, fmt.HEADER_SIZE, self.level, len(self.items), self.inode)
        pack_items(block, fmt.NODE_AT, self.level, self.items)
        return block


def pack_items(block: bytearray, at: int, level: int, items: list[Any]) -> None:
    if level == 0:
        for item in items:
            EXTENT.pack_into(block, at, *item, 0)
            at += EXTENT.size
    else:
        for logical, child in items:
            INDEX.pack_into(block, at, logical, child.number)
            at += INDEX.size


def parse_extents(block: bytes | bytearray, at: int, count: int, number: int) -> list[Extent]:
    """Returns the extents in a block. Raises BlockDamaged unless they are ordered, disjoint and not empty."""
    items: list[Extent] = []
    end = 0
    for index in range(count):
        logical, physical, length, flags = EXTENT.unpack_from(block, at + index * EXTENT.size)
        if logical < end or not length or logical + length > END or flags:
            raise BlockDamaged(number, f"extent {index} is empty, out of order or of an unknown kind")
        end = logical + length
        items.append((logical, physical, length))
    return items


@final
class ExtentTree:
    """The extent tree of one file. `root` holds the dinode's items, and `height` levels of nodes lie below it."""

    __slots__ = ("_blocks", "glock", "height", "inode", "root", "wrong_entries")

    def __init__(self, inode: int, glock: Glock) -> None:
        self._blocks = 0  # the size of the filesystem, if nodes may have to be read
        self.inode = inode
        self.glock = glock
        self.height = 0
        self.root: list[Any] = []
        self.wrong_entries = 0  # index entries that hid extents from lookups, and that `load_sound` has corrected

    # --- reading -----------------------------------------------------------------------------------------------------

    def take(self, payload: bytes | bytearray, height: int, items: int, blocks: int) -> None:
        """Loads the root from the dinode's payload. `blocks`: the size of the filesystem. Raises BlockDamaged."""
        if height > fmt.HEIGHT_MAX or items > fmt.ROOT_ITEMS:
            raise BlockDamaged(self.inode, "extent tree is too high or too wide")
        self._blocks = blocks
        self.root = self._parse(payload, 0, height, items, self.inode)
        self.height = height if items else 0

    def is_loaded(self, first: int, end: int) -> bool:
        """Returns whether the nodes for the blocks [first, end) are in memory."""
        return not self.height or _is_loaded(self.root, first, end)

    async def load(self, first: int, end: int, read: Read) -> None:
        """Reads the nodes for the blocks [first, end). The inode's glock is held. Raises BlockDamaged."""
        if self.height:
            await self._load_below(self.root, self.inode, first, end, read)

    async def _load_below(self, items: list[Any], parent: int, first: int, end: int, read: Read) -> None:
        for node in _children(items, first, end):
            await self._load_node(node, parent, read)
            if node.level:
                await self._load_below(node.items, node.number, first, end, read)

    async def load_sound(self, read: Read, lost: list[tuple[int, BlockDamaged]]) -> None:
        """Reads all nodes, and leaves the damaged ones out. `lost` gets the first block of each within the file, with
        the error."""
        if self.height:
            self.root = await self._sound(self.root, self.inode, read, lost)
        if not self.root:
            self.height = 0

    async def _sound(
        self, items: list[Any], parent: int, read: Read, lost: list[tuple[int, BlockDamaged]]
    ) -> list[Any]:
        sound: list[Any] = []
        for logical, node in items:
            try:
                await self._load_node(node, parent, read)
            except BlockDamaged as error:
                lost.append((logical, error))
                continue
            if node.level:
                node.content = await self._sound(node.items, node.number, read, lost)
            if not node.items:
                continue
            first = node.items[0][0]
            self.wrong_entries += bool(sound) and not _end_of(sound[-1][1]) <= logical <= first
            # The entry gets `first`, not `logical`. If `logical` lay in a hole, a new extent of the node before could
            # reach beyond it, where no lookup would find it.
            sound.append((first, node))
        return sound

    async def _load_node(self, node: ExtentNode, parent: int, read: Read) -> None:
        if node.content is not None:
            return
        if not fmt.SUPERBLOCK_AT < node.number < self._blocks:
            raise BlockDamaged(parent, "index entry lies outside the filesystem")
        block = await read(node.number)
        generation = fmt.check(block, fmt.EXTENT_NODE, node.number)
        level, count, inode = fmt.NODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        if level != node.level or not 0 < count <= fmt.NODE_ITEMS or inode != self.inode:
            raise BlockDamaged(node.number, f"is not a level {node.level} extent node of inode {self.inode}")
        node.fill(generation, self._parse(block, fmt.NODE_AT, level, count, node.number))

    def _parse(self, block: bytes | bytearray, at: int, level: int, count: int, number: int) -> list[Any]:
        if level:
            entries = [INDEX.unpack_from(block, at + index * INDEX.size) for index in range(count)]
            return [(logical, ExtentNode(child, self.glock, self.inode, level - 1, None)) for logical, child in entries]
        extents = parse_extents(block, at, count, number)
        for _, physical, length in extents:
            if physical <= fmt.SUPERBLOCK_AT or physical + length > self._blocks:
                raise BlockDamaged(number, "extent lies outside the filesystem")
        return extents

    # --- looking up --------------------------------------------------------------------------------------------------

    def runs(self, first: int, count: int) -> list[Extent]:
        """Returns the runs that cover the blocks [first, first + count). A hole has the physical block 0."""
        out: list[Extent] = []
        end = first + count
        at = first
        for logical, physical, length in _overlapping(self.root, self.height, first, end):
            if logical > at:
                out.append((at, 0, logical - at))
                at = logical
            skip = at - logical
            take = min(length - skip, end - at)
            out.append((at, physical + skip, take))
            at += take
        if at < end:
            out.append((at, 0, end - at))
        return out

    def leaf_end(self, block: int) -> int:
        """The end of the range that is loaded together with this block."""
        return self._leaf(block)[1]

    def run_end(self, block: int) -> tuple[bool, int]:
        """Returns whether a block is mapped, and the end of its extent or hole. A hole ends at `leaf_end` at the
        latest."""
        items, end = self._leaf(block)
        index = bisect_right(items, (block, *_LAST))
        if index and items[index - 1][0] + items[index - 1][2] > block:
            return True, items[index - 1][0] + items[index - 1][2]
        return False, items[index][0] if index < len(items) else end

    def _leaf(self, block: int) -> tuple[list[Any], int]:
        items, end = self.root, END
        for _ in range(self.height):
            index = _index(items, block)
            if index + 1 < len(items):
                end = items[index + 1][0]
            items = items[index][1].items
        return items, end

    def extents(self) -> list[Extent]:
        return _overlapping(self.root, self.height, 0, END)

    def nodes(self) -> list[ExtentNode]:
        """All nodes below the dinode."""
        out: list[ExtentNode] = []
        level = [child for _, child in self.root] if self.height else []
        while level:
            out.extend(level)
            level = [child for node in level if node.level for _, child in node.items]
        return out

    @property
    def last(self) -> Extent | None:
        """The last extent. None if there is none, and also if it is not loaded."""
        items: list[Any] | None = self.root
        for _ in range(self.height):
            items = items[-1][1].content if items else None
        return items[-1] if items else None

    def last_path(self) -> list[int]:
        """Blocks of the nodes that lead to the last extent."""
        out: list[int] = []
        items, level = self.root, self.height
        while level and items:
            node = items[-1][1]
            out.append(node.number)
            items = node.items
            level -= 1
        return out

    # --- changing ----------------------------------------------------------------------------------------------------

    @property
    def insert_cost(self) -> int:
        """The most blocks that one `insert` may need for nodes."""
        return self.height + 2

    def insert(self, blocks: BlockSource, logical: int, physical: int, count: int) -> None:
        """Maps a range that was a hole. The range is loaded. The caller journals the dinode."""
        last = self.last
        path: list[tuple[ExtentNode | None, list[Any]]] = [(None, self.root)]
        items, level = self.root, self.height
        while level:
            node = items[_index(items, logical)][1]
            items = node.items
            path.append((node, items))
            level -= 1
        index = bisect_right(items, (logical, *_LAST))
        node = path[-1][0]
        if node is not None:
            blocks.add(node)
        if index:
            before = items[index - 1]
            assert before[0] + before[2] <= logical, "GFS-10"
            if (
                before[0] + before[2] == logical
                and before[1] + before[2] == physical
                and before[2] + count <= COUNT_MAX
            ):
                items[index - 1] = (before[0], before[1], before[2] + count)
                return
        assert index == len(items) or logical + count <= items[index][0], "GFS-10"
        items.insert(index, (logical, physical, count))
        self._split(blocks, path, grows=last is not None and logical > last[0])

    def _split(self, blocks: BlockSource, path: list[tuple[ExtentNode | None, list[Any]]], *, grows: bool) -> None:
        """Restores the item limits from the leaf upwards. `grows`: the new extent is the last one of the file."""
        for depth in range(len(path) - 1, 0, -1):
            node, items = path[depth]
            assert node is not None
            if len(items) <= NODE_ITEMS:
                return
            # A file that grows at its end leaves full nodes behind. Anywhere else, more extents may follow beside the
            # new one, and the tree would soon be too high if each of them cost a node.
            half = len(items) - 1 if grows else len(items) // 2
            other = ExtentNode(blocks.allocate_block(), self.glock, self.inode, node.level, items[half:])
            del items[half:]
            blocks.add(node)
            blocks.add(other)
            parent_node, parent = path[depth - 1]
            at = next(index for index, item in enumerate(parent) if item[1] is node)
            parent.insert(at + 1, (other.items[0][0], other))
            if parent_node is not None:
                blocks.add(parent_node)
        if len(self.root) > ROOT_ITEMS:
            child = ExtentNode(blocks.allocate_block(), self.glock, self.inode, self.height, self.root)
            blocks.add(child)
            self.root = [(child.items[0][0], child)]
            self.height += 1
            if self.height > fmt.HEIGHT_MAX:
                raise AssertionError("GFS-10: extent tree too high")

    def trim(self, blocks: BlockSource, end: int) -> tuple[int, int]:
        """Takes the part of the last extent at or after block `end` away: (physical, count), or (0, 0). The last
        extent is loaded. The one before it may not be."""
        path: list[tuple[ExtentNode | None, list[Any]]] = [(None, self.root)]
        items, level = self.root, self.height
        while level:
            node = items[-1][1]
            items = node.items
            path.append((node, items))
            level -= 1
        if not items or items[-1][0] + items[-1][2] <= end:
            return 0, 0
        logical, physical, count = items[-1]
        keep = max(0, end - logical)
        if keep:
            items[-1] = (logical, physical, keep)
            if path[-1][0] is not None:
                blocks.add(path[-1][0])
            return physical + keep, count - keep
        del items[-1]
        self._shrink(blocks, path)
        return physical, count

    def _shrink(self, blocks: BlockSource, path: list[tuple[ExtentNode | None, list[Any]]]) -> None:
        for depth in range(len(path) - 1, 0, -1):
            node, items = path[depth]
            assert node is not None
            if items:
                blocks.add(node)
                return
            blocks.free_block(node)
            del path[depth - 1][1][-1]
        if not self.root:
            self.height = 0


def _end_of(node: ExtentNode) -> int:
    """The block behind the last extent below this node."""
    last = node.items[-1]
    return _end_of(last[1]) if node.level else int(last[0] + last[2])


def _index(items: list[Any], block: int) -> int:
    """Returns the position of the index entry that is responsible for a block. The first entry is also responsible for
    all blocks before it."""
    return bisect_right(items, block, 1, key=_logical) - 1


def _children(items: list[Any], first: int, end: int) -> list[ExtentNode]:
    """Returns the nodes below the index entries `items` that are responsible for the blocks [first, end)."""
    begin = _index(items, first)
    upto = begin + 1
    while upto < len(items) and items[upto][0] < end:
        upto += 1
    return [node for _, node in items[begin:upto]]


def _is_loaded(items: list[Any], first: int, end: int) -> bool:
    for node in _children(items, first, end):
        if node.content is None or (node.level and not _is_loaded(node.content, first, end)):
            return False
    return True


def _overlapping(items: list[Any], level: int, first: int, end: int) -> list[Extent]:
    """The extents with any of the blocks [first, end), in order."""
    found: list[Extent] = []
    if level:
        for node in _children(items, first, end):
            found += _overlapping(node.items, level - 1, first, end)
        return found
    index = bisect_right(items, (first, *_LAST))
    if index and items[index - 1][0] + items[index - 1][2] > first:
        index -= 1
    while index < len(items) and items[index][0] < end:
        found.append(items[index])
        index += 1
    return found


def _logical(item: Any) -> int:
    return int(item[0])


class ExtentOwner(Meta):
    """The part of an inode that places file data on the device. `extents` is None if the file has no blocks for data,
    or is not loaded."""

    __slots__ = ("extents",)

    def __init__(self, number: int, glock: Glock) -> None:
        super().__init__(number, glock)
        self.extents: ExtentTree | None = None
