"""One mounted filesystem: makes its parts and joins them to `corral.api.gfs.Filesystem`, and takes part in the rounds
of its service group.

stop()          takes effect at once: no new lock is granted; cached glocks stay usable
start(round)    on return, the journals that this node must replay are clean
finish(round)   opens the gate; in the background, this node then adds the changes of failed nodes to the totals and
                frees the unlinked files that they had open

Which part does what:

    volume       the locks, journal and caches that all parts use, and the inodes held under them
    totals       free blocks and dinodes for statfs; `commits` publishes them with its periodic commit
    allocation   chooses resource groups and gives out their blocks
    quotas       the commands for quotas; `allocation.quotas` admits and charges each step
    creation     new inodes: their formal numbers, their blocks, and what they inherit
    names        lookup, create, link and unlink; `renames` and `listing` build on it
    handles      the open files and directories
    promises     keeps blocks in the escrow of `allocation` for the pages that a mapping may change
    content      write, truncate, seek; its parts are `reading`, `freeing`, `thin` (unwritten extents), `sharing`
                 and `releases` (of parked extents)
    clones       makes files share blocks
    moments      clones the files of some directories at one moment
    differences  compares the extents of two files
    direct       reads and writes with O_DIRECT, under the grants of `volume`
    files        open, close, attributes, fsync
    executables  keeps a program from being written while it runs on another node
    xattrs       extended attributes and ACLs
    file_flags   immutable and append-only files
    glimpses     the attributes of a file that another node is writing, without its glock
    references   frees an inode after its last name and its last close
    file_locks   the locks that applications take on files: record locks (`records`) and flock(2) (`flocks`)
    journals     the journals of all slots, and new ones
    inventories  finds the disk images, and adds up their sizes
    grower       enlarges the filesystem; it and `journals` change the superblock through `superblocks`
    verdict      records in the superblock that this mount has found damage
    discards     discards free blocks on the device
    scrubs       checks all metadata on the device
    recovery     replays the journals of failed nodes
    freezing     stops and resumes all changes, for a snapshot
    pausing      brings the mount to rest for a restart; `resuming` continues it in the next process

`Demotion` writes back and drops what a lock protects before another node gets it. `HandOvers` passes the clean
blocks on to that node.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from heapq import nsmallest
from typing import Any, Final, final

from corral.api.dlm import Lockspace
from corral.api.locknames import name_glock
from corral.base.errors import ClusterError
from corral.base.time import FOREVER, SECOND, Instant
from corral.base.view import Round
from corral.gfs.admin.discards import Discards
from corral.gfs.admin.freezing import Freezing
from corral.gfs.admin.grow import Grower
from corral.gfs.admin.inventory import Inventories
from corral.gfs.admin.jadd import Journals
from corral.gfs.admin.pausing import Pausing
from corral.gfs.admin.quotas import QuotaCommands
from corral.gfs.admin.recovery import JournalRecovery
from corral.gfs.admin.resuming import Resuming
from corral.gfs.admin.scrub.scrubs import Scrubs
from corral.gfs.admin.trim.nightly import NightlyTrims
from corral.gfs.admin.verdict import Verdict
from corral.gfs.demotion import Demotion
from corral.gfs.disk import format as fmt
from corral.gfs.durability import Durability
from corral.gfs.filelocks.filelocks import FileLocks
from corral.gfs.filelocks.flocks import Flocks
from corral.gfs.filelocks.recordlocks import RecordLocks
from corral.gfs.locking.changes import OPEN
from corral.gfs.locking.features import PROTECTION, XATTRS
from corral.gfs.locking.glock import EX, PHASE_NAMES, STATE_NAMES
from corral.gfs.ops.clones import Clones
from corral.gfs.ops.content import Content
from corral.gfs.ops.differences import Differences
from corral.gfs.ops.direct import Direct
from corral.gfs.ops.executables import Executables
from corral.gfs.ops.fileflags import FileFlags
from corral.gfs.ops.files import FileOperations
from corral.gfs.ops.glimpses import Glimpses
from corral.gfs.ops.handles import Handles
from corral.gfs.ops.kernel.promises import Promises
from corral.gfs.ops.listing import Listing
from corral.gfs.ops.moments import Moments
from corral.gfs.ops.names import Names
from corral.gfs.ops.prefetch import Prefetch
from corral.gfs.ops.references import References
from corral.gfs.ops.renames import Renames
from corral.gfs.ops.xattrs import Xattrs
from corral.gfs.space.allocation import Allocation
from corral.gfs.space.commits import PeriodicCommits, synced
from corral.gfs.space.creation import Creation
from corral.gfs.space.deposits import Deposits
from corral.gfs.space.superblocks import FeatureSwitch, Superblocks
from corral.gfs.space.totals import Totals
from corral.gfs.volume import Volume

ROUND_SECONDS: Final = 5  # An unmount that frees files waits so long at a closed gate.
ROUNDS_MAX: Final = 3  # It gives up when so many rounds have interrupted it.


@final
class GfsFilesystem:
    """One mount. `corral.gfs.mount.mount` makes it; `destroy` ends it."""

    def __init__(self, volume: Volume, lockspace: Lockspace | None) -> None:
        self.volume, world, slot = volume, volume.world, volume.slot
        self.totals = Totals(volume)
        self.commits = PeriodicCommits(volume, self.totals)
        self.allocation = Allocation(volume, self.totals)
        self.handles = Handles(volume.inodes)
        self.superblocks = Superblocks(volume)
        self.glimpses = Glimpses(volume)
        self.creation = Creation(self.allocation, FeatureSwitch(self.superblocks, fmt.EXTENDED_ATTRIBUTES, XATTRS))
        deposits = Deposits(self.creation)
        self.promises = Promises(self.allocation, deposits)
        self.content = Content(volume, self.allocation, self.handles, self.superblocks, self.glimpses, self.promises)
        self.direct = Direct(self.content)
        self.clones = Clones(self.content, self.creation, self.superblocks)
        self.references = References(volume, self.allocation, self.content.freeing)
        self.names = Names(self.creation, self.references, Prefetch(volume, self.glimpses))
        self.xattrs = Xattrs(self.allocation, self.creation.xattrs, self.glimpses)
        self.file_flags = FileFlags(volume, FeatureSwitch(self.superblocks, fmt.PROTECTED_FILES, PROTECTION))
        self.renames = Renames(self.names)
        self.listing = Listing(self.names)
        self.executables = Executables(volume)
        self.files = FileOperations(self.names, self.content, self.executables)
        self.records = RecordLocks(world, volume.locks, slot, volume.graces, lockspace)
        self.durability = Durability(self.names, self.handles, self.records)
        self.flocks = Flocks(world, lockspace, volume.graces)
        self.file_locks = FileLocks(volume, self.files, self.records, self.flocks)
        self.journals = Journals(self.names, self.content, self.superblocks, self.totals)
        self.quotas = QuotaCommands(self.renames, self.superblocks)
        self.grower = Grower(self.superblocks)
        self.verdict = Verdict(self.superblocks)
        self.discards = Discards(volume, self.allocation)
        self.trims = NightlyTrims(self.superblocks, self.discards, self.files, self.references)
        self.scrubs = Scrubs(self.superblocks, self.handles, self.totals, self.allocation.quotas.table)
        self.inventories = Inventories(self.content.sharing.families, self.glimpses)
        self.recovery = JournalRecovery(volume, self.journals, self.references, self.totals)
        self.freezing = Freezing(volume, self.commits, self.totals, self._resume)
        self.pausing = Pausing(volume, self.handles, self.freezing, self.totals)
        self.resuming = Resuming(volume, self.handles, self.glimpses, self.recovery, self.executables)
        deposits.closed = self.references.dropped
        volume.report_damage = self._give_verdict
        volume.graces.changed = self._grace_ended
        volume.locks.demote = Demotion(volume, self.records, self.executables, self.references.reclaim_soon).demote
        volume.locks.withdraw = volume.withdraw
        self._lockspace: Final = lockspace
        self.ending_since: Instant = FOREVER  # the time of `destroy`
        self._destroyed = False
        self._live = False
        self._tidying: Any = None  # the task that tidies up after a recovery
        self._bind_operations(volume)

    def _bind_operations(self, volume: Volume) -> None:
        """Fulfils the contract, `corral.api.gfs.Filesystem`, together with `destroy` below."""
        self.lookup = self.names.lookup
        self.forget = self.references.forget
        self.getattr = self.files.getattr
        self.setattr = self.files.setattr
        self.readlink = self.names.readlink
        self.mknod = self.names.mknod
        self.mkdir = self.names.mkdir
        self.symlink = self.names.symlink
        self.link = self.names.link
        self.unlink = self.names.unlink
        self.rmdir = self.names.rmdir
        self.rename = self.renames.rename
        self.open = self.files.open
        self.create = self.files.create
        self.tmpfile = self.files.tmpfile
        self.getxattr = self.xattrs.get
        self.listxattr = self.xattrs.names
        self.setxattr = self.xattrs.put
        self.removexattr = self.xattrs.remove
        self.get_flags = self.file_flags.get
        self.set_flags = self.file_flags.put
        self.read = self.direct.read
        self.read_unpromised = self.content.reading.read_unpromised
        self.write = self.direct.write
        self.flush = self.file_locks.flush
        self.release = self.file_locks.release
        self.fsync = self.files.fsync
        self.opendir = self.files.opendir
        self.readdir = self.listing.readdir
        self.releasedir = self.files.releasedir
        self.fsyncdir = self.files.fsyncdir
        self.sync = volume.sync
        self.syncfs = volume.syncfs
        self.statfs = self.quotas.statfs
        self.quota_state = self.quotas.state
        self.switch_quotas = self.quotas.switch
        self.set_quota = self.quotas.set_limits
        self.clear_quota = self.quotas.clear
        self.get_quota = self.quotas.get
        self.list_quotas = self.quotas.list_after
        self.add_journals = self.journals.add
        self.grow = self.grower.grow
        self.trim = self.discards.trim
        self.nightly_trim = self.trims.serve
        self.scrub = self.scrubs.scrub
        self.fallocate = self.files.fallocate
        self.clone = self.clones.clone
        self.clone_whole = self.clones.clone_whole
        self.prepare_whole = self.clones.prepare_whole
        self.clone_together = Moments(self.clones, self.listing, self.renames, self.promises).clone_together
        self.exclusive_bytes = self.clones.exclusive_bytes
        self.difference = Differences(volume, self.content.handles).difference
        self.enable_clones = self.clones.enable
        self.enable_parking = self.content.sharing.parking.enable
        self.drop_zeros = self.handles.drop_zeros
        self.seek = self.content.seek
        self.getlk = self.file_locks.getlk
        self.setlk = self.file_locks.setlk
        self.report_stalls = volume.stalls.report_to
        self.wait_for_disk = volume.stalls.wait_for_disk
        self.withdraw = volume.withdraw
        if volume.options.sync:
            self.commit_each_change()

    def commit_each_change(self) -> None:
        """Makes each change that begins from now on durable before its reply."""
        volume = self.volume
        volume.options.dirsync = True  # Changes of names and attributes commit under their glocks.
        volume.grants.admits_writes = False
        for grant in volume.grants.by_file.values():
            grant.stop_writes()
        self.write = synced(volume, self.direct.write)
        self.fallocate = synced(volume, self.files.fallocate)
        self.clone = synced(volume, self.clones.clone)
        self.clone_whole = synced(volume, self.clones.clone_whole)
        self.set_flags = synced(volume, self.file_flags.put)

    @property
    def withdrawn(self) -> str | None:
        """The reason for the withdrawal, or None."""
        return self.volume.withdrawn

    @property
    def lost_changes(self) -> bool:
        """True if the mount has withdrawn with changes that were not durable, so they may be lost."""
        return self.volume.withdrawn is not None and not self.volume.journal.all_durable

    # --- recovery ----------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        self.volume.locks.table.close_gate()
        self.volume.stop_ending()

    async def start(self, round: Round | None = None) -> None:
        if round is not None:
            self.records.started(round)
            if round.left and self.volume.changes.level != OPEN:
                self.recovery.scan_wanted = True  # an unmount during a freeze frees no file
        await self.recovery.start(round)

    def finish(self, round: Round | None = None) -> None:
        if self.recovery.finish(round):
            self.volume.locks.open_gate()
            self.records.finished()
            if self._live:
                self._tidy_up()

    async def go_live(self, *, frozen: bool = False) -> None:
        """Takes this slot's statfs changes and formal numbers, and holds them in EX until the unmount. It must not be
        called before the first `finish`. Another node that recovered this slot may have changed them and then failed,
        so that the change is only in that node's journal (GFS-13). With `frozen`, the mount writes nothing until a
        thaw."""
        if frozen:
            self.freezing.begin_frozen()
        elif not self.volume.options.read_only:
            await self.volume.journal.open()
            self.commits.start()
        await self.totals.load()
        await self.creation.load_range()
        self._live = True
        self._give_verdict()
        self._tidy_up()

    def _grace_ended(self) -> None:
        self.records.finished()
        if self._live and not self.volume.refuses():
            self._resume()

    def _resume(self) -> None:
        self.references.begin_reclaims()
        self._give_verdict()
        self._tidy_up()

    def _give_verdict(self) -> None:
        if self._live and not self._destroyed:
            self.verdict.give()

    def _tidy_up(self) -> None:
        """Starts the part of recovery that needs ordinary locks, in the background."""
        if self.volume.options.read_only:
            self.recovery.give_up_work()
        if self.recovery.leaves_work and (self._tidying is None or self._tidying.done()):
            self._tidying = self.volume.world.spawn(self._finish_recovery(), "gfs: tidy up after recovery")

    async def _finish_recovery(self) -> None:
        counts = self.volume.counts
        while self.recovery.leaves_work and self.volume.changes.level == OPEN:
            try:
                await self.recovery.tidy_up()
            except OSError, fmt.BlockDamaged:
                counts["tidying_failed"] = counts.get("tidying_failed", 0) + 1

    async def _stop_tidying(self) -> None:
        """Ends the tidying between two steps. Another mount, or the next mount of this slot, does the rest."""
        self.recovery.give_up_work()
        if self._tidying is not None and not self._tidying.done():
            await self._ended(self._tidying)

    async def _ended(self, task: Any) -> None:
        """Waits until a task has ended that may need cluster locks. A closed gate cancels it, because the gate may stay
        closed: perhaps all machines are being shut down, and this one has no quorum any more. A withdrawal cancels it
        too."""
        ended = self.volume.world.future()
        task.add_done_callback(lambda _task: ended.set_result(None))
        self.volume.ending = task
        if self.volume.locks.table.gate_closed:
            task.cancel()
        await ended
        self.volume.ending = None

    # --- the end -----------------------------------------------------------------------------------------------------

    async def destroy(self) -> None:
        """Unmounts. On return, everything is committed and in its place, the journal is marked clean, and every lock is
        released."""
        if self._destroyed:
            return
        self._destroyed = True
        volume = self.volume
        self.ending_since = volume.world.now()
        volume.grants.close()
        if volume.withdrawn is None:
            await volume.grants.withdraw_all()
        if volume.withdrawn is None:
            await self._write_all(volume.journal.commit)  # first, because the other steps may wait for locks
            await self._finish_freeing()  # A freeze can still interrupt this wait (GFS-175).
        await self.freezing.stop()
        self.commits.stop()
        await self.discards.stop()
        if volume.withdrawn is None:
            await self._stop_tidying()
            if self.verdict.task is not None and not self.verdict.task.done():
                await self._ended(self.verdict.task)
            await self.superblocks.stop()
            await self._finish_freeing()  # The tidying may have found more files.
            for _ in range(ROUNDS_MAX):
                if volume.locks.table.gate_closed or volume.changes.level != OPEN or volume.refuses():
                    break
                await self._ended(volume.world.spawn(self._let_go(), "gfs: free what was open"))
                await self._finish_freeing()  # A round may have cancelled that task.
                if not self.references.lingering.files():
                    break
            await volume.drain()
        volume.locks.stop()  # Otherwise a task that still waits for a lock could change blocks of a closing journal.
        if volume.withdrawn is None:
            self.commits.stop()  # operations under way may have begun a transaction
            if not self.freezing.is_frozen:
                await self._write_all(volume.journal.close)
        if self._lockspace is not None:
            await self._lockspace.close()

    async def _write_all(self, end: Callable[[], Awaitable[None]]) -> None:
        volume = self.volume
        try:
            await volume.data.write_all()
            await end()
            await volume.device.flush()
        except OSError as error:
            # Another node will replay the journal.
            volume.withdraw(f"cannot be unmounted in order: {error.strerror or error}")

    async def _finish_freeing(self) -> None:
        """Waits for the removed files, also across a short round. No other mount looks for them after an unmount."""
        volume, open_at = self.volume, self.volume.world.now()
        while not volume.refuses() and volume.world.now() < open_at + ROUND_SECONDS * SECOND:
            if volume.freeing:
                await volume.wait_freed(SECOND)
            elif volume.locks.table.gate_closed and self.references.lingering.files():
                await volume.world.sleep_until(volume.world.now() + SECOND // 10)
            else:
                return
            open_at = open_at if volume.locks.table.gate_closed else volume.world.now()

    async def _let_go(self) -> None:
        """Frees the files without names that were open here, and publishes the totals. If this is interrupted, the next
        mount that looks for such files frees them, and the next owner of this slot continues with its totals."""
        with suppress(ClusterError):  # the locks are lost
            for handle in sorted(self.handles.by_number):
                with suppress(OSError):
                    await self.files.release(handle)  # without their locks, which end with this member
            await self.promises.give_back()
            while self.volume.freeing:
                await self.volume.wait_freed(SECOND)
            await self.references.forget_lingering()
            await self.content.releases.release_all()
            with suppress(OSError):
                await self.totals.publish()
                await self.trims.note_unmount()

    # --- figures -----------------------------------------------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        """Returns the metrics of the mount, and the reason for each state in which operations wait."""
        return {
            **self.volume.statistics(),
            "gate_closed": self.volume.locks.table.gate_closed,
            "replayed": list(self.recovery.replayed),
            "replay_failed": dict(sorted(self.recovery.failed.items())),
            "handles": len(self.handles.by_number),
        }

    def glock_dump(self, limit: int = 1000) -> list[dict[str, Any]]:
        """The holders and the queue of each glock, longest queue first. This shows an operator what a mount waits
        for."""
        glocks = self.volume.locks.table.glocks
        busiest = nsmallest(limit, glocks.items(), key=lambda item: (-len(item[1].queue), item[0]))
        return [
            {
                "glock": name_glock(glock.name),
                "state": STATE_NAMES[glock.state],
                "holders": glock.holders,
                "waiting": [STATE_NAMES[holder.state] for holder in glock.queue],
                "phase": PHASE_NAMES[glock.phase],
                "demote": STATE_NAMES[glock.demote] if glock.demote < EX else None,
                "dirty": glock.dirty,
            }
            for _, glock in busiest
        ]
