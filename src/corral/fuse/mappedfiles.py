"""Knows the files of which a page may be the buffer of a direct read (FUSE-41).

The kernel reports no mapping. But such a page needs a file that is open for reading and writing, and a request that has
filled it. An open with O_DIRECT drops all earlier pages, so the image of a guest counts only if another program uses it
through the page cache, or if it is read through a mapping. A read can outlast the mapping and the open file. Its page
has been written back by then, so such a file counts until the kernel has forgotten it.
"""

from typing import Final, final


@final
class MappedFiles:
    def __init__(self) -> None:
        self.nodes: Final[set[int]] = set()
        self._mappable: Final[dict[int, int]] = {}  # These two count the open files of a node id.
        self._buffered: Final[dict[int, int]] = {}
        self._written_back: Final[set[int]] = set()

    def opened(self, node: int, is_mappable: bool, is_direct: bool) -> None:
        if is_mappable:
            self._mappable[node] = self._mappable.get(node, 0) + 1
        if not is_direct:
            self._buffered[node] = self._buffered.get(node, 0) + 1
        if node in self._mappable and node in self._buffered:
            self.nodes.add(node)

    def closed(self, node: int, is_mappable: bool, is_direct: bool) -> None:
        if not is_direct:
            _count_down(self._buffered, node)
        if is_mappable:
            _count_down(self._mappable, node)
            if node not in self._mappable and node not in self._written_back:
                self.nodes.discard(node)

    def filled(self, node: int) -> None:
        """Notes that a file may have pages, although it is only open with O_DIRECT."""
        if node in self._mappable:
            self.nodes.add(node)

    def written_back(self, node: int) -> None:
        self._written_back.add(node)
        self.nodes.add(node)

    def forgotten(self, node: int) -> None:
        if node in self._written_back:
            self._written_back.remove(node)
            if node not in self._mappable:
                self.nodes.discard(node)


def _count_down(counts: dict[int, int], node: int) -> None:
    if (left := counts.pop(node, 0) - 1) > 0:
        counts[node] = left
