"""The kernel's caches of the files of a mount, and the notifications that invalidate them.

The kernel ignores a reply if it has learned anything else of the inode since it sent the request. The caller then goes
on with the size that the kernel had before. If that size is too large, the caller reads zeros. If it is too small, the
caller misses what another node has written, and a write behind that size replaces the cached bytes in between by zeros.
A notification can raise the size; only a reply lowers it. Therefore
    the kernel's size is raised before GETATTR or SETATTR reports a file that has grown on another node, and after READ
    after a file has shrunk on another node, nothing is cached that would have to be invalidated
    before a process gets a lock on a file, all earlier replies are made void, and a wrong size is corrected
        (ops/kernel/lockedreads.py)
The size in a reply to SETATTR always counts. So the glock is kept until the kernel has applied it.

`KernelView` has the state of each file. This file reports its notifications there.
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from corral.api.gfs import INO_MASK, ROOT, Callers, Notifier
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import World
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.emptypages import EmptyPages
from corral.gfs.cache.kernel.filled import FilledPages
from corral.gfs.cache.kernel.keptnames import LATE, KeptNames
from corral.gfs.cache.kernel.sweep import Sweep
from corral.gfs.cache.kernel.view import Place
from corral.gfs.cache.kernel.waits import KernelWaits
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EX, INVALIDATING
from corral.gfs.locking.glocks import Glocks

UNWANTED_MAX: Final = 512  # inodes that the kernel is asked to forget at once
REPLY_PAUSE: Final = MILLISECOND  # before the second invalidation of an inode that a reply has just named
RECEIVED_MAX: Final = 8  # waits for the queued requests of the kernel before a file is given up
NOTIFYING_MAX: Final = 16384  # Writes are refused while this many notifications are under way.
PASSES_MAX: Final = 2  # invalidations of a whole file, after which sweeps follow
SWEPT_SIZE: Final = 1 << 20  # A larger busy file is swept at once, because programs can prolong a single pass.
FOREVER_VALID: Final = 3600 * SECOND  # how long the kernel may use what a cached glock protects


@final
class KernelCaches:
    """The kernel's caches of one mount. If `notifier` is None, the kernel cannot be notified, and may cache attributes
    only if no other node can mount this filesystem. `root`: the block of the root directory, which the kernel knows by
    another number. Replies are held back unless `may_reply`."""

    def __init__(
        self, world: World, locks: Glocks, notifier: Notifier | None, root: int, may_reply: Callable[[], bool]
    ) -> None:
        self.notifier = notifier
        self.names: Final = KeptNames(world, self._runnable)
        self.sweeps: Final[dict[int, Sweep]] = {}  # under way, by the number of the inode
        self.empty_pages: Final = EmptyPages()
        self.waits: Final = KernelWaits(world, locks)
        self._world: Final = world
        self._locks: Final = locks
        self._root: Final = root
        self._may_reply: Final = may_reply
        self._renamed: Final[dict[int, int]] = {}  # These inode numbers have another node id.
        self._waiting: dict[int, list[Any]] = {}  # by inode: futures that complete when a notification of it ends
        self._notifying = 0
        self._unwanted: list[int] = []  # inodes that the kernel is to be asked to forget
        self._leaving: dict[int, Any] = {}  # These files are about to be given up. The values are futures.
        self._forgets = True  # whether this kernel forgets inodes when it is asked to

    @property
    def is_crowded(self) -> bool:
        """Returns whether too many notifications are under way. A write can cause a notification for which it must not
        wait, so a program could otherwise queue any number of them."""
        return self._notifying >= NOTIFYING_MAX

    @property
    def callers(self) -> Callers | None:
        """The notifier, if it can examine the threads behind requests."""
        notifier: object = self.notifier
        return notifier if isinstance(notifier, Callers) else None

    # --- node ids ----------------------------------------------------------------------------------------------------

    def number_of(self, ino: int) -> int:
        """Returns the inode number of a node id, or 0 if that id is retired."""
        if ino == ROOT:
            return self._root
        if not self._renamed:
            return ino
        number = ino & INO_MASK
        return number if self._renamed.get(number, number) == ino else 0

    def ino_of(self, number: int) -> int:
        if number == self._root:
            return ROOT
        return self._renamed.get(number, number) if self._renamed else number

    def retire(self, ino: int) -> None:
        """Makes a node id and all earlier ones of its inode number name no file any more (FUSE-14)."""
        number = ino & INO_MASK
        self._renamed[number] = max(self._renamed.get(number, 0), ino + INO_MASK + 1)

    def retired_ids(self) -> list[int]:
        """Returns the last retired id of each inode number."""
        return [ino - INO_MASK - 1 for ino in self._renamed.values()]

    def inherit_ids(self, known: Iterable[int], retired: Iterable[int]) -> None:
        """Takes over the ids of an earlier process. Only the highest id of an inode number can name a file."""
        for ino in [*retired, *(each - INO_MASK - 1 for each in known if each > INO_MASK)]:
            self.retire(ino)

    # --- attributes --------------------------------------------------------------------------------------------------

    def attributes_valid(self, inode: Inode) -> int:
        """Returns how long the kernel may use the attributes in a reply that is made now, under the inode's glock. If
        it may, they are invalidated before the glock is given up. The kernel must ask each time after the file has
        shrunk on another node, and while a file that is open for writing here is not held in EX: see `notify`. It must
        also ask before it uses a directory of which it may keep a wrong name."""
        view, glock, local = inode.view, inode.glock, self._locks.table.local
        if glock.phase == INVALIDATING or view.hides_size:
            cached = False  # otherwise they would have to be invalidated again
        elif view.acl_glimpsed:
            cached = False  # The kernel then drops its ACL before each check of permissions (GFS-59).
        elif inode.directory is not None:
            cached = not self.names.in_doubt(inode.directory)
        else:
            cached = local or not (view.stays_too_large(inode.size) or (inode.write_opens > 0 and glock.state != EX))
        view.attributes_sent(cached=cached)
        return FOREVER_VALID if cached and (local or self.notifier is not None) else 0

    def size_too_small(self, inode: Inode) -> bool:
        """Returns whether the kernel's size may be too small, because the file has grown on another node since that
        size was last known. While the kernel learns the size, it can be read; a notification could wait for the same
        page."""
        if not inode.view.too_small(inode.size) or not inode.is_regular or self.notifier is None:
            return False
        known = self.notifier.size_learned(self.ino_of(inode.number))
        return known is None or known < inode.view.shown(inode.size)

    def raises_before_setattr(self, inode: Inode) -> bool:
        """Returns whether the kernel must learn the size before a reply to SETATTR, which would otherwise zero cached
        bytes."""
        return inode.view.too_small_to_set(inode.size) and inode.is_regular and self.notifier is not None

    def raise_size(self, inode: Inode, after: Any = None) -> Any:
        """Raises the kernel's size of a file. The caller holds the glock, as for `notify`. Returns a future that
        completes when the kernel knows the size. If the future `after` is given, the kernel must not learn the size
        before it is done."""
        view = inode.view
        if after is None:
            view.raise_begun()
        return self.notify(inode, self._raise_size(inode, view.shown(inode.size), view.epoch, view.truncations, after))

    async def _raise_size(self, inode: Inode, size: int, epoch: int, truncations: int, after: Any) -> None:
        assert self.notifier is not None
        assert size > 0, "a STORE of the last byte raises the size"
        view = inode.view
        if after is not None:
            while not after.done():  # not awaited itself, because its request may be cancelled
                await self._next_end(inode)
            if view.truncations != truncations:
                return  # a truncation does not wait for a notification that waits for dirty pages
            view.raise_begun()
        try:
            if view.raise_needs_voiding(size):
                await self.void_replies(inode)
            await self.notifier.raise_size(self.ino_of(inode.number), size)
            view.size_raised(epoch, size)
        finally:
            view.raise_ended()

    def learn_size(self, inode: Inode, path: bytes) -> Coroutine[Any, Any, None]:
        """Makes the kernel learn a size that is smaller than the one it knows. The caller calls this while it holds the
        glock, and awaits the result without the glock. Raises OSError if the file cannot be reached."""
        return self._learn_size(inode, path, inode.size, inode.view.epoch)

    async def _learn_size(self, inode: Inode, path: bytes, size: int, epoch: int) -> None:
        assert self.notifier is not None
        await self.notifier.learn_size(self.ino_of(inode.number), inode.formal, path)
        inode.view.size_learned(epoch, size)

    # --- invalidation ------------------------------------------------------------------------------------------------

    async def invalidate(self, inode: Inode) -> None:
        """Invalidates the kernel's caches of a file before its glock is given up. On return, the kernel caches nothing
        that it received under this glock, and has applied all replies to SETATTR. A read that is served during one pass
        can bring an old page back, so another pass follows, and then a sweep. `void_last_replies` must follow."""
        notifier, glock, view = self.notifier, inode.glock, inode.view
        if notifier is not None:
            await notifier.setattr_applied(self.ino_of(inode.number))
        passes = missed = 0
        may_come_late = inode.filled is not None
        while True:
            known = True
            if notifier is not None and view.caches and inode.in_use():
                view.invalidation_begun()
                passes += 1
                is_busy = view.was_used and glock.reused and inode.size > SWEPT_SIZE
                if passes > PASSES_MAX or is_busy or self.writes_late(inode):
                    known, may_come_late = await self._sweep(inode, notifier)
                else:
                    known = await self.empty_pages.drop_others(notifier, self.ino_of(inode.number))
            await self._locks.wait_drained(glock)
            if view.notifying:
                await self._notified(inode)
            elif not known and view.lookups > view.surplus:
                view.invalidation_missed()
                pause = REPLY_PAUSE + missed // 16
                await self._world.sleep_until(self._world.now() + pause)
                missed = min(missed + pause, LATE) if self._may_reply() else 0
                if missed == LATE:
                    view.stays_unknown()
            elif notifier is None:
                return
            elif not view.caches or not inode.in_use():
                served = glock.io_served
                await notifier.setattr_applied(self.ino_of(inode.number))  # of truncations served in the meantime
                if glock.io_served == served and not view.notifying:
                    inode.filled = FilledPages() if may_come_late and self.writes_late(inode) else None
                    return

    async def void_last_replies(self, inode: Inode) -> None:
        """Makes the replies void that no invalidation has followed, before a glock is given up (GFS-51). No request is
        served any more, so there can be no new reply. This notification waits for no page."""
        if inode.view.replied and inode.in_use():
            await self.void_replies(inode)

    def writes_late(self, inode: Inode) -> bool:
        """Returns whether the kernel may write pages of this file back after an invalidation has ended."""
        return inode.may_be_mapped() and self.notifier is not None and not self.notifier.waits_for_writes

    async def _take_write_backs(self, inode: Inode, notifier: Notifier) -> bool:
        """Serves the copies of pages that the kernel had made before the invalidation, and returns whether the kernel
        has confirmed that none is left. The sweep still holds back the requests that would fill pages, so there are no
        new copies. A reply can release a second copy of its page. The kernel is asked last, because that question can
        leave a thread behind if it finds a copy."""
        glock, ino = inode.glock, self.ino_of(inode.number)
        for _ in range(RECEIVED_MAX):
            await self._locks.wait_drained(glock)
            served = glock.io_served
            await notifier.requests_received(ino)
            if glock.io_served == served:
                break
        return await self.waits.copies(notifier, ino)

    async def _sweep(self, inode: Inode, notifier: Notifier) -> tuple[bool, bool]:
        """Returns whether the kernel had the inode, and whether it may still write back a copy of a page."""
        drop = partial(self.empty_pages.drop_others, notifier, self.ino_of(inode.number))
        sweep = self.sweeps[inode.number] = Sweep(self._world, drop)
        inode.view.sweep_begun()
        try:
            known = await sweep.run(inode.size)
            return known, self.writes_late(inode) and not await self._take_write_backs(inode, notifier)
        finally:
            sweep.end()
            inode.view.sweep_ended()
            del self.sweeps[inode.number]

    async def take_mapped(self, inode: Inode, offset: int, length: int = 0) -> None:
        """Fetches changed pages from the kernel before a direct read or a search for holes. A program may have written
        through a mapping, and only the kernel has these pages. An invalidation writes them back. `length` 0: up to the
        end of the file."""
        if inode.view.caches and inode.glock.state == EX and self.notifier is not None:
            first = max(0, offset) // BLOCK * BLOCK
            length = length and offset + length - first
            await self.notify(inode, self.notifier.invalidate_inode(self.ino_of(inode.number), first, length))

    async def void_replies(self, inode: Inode, *, pages: bool = False) -> None:
        """Makes the kernel ignore the attributes in all earlier replies. `pages`: also drops the cached pages, and
        waits for them."""
        if self.notifier is None:
            return
        view, ino = inode.view, self.ino_of(inode.number)
        epoch = view.epoch
        view.voiding_begun()
        await (self.notifier.void_answers(ino) if pages else self.notifier.invalidate_inode(ino, -1))
        view.replies_voided(epoch)

    def notify(self, inode: Inode, notification: Coroutine[Any, Any, Any]) -> Any:
        """Sends a notification that is right only while this node keeps the glock, so a demotion waits for its end. If
        the file is open for writing here, the glock must be held in EX: the notification may wait for a page, and a
        write of that page waits for EX. Returns a future that completes at the end of the notification. It has a task
        of its own, because the kernel carries it out even if the waiting request is cancelled."""
        ended = self._world.future()
        inode.view.notification_begun()
        self._notifying += 1
        self._world.spawn(self._notify(inode, notification, ended), "gfs: notify the kernel")
        return ended

    async def _notify(self, inode: Inode, notification: Coroutine[Any, Any, Any], ended: Any) -> None:
        try:
            with suppress(OSError):
                await notification
        finally:
            inode.view.notification_ended()
            self._notifying -= 1
            for waiting in (ended, *self._waiting.pop(inode.number, ())):
                if not waiting.done():
                    waiting.set_result(None)

    async def _notified(self, inode: Inode) -> None:
        """Waits for the notifications under way."""
        while inode.view.notifying:
            await self._next_end(inode)

    async def size_raised(self, inode: Inode) -> None:
        """Waits until no size is on its way to the kernel. The caller does not hold the glock, because the notification
        waits for the last page, and reads of this page wait for the glock."""
        while inode.view.raising:
            await self._next_end(inode)

    def _next_end(self, inode: Inode) -> Any:
        """A future that completes at the end of a notification."""
        ended = self._world.future()
        self._waiting.setdefault(inode.number, []).append(ended)
        return ended

    # --- forgetting --------------------------------------------------------------------------------------------------

    def forget_later(self, number: int) -> None:
        """Asks the kernel to forget an inode that it does not use, together with others."""
        if self.notifier is None or not self._forgets or number == self._root:
            return
        self._unwanted.append(number)
        if len(self._unwanted) >= UNWANTED_MAX:
            unwanted, self._unwanted = self._unwanted, []
            self._world.spawn(self.forget_unused(unwanted), "gfs: ask the kernel to forget files")

    async def forget_leaving(self, inode: Inode) -> None:
        """Asks the kernel to forget a closed file, together with the others that are given up in this turn. A
        forgotten file needs no invalidation and no iopen glock, so the node that removes it can free it at once."""
        if self.notifier is None or not self._forgets or inode.opens or not inode.view.lookups or inode.is_directory:
            return
        if not self._leaving:
            self._world.spawn(self._forget_leaving(), "gfs: ask the kernel to forget files")
        asked = self._leaving[inode.number] = self._world.future()
        await asked

    async def _forget_leaving(self) -> None:
        leaving, self._leaving = self._leaving, {}
        await self.forget_unused(list(leaving))
        for asked in leaving.values():
            if not asked.done():
                asked.set_result(None)

    async def forget_unused(self, numbers: list[int]) -> None:
        """Asks the kernel to forget each of these inodes unless it uses it. Before Linux 6.18 this does nothing."""
        for first in range(0, len(numbers), UNWANTED_MAX):
            if self.notifier is not None and self._forgets:
                with suppress(OSError):
                    self._forgets = await self.notifier.forget_unused(numbers[first : first + UNWANTED_MAX])

    async def forget_name(self, place: Place) -> None:
        """Invalidates a cached name. Waits while a process holds the kernel's lock of the parent directory."""
        if self.notifier is not None:
            with suppress(OSError):
                await self.notifier.invalidate_entry(*place)

    async def show_removal(self, inode: Inode) -> None:
        """Makes the kernel open a removed file by its handle, and ask for its attributes (GFS-98)."""
        if self.notifier is not None:
            with suppress(OSError):
                await self.notifier.learn_size(self.ino_of(inode.number), inode.formal, b"")

    async def _runnable(self, threads: Sequence[int]) -> dict[int, int]:
        assert self.notifier is not None, "only then the kernel keeps names"
        return await self.notifier.runnable(threads)
