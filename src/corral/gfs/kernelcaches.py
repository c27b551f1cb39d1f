"""The kernel's caches of the files of a mount, and the notifications that invalidate them.

The kernel ignores a reply if it has learned anything else of the inode since it sent the request. The caller then goes
on with the size that the kernel had before. If that size is too large, the caller reads zeros. If it is too small, the
caller misses what another node has written, and a write behind that size replaces the cached bytes in between by zeros.
A notification can raise the size; only a reply lowers it. Therefore
    the kernel's size is raised before GETATTR or SETATTR reports a file that has grown on another node, and after READ
    after a file has shrunk on another node, nothing is cached that would have to be invalidated
    before a process gets a lock on a file, all earlier replies are made void, and a wrong size is corrected
        (lockedreads.py)
The size in a reply to SETATTR always counts. So the glock is kept until the kernel has applied it.
"""

from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, final

from corral.api.gfs import ROOT, Notifier
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import World
from corral.gfs.format import BLOCK
from corral.gfs.glock import EX, INVALIDATING
from corral.gfs.inode import Inode
from corral.gfs.keptnames import KeptNames
from corral.gfs.locks import Locks

UNWANTED_MAX: Final = 512  # inodes that the kernel is asked to forget at once
REPLY_PAUSE: Final = MILLISECOND  # before the second invalidation of an inode that a reply has just named
RECEIVED_MAX: Final = 8  # waits for the queued requests of the kernel before a file is given up
FOREVER_VALID: Final = 3600 * SECOND  # how long the kernel may use what a cached glock protects


