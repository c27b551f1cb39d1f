"""fsck's own bitmaps: the blocks that inodes claim, to be compared with the bitmaps of the resource groups.

A large device has very many groups. So the recorded bitmaps are read again when they are needed, and the claimed
bitmaps are kept compressed, except the most recently used ones.
"""

import zlib
from bisect import bisect_right
from collections.abc import AsyncIterator, Container, Iterator, Sequence
from typing import Final, Protocol, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import DINODE_STATE, FREE, STATE_NAMES, UNLINKED, USED, BlockDamaged
from corral.gfs.disk.grown import Entry
from corral.gfs.disk.rgrp import Rgrp, count_state, empty_bits, first_free, free_run, get, set_range
from corral.gfs.locking.glock import RGRP, Glock

NAMED_MAX: Final = 20  # differing blocks named one by one for each group
OPEN_MAX: Final = 2048  # claimed bitmaps kept uncompressed: 8 MiB
STEP: Final = 256  # groups read at a time

# What a group has recorded.
_FREE: Final = 0  # free blocks only, and its header is right
_BLOCKS: Final = 1
_DINODES: Final = 2


class Findings(Protocol):
    def found(self, code: str, block: int, message: str, *, repaired: bool = False) -> None: ...
    @property
    def repair(self) -> bool: ...


@final
class Claims:
    """Bitmaps by the index of their group, for groups with claimed blocks."""

    def __init__(self) -> None:
        self.open: Final[dict[int, bytearray]] = {}  # the most recently used bitmap comes last
        self._packed: Final[dict[int, bytes]] = {}
        self._bytes = 0  # This is the size of the open bitmaps.

    def __contains__(self, index: int) -> bool:
        return index in self.open or index in self._packed

    def of(self, index: int, entry: Entry) -> bytearray:
        """Returns the bitmap of a group, which may be changed until the next call."""
        bits = self.open.pop(index, None)
        if bits is None:
            packed = self._packed.pop(index, None)
            bits = empty_bits(entry[1] - entry[0], entry[2]) if packed is None else bytearray(zlib.decompress(packed))
            self._bytes += len(bits)
            while self.open and self._bytes > OPEN_MAX * fmt.BITMAP_SIZE:
                oldest = next(iter(self.open))
                self._bytes -= len(self.open[oldest])
                self._packed[oldest] = zlib.compress(self.open.pop(oldest), 1)
        self.open[index] = bits
        return bits


