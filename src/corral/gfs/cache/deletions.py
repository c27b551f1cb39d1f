"""The long deletions, parked extents and promises of a mount, and the lock by which other mounts find and hurry them.

A mount holds the lock in PR while it has such work. A mount that lacks space requests it in CW without waiting.
If that is refused, space may still come, and every holder has got a blocking callback. Such requests do not conflict
with each other. The lock protects no block, so it is no glock.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, final

from corral.api.dlm import CW, NOQUEUE, NOQUEUEBAST, PR, Completion, Lockspace, Request
from corral.base.errors import ClusterError
from corral.base.time import Instant
from corral.base.world import World
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import EAGAIN, NONDISK, NONDISK_DELETIONS, lock_name

NAME: Final = lock_name(NONDISK, NONDISK_DELETIONS)


@final
class Deletions:
    """`lockspace` is None without a cluster. Once `is_hurried` is set, it stays so until all deletions have ended."""

    def __init__(self, world: World, lockspace: Lockspace | None) -> None:
        self.is_hurried = False
        self.has_releases: Callable[[], bool] = lambda: False  # ops/releases.py sets these two.
        self.hurry_releases: Callable[[], None] = lambda: None
        self.has_promises: Callable[[], bool] = lambda: False  # ops/kernel/promises.py sets these two.
        self.hurry_promises: Callable[[], None] = lambda: None
        self._world: Final = world
        self._lockspace: Final = lockspace
        self._files: Final[dict[int, Inode]] = {}
        self._is_requested = False  # The lock is held in PR, or is on its way.
        self._handle = 0  # This is set while it is held, and no request for it is under way.
        self._is_asking = False
        self._waiting: Final[dict[Any, None]] = {}  # These futures get the result of the request in CW.

    # --- the mount that deletes --------------------------------------------------------------------------------------

    def begin(self, inode: Inode) -> None:
        self._files[inode.number] = inode
        self.show()

    def end(self, number: int, formal: int) -> None:
        """Ends the deletion of this file, if one has begun. A `formal` of 0 means any file in that block."""
        inode = self._files.get(number)
        if inode is not None and formal in (0, inode.formal):
            del self._files[number]
            self.is_hurried &= bool(self._files)
            self.show()

    def pending(self) -> tuple[int, int]:
        """Returns the number of files and their remaining bytes. A block that another file shares will stay in use."""
        return len(self._files), sum(inode.blocks for inode in self._files.values()) * BLOCK

    @property
    def _has_work(self) -> bool:
        return bool(self._files) or self.has_releases() or self.has_promises()

    def hurry_own(self) -> None:
        """Ends the rests of the present deletions of this mount."""
        self.is_hurried = bool(self._files)

    def _hurry_here(self) -> None:
        """Speeds up all work of this mount that frees space, for an operation on this node or on another one."""
        self.hurry_own()
        self.hurry_releases()
        self.hurry_promises()
        self.show()  # A waiting append may have done the work of a release.

    def show(self) -> None:
        """Requests or releases the lock, so that it is held while there is work."""
        if not self._has_work:
            if self._handle:
                self._unlock(self._handle)
                self._handle, self._is_requested = 0, False
        elif not self._is_requested:
            self._request(Request("lock", NAME, PR))

    def _request(self, request: Request) -> None:
        if self._lockspace is not None:
            self._handle, self._is_requested = 0, True
            with suppress(ClusterError):  # The mount has lost its locks, and withdraws.
                self._lockspace.submit([request], self._granted, self._blocking)

    def _granted(self, handle: int, completion: Completion) -> None:
        if completion.status:
            self._is_requested = False
        else:
            self._handle = handle
            self.show()

    def _blocking(self, _handle: int, _mode: int) -> None:
        """Hurries the work, and has the lock granted again. Otherwise Linux's DLM would drop the next callback as a
        repetition, and a deletion that begins later would keep its pace."""
        self._hurry_here()
        if self._handle:
            self._request(Request("convert", mode=PR, lock=self._handle))

    def _unlock(self, handle: int) -> None:
        assert self._lockspace is not None
        with suppress(ClusterError):
            self._lockspace.submit([Request("unlock", lock=handle)], _ignore, None)

    # --- the mount that lacks space ----------------------------------------------------------------------------------

    async def hurry(self, limit: Instant) -> bool:
        """Hurries the deletions of all mounts, and returns whether there are any. A lock manager that has not answered
        by `limit` counts as having found none."""
        self._hurry_here()
        if self._lockspace is None:
            return self._has_work
        answer = self._world.future()
        self._waiting[answer] = None
        timer = self._world.call_at(limit, lambda: _answer(answer, False))
        try:
            if not self._is_asking:
                self._ask(self._lockspace)
            is_held: bool = await answer
        finally:
            timer.cancel()
            del self._waiting[answer]
        return is_held or self._has_work

    def _ask(self, lockspace: Lockspace) -> None:
        try:
            lockspace.submit([Request("lock", NAME, CW, NOQUEUE | NOQUEUEBAST)], self._answered, None)
            self._is_asking = True
        except ClusterError:
            self._tell(False)

    def _answered(self, handle: int, completion: Completion) -> None:
        self._is_asking = False
        if not completion.status:
            self._unlock(handle)
        self._tell(completion.status == EAGAIN)

    def _tell(self, is_held: bool) -> None:
        for answer in self._waiting:
            _answer(answer, is_held)


def _answer(future: Any, is_held: bool) -> None:
    if not future.done():
        future.set_result(is_held)


def _ignore(_handle: int, _completion: Completion) -> None:
    pass
