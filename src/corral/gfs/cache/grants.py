"""Grants: the right to read and write the blocks of a file on the device, without its glock and past the data cache.

A grant is made while the glock is held, and outlives that hold. Its map is the file's extent tree, of which it covers
the extents that are in memory. It is withdrawn, and its transfers are drained, before anything happens that
would make a transfer wrong (docs/internals/design/direct.md).

A grant has a table of the ranges that requests work on. A write that also stores bytes of which it is not the source,
because it copies shared blocks or fills a part of a block, has its range alone.

The direct threads of a mount have a cache of `admit` (fuse/direct/table.py). A grant revokes there whatever it stops
allowing.

  GFS-38  No transfer of a grant is under way when a glock is lowered, or when a block of its file is freed or changed
          through the cache. A read that is abandoned does not count, because its data is not used (stalls.py).
  GFS-39  While a grant may be written to, the data cache has no block of its file.
  GFS-143 No other request works on a block of an exclusive range.
"""

from collections.abc import Callable
from typing import Any, Final, Protocol, final

from corral.base.time import FOREVER, SECOND, Instant
from corral.base.world import World
from corral.gfs.cache.kernel.readpages import PART, ReadPages
from corral.gfs.disk.device import Device
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.format import BLOCK

TIMES_NS: Final = SECOND  # Writes under a grant leave the times of the file unchanged for at most this long.
WEIGHT_MIN: Final = 64 << 10  # A smaller transfer counts as so many bytes, because it takes the disk as long.
WEIGHT_MAX: Final = 8 << 20  # The transfers of one file that `admit` lets begin have at most this weight together.
REACH: Final = 1 << 24  # `alike_around` looks at so many blocks on each side, which are 64 GiB.


class GrantTable(Protocol):
    """The cache of grants that the direct threads use. A transfer of theirs that a call concerns has begun under its
    grant when that call returns, as if by `admit`."""

    def update(self, grant: Grant) -> bool:
        """Takes the flags of a grant. Returns whether the threads have a transfer of it under way."""

    def revoke(self, grant: Grant, first: int, end: int) -> None: ...

    def remove(self, grant: Grant) -> None: ...

    def note_writes(self) -> None:
        """Calls `Grants.note_write` for the files that the threads have written while they needed new times."""


@final
class BlockRange:
    """The blocks [first, end) of a file, on which one request works from its lookup to its reply. If it copies them,
    `place` is the first new block on the device, and `shift` its distance from its block of the file."""

    def __init__(self) -> None:
        self.first = self.end = 0
        self.place = self.shift = 0
        self.waiters: Final[list[Any]] = []  # Each future completes when the range has left its table.