@final
class Bitmaps:
    """All blocks are FREE at first. `claim` marks blocks, and counts those that were marked before. `free` and
    `dinodes` are the sums that `compare` has found."""

    def __init__(self, device: Device, entries: list[tuple[int, int, int]]) -> None:
        self.device: Final = device
        self.entries: Final = entries
        self.starts = [data0 for _, data0, _ in entries]
        self.claims: Final = Claims()
        self.blocks = sum(blocks for _, _, blocks in entries)
        self.free = self.dinodes = 0
        self._recorded: Final = bytearray(len(entries))  # _FREE, _BLOCKS or _DINODES
        self._damaged: Final[set[int]] = set()  # groups to be written whatever the comparison finds

    async def load(self, findings: Findings) -> None:
        """Looks at every group once."""
        async for rgrp, problem in self._read(range(len(self.entries))):
            index = rgrp.index
            if problem is not None:
                findings.found("resource group", problem.number, str(problem), repaired=findings.repair)
                self._damaged.add(index)
            if rgrp.dinodes or rgrp.unlinked or (problem is not None and rgrp.numbers_in(DINODE_STATE, UNLINKED)):
                self._recorded[index] = _DINODES
            elif problem is not None or rgrp.free != rgrp.blocks:
                self._recorded[index] = _BLOCKS

    async def _read(self, indexes: Sequence[int]) -> AsyncIterator[tuple[Rgrp, BlockDamaged | None]]:
        """Groups as they are recorded, and what is wrong with each."""
        for first in range(0, len(indexes), STEP):
            step = indexes[first : first + STEP]
            blocks = await self.device.read_runs([(self.entries[index][0], 1) for index in step])
            for index, block in zip(step, blocks, strict=True):
                yield await self._parse(index, block)

    async def _parse(self, index: int, block: bytearray) -> tuple[Rgrp, BlockDamaged | None]:
        """Returns a group as it is recorded, and its damage. The blocks that a damaged header or bitmap describes count
        as free until the group is compared."""
        number, data0, blocks = self.entries[index]
        rgrp = Rgrp(number, data0, blocks, index, Glock(RGRP, number))
        try:
            await rgrp.read(block, self.device.read_blocks)
        except BlockDamaged as error:
            sound = fmt.verified(bytes(block)) and fmt.HEADER.unpack_from(block)[1] == fmt.RGRP
            if not rgrp.bits or not sound:
                rgrp.make_empty()
            return rgrp, error
        return rgrp, None

    def _index(self, number: int) -> int:
        return bisect_right(self.starts, number) - 1

    def covers(self, number: int, count: int = 1) -> bool:
        index = self._index(number)
        return index >= 0 and number + count <= self.starts[index] + self.entries[index][2]

    def _claimed(self, index: int) -> bytearray:
        return self.claims.of(index, self.entries[index])

    def claim(self, number: int, count: int, state: int) -> int:
        """Returns how many of these blocks another inode had claimed before."""
        index = self._index(number)
        start = number - self.starts[index]
        bits = self._claimed(index)
        twice = 0
        if get(bits, start) != FREE or free_run(bits, start, count) < count:
            twice = sum(1 for at in range(start, start + count) if get(bits, at) != FREE)
        set_range(bits, start, count, state)
        return twice

    def claim_nothing(self, number: int) -> None:
        index = self._index(number)
        set_range(self._claimed(index), number - self.starts[index], 1, FREE)

    def is_unclaimed(self, number: int) -> bool:
        index = self._index(number)
        return self.covers(number) and get(self._claimed(index), number - self.starts[index]) == FREE

    def take_unclaimed(self) -> Iterator[int]:
        """Claims and yields one unclaimed block after the other. All blocks in use must have been claimed."""
        for index, (_, data0, blocks) in enumerate(self.entries):
            at = 0
            while at < blocks and (at := first_free(self._claimed(index), at, blocks)) >= 0:
                self.claim(data0 + at, 1, USED)
                yield data0 + at
                at += 1

    async def unused(self, taken: Container[int]) -> int | None:
        """A block that is recorded as free, that no inode has claimed yet, and that is not in `taken`."""
        async for rgrp, _ in self._read(range(len(self.entries))):
            claimed = self._claimed(rgrp.index)
            at = -1
            while at + 1 < rgrp.blocks and (at := first_free(rgrp.bits, at + 1, rgrp.blocks)) >= 0:
                if get(claimed, at) == FREE and rgrp.data0 + at not in taken:
                    return rgrp.data0 + at
        return None

    async def recorded_dinodes(self) -> AsyncIterator[tuple[int, int]]:
        """Yields (block, state) of each block that is recorded as a dinode, with or without names."""
        wanted = [index for index, recorded in enumerate(self._recorded) if recorded == _DINODES]
        async for rgrp, _ in self._read(wanted):
            for number in rgrp.numbers_in(DINODE_STATE, UNLINKED):
                yield number, rgrp.state(number)

    async def compare(self, findings: Findings) -> None:
        changed = [index for index, recorded in enumerate(self._recorded) if recorded or index in self.claims]
        self.free = self.blocks - sum(self.entries[index][2] for index in changed)
        async for rgrp, _ in self._read(changed):
            claimed = self._claimed(rgrp.index)
            self.free += count_state(claimed, FREE)
            self.dinodes += count_state(claimed, DINODE_STATE)
            if rgrp.bits != claimed:
                self._differs(rgrp, claimed, findings)
            if findings.repair:
                await self._rewrite(rgrp, claimed)

    def _differs(self, rgrp: Rgrp, claimed: bytearray, findings: Findings) -> None:
        differing = [
            at
            for byte, (recorded, real) in enumerate(zip(rgrp.bits, claimed, strict=True))
            if recorded != real
            for at in range(4 * byte, min(4 * byte + 4, rgrp.blocks))
            if get(rgrp.bits, at) != get(claimed, at)
        ]
        for at in differing[:NAMED_MAX]:
            findings.found(
                "bitmap",
                rgrp.data0 + at,
                f"is recorded as {STATE_NAMES[get(rgrp.bits, at)]}, is {STATE_NAMES[get(claimed, at)]}",
                repaired=findings.repair,
            )
        if len(differing) > NAMED_MAX:
            more = f"and {len(differing) - NAMED_MAX} more in this group"
            findings.found("bitmap", rgrp.number, more, repaired=findings.repair)

    async def _rewrite(self, rgrp: Rgrp, claimed: bytearray) -> None:
        if rgrp.index in self._damaged or rgrp.bits != claimed:
            rgrp.correct(claimed)
            for meta in rgrp.changes():
                await self.device.write(meta.number, [meta.seal()])
