"""A disk on which an unreadable block reads as zeros, for the commands that must get past bad sectors."""

from collections.abc import Sequence
from errno import EBADMSG, EILSEQ, EIO, ENODATA
from typing import Final, final

from corral.base.world import Buffer, Disk
from corral.gfs.disk.format import BLOCK
from corral.gfs.disk.overlay import DiskWrapper

# Linux reports a medium error as ENODATA, and a failed integrity check as EILSEQ or EBADMSG. Many drivers use EIO.
MEDIUM: Final = frozenset((EIO, ENODATA, EILSEQ, EBADMSG))


@final
class Readable(DiskWrapper):
    """A block is `unreadable` if it fails twice while another block can be read. Otherwise the error is raised, because
    a lost path must not look like lost files. Such a block is not tried again, since each attempt can take seconds."""

    def __init__(self, disk: Disk) -> None:
        super().__init__(disk)
        self.unreadable: Final[set[int]] = set()
        self._good = 0  # This is the offset of the last read that has succeeded.

    async def read(self, offset: int, length: int) -> bytearray:
        first, count = offset // BLOCK, length // BLOCK
        if not self.unreadable or self.unreadable.isdisjoint(range(first, first + count)):
            content = await self._attempt(offset, length)
            if content is None and count == 1:
                await self._prove_alive(offset)
                content = await self._attempt(offset, length)
            if content is not None:
                self._good = offset
                return content
        if count == 1:
            if first not in self.unreadable:
                await self._prove_alive(offset)
                self.unreadable.add(first)
            return bytearray(BLOCK)
        half = count // 2 * BLOCK
        return await self.read(offset, half) + await self.read(offset + half, length - half)

    async def _attempt(self, offset: int, length: int) -> bytearray | None:
        try:
            return await self.disk.read(offset, length)
        except OSError as error:
            if error.errno not in MEDIUM:
                raise
        return None

    async def _prove_alive(self, failed: int) -> None:
        blocks = self.size // BLOCK
        for offset in (self._good, blocks // 2 * BLOCK, (blocks - 1) * BLOCK):
            if offset != failed and await self._attempt(offset, BLOCK) is not None:
                return
        raise OSError(EIO, "no block of the device can be read; check the paths to it")

    async def write(self, offset: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        await self.disk.write(offset, buffers, flush=flush)
        self.unreadable.difference_update(range(offset // BLOCK, (offset + sum(map(len, buffers))) // BLOCK))
