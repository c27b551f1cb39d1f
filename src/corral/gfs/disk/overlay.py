"""A disk whose writes stay in memory. A mount without recovery replays its journals onto it."""

from collections.abc import Callable, Sequence
from typing import Final, final

from corral.base.world import Buffer, Disk, Write
from corral.gfs.disk.format import BLOCK


@final
class Overlay:
    """Implements `Disk`, and only reads from `disk`. A read-only mount writes nothing but the images of its journals,
    so their size limits the memory."""

    def __init__(self, disk: Disk) -> None:
        self._disk: Final = disk
        self._blocks: Final[dict[int, bytes]] = {}  # by offset

    @property
    def block_size(self) -> int:
        return self._disk.block_size

    @property
    def size(self) -> int:
        return self._disk.size

    async def read(self, offset: int, length: int) -> bytearray:
        content = await self._disk.read(offset, length)
        for at in range(0, length if self._blocks else 0, BLOCK):
            block = self._blocks.get(offset + at)
            if block is not None:
                content[at : at + BLOCK] = block
        return content

    async def write(self, offset: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        content = b"".join(buffers)
        for at in range(0, len(content), BLOCK):
            self._blocks[offset + at] = content[at : at + BLOCK]

    async def write_in_order(self, writes: Sequence[Write], may_go_on: Callable[[], bool]) -> int:
        for write in writes:
            await self.write(write.offset, write.buffers)
        return len(writes)

    async def flush(self) -> None:
        """Does nothing, because no write to an overlay is ever durable."""

    async def discard(self, offset: int, length: int) -> bool:
        return False

    def close(self) -> None:
        self._disk.close()
