"""Answers corrald's question about this mount: its space, its longest wait, and the faults that it has met."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sized
from contextlib import suppress
from typing import Any, Final, final

import msgspec

from corral.api.gfs import Filesystem, FilesystemUsage
from corral.api.quotas import Limiting
from corral.api.scrubs import LastScrub
from corral.api.trims import TrimRecord
from corral.base.errors import ClusterError
from corral.base.text import encodable
from corral.base.time import FOREVER, SECOND, Instant
from corral.base.world import World
from corral.fuse.kernelusers import LoopDevice
from corral.fuse.restart.losses import last_loss
from corral.fuse.session import Session
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.ops.kernel.lostpages import LostPages
from corral.ipc.condition import (
    BARRED_MAX,
    ChangeLoss,
    DeadLoop,
    MountReport,
    PageLoss,
    PendingDeletions,
    QuotaUse,
    ScrubResult,
    TrimState,
)
from corral.ipc.freezes import Freeze
from corral.mount.lunreport import LunWatch

FRESH_NS: Final = 2 * SECOND  # for which the space is not read again
QUOTA_FRESH_NS: Final = 60 * SECOND  # The exact use of quotas needs locks of all nodes.
QUOTAS_MAX: Final = 1000
READ_SECONDS: Final = 0.25  # for which an answer waits for the space


async def _fullest_quota(filesystem: Limiting) -> QuotaUse | None:
    quotas = await filesystem.list_quotas(None, QUOTAS_MAX) if await filesystem.quota_state() == "on" else []
    uses = [
        QuotaUse(quota.kind, quota.id, 100 * used // limit if limit else 0)
        for quota in quotas
        for used, limit in ((quota.used_bytes, quota.limit_bytes), (quota.used_files, quota.limit_files))
    ]
    return max(uses, key=lambda use: use.percent, default=None)


@final
class MountReporter:
    """The reporter of one mount. It reads the space only on demand, in one task at a time. The lock for that usually is
    cached. If it is not, the answer has the space of the last reading. `damaged` has the damaged blocks, and grows.
    `spare()` returns the bytes that a grow would add."""

    def __init__(
        self,
        world: World,
        filesystem: Filesystem,
        session: Session,
        damaged: Sized,
        spare: Callable[[], Awaitable[int]],
    ) -> None:
        self._spare = spare
        self._spare_bytes: int | None = None
        self.freeze: Callable[[], Freeze | None] = lambda: None
        self.direct_off: Callable[[], str] = str
        self.threads_off: Callable[[], str] = str
        self.marked_damaged: Callable[[], bool] = bool
        self.takes_turns: Callable[[], bool] = bool
        self.damaged_journal: Callable[[], str] = str
        self.discard_error: Callable[[], str] = str
        self.dead_loops: Callable[[], Iterable[LoopDevice]] = tuple
        self.kernel_lack: Callable[[], str] = str
        self.kept_for: Callable[[], Iterable[int]] = tuple
        self.deletions: Callable[[], tuple[int, int]] = lambda: (0, 0)
        self.is_successor, self.losses = False, ""
        self.sync: Callable[[], tuple[str, str]] = lambda: ("", "")
        self.lost_pages: LostPages | None = None
        self.last_scrub: Callable[[], Awaitable[LastScrub]] | None = None
        self.last_trim: Callable[[], Awaitable[TrimRecord]] | None = None
        self.is_overwritten: Callable[[], Awaitable[bool]] | None = None
        self._overwritten = False
        self.lun: LunWatch | None = None
        self._scrub: ScrubResult | None = None
        self._trim: TrimState | None = None
        self._quota: QuotaUse | None = None
        self._quota_stale_at: Instant = 0
        self._damaged = damaged
        self._world = world
        self._filesystem = filesystem
        self._session = session
        self._usage: FilesystemUsage | None = None
        self._reading: asyncio.Task[None] | None = None
        self._stale_at: Instant = 0
        session.unmounted.add_done_callback(self._stop)
        session.closed.add_done_callback(self._stop)

    def _stop(self, _ended: object) -> None:
        """The end of the filesystem must not wait for the lock of a reading."""
        self._stale_at = FOREVER
        if self._reading is not None:
            self._reading.cancel()

    async def __call__(self, _what: str, _arguments: dict[str, Any]) -> Any:
        if self._world.now() >= self._stale_at and (self._reading is None or self._reading.done()):
            self._reading = self._world.spawn(self._read(), "read the free space")
            await asyncio.wait((self._reading,), timeout=READ_SECONDS)
        barred, loops = self._session.barred, [DeadLoop(each.name, encodable(each.file)) for each in self.dead_loops()]
        lost_at, lost_files = last_loss(self._session.ledger)
        sync, sync_lack = self.sync()
        report = msgspec.structs.replace(
            self._report(), freeze=self.freeze(), direct_off=self.direct_off(), discard_error=self.discard_error(),
            barred=() if barred is None else tuple(barred.programs()[:BARRED_MAX]),
            nfsd_barred=barred is not None and barred.has_nfs_server(), dead_loops=tuple(loops[:BARRED_MAX]),
            kept_for=tuple(sorted(set(self.kept_for()))), lost_pages=self._page_loss(),
            is_successor=self.is_successor, losses=self.losses, sync=sync, kernel_lack=self.kernel_lack(),
            marked_damaged=self.marked_damaged(), damaged_journal=self.damaged_journal(), scrub=self._scrub,
            lost_changes=ChangeLoss(lost_at, lost_files) if lost_at else None,
            lun=None if self.lun is None else self.lun.state(), fullest_quota=self._quota,
            overwritten=self._overwritten, threads_off=self.threads_off(), trim=self._trim,
            deletions=PendingDeletions(*self.deletions()),
            takes_turns=self.takes_turns(), sync_lack=sync_lack,
        )  # fmt: skip
        return msgspec.to_builtins(report)

    def _page_loss(self) -> PageLoss | None:
        lost = self.lost_pages
        return PageLoss(files, lost.file, lost.reason) if lost is not None and (files := lost.count_files()) else None

    async def _read(self) -> None:
        if self.lun is not None:
            await self.lun.read_paths()
        if self.is_overwritten is not None and not self._overwritten:  # The rest may wait for a damaged journal.
            with suppress(OSError, ClusterError):
                self._overwritten = await self.is_overwritten()
        with suppress(OSError, ClusterError, BlockDamaged):
            self._usage = await self._filesystem.statfs()
            self._spare_bytes = await self._spare()
            if self.last_scrub is not None:
                last = await self.last_scrub()
                self._scrub = ScrubResult(last.finished_ns // SECOND, last.damaged, last.rewritten, last.unchecked)
            if self.last_trim is not None:
                trim = await self.last_trim()
                self._trim = TrimState(trim.since_ns // SECOND, trim.finished_ns // SECOND, trim.error)
            if self._world.now() >= self._quota_stale_at and isinstance(self._filesystem, Limiting):
                self._quota = await _fullest_quota(self._filesystem)
                self._quota_stale_at = self._world.now() + (QUOTA_FRESH_NS if self._quota else 0)
        self._stale_at = self._world.now() + FRESH_NS

    def _report(self) -> MountReport:
        reply_ns, stalled_ns = self._session.stalls()
        waited = max([reply_ns, *(each.waited_ns for each in self._session.requests.listed())]) / SECOND
        usage, stalled = self._usage, stalled_ns // SECOND
        if usage is None:
            return MountReport(None, None, waited, len(self._damaged), stalled_seconds=stalled)
        size, free = usage.blocks * usage.block_size, usage.blocks_available * usage.block_size
        return MountReport(size, free, waited, len(self._damaged), self._spare_bytes, stalled_seconds=stalled)
