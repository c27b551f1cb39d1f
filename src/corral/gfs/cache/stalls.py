"""Lets a mount whose disk hangs give up the glocks under which it only reads (docs/internals/design/gfs.md).

The reading work is cancelled, so it drops all its glocks in the usual way, and nothing awaits its reads any more. It
begins again when the disk has answered a read that needs no lock.

    requests of the kernel          the server cancels and repeats them (api/stalls.py)
    a dinode or a group in SH       the hold itself is an `attempt`, whatever its caller does afterwards
    work of the mount itself        `repeat`, or one `attempt` for a prefetch
    reads of the direct loop        `Grants.abandon_reads`

A read-ahead holds no glock (GFS-171).

Invariants:
  GFS-210  The result of a read that ends after its glock was given up reaches no cache, no kernel and no program.
  GFS-211  A mount whose disk hangs delays another node for at most two seconds with a glock under which it only reads.
"""

from collections.abc import Callable, Container, Coroutine
from errno import EIO
from typing import Any, Final, final

from corral.api.stalls import HUNG_NS, LOOK_NS, Patience
from corral.base.coroutines import Interrupted, Interruptible
from corral.gfs.cache.grants import Grants
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.caches import KernelCaches
from corral.gfs.cache.kernel.sweep import pages_of
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import OWNER_AT
from corral.gfs.locking.glock import EX, INODE, INVALIDATING
from corral.gfs.locking.glocks import Glocks


@final
class Stalls:
    """Looks at the glocks that other nodes have requested, for as long as there are any."""

    def __init__(self, device: Device, locks: Glocks, grants: Grants, kernel: KernelCaches) -> None:
        self._world: Final = device.world
        self._device: Final = device
        self._locks: Final = locks
        self._grants: Final = grants
        self._kernel: Final = kernel
        self._report: Callable[[Container[int]], None] = lambda _files: None
        self._attempts: Final[dict[Interruptible[Any], Patience]] = {}
        self._waiters: dict[Any, None] | None = None  # This is set during a probe. Each future gets its errno, or 0.
        locks.first_wanted = self._look_soon

    def report_to(self, report: Callable[[Container[int]], None]) -> None:
        """Implements `Stalling.report_stalls`."""
        self._report = report

    # --- finding a stall ---------------------------------------------------------------------------------------------

    @property
    def is_hanging(self) -> bool:
        """The device does not count a cancelled read any more, so a probe under way counts too."""
        return self._waiters is not None or self._device.longest_wait() >= HUNG_NS

    def doubts_disk(self, inode: Inode) -> bool:
        """Returns whether a change must `wait_for_disk` before it requests a glock, with which it would otherwise hang.
        A file that nothing uses here was probably removed by another node, which needs its resource group. No program
        waits for such a change, so it needs a recent answer of the disk."""
        if self._locks.table.local:
            return False
        if not inode.view.lookups and self._world.now() - self._device.ended_at > HUNG_NS:
            return True
        return self._waiters is not None or (bool(self._device.under_way) and self.is_hanging)

    def _look_soon(self) -> None:
        self._world.call_at(self._world.now() + LOOK_NS, self._look)

    def _look(self) -> None:
        locks = self._locks
        locks.wanted = {glock: None for glock in locks.wanted if glock.demote != EX and not locks.stopped}
        if not locks.wanted:
            return
        self._look_soon()
        stalled = [glock for glock in locks.wanted if glock.holders or glock.phase == INVALIDATING]
        files = [glock.number for glock in stalled if glock.kind == INODE]
        for grant in map(self._grants.by_file.get, files):
            if grant is not None and not grant.is_active:
                self._grants.abandon_reads(grant)
        if stalled and self.is_hanging:
            self._report({*map(self._kernel.ino_of, files)})
            for attempt, patience in self._attempts.items():
                if patience.runs_out():
                    attempt.interrupt()

    # --- giving way --------------------------------------------------------------------------------------------------

    async def attempt(self, work: Coroutine[Any, Any, None], patience: Patience) -> bool:
        """Awaits work that changes nothing, and that drops its glocks if it is cancelled. Returns False if that has
        happened for another node, and the disk has answered since."""
        attempt = Interruptible(work)
        self._attempts[attempt] = patience
        try:
            await attempt
        except Interrupted:
            pass
        else:
            return True
        finally:
            del self._attempts[attempt]
        await self.wait_for_disk()
        return False

    async def repeat[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Makes an `attempt` at such work until one ends, and returns its result."""
        results: list[T] = []
        patience = Patience()

        async def once() -> None:
            results.append(await work())

        while not results:
            await self.attempt(once(), patience)
        return results[0]

    async def wait_for_disk(self, ino: int = 0, offset: int = 0, size: int = 0) -> None:
        """Implements `Stalling.wait_for_disk`. All callers share one read."""
        if (waiters := self._waiters) is None:
            waiters = self._waiters = {}
            self._world.spawn(self._probe(waiters), "gfs: wait for the disk")
        waiter, pages = self._world.future(), pages_of(offset, size)
        waiters[waiter] = None
        if size:
            self._kernel.empty_pages.add(ino, pages)
        try:
            error = await waiter
        finally:
            del waiters[waiter]
            if size:
                self._kernel.empty_pages.remove(ino, pages)
        if error:
            raise OSError(error, "the disk does not answer")

    async def _probe(self, waiters: dict[Any, None]) -> None:
        error = 0
        try:
            await self._device.read_readable(OWNER_AT)
        except OSError as failure:
            error = failure.errno or EIO
        self._waiters = None
        for waiter in list(waiters):
            if not waiter.done():
                waiter.set_result(error)
