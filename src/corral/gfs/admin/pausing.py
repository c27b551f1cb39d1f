"""Brings a mount to rest before its process ends for a restart.

Every file that the kernel knows is given up as if another node had requested it. So the rules of a hand-over make the
kernel write back its pages and drop its caches. A request that needs a file again then waits, and has changed nothing
that its repetition in the next process would change twice.

  GFS-56  When the pause has begun, the kernel caches nothing of the mount that another node could outdate.
"""

from contextlib import suppress
from typing import Final, final

from corral.base.time import MILLISECOND
from corral.gfs.admin.freezing import Freezing
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.restartstate import KernelState, KnownFile, OpenFile
from corral.gfs.locking.changes import DRAINING, OPEN
from corral.gfs.locking.glock import IDLE, SH, UN, Glock
from corral.gfs.ops.handles import Handles
from corral.gfs.space.totals import Totals
from corral.gfs.volume import Volume

POLL: Final = MILLISECOND
AT_ONCE: Final = 128  # So many files are given up at a time.
PASSES: Final = 3  # Programs take files back, so at most this many passes precede the pause.
FEW: Final = 1000  # So many files may be left for the pause.


@final
class Pausing:
    """The other mounts must keep a grace of this mount before any of these steps, and no freeze may be under way or
    begin. Each step may be cancelled, and raises OSError if the mount withdraws."""

    def __init__(self, volume: Volume, handles: Handles, freezing: Freezing, totals: Totals) -> None:
        self._volume: Final = volume
        self._handles: Final = handles
        self._freezing: Final = freezing
        self._totals: Final = totals

    @property
    def is_frozen(self) -> bool:
        return self._volume.changes.level != OPEN

    async def give_up_idle(self) -> None:
        """Gives up the files that no request uses, while programs go on. That shortens the pause."""
        volume = self._volume
        volume.is_leaving = True
        for _ in range(PASSES):
            inodes = [inode for inode in volume.inodes.by_number.values() if _is_spare(inode)]
            for first in range(0, len(inodes), AT_ONCE):
                await self._give_up([inode for inode in inodes[first : first + AT_ONCE] if _is_spare(inode)])
            if len(inodes) <= FEW:
                return

    async def pause(self) -> None:
        """Ends the changes under way, and gives up every file that the kernel knows."""
        volume, changes = self._volume, self._volume.changes
        changes.close(DRAINING)
        await changes.wait_idle()
        await volume.grants.withdraw_all()  # Writes under a grant do not pass the gate.
        if not volume.options.read_only:
            with await changes.enter(urgent=True), suppress(OSError):  # The changes then stay in this slot's own file.
                await self._totals.publish()
        await changes.wait_idle()
        volume.locks.table.grants_inodes = False
        while inodes := [inode for inode in volume.inodes.by_number.values() if _is_cached(inode)]:
            for first in range(0, len(inodes), AT_ONCE):
                await self._give_up(inodes[first : first + AT_ONCE])

    def call_off(self) -> None:
        """Undoes both steps, however far they have got. The files in use must then be shown again, as after a restart,
        before the grace ends."""
        volume = self._volume
        volume.is_leaving = False
        volume.locks.table.grant_inodes(volume.world.now())
        volume.locks.pump()
        self._freezing.reopen()

    def keeps_waiting(self, future: object) -> bool:
        """Returns whether a request that awaits this future waits for the next process."""
        if self._volume.changes.keeps_waiting(future):
            return True
        return any(holder.future is future for glock in self._volume.locks.table.withheld for holder in glock.queue)

    def kernel_state(self) -> KernelState:
        """Returns the references of the kernel. The server must have stopped serving."""
        kernel, handles = self._volume.kernel, self._handles
        files = list(self._volume.inodes.inherited.values())
        for number, inode in self._volume.inodes.by_number.items():
            view = inode.view
            if view.lookups and number != self._volume.root:
                parent, name = view.last_name or (0, b"")
                node = kernel.ino_of(number)
                files.append(KnownFile(node, inode.formal, view.lookups, view.size_min, view.size_max, parent, name))
        opened = [
            OpenFile(handle, kernel.ino_of(each.inode.number), each.flags, each.is_directory, each.mappable)
            for handle, each in handles.by_number.items()
            if not each.inode.freed
        ]
        return KernelState(files, opened, kernel.retired_ids(), handles.next_number)

    async def _give_up(self, inodes: list[Inode]) -> None:
        """Returns when the demotions have ended. A file whose mode is being changed is left for the next pass."""
        locks = self._volume.locks
        glocks: list[Glock] = []
        for inode in inodes:
            glock, iopen, inode.iopen = inode.glock, inode.iopen, None
            if iopen is not None:
                locks.drop(iopen, SH)
                locks.discard_idle(iopen)
            if glock.phase == IDLE and not glock.blocked and (glock.handle or glock.state != UN):
                locks.give_up(glock)
                glocks.append(glock)
        await self._sleep()
        while glocks := [glock for glock in glocks if glock.drop]:
            await self._sleep()

    async def _sleep(self) -> None:
        world = self._volume.world
        await world.sleep_until(world.now() + POLL)
        self._volume.refuse()


def _is_spare(inode: Inode) -> bool:
    """Returns whether the lock manager has a lock of this file that nothing uses now. A file under a grant is busy,
    and the pages that the pause writes back may need the escrow."""
    glock = inode.glock
    has_lock = bool(glock.handle) or inode.iopen is not None
    is_busy = inode.is_escrow or bool(inode.grant and inode.grant.is_active)
    return has_lock and glock.is_idle and glock.cached is inode and not is_busy


def _is_cached(inode: Inode) -> bool:
    return inode.in_use() and not inode.is_escrow and (inode.glock.state != UN or inode.glock.phase != IDLE)
