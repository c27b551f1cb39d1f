"""A disk whose writes go to a file or to memory. A mount without recovery replays its journals onto one, and fsck
prepares its repair there."""

from array import array
from collections.abc import Callable, Iterator, Sequence
from io import BytesIO
from typing import IO, Final, final

from corral.base.world import Buffer, Disk, Write
from corral.gfs.disk.format import BLOCK

ROW: Final = 16  # So many neighbouring blocks share one entry of the index.


class DiskWrapper:
    """Implements `Disk` by another one. A subclass changes how it is read or written."""

    def __init__(self, disk: Disk) -> None:
        self.disk: Final = disk

    @property
    def block_size(self) -> int:
        return self.disk.block_size

    @property
    def size(self) -> int:
        return self.disk.size

    async def read(self, offset: int, length: int) -> bytearray:
        return await self.disk.read(offset, length)

    async def write(self, offset: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        await self.disk.write(offset, buffers, flush=flush)

    async def write_in_order(self, writes: Sequence[Write], may_go_on: Callable[[], bool]) -> int:
        for done, write in enumerate(writes):
            if done and not may_go_on():
                return done
            await self.write(write.offset, write.buffers, flush=write.flush)
        return len(writes)

    async def flush(self) -> None:
        await self.disk.flush()

    async def discard(self, offset: int, length: int) -> bool:
        return False

    def close(self) -> None:
        self.disk.close()


@final
class Overlay(DiskWrapper):
    """Only reads from `disk`. The written blocks lie in `store`, which is memory by default."""

    def __init__(self, disk: Disk, store: IO[bytes] | None = None) -> None:
        super().__init__(disk)
        self._store: Final = BytesIO() if store is None else store
        self._rows: Final[dict[int, array[int]]] = {}  # Each has the places of its blocks in the store, from 1 on.
        self._places = 0

    def get(self, number: int) -> bytes | None:
        """Returns a block if it was written."""
        row = self._rows.get(number // ROW)
        if row is None or not row[number % ROW]:
            return None
        self._store.seek((row[number % ROW] - 1) * BLOCK)
        return self._store.read(BLOCK)

    def put(self, number: int, block: bytes | bytearray) -> None:
        row = self._rows.setdefault(number // ROW, array("I", [0] * ROW))
        if not row[number % ROW]:
            self._places += 1
            row[number % ROW] = self._places
        self._store.seek((row[number % ROW] - 1) * BLOCK)
        self._store.write(block)

    def forget(self, number: int) -> None:
        """Lets the block of the disk show again."""
        if number // ROW in self._rows:
            self._rows[number // ROW][number % ROW] = 0

    def may_have(self, first: int, end: int) -> bool:
        """Returns False only if none of these blocks was written."""
        return not self._rows.keys().isdisjoint(range(first // ROW, (end - 1) // ROW + 1))

    def numbers(self) -> Iterator[int]:
        """Yields the blocks that were written, in order."""
        for index in sorted(self._rows):
            yield from (index * ROW + at for at, place in enumerate(self._rows[index]) if place)

    async def read(self, offset: int, length: int) -> bytearray:
        content = await self.disk.read(offset, length)
        first, end = offset // BLOCK, (offset + length) // BLOCK
        for index in self._rows.keys() & range(first // ROW, (end - 1) // ROW + 1):
            for number in range(max(first, index * ROW), min(end, (index + 1) * ROW)):
                block = self.get(number)
                if block is not None:
                    content[(number - first) * BLOCK : (number - first + 1) * BLOCK] = block
        return content

    async def write(self, offset: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        content = b"".join(buffers)
        for at in range(0, len(content), BLOCK):
            self.put((offset + at) // BLOCK, content[at : at + BLOCK])

    async def flush(self) -> None:
        """Does nothing, because no write to an overlay is ever durable."""
