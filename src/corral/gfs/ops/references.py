"""Frees an inode when it has no name and no node uses it.

The kernel does not report every use of a file: working directories, bind mounts, O_PATH, pipes and devices send no
OPEN, and a system call uses each file of its path between two requests. So a file is in use from the reply that names
it until the kernel has forgotten it, and ops/kernel/lingering.py makes the kernel forget a removed file that no process
uses.

To free an inode, a node holds its glock in EX and then requests its iopen glock in EX. A node that uses the file
prevents that: it has the inode's glock, or holds the iopen glock in SH (demotion.py). The request shows such a node
that the file was removed, and the last node that releases the iopen glock frees the file.

Invariant:
  GFS-27  No node frees an inode that a kernel knows. So a node id names one file for as long as the kernel has it.
"""

from collections import deque
from collections.abc import Coroutine
from contextlib import suppress
from errno import EAGAIN, ESTALE
from typing import Any, Final, final

from corral.base.coroutines import continued
from corral.base.time import SECOND
from corral.gfs.cache.closedtrees import ClosedTrees
from corral.gfs.cache.damage import Damaged
from corral.gfs.cache.errors import Reused
from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.locking.changes import OPEN
from corral.gfs.locking.glock import EX, IOPEN, SH, TRY, TRY_CALLBACK
from corral.gfs.ops.freeing import Freeing
from corral.gfs.ops.kernel.lingering import PAUSE_MIN, Lingering
from corral.gfs.ops.pacing import Deferred, Pacing
from corral.gfs.space.allocation import Allocation
from corral.gfs.space.xattrstore import free_xattrs
from corral.gfs.volume import Volume

FREEING_MAX: Final = 256  # inodes freed in the background at a time
STEPS: Final = 2  # The release of a small file counts as so many steps of a walk (GFS-53).
PAUSE_MAX: Final = 32 * SECOND  # the longest time between two looks at a removed file that another node uses