@final
class Grant:
    """The grant of the file `number`, for its first `size` bytes."""

    def __init__(self, number: int, extents: ExtentTree, size: int) -> None:
        self.number: Final = number
        self.extents: Final = extents
        self.size = size
        self.is_active = True  # This is False from the beginning of the withdrawal.
        self.is_writable = False  # A write may begin without the filesystem.
        self.needs_times = False  # The next such write must be followed by `Grants.note_write`.
        self.was_writable = False
        self.table: GrantTable | None = None  # This is set while the direct threads know the grant.
        self.flush_suffices = False  # The direct threads may serve an fdatasync.
        self.weight = 0  # This is the sum over the transfers under way.
        self.handles: Final[list[int]] = []
        self.drained: Final[list[Any]] = []  # Each future completes when the last transfer has ended.
        self.pages: ReadPages | None = None  # These pages were read into the kernel under this grant.
        self.knows_pages = False  # The kernel has no other pages of the file.
        self._ranges: Final[dict[BlockRange, None]] = {}
        self._exclusive: Final[list[BlockRange]] = []

    def admit(self, entry: BlockRange, offset: int, size: int, write: bool, written: bool = True) -> int:
        """Begins a transfer if the grant covers it in one piece, enters its range, and returns its offset on the
        device. Otherwise it returns 0, and the request must go to the filesystem. Without `written`, it covers only
        whole, unwritten blocks, and the caller must have them marked before it replies. It covers no write to a shared
        block."""
        if not self.allows(offset, size, write) or (not written and (offset | size) % BLOCK):
            return 0
        first, end = offset // BLOCK, (offset + size + BLOCK - 1) // BLOCK
        physical = self.extents.place(first, end - first, written, write)
        if not physical or (self._exclusive and self.excluding(first, end) is not None):
            return 0
        entry.first, entry.end = first, end
        self._ranges[entry] = None
        self.begin(size)
        return physical * BLOCK + offset % BLOCK

    def allows(self, offset: int, size: int, write: bool) -> bool:
        """Returns whether the direct loop may begin such a transfer now, whatever blocks the file has there."""
        if not size or self.weight >= WEIGHT_MAX or offset + size > self.size:
            return False
        return (
            self.is_writable and (self.pages is None or not self.has_pages(offset, size)) if write else self.is_active
        )

    def alike_around(self, block: int, first: int, end: int) -> tuple[int, int, bool]:
        """Returns the blocks of [first, end) around an admitted one for which only their extents decide about a read,
        and whether that holds for a write too."""
        first, end = max(first, block - REACH), min(end, block + REACH, self.size // BLOCK)
        for other in self._exclusive:
            if other.end <= block:
                first = max(first, other.end)
            else:
                end = min(end, other.first)
        if self.pages is None:
            return first, end, True
        offset, upto = self.pages.alike_around(block * BLOCK, first * BLOCK, end * BLOCK)
        return offset // BLOCK, upto // BLOCK, not self.has_pages(block * BLOCK, BLOCK)

    def has_pages(self, offset: int, size: int) -> bool:
        """Returns whether a write of these bytes must drop pages of the kernel before its reply (GFS-142)."""
        return self.pages is not None and self.pages.overlaps(offset, offset + size)

    def excluding(self, first: int, end: int) -> BlockRange | None:
        """Returns an exclusive range that has one of these blocks. No other request may enter before it has left."""
        for other in self._exclusive:
            if other.first < end and first < other.end:
                return other
        return None

    def enter(self, entry: BlockRange, first: int, end: int, *, is_exclusive: bool) -> None:
        """Enters a range that nothing excludes. An exclusive one must then wait until nothing is `overlapping` it."""
        assert self.excluding(first, end) is None, "GFS-143"
        entry.first, entry.end = first, end
        self._ranges[entry] = None
        if is_exclusive:
            self._exclusive.append(entry)

    def overlapping(self, first: int, end: int, own: BlockRange) -> BlockRange | None:
        """Returns another range than `own` that has one of these blocks. The direct threads lose these blocks, because
        the caller wants them alone."""
        if self.table is not None:
            self.table.revoke(self, first, end)
        for other in self._ranges:
            if other.first < end and first < other.end and other is not own:
                return other
        return None

    def leave(self, entry: BlockRange) -> None:
        """Removes a range, if it is in the table."""
        self._ranges.pop(entry, None)
        if self._exclusive and entry in self._exclusive:
            self._exclusive.remove(entry)
            entry.place = 0
        if entry.waiters:
            _complete(entry.waiters)

    def shifts(self, first: int, end: int) -> list[int]:
        """Returns the `shift` of each copy that is under way among these blocks."""
        return [each.shift for each in self._exclusive if each.place and first <= each.first < end]

    def copies_into(self, first: int, end: int) -> bool:
        """Returns whether a copy has put blocks aside among the blocks [first, end) of the device."""
        return any(first <= each.place < end for each in self._exclusive)

    def pages_read(self, offset: int, end: int) -> None:
        if self.is_active:
            self.pages = self.pages or ReadPages()
            self.pages.add(offset, end)
            if self.table is not None:
                self.table.revoke(self, (offset - offset % PART) // BLOCK, (end + -end % PART) // BLOCK)

    def stop_writes(self) -> None:
        """Sends the next write to the filesystem. The earlier ones have their times afterwards."""
        self.is_writable = self.needs_times = False
        if self.table is not None:
            self.table.update(self)
            self.table.note_writes()

    def require_commit(self) -> None:
        """Notes that an fdatasync needs more than a flush from now on."""
        self.flush_suffices = False
        if self.table is not None:
            self.table.update(self)

    def refuse(self) -> None:
        """Lets no further transfer begin. `Grants.withdraw` waits for those under way."""
        if self.table is not None:
            self.table.remove(self)
        self.is_active = self.is_writable = self.needs_times = False

    def begin(self, size: int) -> None:
        assert self.is_active, "GFS-38"
        self.weight += max(size, WEIGHT_MIN)

    def adopt(self, entry: BlockRange, offset: int, size: int) -> None:
        """Enters a transfer that the direct threads have begun. An exclusive range may be waiting for it already."""
        entry.first, entry.end = offset // BLOCK, (offset + size + BLOCK - 1) // BLOCK
        self._ranges[entry] = None
        self.begin(size)

    def end(self, size: int) -> None:
        """Ends a transfer. The device has answered it, or it is an abandoned read, so it cannot take effect later."""
        self.weight -= max(size, WEIGHT_MIN)
        if self.drained and not self.weight:
            _complete(self.drained)


def _complete(waiters: list[Any]) -> None:
    while waiters:
        waiter = waiters.pop(0)
        if not waiter.done():
            waiter.set_result(None)


@final
class Grants:
    """The grants of a mount. `by_file` also has those that are being drained, and `by_handle` only the active ones."""

    def __init__(self, world: World, device: Device) -> None:
        self.by_file: Final[dict[int, Grant]] = {}
        self.by_handle: Final[dict[int, Grant]] = {}
        self.is_closed = False  # The mount ends, so no grant may be made.
        self.admits_writes = True  # If this is False, the direct loop passes every write to the filesystem.
        self.withdrawals = 0
        self.table: GrantTable | None = None
        self.set_times: Callable[[int], bool] = lambda _number: False  # It returns False if it would have to wait.
        self.abandon_reads: Callable[[Grant], None] = lambda _grant: None  # The direct loop ends its reads that hang.
        self.owned_until: Callable[[], Instant] = lambda: FOREVER  # The owner record allows writes until then.
        self._world: Final = world
        self.is_written = False  # A write under a grant may be under way, or may begin without `note_write`.
        self._device: Final = device
        self._covering_flush = 0  # This flush of the device, or a later one, covers the writes that have ended.

    @property
    def unflushed(self) -> bool:
        """Returns whether a write under a grant may lack a flush. The device does not see those of the direct loop."""
        if self.table is not None:
            self.table.note_writes()
        return self.is_written or self._device.flushed < self._covering_flush

    def grant(self, number: int, extents: ExtentTree, size: int, handle: int) -> Grant:
        """Returns the grant of a file, which the open file `handle` may use from now on. The caller holds the glock."""
        grant = self.by_file.get(number)
        if grant is None:
            grant = self.by_file[number] = Grant(number, extents, size)
        assert grant.is_active, "GFS-38"
        assert grant.extents is extents, "GFS-38"
        grant.size = size
        if handle not in self.by_handle:
            self.by_handle[handle] = grant
            grant.handles.append(handle)
        return grant

    def allow_writes(self, grant: Grant) -> None:
        """Lets writes begin until `Grant.stop_writes`. The caller has just set the times of the file."""
        grant.is_writable, grant.was_writable, grant.needs_times = self.admits_writes, True, False
        if grant.table is not None:
            grant.table.update(grant)
        if not self.is_written:
            self._begin_period()

    def note_write(self, grant: Grant) -> None:
        """Sets the times of a file for the first write since they became due."""
        grant.needs_times = False
        if not self.set_times(grant.number):
            grant.stop_writes()
        if not self.is_written:
            self._begin_period()

    def _begin_period(self) -> None:
        self.is_written = True
        self._world.call_at(self._world.now() + TIMES_NS, self._age_times)

    def _age_times(self) -> None:
        self.is_written = False
        for grant in self.by_file.values():
            grant.needs_times = grant.is_writable
            if grant.was_writable and ((grant.table is not None and grant.table.update(grant)) or grant.weight):
                self.is_written = True
        self._covering_flush = self._device.flushes + 1
        if self.is_written:
            self._begin_period()

    async def withdraw(self, number: int) -> None:
        """Ends the grant of a file, and waits for its transfers. They wait only for the disk and the lease."""
        grant = self.by_file.get(number)
        if grant is None:
            return
        self._deactivate(grant)
        if grant.weight:
            waiter = self._world.future()
            grant.drained.append(waiter)
            await waiter
        if self.by_file.get(number) is grant:
            del self.by_file[number]

    async def withdraw_copying(self, first: int, end: int) -> None:
        """Withdraws the grants that copy into the blocks [first, end) of the device, before their group is given up."""
        for grant in [grant for grant in self.by_file.values() if grant.copies_into(first, end)]:
            if self.by_file.get(grant.number) is grant:
                await self.withdraw(grant.number)

    async def withdraw_all(self) -> None:
        for grant in self.by_file.values():
            self._deactivate(grant)
        for number in list(self.by_file):
            await self.withdraw(number)

    def close(self) -> None:
        """Lets no further transfer begin."""
        self.is_closed = True
        for grant in self.by_file.values():
            self._deactivate(grant)

    def _deactivate(self, grant: Grant) -> None:
        self.withdrawals += grant.is_active
        grant.refuse()
        while grant.handles:
            del self.by_handle[grant.handles.pop()]
