"""Copies of the writes that a device with a volatile cache has acknowledged and not yet flushed.

A transport error may mean that the device has restarted and lost its cache. A later flush would then succeed without
these writes. So they are read back before the mount goes on (docs/internals/design/disk-health.md). They are never
written again, because the lock of a block may have passed to another node.
"""

from typing import Final, final

from corral.base.world import Disk, Write
from corral.gfs.disk.format import BLOCK, PROOF_AT

KEPT_MAX: Final = 4 << 20  # bytes


@final
class Unflushed:
    """The unflushed writes. `mark` counts the writes. A flush covers those up to the mark at its beginning."""

    def __init__(self) -> None:
        self.mark = 0
        self._kept: list[tuple[int, int, bytes]] = []  # mark, offset and content
        self._bytes = 0
        self._unknown = 0  # the mark of the newest unflushed write without a copy

    def add(self, write: Write) -> None:
        if not write.buffers or write.offset == PROOF_AT * BLOCK:  # all mounts write the proof, and none flushes it
            return
        if self._bytes + sum(map(len, write.buffers)) > KEPT_MAX:
            self.add_unknown()
            return
        self.mark += 1
        content = b"".join(write.buffers)
        self._kept.append((self.mark, write.offset, content))
        self._bytes += len(content)

    def add_unknown(self) -> None:
        self.mark += 1
        self._unknown = self.mark

    def flushed(self, mark: int) -> None:
        if self._kept:
            self._kept = [each for each in self._kept if each[0] > mark]
            self._bytes = sum(len(content) for _, _, content in self._kept)
        if self._unknown <= mark:
            self._unknown = 0

    async def are_on(self, disk: Disk) -> bool:
        """Returns whether the disk certainly has all unflushed writes. Raises OSError."""
        if self._unknown:
            return False
        # This has the offsets of the compared blocks. Only the newest content of a block counts.
        compared: set[int] = set()
        for _, offset, content in self._kept[::-1]:
            found = await disk.read(offset, len(content))
            for at in range(0, len(content), BLOCK):
                if offset + at not in compared and found[at : at + BLOCK] != content[at : at + BLOCK]:
                    return False
                compared.add(offset + at)
        return True
