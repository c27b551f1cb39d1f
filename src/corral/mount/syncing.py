"""Chooses how sync(2) and syncfs(2) reach a mount, and commits for them (docs/internals/design/fuse/sync.md).

FUSE-56  A mount that cannot lie on its dirty block, or has lost it, commits each change before it replies.
"""

import asyncio
import errno
import logging
import os
from collections.abc import Callable
from typing import Any, Final, final

from corral.base.errors import ClusterError
from corral.fuse.mount import Mount
from corral.fuse.restart.ledger import OWES_SYNCFS, UNREPORTED
from corral.fuse.syncing import block, trial
from corral.fuse.syncing.block import DirtyBlock, NoBlock
from corral.fuse.syncing.mapped import MappedPages
from corral.gfs.filesystem import GfsFilesystem
from corral.ipc.condition import SyncKind
from corral.mount.options import MountOptions

LEASE_LOOK_S: Final = 0.1
RETRY_S: Final = (1.0, 60.0)  # These are the first and the longest pause before a new block is started.
WITHOUT_ROOT: Final = (
    "`sync` and syncfs do nothing on a mount without root; use `sync MOUNTPOINT`, or mount with the option `sync`. "
    "The option `nosyncfs` ends this warning"
)
TOO_OLD: Final = "it was mounted before this host was upgraded"
UNFIT: Final = "this kernel cannot pass syncfs on; the log of its first process has the cause"
REMEDIES: Final = (
    "load the module with `modprobe loop`, or mount with the option `sync`, which is slow. With the option `nosyncfs`, "
    "programs must use fsync"
)

log = logging.getLogger("corral.mount")


def wants_block(options: MountOptions) -> bool:
    return not options.read_only and os.geteuid() == 0


@final
class Syncs:
    """The syncs of one mount point, for as long as this process serves it."""

    def __init__(self, mountpoint: str, options: MountOptions) -> None:
        self.block: DirtyBlock | None = None
        self._share: Callable[[DirtyBlock], None] = lambda _block: None
        self._mountpoint: Final = mountpoint
        self._options: Final = options
        self._failure = ""  # This says why no block could be started.
        self._obstacle = ""  # This says why the mount does not lie on its block.
        self._owes_syncfs = False
        self._serving: asyncio.Task[None] | None = None
        self._served: _Served | None = None

    async def prepare(self, *, may_change_type: bool) -> int:
        """Starts the block of a new mount. Returns the device to mount on, or 0. Raises ClusterError."""
        options = self._options
        if wants_block(options):
            await self._start()
        if self._failure and options.syncfs and not options.sync:
            raise ClusterError(
                f"`sync` would not write the changes in {self._mountpoint} ({self._failure}); {REMEDIES}"
            )
        self._serve()
        if self.block is None or not (options.syncfs and may_change_type):
            return 0
        device, self._owes_syncfs = self.block.facts.device, True
        self._obstacle = await asyncio.to_thread(trial.why_no_fuseblk)
        if self._obstacle:
            log.warning("this mount commits each change, and is slow, because %s", self._obstacle)
        return 0 if self._obstacle else device

    def begin(
        self,
        mounted: Mount,
        filesystem: GfsFilesystem,
        inherited: DirtyBlock | None,
        share: Callable[[DirtyBlock], None],
    ) -> None:
        """Commits for the syncs of a mount from now on. Call it before this process changes anything. `share` gives
        each block to the guardian."""
        self._served, self._share = _Served(mounted, filesystem), share
        self.block = self.block or inherited
        words = mounted.session.ledger.words
        words[OWES_SYNCFS] = self._owes_syncfs = self._owes_syncfs or bool(words[OWES_SYNCFS])
        if self.block is not None:
            self._share(self.block)
        self._protect()
        self._serve()

    @property
    def pages(self) -> MappedPages:
        assert self._served is not None
        return self._served.pages

    def _serve(self) -> None:
        is_passed_on = self._served is not None and self._served.is_passed_on
        if self._serving is None and (self.block or (self._served and wants_block(self._options) and not is_passed_on)):
            self._serving = asyncio.create_task(self._keep())

    async def _start(self) -> None:
        try:
            self.block, self._failure = await asyncio.to_thread(block.start, self._mountpoint), ""
        except NoBlock as error:
            self._failure = str(error)

    async def _keep(self) -> None:
        pause, longest = RETRY_S
        while True:
            if (lost := self.block) is not None:
                await lost.serve(self._commit)
                if self._has_ended:  # Without the holder, an unmount waits for this.
                    lost.end(is_durable=not await self._commit())
                    return
                log.error("a process that passes `sync` on to this mount has ended; `corral health` has the next step")
                self.block = None
                self._protect()
                lost.end(is_durable=not await self._commit())
                lost.channel.close()
            await self._start()
            if self.block is not None and self._has_ended:
                self.block.end(is_durable=False)  # The guardian would not learn of it.
                return
            if self.block is not None:
                self._share(self.block)
            elif not self._failure or not self._options.syncfs:
                return  # The kernel may pass syncs on, but a version without DIRTY_BLOCK has not asked for that.
            else:
                await asyncio.sleep(pause)
                pause = min(2 * pause, longest)

    @property
    def _has_ended(self) -> bool:
        return self._served is not None and not self._served.mounted.session.is_serving

    def _protect(self) -> None:
        if (served := self._served) is not None and self._owes_syncfs and not self._covers_syncfs:
            served.filesystem.commit_each_change()  # FUSE-56

    async def _commit(self) -> int:
        return 0 if self._served is None else await self._served.commit()

    @property
    def _covers_syncfs(self) -> bool:
        served, dirty = self._served, self.block
        assert served is not None
        return served.is_passed_on or (
            dirty is not None and dirty.facts.device == served.mounted.entry.device and not dirty.is_lost
        )

    def state(self) -> tuple[SyncKind, str]:
        """Returns the weakest call that makes all changes durable, and the fault that an operator should mend."""
        assert self._served is not None
        if self._options.sync or self._covers_syncfs:
            return SyncKind.ALWAYS if self._options.sync else SyncKind.SYNCFS, ""
        if self._owes_syncfs:
            has_lost = self._served.mounted.entry.has_device
            cause = "it has lost a process that passes syncfs on" if has_lost else self._obstacle or UNFIT
            return SyncKind.ALWAYS, f"it commits each change, and is slow, because {cause}"
        is_wanted = self._options.syncfs and wants_block(self._options)
        if self.block is not None:
            return SyncKind.SYNC, f"syncfs does nothing there, because {TOO_OLD}" * is_wanted
        return SyncKind.FSYNC, f"`sync` and syncfs do nothing there ({self._failure or TOO_OLD})" * is_wanted

    def close(self) -> None:
        """Ends the block, unless the guardian has the mount point."""
        if self._serving is not None:
            self._serving.cancel()
        if self.block is not None and not (self._served is not None and self._served.mounted.session.has_left):
            self.block.end(is_durable=self._served is None or self._served.has_ended_well)


