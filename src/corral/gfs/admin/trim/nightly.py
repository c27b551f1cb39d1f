"""Turns the nightly trim on and off, and runs it as a task of the mount, so that no command keeps the mount busy.

The timer of each node asks its mount. The first mount writes the time into the record, and trims for as long as the
record stays as it has written it. This claim expires before the next night. It only saves work, because trims of
several mounts are safe (GFS-45).

Invariant:
  GFS-173  Neither a nightly trim nor a trial begins a discard in a filesystem with known damage. No trim begins one if
           its crosscheck finds a block of a named file free in a bitmap.
"""

from contextlib import suppress
from errno import EIO, ENOSPC, EOPNOTSUPP, EROFS
from typing import Final, final

from msgspec.structs import replace

from corral.api.gfs import ROOT, Caller
from corral.api.trims import TrimRecord, TrimRequest
from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.gfs.admin.crosscheck import Crosscheck
from corral.gfs.admin.discards import Discards, Pass
from corral.gfs.admin.scrub import record as scrub_record
from corral.gfs.admin.scrub.fixed import note_overwritten
from corral.gfs.admin.trim import record, trial
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import SH
from corral.gfs.ops.files import FileOperations
from corral.gfs.ops.parking import extents_of
from corral.gfs.ops.references import References
from corral.gfs.space.superblocks import Superblocks, to_its_end

CLAIM: Final = 6 * 3600 * SECOND  # No trim begins for so long after another one was at work.
RENEW: Final = 600 * SECOND
LEAST: Final = 256  # A free run below so many blocks (1 MiB) is left out.
SLICE: Final = 65536  # A pause follows so many blocks of the device (256 MiB).
IDLE: Final = 3  # The pause is so many times as long as the work before it.
PAUSE_MAX: Final = 60 * SECOND  # The work may have included the wait for a thaw.
RATE: Final = 262144  # At most so many blocks (1 GiB) are discarded in a second, because an array may answer early.
READ_RATE: Final = 500  # The crosscheck reads at most so many blocks of files in a second.
UNFINISHED_MAX: Final = 2  # Discards can hang an array or crash a kernel, and the mount cannot record that.
AREA_TRIES: Final = 8
O_RDWR: Final = 2
DAMAGED: Final = "the filesystem is damaged, or its last scrub has found bad blocks"
SUSPENDED: Final = "two trims in a row have ended with their mount, so none begins until you turn it on again"


