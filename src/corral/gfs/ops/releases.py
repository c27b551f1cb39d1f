"""Releases parked extents in the background, so that many of them share one hand-over of their family.

The mount that has a file releases its extents, a moment after it has parked one or has read a dinode with the flag
PARKS. So the list follows a guest to another host, and is found again after a crash. A write that lacks space on any
node begins the release at once (GFS-186).

Invariant GFS-193: a release keeps no write from its file while it waits for the family, unless it has missed the file
in MISSES turns of the family.
"""

from errno import ENOSPC
from typing import Any, Final, final

from corral.base.time import MILLISECOND, SECOND
from corral.base.world import Timer
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.extentnode import PARKED, TREE_END, Extent
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import PARKS
from corral.gfs.locking.glock import EX
from corral.gfs.ops.parking import PARKED_MAX
from corral.gfs.ops.sharing import Sharing

DELAY: Final = SECOND
FULL_DELAY: Final = 30 * SECOND  # The next pass comes so late if the counts have lacked a node.
HOLD_STEPS: Final = 32  # One hold of the file releases so many extents.
HOLDS: Final = 2 * PARKED_MAX // HOLD_STEPS  # One pass ends after so many holds, also if its guest goes on parking.
MISSES: Final = 3
PATIENCE: Final = 20 * MILLISECOND  # With the family held, a pass waits at most so long for its file.


@final
class Pass:
    """One release of a file's extents, which is a `task` from the end of its `timer` on."""

    def __init__(self, inode: Inode, timer: Timer) -> None:
        self.inode: Final = inode
        self.timer: Final = timer
        self.task: Any = None
        self.holds = 0

    @property
    def has_work(self) -> bool:
        return self.inode.loaded and bool(self.inode.flags & PARKS) and self.holds < HOLDS


@final
class Releases:
    """The passes of one mount, of which each file has at most one. Its callers hold no glock when they wait."""

    def __init__(self, sharing: Sharing) -> None:
        self._sharing: Final = sharing
        self._volume: Final = sharing.volume
        self._families: Final = sharing.families
        self._passes: Final[dict[Inode, Pass]] = {}
        self._due: Final[dict[Inode, None]] = {}  # These files have a pass, which does not wait for FULL_DELAY.
        self._volume.report_parked = self._plan
        self._volume.deletions.hurry_releases = self._hurry

    async def release_all(self) -> None:
        """Releases the parked extents of all files of this mount now. It does nothing during a freeze, and leaves the
        extents for whose counts a full disk has no node. A caller that is cancelled does not end the work."""
        await self._finish(list(self._passes.values()))

    async def release(self, inode: Inode) -> None:
        """Does the same for one file."""
        if inode in self._passes:
            await self._finish([self._passes[inode]])

    async def _finish(self, passes: list[Pass]) -> None:
        for each in passes:
            self._begin(each.inode)
        for each in passes:
            await self._end_of(each.task)

    async def _end_of(self, task: Any) -> None:
        if not task.done():
            ended = self._volume.world.future()
            task.add_done_callback(lambda _task: None if ended.done() else ended.set_result(None))
            await ended

    def _hurry(self) -> None:
        for inode in self._due:
            self._begin(inode)

    def _plan(self, inode: Inode, is_urgent: bool) -> None:
        self._plan_after(inode, DELAY)
        if is_urgent and inode in self._passes:
            self._begin(inode)

    def _plan_after(self, inode: Inode, delay_ns: int) -> None:
        volume = self._volume
        if inode not in self._passes and not volume.options.read_only and not volume.refuses():
            timer = volume.world.call_at(volume.world.now() + delay_ns, lambda: self._begin(inode))
            self._passes[inode] = Pass(inode, timer)
            if delay_ns == DELAY:
                self._due[inode] = None
                volume.deletions.note_releases(are_due=True)

    def _begin(self, inode: Inode) -> None:
        work = self._passes[inode]
        if work.task is None:
            work.timer.cancel()
            work.task = self._volume.world.spawn(self._run(work), "gfs: release parked extents")

    async def _run(self, work: Pass) -> None:
        volume, inode, misses, delay_ns = self._volume, work.inode, 0, DELAY
        try:
            while work.has_work and not volume.refuses() and volume.changes.enter_nowait():
                with volume.changes:
                    holds = work.holds
                    await self._release_in_order(work, waits=misses >= MISSES)
                    if work.has_work:
                        await self._release_in_turn(work)
                    misses = misses + 1 if work.holds == holds else 0
        except OSError as error:
            # After another error, the next parked extent or the next read of the dinode begins another pass.
            delay_ns = FULL_DELAY if error.errno == ENOSPC else 0
        finally:
            del self._passes[inode]
            self._due.pop(inode, None)
        if delay_ns and inode.loaded and inode.flags & PARKS:
            self._plan_after(inode, delay_ns)
        volume.deletions.note_releases(are_due=bool(self._due))

    async def _release_in_order(self, work: Pass, *, waits: bool) -> None:
        """Holds the file and loads its list. It goes on if the family is in memory, or if it `waits` for that."""
        volume, families, inode = self._volume, self._families, work.inode
        await volume.throttle()
        await volume.hold(inode, EX)
        try:
            last = await self._sharing.parking.last(inode)
            if last is not None and (waits or (families.is_here(inode) and _has_counts(families.cached(inode), last))):
                family = await families.hold(inode)
                try:
                    await self._release_some(family, work)
                finally:
                    families.drop(family)
        finally:
            volume.drop(inode, EX)

    async def _release_in_turn(self, work: Pass) -> None:
        """Waits for the family and reads its counts while the file is free (GFS-193). That reverses the order of the
        glocks, so the wait for the file has a limit."""
        volume, families, inode = self._volume, self._families, work.inode
        family = await families.hold_without_file(inode)
        if family is None:
            return
        try:
            has_counts = False
            while work.has_work:
                if not has_counts and inode.extents is not None and inode.extents.is_loaded(PARKED, TREE_END):
                    await families.load_around(family, inode.extents.parked())
                if not await volume.locks.hold_within(inode.glock, EX, PATIENCE):
                    return
                try:
                    volume.refuse()
                    has_counts = work.has_work and await self._release_some(family, work)
                finally:
                    volume.drop(inode, EX)
        finally:
            families.drop_without_file(family)

    async def _release_some(self, family: Family, work: Pass) -> bool:
        """Does the steps of one hold, of which only the first may read counts. Returns False if the next one would."""
        work.holds += 1
        for step in range(HOLD_STEPS):
            last = await self._sharing.parking.last(work.inode)
            if last is None:
                break
            if step and not _has_counts(family, last):
                return False
            await self._sharing.release_held(family, work.inode, last[0], last[0] + last[2])
        return True


def _has_counts(family: Family | None, extent: Extent) -> bool:
    _, first, count = extent
    return family is not None and all(family.counts.is_loaded(at, at + 1) for at in (first, first + count))
