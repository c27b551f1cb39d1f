"""Grants: the right to read and write the blocks of a file on the device, without its glock and past the data cache.

A grant is made while the glock is held, and outlives that hold. Its map is the file's extent tree, of which it covers
the extents that are in memory. It is withdrawn, and its transfers are drained, before anything happens that
would make a transfer wrong (docs/internals/design/direct.md).

  GFS-38  No transfer of a grant is under way when a glock is lowered, or when a block of its file is freed or changed
          through the cache.
  GFS-39  While a grant may be written to, the data cache has no block of its file.
"""

from typing import Any, Final, final

from corral.base.time import SECOND
from corral.base.world import World
from corral.gfs.disk.device import Device
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.format import BLOCK

TIMES_NS: Final = SECOND  # Writes under a grant leave the times of the file unchanged for at most this long.
WEIGHT_MIN: Final = 64 << 10  # A smaller transfer counts as so many bytes, because it takes the disk as long.
WEIGHT_MAX: Final = 8 << 20  # The transfers of one file that `admit` lets begin have at most this weight together.


@final
class Grant:
    """The grant of the file `number`, for its first `blocks` blocks."""

    __slots__ = (
        "blocks",
        "drained",
        "extents",
        "handles",
        "is_active",
        "is_writable",
        "number",
        "was_writable",
        "weight",
    )

    def __init__(self, number: int, extents: ExtentTree, blocks: int) -> None:
        self.number: Final = number
        self.extents: Final = extents
        self.blocks = blocks
        self.is_active = True  # This is False from the beginning of the withdrawal.
        self.is_writable = False  # A write may begin without a new modification time.
        self.was_writable = False
        self.weight = 0  # This is the sum over the transfers under way.
        self.handles: Final[list[int]] = []
        self.drained: Final[list[Any]] = []  # Each future completes when the last transfer has ended.

    def admit(self, offset: int, size: int, write: bool, written: bool = True) -> int:
        """Begins a transfer if the grant covers it in one piece, and returns its offset on the device. Otherwise it
        returns 0, and the request must go to the filesystem. Without `written`, it covers only unwritten blocks, and
        the caller must have them marked before it replies. It covers no write to a shared block."""
        if (offset | size) % BLOCK or not size or self.weight >= WEIGHT_MAX:
            return 0
        if not (self.is_writable if write else self.is_active):
            return 0
        block, count = offset // BLOCK, size // BLOCK
        if block + count > self.blocks:
            return 0
        physical = self.extents.place(block, count, written, write)
        if physical:
            self.begin(size)
        return physical * BLOCK

    def refuse(self) -> None:
        """Lets no further transfer begin. `Grants.withdraw` waits for those under way."""
        self.is_active = self.is_writable = False

    def begin(self, size: int) -> None:
        assert self.is_active, "GFS-38"
        self.weight += max(size, WEIGHT_MIN)

    def end(self, size: int) -> None:
        """Ends a transfer. The device has answered it, so it cannot take effect later."""
        self.weight -= max(size, WEIGHT_MIN)
        while self.drained and not self.weight:
            waiter = self.drained.pop(0)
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
        self._world: Final = world
        self.is_written = False  # A write may begin under a grant, or may be under way.
        self._device: Final = device
        self._covering_flush = 0  # This flush of the device, or a later one, covers the writes that have ended.

    @property
    def unflushed(self) -> bool:
        """Returns whether a write under a grant may lack a flush. The device does not see those of the direct loop."""
        return self.is_written or self._device.flushed < self._covering_flush

    def grant(self, number: int, extents: ExtentTree, blocks: int, handle: int) -> Grant:
        """Returns the grant of a file, which the open file `handle` may use from now on. The caller holds the glock."""
        grant = self.by_file.get(number)
        if grant is None:
            grant = self.by_file[number] = Grant(number, extents, blocks)
        assert grant.is_active, "GFS-38"
        assert grant.extents is extents, "GFS-38"
        grant.blocks = blocks
        if handle not in self.by_handle:
            self.by_handle[handle] = grant
            grant.handles.append(handle)
        return grant

    def allow_writes(self, grant: Grant) -> None:
        """Lets writes begin until the times of the file are due again. The caller has just set these times."""
        grant.is_writable, grant.was_writable = self.admits_writes, True
        if not self.is_written:
            self.is_written = True
            self._world.call_at(self._world.now() + TIMES_NS, self._age_times)

    def _age_times(self) -> None:
        self.is_written = False
        for grant in self.by_file.values():
            grant.is_writable = False
            if grant.was_writable and grant.weight:
                self.is_written = True
        self._covering_flush = self._device.flushes + 1
        if self.is_written:
            self._world.call_at(self._world.now() + TIMES_NS, self._age_times)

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
