"""A family: the files that may share blocks, and the number of references to each such block
(docs/internals/design/clones.md).

Its counts lie in a tree that is built like the extents of a file. An item is a *run*: its first block on the device,
the number of extents that have each of its blocks, and its length. Changes are plain functions, which need their range
loaded. They journal the nodes that they change, and the caller journals the family, which contains the root.

Invariants:
  GFS-68  The count of a block equals the number of shared extents that have it.
  GFS-69  Each shared extent consists of whole runs, together with the parked extents that continue it. So runs are
          never merged, and a removal needs no new node.
"""

from bisect import bisect_right
from typing import final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.extent import Tree
from corral.gfs.disk.extentnode import COUNT_MAX, END, Extent, ExtentNode
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.meta import BlockSource, Meta
from corral.gfs.locking.glock import Glock


@final
class CountNode(ExtentNode):
    """A node of a family's tree. In a leaf, `starts` are blocks of the device, and `places` their counts."""

    __slots__ = ()

    kind = fmt.COUNT_NODE

    def _related(self, number: int, level: int, is_loaded: bool) -> ExtentNode:
        return CountNode(number, self.glock, self.inode, level, is_loaded=is_loaded)

    def _check_extents(self, words: list[int], blocks: int) -> None:
        end = fmt.SUPERBLOCK_AT + 1
        for at in range(0, len(words), 3):
            first, references, count = words[at], words[at + 1], words[at + 2]
            if first < end or not 0 < count <= COUNT_MAX or first + count > blocks or not 0 < references < END:
                raise BlockDamaged(self.number, f"run {at // 3} is empty, out of order or outside the filesystem")
            end = first + count