@final
class KernelCaches:
    """`notifier` None: the kernel cannot be notified, and may cache attributes only if no other node can mount this
    filesystem. `root`: the block of the root directory, which the kernel knows by another number."""

    def __init__(self, world: World, locks: Locks, notifier: Notifier | None, root: int) -> None:
        self.notifier = notifier
        self.names: Final = KeptNames(world, self._runnable)
        self._world: Final = world
        self._locks: Final = locks
        self._root: Final = root
        self._waiting: dict[int, list[Any]] = {}  # by inode: futures that complete when a notification of it ends
        self._unwanted: list[int] = []  # inodes that the kernel is to be asked to forget
        self._forgets = True  # whether this kernel forgets inodes when it is asked to

    # --- node ids ----------------------------------------------------------------------------------------------------

    def number_of(self, ino: int) -> int:
        return self._root if ino == ROOT else ino

    def ino_of(self, number: int) -> int:
        return ROOT if number == self._root else number

    # --- attributes --------------------------------------------------------------------------------------------------

    def attributes_valid(self, inode: Inode) -> int:
        """How long the kernel may use the attributes in a reply that is made now, under the inode's glock. If it may,
        they are invalidated before the glock is given up. The kernel must ask each time after the file has shrunk on
        another node, and while a file that is open for writing here is not held in EX: see `notify`. It must also
        ask before it uses a directory of which it may keep a wrong name."""
        inode.replied = True
        if inode.glock.phase == INVALIDATING or inode.reported_size >= 0:
            return 0  # otherwise they would have to be invalidated again
        if inode.directory is not None and self.names.in_doubt(inode.directory):
            return 0
        asks = inode.size < inode.kernel_size_max or (inode.write_opens and inode.glock.state != EX)
        local = self._locks.table.local
        if asks and inode.is_regular and not local:
            return 0
        inode.kernel_caches = True
        return FOREVER_VALID if local or self.notifier is not None else 0

    def size_too_small(self, inode: Inode) -> bool:
        """Whether the kernel's size may be too small, because the file has grown on another node since that size was
        last known. While the kernel learns the size, it can be read; a notification could wait for the same page."""
        if inode.size <= inode.kernel_size_min or not inode.is_regular or self.notifier is None:
            return False
        known = self.notifier.size_learned(self.ino_of(inode.number))
        return known is None or known < inode.size

    def raise_size(self, inode: Inode, after: Any = None) -> Any:
        """To be called while the glock is held, as for `notify`. Returns a future that completes when the kernel knows
        the size. `after`: it may not know the size before this future is done."""
        if after is None:
            inode.size_notifications += 1
        return self.notify(inode, self._raise_size(inode, inode.size, inode.content_version, inode.size_set, after))

    async def _raise_size(self, inode: Inode, size: int, version: int, size_set: int, after: Any) -> None:
        assert self.notifier is not None
        assert size > 0, "a STORE of the last byte raises the size"
        if after is not None:
            while not after.done():  # not awaited itself, because its request may be cancelled
                await self._next_end(inode)
            if inode.size_set != size_set:
                return  # a truncation does not wait for what waits for dirty pages
            inode.size_notifications += 1
        try:
            await self.notifier.raise_size(self.ino_of(inode.number), size)
            if inode.content_version == version:
                inode.kernel_size_min = size
        finally:
            inode.size_notifications -= 1

    def learn_size(self, inode: Inode, path: bytes) -> Coroutine[Any, Any, None]:
        """To be called while the glock is held, and awaited without it: makes the kernel learn a size that is smaller
        than the one it knows. Raises OSError if the file cannot be reached."""
        return self._learn_size(inode, path, inode.size, inode.content_version)

    async def _learn_size(self, inode: Inode, path: bytes, size: int, version: int) -> None:
        assert self.notifier is not None
        await self.notifier.learn_size(self.ino_of(inode.number), inode.formal, path)
        if inode.content_version == version:
            inode.kernel_size_max = size

    # --- invalidation ------------------------------------------------------------------------------------------------

    async def invalidate(self, inode: Inode) -> None:
        """Before the glock is given up. On return, the kernel caches nothing that it received under this glock, and has
        applied all replies to SETATTR. A read that is served during one pass can bring an old page back, so another
        pass follows. Replies that the kernel has not applied are void, but for those that are made during a pass."""
        notifier, glock = self.notifier, inode.glock
        waits = 0 if notifier is None or notifier.waits_for_writes else RECEIVED_MAX
        if notifier is not None:
            await notifier.setattr_applied(self.ino_of(inode.number))
            if inode.replied and not inode.kernel_caches and (inode.lookups or inode.opens):
                await self.void_replies(inode)
        while True:
            known = True
            if notifier is not None and inode.kernel_caches and (inode.lookups or inode.opens):
                inode.kernel_caches = inode.replied = False  # a reply that is made from here on sets them again
                known = await notifier.invalidate_inode(self.ino_of(inode.number))
            await self._locks.wait_drained(glock)
            if inode.notifying:
                await self._notified(inode)
            elif not known and inode.lookups > inode.earlier_lookups:
                # The process that looked this inode up has not run yet, and would still cache our reply. Pause, then
                # invalidate again.
                inode.kernel_caches = True
                await self._world.sleep_until(self._world.now() + REPLY_PAUSE)
            elif notifier is None:
                return
            elif not inode.kernel_caches or not (inode.lookups or inode.opens):
                served = glock.io_served
                await notifier.setattr_applied(self.ino_of(inode.number))  # of truncations served in the meantime
                if inode.mappable and waits:
                    # Pages that were being written back before the invalidation. This can take so long on a busy mount
                    # that programs here always use the file in the meantime, which would repeat it for ever.
                    waits -= 1
                    await notifier.requests_received()
                if glock.io_served == served and not inode.notifying:
                    return

    async def take_mapped(self, inode: Inode, offset: int, length: int = 0) -> None:
        """Before a direct read or a search for holes: a program may have written through a mapping, and only the kernel
        has these pages. An invalidation writes them back. `length` 0: up to the end of the file."""
        if inode.kernel_caches and inode.glock.state == EX and self.notifier is not None:
            first = max(0, offset) // BLOCK * BLOCK
            length = length and offset + length - first
            await self.notify(inode, self.notifier.invalidate_inode(self.ino_of(inode.number), first, length))

    async def void_replies(self, inode: Inode, *, pages: bool = False) -> None:
        """From now on the kernel ignores the attributes in all earlier replies. `pages`: also drops the cached pages,
        and waits for them."""
        if self.notifier is None:
            return
        version, ino = inode.content_version, self.ino_of(inode.number)
        inode.replied = False
        await (self.notifier.void_answers(ino) if pages else self.notifier.invalidate_inode(ino, -1))
        if inode.content_version == version:  # otherwise this node may have made replies and given the glock up
            inode.earlier_replies = False

    def notify(self, inode: Inode, notification: Coroutine[Any, Any, Any]) -> Any:
        """A notification that is right only while this node keeps the glock, so a demotion waits for its end. If the
        file is open for writing here, the glock must be held in EX: the notification may wait for a page, and a write
        of that page waits for EX. Returns a future that completes at the end of the notification. It has a task of its
        own, because the kernel carries it out even if the waiting request is cancelled."""
        ended = self._world.future()
        inode.notifying += 1
        self._world.spawn(self._notify(inode, notification, ended), "gfs: notify the kernel")
        return ended

    async def _notify(self, inode: Inode, notification: Coroutine[Any, Any, Any], ended: Any) -> None:
        try:
            with suppress(OSError):
                await notification
        finally:
            inode.notifying -= 1
            for waiting in (ended, *self._waiting.pop(inode.number, ())):
                if not waiting.done():
                    waiting.set_result(None)

    async def _notified(self, inode: Inode) -> None:
        """Waits for the notifications under way."""
        while inode.notifying:
            await self._next_end(inode)

    async def size_raised(self, inode: Inode) -> None:
        """Waits until no size is on its way to the kernel. The caller does not hold the glock, because the notification
        waits for the last page, and reads of this page wait for the glock."""
        while inode.size_notifications:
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
            self._world.spawn(self._forget_unused(self.notifier, unwanted), "gfs: ask the kernel to forget files")

    async def _forget_unused(self, notifier: Notifier, numbers: list[int]) -> None:
        with suppress(OSError):
            self._forgets = await notifier.forget_unused(numbers)

    async def forget_name(self, place: tuple[int, bytes]) -> None:
        """Invalidates a cached name. Waits while a process holds the kernel's lock of the parent directory."""
        if self.notifier is not None:
            with suppress(OSError):
                await self.notifier.invalidate_entry(*place)

    async def _runnable(self, threads: Sequence[int]) -> dict[int, int]:
        assert self.notifier is not None, "only then the kernel keeps names"
        return await self.notifier.runnable(threads)