@final
class References:
    """Counts what refers to an inode, and frees it after the last reference."""

    def __init__(self, volume: Volume, allocation: Allocation, freeing: Freeing) -> None:
        self.volume: Final = volume
        self.allocation: Final = allocation
        self.freeing: Final = freeing
        self._pacing: Final = Pacing(allocation)
        self._trees: Final = ClosedTrees(volume.inodes, volume.grants, volume.locks)
        self.lingering: Final = Lingering(volume)
        self._due: Final[deque[tuple[int, int]]] = deque()  # inodes to be freed, with their formal numbers
        self._kept: Final[dict[int, int]] = {}  # These inodes wait for the end of a grace, with their formal numbers.
        self._watched: Final[set[int]] = set()  # formal numbers of removed files that other nodes use
        volume.locks.removed = self._removed_elsewhere

    async def close_one(self, inode: Inode) -> None:
        """Ends one open. The last close of a file without names frees it, unless the kernel still knows the file."""
        inode.opens -= 1
        if self._ends(inode):
            await self.reclaim(inode)
        elif not inode.opens and inode.nlink and inode.extents is not None and inode.extents.root.level:
            self._trees.closed(inode, inode.extents.count_nodes())

    def forget(self, ino: int, lookups: int) -> None:
        volume = self.volume
        inode = volume.inodes.drop_lookups(volume.kernel.number_of(ino), lookups)
        if inode is not None:
            self.dropped(inode)

    def dropped(self, inode: Inode) -> None:
        """A reference has ended. After the last one, a file without names is freed, in the background if that waits."""
        if not self._ends(inode):
            return
        volume = self.volume
        if not inode.never_shared or volume.freeing:
            self.reclaim_soon(inode.number, inode.formal)
            return
        reclaiming = self._reclaim_own(inode)  # It seldom waits, and a task would cost as much as the work.
        try:
            first = reclaiming.send(None)
        except StopIteration:
            return
        self._spawn(continued(reclaiming, first))

    async def _reclaim_own(self, inode: Inode) -> None:
        await self.volume.yielder.step(STEPS)  # The rest of a long batch of FORGET gets tasks.
        await self.reclaim_quietly(inode.number, inode.formal)

    def _ends(self, inode: Inode) -> bool:
        """Returns whether a file that is known to have no name has lost its last reference."""
        if inode.in_use():
            return False
        removed = self.lingering.discard(inode) or (inode.loaded and not inode.nlink)
        glock, inode.iopen = inode.iopen, None
        if glock is not None:
            self.volume.locks.drop(glock, SH)
        return removed

    def _removed_elsewhere(self, number: int) -> None:
        inode = self.volume.inodes.by_number.get(number)
        if inode is not None and inode.iopen is not None:
            self.lingering.add(inode, here=False)

    async def forget_lingering(self) -> None:
        """Forgets the removed files at an unmount, where the kernel drops its references without sending FORGET."""
        for inode in self.lingering.files():
            self.forget(inode.number, inode.view.lookups)
        while self.volume.freeing:
            await self.volume.wait_freed(SECOND)

    async def end(self, inode: Inode) -> None:
        """An inode has lost its last name. If other nodes may use it, it is freed in the background, so that the
        program that removed it does not wait for the lock manager. A failure is only counted, because the name is gone,
        and a rename must not be repeated."""
        volume = self.volume
        if inode.in_use():
            self.lingering.add(inode, here=True)
        elif inode.never_shared or volume.locks.table.local:
            await self.reclaim_quietly(inode.number, inode.formal)
        else:
            self.reclaim_soon(inode.number, inode.formal)
        if self._due:
            await volume.wait_freed(SECOND)  # a program removes files faster than they are freed

    def reclaim_soon(self, number: int, formal: int) -> None:
        """Calls `reclaim` in the background, in a task for which an unmount waits."""
        self._due.append((number, formal))
        self.begin_reclaims()

    def begin_reclaims(self) -> None:
        volume = self.volume
        if volume.changes.level != OPEN:
            return  # The thaw calls this again.
        if self._kept and not volume.graces.keeps_files:
            self._due.extend(self._kept.items())
            self._kept.clear()
        while self._due and len(volume.freeing) < FREEING_MAX and not volume.refuses():
            number, formal = self._due.popleft()
            self._spawn(self.reclaim_quietly(number, formal))

    def _spawn(self, reclaiming: Coroutine[Any, Any, None]) -> None:
        task = self.volume.world.spawn(reclaiming, "gfs: reclaim")
        self.volume.freeing[task] = None
        task.add_done_callback(self._reclaim_ended)

    def _reclaim_ended(self, task: Any) -> None:
        del self.volume.freeing[task]
        self.begin_reclaims()

    async def reclaim_quietly(self, number: int, formal: int) -> None:
        """Calls `reclaim`, and counts a failure. The next recovery finds the inode again."""
        counts = self.volume.counts
        try:
            await self.reclaim(self.volume.inodes.inode(number, formal))
        except OSError as error:
            self.volume.deletions.end(number, formal)
            if error.errno not in (ESTALE, EAGAIN):
                counts["reclaim_failed"] = counts.get("reclaim_failed", 0) + 1

    async def reclaim(self, inode: Inode) -> None:
        """Frees an inode if it has no names and no node uses it. Does nothing otherwise. A read-only mount leaves
        the inode to the next mount that looks for unlinked inodes (`scan_unlinked`). A freeze defers the work."""
        volume = self.volume
        if volume.refuses() or volume.options.read_only:
            volume.deletions.end(inode.number, inode.formal)
            return
        if not volume.changes.enter_nowait():
            self._due.append((inode.number, inode.formal))
            return
        is_deferred = False
        try:
            await self._reclaim(inode)
        except Deferred:
            is_deferred = True
            self.reclaim_soon(inode.number, inode.formal)
        except Damaged:
            volume.counts["reclaim_failed"] = volume.counts.get("reclaim_failed", 0) + 1  # A repair frees the rest.
        finally:
            if not is_deferred:
                volume.deletions.end(inode.number, inode.formal)
            volume.changes.leave()

    async def _reclaim(self, inode: Inode) -> None:
        volume = self.volume
        locks = volume.locks
        await volume.throttle()
        try:
            await volume.hold(inode, EX)
        except OSError as error:
            if error.errno != ESTALE:
                raise
            if volume.inodes.is_replaced(inode, inode.formal):
                raise Deferred from None
            # Another node has freed it. A scan may have meant the next file in this block, and got this object.
            if isinstance(error, Reused) and error.formal and await self._is_unlinked(inode.number):
                self.reclaim_soon(inode.number, error.formal)
            return
        try:
            if inode.nlink or volume.refuses():
                return
            if inode.in_use():
                self.lingering.add(inode, here=False)
                return
            if inode.never_shared:
                await self._free_inode(inode)
                return
            glock = locks.table.get(IOPEN, inode.number)
            if not await locks.hold(glock, EX, TRY | TRY_CALLBACK):
                if inode.formal not in self._watched:
                    volume.freed_elsewhere_by = volume.world.now() + 2 * PAUSE_MIN  # if only its kernel has the file
                    self._watch(inode.number, inode.formal, SECOND)
                return
            try:
                # A mount that restarts releases its iopen glocks only after this one has begun to keep its grace.
                if volume.graces.keeps_files:
                    self._kept[inode.number] = inode.formal
                else:
                    await self._free_inode(inode)
            finally:
                locks.drop(glock, EX)
                # The next file in this block may belong to another node. If the glock stayed here, that node could not
                # free its file by itself.
                locks.discard_idle(glock)
        finally:
            volume.drop(inode, EX)

    def _watch(self, number: int, formal: int, pause: int) -> None:
        """Schedules a look at a removed file that another node uses. That node frees the file afterwards, unless it is
        read-only, is being unmounted, or is just dropping the iopen glock. So this node looks at the file until it is
        free."""
        world = self.volume.world
        self._watched.add(formal)

        def look() -> None:
            if not self.volume.refuses():
                world.spawn(self._look(number, formal, pause), "gfs: reclaim")

        world.call_at(world.now() + pause, look)

    async def _look(self, number: int, formal: int, pause: int) -> None:
        """Looks at a removed file again, and frees it if it is unused. Only then is the inode's glock requested,
        because the other node would lose its caches."""
        locks = self.volume.locks
        self._watched.discard(formal)
        with suppress(OSError):
            if not await self._is_unlinked(number):
                return
            glock = locks.table.get(IOPEN, number)
            unused = await locks.hold(glock, EX, TRY)
            if unused:
                locks.drop(glock, EX)
            locks.discard_idle(glock)
            if unused:
                self.reclaim_soon(number, formal)
            elif formal not in self._watched:
                self._watch(number, formal, min(2 * pause, PAUSE_MAX))

    async def _is_unlinked(self, number: int) -> bool:
        """Returns whether the bitmap still shows an unlinked inode. Another node may have freed the file by now, and
        used its block for data."""
        rgrp = self.volume.rgrp_of(number)
        if not await self.allocation.hold_sound(rgrp, SH):
            return False
        unlinked = rgrp.state(number) == fmt.UNLINKED
        self.volume.locks.drop(rgrp.glock, SH)
        return unlinked

    async def _free_inode(self, inode: Inode) -> None:
        """Frees the content, in one or more steps, and then the dinode. The glock is held in EX."""
        volume, journal = self.volume, self.volume.journal
        if inode.data is not None:
            inode.data.cut(0)
            journal.when_durable(inode.data.drop_all)  # a commit may be writing it now
        inode.content_version += 1
        self._pacing.begin(inode)
        await self.freeing.free_blocks(inode, 0, self._pacing)
        if inode.xattr:
            await free_xattrs(self.allocation, inode)
        space = await self.allocation.space_of([inode.number], inode)
        try:
            rgrp = space.rgrp
            if rgrp.state(inode.number) != fmt.UNLINKED:
                raise volume.damage(BlockDamaged(inode.number, "is not UNLINKED in its bitmap"), "inode")
            number = inode.number
            rgrp.free_dinode(number)
            journal.free(number, inode)
            journal.end_dinode(number, everywhere=not volume.locks.table.local)
            self.volume.touch_group(rgrp)
            journal.when_durable(lambda: self.allocation.make_available(rgrp, number, 1))
            self.allocation.totals.count(1, 0)
            volume.counts["reclaimed"] += 1
            inode.loaded = False
        finally:
            space.done()

    async def scan_unlinked(self) -> int:
        """Frees the inodes without names that only failed nodes used, after a recovery. Returns how many inodes without
        names there were."""
        volume = self.volume
        found = 0
        for rgrp in volume.rgrps:
            await volume.yielder.step()
            if not await self.allocation.count(rgrp) or not rgrp.unlinked:
                continue
            if not await self.allocation.hold_sound(rgrp, SH):
                continue
            try:
                numbers = rgrp.unlinked_numbers()
            finally:
                volume.locks.drop(rgrp.glock, SH)
            found += len(numbers)
            for number in numbers:
                await self.reclaim_quietly(number, 0)
        return found