@final
class Counts(Tree):
    """The runs of one family. `find` returns (first block, references, length, _), with 0 references between runs."""

    __slots__ = ()

    def __init__(self, number: int, glock: Glock) -> None:
        super().__init__(number, glock)
        self.root = CountNode(number, glock, number, 0, is_loaded=True)

    def add(self, blocks: BlockSource, first: int, count: int, references: int = 1) -> None:
        """Adds a run where there was none. That is one more item (`cost`)."""
        last = self.last
        path = self._path(first)
        leaf = path[-1]
        index = bisect_right(leaf.starts, first)
        leaf.replace(index, index, [(first, references, count)])
        self._journal(blocks, leaf)
        self._split(blocks, path, grows=last is not None and first > last[0])

    def carve(self, blocks: BlockSource, first: int, end: int) -> None:
        """Makes the blocks [first, end) of one run a run of their own. Each end that lies inside adds an item."""
        path = self._path(first)
        index = path[-1].index(first)
        start, references, count = path[-1].item(index)
        assert start <= first < end <= start + count, "GFS-69"
        borders = (start, first, end, start + count)
        runs: list[Extent] = [
            (borders[at], references, borders[at + 1] - borders[at]) for at in range(3) if borders[at] < borders[at + 1]
        ]
        self._replace(blocks, path, index, index + 1, runs)

    def span_from(self, first: int, end: int) -> int:
        """Returns the end of the runs of one leaf that follow each other from `first` on, and lie before `end`."""
        leaf = self._leaf(first)[0]
        for index in range(leaf.index(first), leaf.count):
            if leaf.starts[index] != first or first + leaf.sizes[index] > end:
                break
            first += leaf.sizes[index]
        return first

    def span_before(self, first: int, end: int) -> int:
        """Returns the start of the runs of one leaf that lead up to `end`, lie behind `first`, and have several
        references."""
        leaf = self._leaf(end - 1)[0]
        for index in range(leaf.index(end - 1), -1, -1):
            start = leaf.starts[index]
            if start + leaf.sizes[index] != end or start < first or leaf.places[index] < 2:
                break
            end = start
        return end

    def span_alike(self, number: int, first: int, end: int) -> tuple[int, int, int]:
        """Returns the start, the end and the number of the runs of one leaf that adjoin the run of block `number`
        within [first, end), and that like it have one reference, or several."""
        leaf = self._leaf(number)[0]
        starts, places, sizes = leaf.starts, leaf.places, leaf.sizes
        low = high = leaf.index(number)
        is_last = places[low] == 1
        while low and first <= starts[low - 1] == starts[low] - sizes[low - 1] and (places[low - 1] == 1) == is_last:
            low -= 1
        high += 1
        while high < leaf.count and starts[high - 1] + sizes[high - 1] == starts[high] < end:
            if (places[high] == 1) != is_last:
                break
            high += 1
        return starts[low], starts[high - 1] + sizes[high - 1], high - low

    def refer_nowait(self, blocks: BlockSource, first: int, count: int) -> bool:
        """Adds a reference to blocks that are exactly one loaded run. Otherwise it returns False."""
        node = self.root
        while node.level and node.is_loaded:
            node = node.children[bisect_right(node.starts, first, 1) - 1]
        index = bisect_right(node.starts, first) - 1
        if index < 0 or node.starts[index] != first or node.sizes[index] != count:
            return False
        node.places[index] += 1
        self._journal(blocks, node)
        return True

    def add_nowait(self, blocks: BlockSource, first: int, count: int, references: int) -> bool:
        """Does what `add` does if that needs neither a read nor a new node. Otherwise it returns False."""
        if not self.is_loaded(first, first + 1) or not self.room(first):
            return False
        _, present, gap, _ = self.find(first)
        if present or gap < count:
            return False
        self.add(blocks, first, count, references)
        return True

    def change(self, blocks: BlockSource, first: int, end: int, by: int) -> None:
        """Changes the counts of the whole runs [first, end) of one leaf. None of them becomes 0."""
        leaf = self._leaf(first)[0]
        low, high = leaf.index(first), leaf.index(end - 1)
        assert leaf.starts[low] == first, "GFS-69"
        assert leaf.starts[high] + leaf.sizes[high] == end, "GFS-69"
        for index in range(low, high + 1):
            assert leaf.places[index] + by > 0, "GFS-68"
            leaf.places[index] += by
        self._journal(blocks, leaf)

    def remove(self, blocks: BlockSource, first: int, runs: int = 1) -> None:
        """Removes so many runs of one leaf, from that at `first` on. Each has one reference. That frees the nodes that
        `emptied` names."""
        path = self._path(first)
        index = path[-1].index(first)
        assert path[-1].starts[index] == first, "GFS-69"
        assert sum(path[-1].places[index : index + runs]) == runs, "GFS-68"
        self._replace(blocks, path, index, index + runs, [])


@final
class Family(Meta):
    """The block of a family. `files` dinodes name it. Its glock has the number `formal`, which is never used again."""

    __slots__ = ("counts", "files", "formal", "released_in")

    kind = fmt.FAMILY

    def __init__(self, number: int, glock: Glock, formal: int) -> None:
        super().__init__(number, glock)
        self.formal = formal
        self.files = 0
        self.counts = Counts(number, glock)
        self.released_in = 0  # This is the newest transaction of this mount that has lowered a count.

    def take(self, block: bytearray, blocks: int) -> None:
        """Takes the content of its block. `blocks`: the size of the filesystem. Raises BlockDamaged."""
        self.generation = fmt.check(block, fmt.FAMILY, self.number)
        formal, files, height, items = fmt.FAMILY_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        if formal != self.formal or not 0 < files < END:
            raise BlockDamaged(self.number, f"is not the family {self.formal}, or counts no file or too many")
        self.files = files
        self.counts.take(block[fmt.PAYLOAD_AT :], height, items, blocks)

    def pack(self) -> bytearray:
        block, root = bytearray(fmt.BLOCK), self.counts.root
        fmt.FAMILY_HEAD.pack_into(block, fmt.HEADER_SIZE, self.formal, self.files, root.level, root.count)
        root.pack_items(block, fmt.PAYLOAD_AT)
        return block