@final
class _Served:
    """The mount whose changes a sync commits."""

    def __init__(self, mounted: Mount, filesystem: GfsFilesystem) -> None:
        self.mounted: Final = mounted
        self.filesystem: Final = filesystem
        self._session: Final = mounted.session
        self.pages: Final = MappedPages(mounted.session, filesystem.durability.mapped)
        mounted.session.operations.write_mapped = self.pages.write_back

    @property
    def is_passed_on(self) -> bool:
        return self._session.ledger.gets_syncfs(has_device=self.mounted.entry.has_device)

    @property
    def has_ended_well(self) -> bool:
        filesystem = self.filesystem
        return self._session.unmounted.done() and filesystem.withdrawn is None and not filesystem.durability.pending()

    async def commit(self) -> int:
        """Returns 0 when all changes are durable, or an errno. It never returns if the guardian answers instead."""
        session = self._session
        if not session.unmounted.done():
            committing = asyncio.ensure_future(self._commit())
            ends: list[asyncio.Future[Any]] = [committing, session.unmounted]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if session.has_left:
                await asyncio.Event().wait()
            if not session.unmounted.done():
                return committing.result()
        # The kernel writes the block in the unmount too, which must not wait for a quorum.
        while not session.closed.done() and session.has_lease():
            await asyncio.wait([session.closed], timeout=LEASE_LOOK_S)
        return 0 if self.has_ended_well else errno.EIO

    async def _commit(self) -> int:
        try:
            # Periodic writeback needs no mapped pages, and SYNCFS has written them, unless its caller is barred.
            if not self.is_passed_on or self._session.barred is not None:
                await self.pages.write_back()
            await self.filesystem.syncfs()
        except OSError:
            return errno.EIO
        # The kernel keeps this error for the next syncfs. SYNCFS reports a loss by itself, and knows its caller.
        words = self._session.ledger.words
        has_loss, words[UNREPORTED] = words[UNREPORTED], 0
        return errno.EIO if not self._session.is_serving or (has_loss and not self.is_passed_on) else 0