@final
class NightlyTrims:
    """Implements `corral.api.trims.NightlyTrimming`."""

    def __init__(
        self, superblocks: Superblocks, discards: Discards, files: FileOperations, references: References
    ) -> None:
        self._volume: Final = superblocks.volume
        self._superblocks: Final = superblocks
        self._discards: Final = discards
        self._files: Final = files
        self._references: Final = references
        self._stored = TrimRecord()  # This mount has written this record last.

    async def last(self) -> TrimRecord:
        return await record.load(self._volume)

    async def serve(self, request: TrimRequest) -> None:
        world = self._volume.world
        if self._volume.options.read_only:
            raise OSError(EROFS, "this mount is read-only")
        if request == "due":
            world.spawn(self._trim_if_due(), "gfs: nightly trim")
        elif request == "on":
            await to_its_end(world, self._turn_on(), "gfs: try a discard")
        else:
            await self._store(TrimRecord())

    async def _store(self, new: TrimRecord, expected: TrimRecord | None = None) -> bool:
        with await self._volume.changes.enter(), self._superblocks.writing():
            if is_stored := await record.store(self._volume, new, expected):
                self._stored = new
            return is_stored

    async def note_unmount(self) -> None:
        """Does not count a trim as unfinished that a clean unmount ends. Its discards have ended. Raises OSError."""
        if (claim := self._stored).unfinished and claim.error != SUSPENDED:
            await record.store(self._volume, replace(claim, unfinished=claim.unfinished - 1), claim)

    async def _refuse_damage(self) -> None:
        """Raises EIO if damage is known, because a wrong bitmap can show the blocks of a file as free, and a repair
        searches the free blocks (GFS-173)."""
        last, _ = await scrub_record.load(self._volume)
        if last.damaged or last.rewritten or last.unchecked or await note_overwritten(self._volume):
            raise OSError(EIO, DAMAGED)
        await self._refuse_marked()

    async def _refuse_marked(self) -> None:
        await self._volume.learn_size()  # This reads the mark of another mount.
        if self._volume.damaged or self._volume.superblock.is_damaged:
            raise OSError(EIO, DAMAGED)

    # --- the trim ----------------------------------------------------------------------------------------------------

    async def _trim_if_due(self) -> None:
        with suppress(OSError, ClusterError):  # If no result can be stored, health reports the trim as overdue.
            found, now = await self.last(), self._volume.world.wall_ns()
            if not found.since_ns or abs(now - found.claimed_ns) < CLAIM:
                return
            claim = replace(found, claimed_ns=now, unfinished=found.unfinished + 1)
            if found.unfinished >= UNFINISHED_MAX:
                await self._store(replace(found, error=SUSPENDED), found)
            elif await self._store(claim, found):
                await self._trim(claim)

    async def _trim(self, claim: TrimRecord) -> None:
        async def keep_claim() -> None:
            nonlocal claim
            self._discards.refuse()
            if await self.last() != claim:
                raise ClusterError("the trim was turned off, or another mount has taken it over")
            if abs(world.wall_ns() - claim.claimed_ns) >= RENEW:
                former, claim = claim, replace(claim, claimed_ns=world.wall_ns())
                await self._store(claim, former)

        async def pace_reads(blocks: int) -> None:
            await world.sleep_until(world.now() + blocks * SECOND // READ_RATE)
            await keep_claim()

        world = self._volume.world
        try:
            await self._refuse_damage()
            await Crosscheck(self._volume, pace_reads).run()
            for first in range(0, self._volume.superblock.blocks, SLICE):
                await keep_claim()
                begun, part = world.now(), Pass(first, first + SLICE, LEAST, check=self._refuse_marked)
                await self._refuse_damage()
                await self._discards.trim_slice(part)
                pause = max(IDLE * (world.now() - begun), part.discarded * SECOND // RATE)
                await world.sleep_until(world.now() + min(pause, PAUSE_MAX))
            result = replace(claim, finished_ns=world.wall_ns(), error="")
        except OSError as error:
            result = replace(claim, claimed_ns=0, error=error.strerror or str(error))
        self._discards.refuse()  # An unmount is no failure of the trim.
        await self._store(replace(result, unfinished=0), claim)

    # --- the trial ---------------------------------------------------------------------------------------------------

    async def _turn_on(self) -> None:
        volume = self._volume
        await self._refuse_damage()
        entry, opened = await self._files.tmpfile(ROOT, 0o600, O_RDWR, Caller(0, 0, 0))
        try:
            count = min(trial.AREA, volume.rgrps.largest() * 3 // 4)
            first = await self._reserve(entry.ino, opened.handle, count)
            await self._refuse_marked()
            with await volume.changes.enter(), self._superblocks.writing():
                try:
                    fault = await trial.fault_of(volume.device, first, count)
                except OSError as error:  # The blocks must not be given out (GFS-45).
                    volume.withdraw(f"the trial of a discard has failed: {error.strerror or error}")
                    raise
        finally:
            await self._files.release(opened.handle)
            self._references.forget(entry.ino, 1)
        await self._store(record.after_trial(volume.world.wall_ns(), fault))
        if fault:
            raise OSError(EOPNOTSUPP, fault)

    async def _reserve(self, ino: int, handle: int, count: int) -> int:
        """Extends the file until it has `count` blocks in a row on the device, and returns the first of them."""
        volume = self._volume
        inode = volume.inodes.known(ino)
        for tries in range(1, AREA_TRIES + 1):
            await self._files.fallocate(ino, handle, 0, tries * count * BLOCK, 0)
            await self._files.fsync(ino, handle, data_only=False)
            await volume.hold(inode, SH)
            try:
                await volume.load_extents(extents_of(inode), 0, tries * count)
                for extent in extents_of(inode).extents():
                    if extent[2] >= count:
                        return extent[1]
            finally:
                volume.drop(inode, SH)
        raise OSError(ENOSPC, f"the trial has found no {count * BLOCK >> 20} MiB of free space in one piece")
