"""Reads, writes and flushes of the shared disk, in blocks. Every write of a mount passes here.

`guard` is called before each write and discard. While the lease of this node has lapsed, it returns a future for
which the write waits, and if the lease is lost for good, it raises an error. Writes in order are one call of the disk,
which asks `may_write` between two of them. `unflushed` is true if a write has not been followed by a flush.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from errno import ENODATA
from functools import partial
from typing import Final, final

from corral.base.latency import Latencies
from corral.base.time import MICROSECOND, Instant, Nanoseconds
from corral.base.world import Buffer, Disk, World, Write, always
from corral.gfs.disk.buffers import BUFFER_BLOCKS, BufferPool, read_into
from corral.gfs.disk.format import BLOCK, BlockDamaged, belongs, fsid_of, verified

GATHER_MAX: Final = 2 << 20  # bytes in one gathered write
PARALLEL: Final = 4  # transfers in flight for one caller
POOLED_RUN: Final = 32  # A run of file data with so many blocks is read into buffers of the pool.
RISE: Final = 8  # One slow transfer raises `Device.round_trip_ns` by at most one part in so many, and a microsecond.

Guard = Callable[[], Awaitable[None] | None]
Run = tuple[int, list[Buffer]]  # block number, and buffers for one gathered write
Piece = tuple[int, memoryview]  # A piece has the number of a block in its file, and whole blocks from there on.


def gather(runs: Iterable[tuple[int, Buffer]]) -> list[Run]:
    """Joins neighbouring runs into one write. `runs`: (block number, whole blocks) in ascending order."""
    gathered: list[Run] = []
    end = -1
    size = 0
    for number, buffer in runs:
        if number == end and size < GATHER_MAX:
            gathered[-1][1].append(buffer)
        else:
            gathered.append((number, [buffer]))
            size = 0
        size += len(buffer)
        end = number + len(buffer) // BLOCK
    return gathered


@final
class Device:
    def __init__(
        self, world: World, disk: Disk, guard: Guard | None = None, may_write: Callable[[], bool] = always
    ) -> None:
        self.world = world
        self.disk = disk
        self.guard = guard
        self.may_write = may_write  # called from any thread
        self.buffers: Final = BufferPool(world)
        self.reads = 0
        self.read_bytes = 0
        self.writes = 0
        self.write_bytes = 0
        self.discard_bytes = 0
        self.latencies: Final = Latencies()
        # One block needs this time. It falls at once and rises slowly, because a queue or a busy event loop only adds.
        self.round_trip_ns: Nanoseconds = 0
        self.flushes = 0  # the number of flushes begun
        self.flushed = 0  # the newest flush that has succeeded: everything written before it began is durable
        self._blocks = 0  # the newest known size, because asking for it is a system call
        self.under_way: list[Instant] = []  # when each transfer began, oldest first
        self.ended_at: Instant = 0  # when the last transfer ended
        self._written = 0  # writes completed
        self._writes_durable = 0  # the number of writes that a flush has made durable

    @property
    def blocks(self) -> int:
        self._blocks = self.disk.size // BLOCK
        return self._blocks

    @property
    def unflushed(self) -> bool:
        return self._written > self._writes_durable

    def longest_wait(self) -> Nanoseconds:
        """The age of the oldest transfer that the disk has not completed."""
        return self.world.now() - self.under_way[0] if self.under_way else 0

    def _begin(self) -> Instant:
        now = self.world.now()
        self.under_way.append(now)
        return now

    def _end(self, since: Instant, *, is_one_block: bool = False) -> None:
        self.under_way.remove(since)
        self.ended_at = self.world.now()
        duration, before = self.ended_at - since, self.round_trip_ns
        self.latencies.add(duration)
        if is_one_block:
            self.round_trip_ns = min(duration, before + before // RISE + MICROSECOND) if before else duration

    async def read(self, number: int, count: int = 1, into: list[memoryview] | None = None) -> bytearray:
        """Returns these blocks. With `into`, they go into those buffers instead, and the result is empty."""
        if number < 0 or (number + count > self._blocks and number + count > self.blocks):
            raise BlockDamaged(number, "lies beyond the end of the device")  # the pointer to it is wrong
        self.reads += 1
        since = self._begin()
        try:
            if into is None:
                content = await self.disk.read(number * BLOCK, count * BLOCK)
            else:
                content = bytearray()
                await read_into(self.disk, number * BLOCK, into)
        finally:
            self._end(since, is_one_block=count == 1)
        self.read_bytes += count * BLOCK
        return content

    async def read_metadata(self, number: int, fsid: int) -> bytearray:
        """Reads a block of metadata. A wrong one is read again, so that one bad transfer is not taken for damage
        (GFS-91). Raises BlockDamaged for an unreadable sector, and for a block of another filesystem (GFS-112). The
        decoder of the block finds all other damage."""
        try:
            block = await self.read(number)
            if belongs(block, number, fsid):
                return block
        except OSError as error:
            if error.errno != ENODATA:
                raise
        try:
            block = await self.read(number)
        except OSError as again:
            if again.errno != ENODATA:
                raise
            raise BlockDamaged(number, "cannot be read (the disk reports a medium error)") from None
        if fsid_of(block) not in (0, fsid) and verified(bytes(block)):
            raise BlockDamaged(number, "belongs to another filesystem")
        return block

    async def read_readable(self, number: int, count: int = 1, unreadable: list[int] | None = None) -> bytearray:
        """Reads as `read` does, and returns zeros for each block that has an unreadable sector. The list `unreadable`
        gets the numbers of these blocks."""
        try:
            return await self.read(number, count)
        except OSError as error:
            if error.errno != ENODATA:
                raise
        if count == 1:
            if unreadable is not None:
                unreadable.append(number)
            return bytearray(BLOCK)
        half = count // 2
        content = await self.read_readable(number, half, unreadable)
        content += await self.read_readable(number + half, count - half, unreadable)
        return content

    async def read_runs(self, runs: Sequence[tuple[int, int]]) -> list[bytearray]:
        """The content of each run: its first block and its length. Several reads run at the same time."""
        if len(runs) == 1:
            return [await self.read(*runs[0])]
        found: dict[tuple[int, int], bytearray] = {}

        async def read(run: tuple[int, int]) -> None:
            found[run] = await self.read(*run)

        await self.in_parallel(runs, read)
        return [found[run] for run in runs]

    async def read_data(self, runs: Sequence[tuple[int, int, int]]) -> list[Piece]:
        """Reads runs of a file: the first block in the file, that on the device, and the length. The pieces come in any
        order, and belong to the caller. A long run is divided at each multiple of BUFFER_BLOCKS in the file."""
        if len(runs) == 1 and runs[0][2] < POOLED_RUN:
            return [(runs[0][0], memoryview(await self.read(runs[0][1], runs[0][2])))]
        pieces: list[Piece] = []
        if len(runs) == 1:
            await self._read_pieces(pieces, runs[0])
        else:
            await self.in_parallel(runs, partial(self._read_pieces, pieces))
        return pieces

    async def _read_pieces(self, pieces: list[Piece], run: tuple[int, int, int]) -> None:
        first, number, count = run
        if count < POOLED_RUN:
            pieces.append((first, memoryview(await self.read(number, count))))
            return
        empty: list[Piece] = []
        end = first + count
        while first < end:
            blocks = min(end - first, BUFFER_BLOCKS - first % BUFFER_BLOCKS)
            empty.append((first, self.buffers.take()[: blocks * BLOCK]))
            first += blocks
        await self.read(number, count, [buffer for _, buffer in empty])
        pieces.extend(empty)

    async def read_blocks(self, numbers: Sequence[int]) -> list[bytearray]:
        """Returns each of these blocks. Blocks that follow each other are read together."""
        runs: list[tuple[int, int]] = []
        for number in numbers:
            if runs and runs[-1][0] + runs[-1][1] == number:
                runs[-1] = (runs[-1][0], runs[-1][1] + 1)
            else:
                runs.append((number, 1))
        contents = await self.read_runs(runs) if runs else []
        return [content[at : at + BLOCK] for content in contents for at in range(0, len(content), BLOCK)]

    async def write(self, number: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        """Writes whole blocks in one gathered write. With `flush`, this write and all writes that had returned before
        the call are durable on return."""
        while self.guard is not None and (wait := self.guard()) is not None:
            await wait
        self.writes += 1
        self.flushes += flush
        begun, covered = self.flushes, self._written
        size = sum(len(buffer) for buffer in buffers)
        since = self._begin()
        try:
            await self.disk.write(number * BLOCK, buffers, flush=flush)
        finally:
            self._end(since, is_one_block=size == BLOCK and not flush)
            self._written += 1  # also a failed write may have reached the device in part
        self.write_bytes += size
        if flush:
            self._durable(begun, covered + 1 if self._written == covered + 1 else covered)

    async def write_in_order(self, writes: Sequence[Write]) -> None:
        """Each write begins when the one before has ended, and is durable if it has `flush`."""
        while writes:
            while self.guard is not None and (wait := self.guard()) is not None:
                await wait
            flushes = sum(write.flush for write in writes)
            self.flushes += flushes
            begun, covered = self.flushes, self._written
            since = self._begin()
            try:
                done = await self.disk.write_in_order(writes, lambda: self.may_write())
            finally:
                self._end(since)
                self._written += 1  # they count as one write, which is durable if the last one is
            if flushes and done == len(writes):
                self._durable(begun, covered + (writes[-1].flush and self._written == covered + 1))
            for write in writes[:done]:
                self.writes += bool(write.buffers)
                self.write_bytes += sum(len(buffer) for buffer in write.buffers)
            writes = writes[done:]

    async def flush(self) -> None:
        """Makes every write durable that had returned before the call."""
        self.flushes += 1
        begun, covered = self.flushes, self._written
        since = self._begin()
        try:
            await self.disk.flush()
        finally:
            self._end(since)
        self._durable(begun, covered)

    async def discard(self, number: int, count: int) -> bool:
        """Discards blocks, and returns whether the device supports that. It needs no flush: a lost discard only leaves
        old content in free blocks."""
        while self.guard is not None and (wait := self.guard()) is not None:
            await wait
        since = self._begin()
        try:
            supported = await self.disk.discard(number * BLOCK, count * BLOCK)
        finally:
            self._end(since)
        if supported:
            self.discard_bytes += count * BLOCK
        return supported

    def _durable(self, flush: int, writes: int) -> None:
        """Records a flush that has succeeded. A later flush may have ended first."""
        self.flushed = max(self.flushed, flush)
        self._writes_durable = max(self._writes_durable, writes)

    async def write_runs(self, runs: Iterable[tuple[int, Buffer]]) -> None:
        """Joins the runs with `gather` and writes them. Several writes run at the same time."""
        await self.write_gathered(gather(runs))

    async def write_gathered(self, gathered: Sequence[Run]) -> None:
        if len(gathered) == 1:
            await self.write(*gathered[0])
        else:
            await self.in_parallel(gathered, lambda run: self.write(*run))

    async def in_parallel[T](self, transfers: Sequence[T], transfer: Callable[[T], Awaitable[None]]) -> None:
        """Calls `transfer` for each item, for up to PARALLEL of them at the same time."""
        if not transfers:
            return
        waiting = iter(transfers)
        done = self.world.future()
        failed: list[OSError | BlockDamaged] = []
        working = min(PARALLEL, len(transfers))

        async def worker() -> None:
            nonlocal working
            try:
                for each in waiting:
                    await transfer(each)
            except (OSError, BlockDamaged) as error:
                failed.append(error)
            working -= 1
            if working == 0 and not done.done():
                done.set_result(None)

        for _ in range(working):
            self.world.spawn(worker(), "gfs: transfer blocks")
        await done
        if failed:
            raise failed[0]
