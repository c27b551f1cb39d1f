"""The common parts of a mount: locks, journal and caches of one filesystem, and the inodes held under them.

An operation has this shape. It passes `changes`, awaits the glocks that it needs (inodes, parents first; then resource
groups), reads what is missing and holds space. Then it changes everything in one step that does not await, so that all
its changes are in one transaction.

Lock order: rename glock, inode glocks (parents first; renames.py has the rest of the order), iopen, the quota table,
the tallies of quotas, resource groups, the glock of the size.

Invariant:
  GFS-177  After the round in which a mount has joined, no other request waits for the glock of a file that this mount
           keeps until its end. `jadd` may have given such a file the block of a removed one, so the result is ESTALE.
           A mount that could not read the master directory in that round knows these files only after a later one.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from errno import EAGAIN, EIO, ENODATA, EROFS, ESTALE
from typing import Any, Final, final

from corral.api.dlm import Lockspace
from corral.api.gfs import Caller, Notifier
from corral.api.stalls import Patience
from corral.base.time import MILLISECOND, SECOND, Instant
from corral.base.world import World
from corral.gfs.cache.damage import Damaged
from corral.gfs.cache.data import DataCache, FileData
from corral.gfs.cache.deletions import Deletions
from corral.gfs.cache.errors import Reused
from corral.gfs.cache.graces import Graces
from corral.gfs.cache.grants import Grants
from corral.gfs.cache.groups import Groups
from corral.gfs.cache.handovers import HandOvers
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.inodetable import InodeTable
from corral.gfs.cache.kernel.caches import KernelCaches
from corral.gfs.cache.stalls import Stalls
from corral.gfs.cache.system import read_master
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.extentnode import END, Extent
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.grown import measure
from corral.gfs.disk.meta import Read
from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.disk.superblock import DeviceTooSmall, MountRefused, Superblock
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.journal.journal import Journal
from corral.gfs.locking.changes import ChangeGate
from corral.gfs.locking.features import Features
from corral.gfs.locking.glock import (
    EX,
    INODE,
    INVALIDATING,
    IO,
    IOPEN,
    NONDISK,
    NONDISK_SIZE,
    READ,
    RGRP,
    SH,
    SYNCING,
    TRY,
    Glock,
)
from corral.gfs.locking.glocks import Glocks
from corral.gfs.locking.ioqueue import DeviceQueue
from corral.gfs.locking.yielding import NODE_STEPS, Yielder

KEPT_BY_SLOTS: Final = (b"statfs_change", b"inum_range")  # The mount of a slot holds these files in EX until it ends.
DAMAGED_MAX: Final = 1000  # damaged blocks that statistics name
DRAIN_TURNS: Final = 5000
DRAIN_PAUSE: Final = MILLISECOND


def _never() -> bool:
    return False


class VolumeOptions:
    """The options of a mount. `commit_ns`: the longest time until an acknowledged change of names is durable without
    fsync. `withdrawn(reason)` is called once. `read_only`: this mount changes nothing, and its journal stays as it is.
    It only replays the journals of members that failed, because other nodes wait for that. `keep_names`: the kernel may
    keep the names of much used directories for a moment (cache/kernel/keptnames.py). `damaged(description)` is called
    once for each of the first DAMAGED_MAX damaged blocks. `discard`: freed blocks are discarded in the background, and
    `discard_failed(reason)` reports an error of that. `relatime`: access times are kept (ops/accesstimes.py).
    `dirsync`: a change of names or attributes is committed before its reply. Its glocks stay held meanwhile, so that
    the reply is not outdated. `sync`: every change is durable before its reply. `idle_commit`: a pause or finished
    work begins a commit (space/commits.py). `pages_lost(file, reason)` reports changes of a mapping that could not be
    stored. With `journal_skipped(reason)`, a damaged journal is left out. That is only for a mount on an overlay.
    `needs_dirsync(thread)` returns whether the changes of one thread are treated as with `dirsync`."""

    def __init__(
        self,
        *,
        commit_ns: int = 5 * SECOND,
        min_hold_ns: int | None = None,
        withdrawn: Callable[[str], None] | None = None,
        read_only: bool = False,
        keep_names: bool = True,
        damaged: Callable[[str], None] | None = None,
        discard: bool = False,
        discard_failed: Callable[[str], None] | None = None,
        relatime: bool = False,
        dirsync: bool = False,
        sync: bool = False,
        idle_commit: bool = True,
        pages_lost: Callable[[str, str], None] | None = None,
        journal_skipped: Callable[[str], None] | None = None,
        needs_dirsync: Callable[[int], bool] | None = None,
    ) -> None:
        self.commit_ns = commit_ns
        self.min_hold_ns = min_hold_ns
        self.withdrawn = withdrawn
        self.read_only = read_only
        self.keep_names = keep_names
        self.damaged = damaged
        self.discard = discard
        self.discard_failed = discard_failed
        self.relatime = relatime
        self.dirsync = dirsync or sync
        self.sync = sync
        self.idle_commit = idle_commit
        self.pages_lost = pages_lost
        self.journal_skipped = journal_skipped
        self.needs_dirsync = needs_dirsync

    def commits_for(self, caller: Caller) -> bool:
        """Returns whether a change of names or attributes is committed before its reply to this caller (FUSE-46)."""
        return self.dirsync or (self.needs_dirsync is not None and self.needs_dirsync(caller.pid))


@final
class Volume:
    """One mounted filesystem. `corral.gfs.mount` sets `journal`, `system` and the resource groups."""

    def __init__(
        self,
        world: World,
        device: Device,
        superblock: Superblock,
        lockspace: Lockspace | None,
        notifier: Notifier | None,
        options: VolumeOptions,
        slot: int,
    ) -> None:
        self.world = world
        self.device = device
        self.superblock = superblock
        self.options = options
        self.slot = slot
        self.root = superblock.root
        self.fsid = superblock.fsid
        self.report_damage: Callable[[], None] = lambda: None  # See admin/verdict.py.
        self.has_quotas = bool(superblock.incompatible & fmt.QUOTAS)  # Quotas are on, or have been.
        self.uncharged: Callable[[Inode], None]  # This is called for a counted inode whose blocks have changed.
        self.report_change: Callable[[Inode], None] = lambda _inode: None  # See durability.py.
        self.report_parked: Callable[[Inode, bool], None] = lambda _inode, _is_urgent: None  # See ops/releases.py.
        self.report_move: Callable[[Inode], None] = lambda _directory: None
        settings = {} if options.min_hold_ns is None else {"min_hold_ns": options.min_hold_ns}
        self.locks = Glocks(world, lockspace, **settings)
        self.handovers = HandOvers(device, slot, self.locks.give_up)
        self.locks.requesting, self.locks.granted = self.handovers.requesting, self.handovers.granted
        self.features = Features(world)  # a mount of a cluster replaces it
        self.changes = ChangeGate(world)
        self.kernel = KernelCaches(world, self.locks, notifier, self.root, lambda: device.may_write())
        self.inodes = InodeTable(self.locks, self.kernel, superblock.blocks)
        self.data = DataCache(world, device, self.withdraw)
        self.grants = Grants(world, device)
        self.stalls = Stalls(device, self.locks, self.grants, self.kernel)
        self.graces = Graces(world)
        self.deletions = Deletions(world, lockspace)
        self.is_leaving = False  # This mount restarts, so the other mounts free no file.
        self.device_queue = DeviceQueue(world)
        self.yielder = Yielder(world)
        self.journal: Journal
        self.rgrps = Groups(self.locks.table, superblock.grown)
        self.size_glock = self.locks.table.get(NONDISK, NONDISK_SIZE)
        self.system: Final[dict[bytes, tuple[int, int]]] = {}  # name in the master directory -> (formal, number)
        self.slot_files: Final[set[int]] = set()  # These are the numbers of the files KEPT_BY_SLOTS of all slots.
        self.kept: list[Inode] = []  # system files that are held in EX until the unmount
        self.will_keep = 0  # This is the number of the system file that is about to be added to `kept`, or 0.
        self.freeing: dict[Any, None] = {}  # tasks that free inodes in the background, the oldest first
        self.waiting_for_freed = 0  # the calls of `wait_freed` under way
        self.freed_elsewhere_by: Instant = 0  # Other nodes probably free the files that were removed here by then.
        self.withdrawn: str | None = None
        self.refusal: str | None = None  # withdrawn or unmounted: the reason why every operation fails
        self.damaged: dict[int, str] = {}  # damaged blocks that were read, by number
        self.counts = {"damaged": 0, "commits_forced": 0, "reclaimed": 0, "parked": 0}
        self.ending: Any = None  # the task for which an unmount waits, and which may wait for a lock

    # --- failing -----------------------------------------------------------------------------------------------------

    def withdraw(self, reason: str) -> None:
        """Withdraws the mount, because this node can no longer trust its own writes. From here on it reads, writes and
        grants nothing, and does not commit what a bug has left half done. `options.withdrawn` ends the mount, with the
        kernel's caches. A notification from here could wait for a page whose read is never answered."""
        if self.withdrawn is None:
            self.withdrawn = reason
            self.refusal = f"withdrawn: {reason}"
            self.locks.stop()
            self.grants.close()
            self.device.guard = self.refuse
            self.device.may_write = _never
            self.stop_ending()
            self.changes.open()  # the changes that wait for a thaw fail
            if self.options.withdrawn is not None:
                self.options.withdrawn(reason)

    def stop_ending(self) -> None:
        """Cancels the task for which an unmount waits, because no lock is granted for now, or none any more."""
        if self.ending is not None:
            self.ending.cancel()

    def refuses(self) -> bool:
        return self.refusal is not None

    def refuse(self) -> None:
        if self.refusal is not None:
            raise OSError(EIO, self.refusal)

    @property
    def expects_space(self) -> bool:
        """Returns whether removed files are about to give their blocks back."""
        return bool(self.freeing) or self.world.now() < self.freed_elsewhere_by

    async def wait_freed(self, limit_ns: int) -> None:
        """Waits until the inodes that are being freed in the background now are free, at most until the limit: the
        caller may hold a lock for which another node waits in the same way."""
        if not self.freeing:
            return
        ended = self.world.future()
        left = len(self.freeing)

        def end() -> None:
            if not ended.done():
                ended.set_result(None)

        def freed(_task: Any) -> None:
            nonlocal left
            left -= 1
            if not left:
                end()

        for task in list(self.freeing):
            task.add_done_callback(freed)
        timer = self.world.call_at(self.world.now() + limit_ns, end)
        self.waiting_for_freed += 1
        try:
            await ended
        finally:
            self.waiting_for_freed -= 1
            timer.cancel()

    async def drain(self) -> None:
        """Waits at an unmount until the operations under way have dropped their locks. New operations fail."""
        self.refusal = "unmounted"
        self.changes.open()
        for _ in range(DRAIN_TURNS):
            if not any(
                glock.phase in (INVALIDATING, SYNCING)
                or (glock.holders and glock.kind in (INODE, RGRP) and glock.cached not in self.kept)
                for glock in self.locks.table.glocks.values()
            ):
                return
            await self.world.sleep_until(self.world.now() + DRAIN_PAUSE)

    def damage(self, error: BlockDamaged, what: str) -> OSError:
        """Returns the error for an operation that needs a damaged block. The block is counted and named in the
        statistics, and the filesystem is marked as damaged (admin/verdict.py). So the caller must have read the block
        under its glock, and twice if it was wrong, as `read_block` does (GFS-91)."""
        self.counts["damaged"] += 1
        if len(self.damaged) < DAMAGED_MAX and error.number not in self.damaged:
            self.damaged[error.number] = f"{what}: {error}"
            if self.options.damaged is not None:
                self.options.damaged(f"{what}: {error}")
        self.report_damage()
        return Damaged(EIO, f"{what}: {error}")

    # --- the size ----------------------------------------------------------------------------------------------------

    @property
    def knows_size(self) -> bool:
        """Returns whether this mount has kept the glock of the size since it read the superblock. If so, no grow has
        happened since."""
        return self.size_glock.cached is not None or self.locks.table.local

    async def learn_size(self) -> None:
        """Learns of every grow that had happened before the call (GFS-34). The caller may hold any other glock."""
        if self.knows_size:
            return
        glock = self.size_glock
        await self.locks.hold(glock, SH)
        try:
            if glock.cached is None:
                await self.reread_superblock()
                glock.cached = self
        finally:
            self.locks.drop(glock, SH)

    async def reread_superblock(self) -> None:
        """Reads the superblock without a lock. The mount withdraws if its device lacks a part of the filesystem."""
        known = self.superblock
        await measure(self.device.disk)
        try:
            superblock, _ = await read_superblock(self.device, copy=known.copy_1)
        except MountRefused as error:
            if isinstance(error, DeviceTooSmall):
                self.withdraw(str(error))
            raise OSError(EIO, str(error)) from None
        if not superblock.is_of(known):
            raise OSError(EIO, "the device has the superblock of another filesystem now")
        self.adopt(superblock)

    def adopt(self, superblock: Superblock) -> None:
        """Uses this superblock from now on, unless a newer one was adopted while it was being read."""
        if not superblock.is_older_than(self.superblock):
            self.superblock = superblock.marked() if self.superblock.is_damaged else superblock
            self.has_quotas = bool(superblock.incompatible & fmt.QUOTAS)
            self.rgrps.take_grown(superblock.grown)
            self.inodes.blocks = max(self.inodes.blocks, superblock.blocks)

    # --- blocks ------------------------------------------------------------------------------------------------------

    async def read_block(self, number: int) -> bytearray:
        """Returns the newest committed metadata, from memory or from its place on the device. Raises BlockDamaged as
        `Device.read_metadata` does."""
        image = self.journal.newest_image(number)
        if image is not None:
            return bytearray(image)
        return await self.device.read_metadata(number, self.fsid)

    async def read_blocks(self, numbers: Sequence[int]) -> list[bytearray]:
        """Returns the result of `read_block` for each of these blocks, which are read at the same time."""
        device = self.device
        images = [self.journal.newest_image(number) for number in numbers]
        absent = [number for at, number in enumerate(numbers) if images[at] is None]
        try:
            contents = await device.read_blocks(absent)
        except OSError as error:
            if error.errno != ENODATA:
                raise
            contents = [bytearray(fmt.BLOCK) for _ in absent]  # So each block is read again by itself.
        read = iter(contents)
        blocks: list[bytearray] = []
        for number, image in zip(numbers, images, strict=True):
            block = next(read) if image is None else bytearray(image)
            if image is None and not fmt.belongs(block, number, self.fsid):
                block = await device.read_metadata(number, self.fsid)
            blocks.append(block)
        return blocks

    def reader(self, glock: Glock) -> Read:
        """Returns `read_block` for the blocks of a glock that the caller holds. If the glock passes between nodes,
        the blocks go with it from then on."""
        if glock.images is None:
            return self.read_block

        async def read(number: int) -> bytearray:
            if self.journal.newest_image(number) is not None:
                return await self.read_block(number)
            self.handovers.missed(glock)
            block = await self.read_block(number)
            image = bytes(block)
            if self.journal.newest_image(number) is None and fmt.verified(image):
                self.journal.known.put(glock, number, image)
            return block

        return read

    def rgrp_of(self, number: int) -> Rgrp:
        """The resource group of a block. Raises BlockDamaged if there is none: the reference is wrong."""
        rgrp = self.rgrps.containing(number)
        if rgrp is None:
            raise BlockDamaged(number, "lies in no resource group")
        return rgrp

    async def is_dinode(self, number: int) -> bool:
        """Returns whether the bitmap shows a dinode in a block whose glock is held, or cannot tell. It is read under
        its own glock, because the newest bitmap may be in the journal of another node (GFS-91)."""
        rgrp = self.rgrps.containing(number)
        if rgrp is None:
            return True
        if rgrp.loaded:
            return rgrp.state(number) in (fmt.DINODE_STATE, fmt.UNLINKED)
        await self.locks.hold(rgrp.glock, SH)
        try:
            state = rgrp.state(number) if rgrp.loaded else await rgrp.recorded_state(number, self.read_block)
        except BlockDamaged:
            return True
        finally:
            self.locks.drop(rgrp.glock, SH)
        return state in (fmt.DINODE_STATE, fmt.UNLINKED)

    # --- inodes ------------------------------------------------------------------------------------------------------

    async def hold(self, inode: Inode, state: int, flags: int = 0, patience: Patience | None = None) -> None:
        """Holds the inode's glock, with its content loaded. The caller drops it. Raises EAGAIN only with TRY. If the
        dinode cannot be read for now, a hold in SH gives way to other nodes, and begins again with its `patience`."""
        if state == EX and inode.glock.state != EX and not flags and self.stalls.doubts_disk(inode):
            await self.stalls.wait_for_disk()
        glock, locks = inode.glock, self.locks
        if self.refusal is not None:
            self.refuse()
        if glock.forgotten:
            glock = self.glock_of(inode)
        if not locks.try_hold(glock, state):
            if inode.number in self.slot_files and inode.number != self.will_keep and not flags & TRY:
                raise OSError(ESTALE, "stale file handle")  # GFS-177
            if not await locks.hold(glock, state, flags):
                raise OSError(EAGAIN, "another node holds it")
        if inode.loaded:
            return
        if glock.holders < 0 or (glock.images and inode.number in glock.images and not self.kernel.empty_pages.by_file):
            await self.load_held(inode, EX if glock.holders < 0 else SH)  # A read may have been lowered to SH.
        elif not await self.stalls.attempt(self.load_held(inode, SH), patience := patience or Patience()):
            await self.hold(inode, state, flags, patience)

    async def show_use(self, inode: Inode) -> None:
        """Holds the iopen glock of a file that is in use on this node, which shows that use to the other nodes."""
        is_shown = inode.iopen is not None  # Within the condition, compiled code would require None after the wait too.
        if not inode.in_use() or is_shown or inode.number == self.root or self.is_leaving:
            return
        glock = self.locks.table.get(IOPEN, inode.number)
        await self.locks.hold(glock, SH)
        if inode.in_use() and inode.iopen is None:
            inode.iopen = glock
        else:  # It was closed or forgotten in the meantime, or another call has shown the use.
            self.locks.drop(glock, SH)

    def glock_of(self, inode: Inode) -> Glock:
        """Returns the inode's glock in the table, also if the table has forgotten the glock to which the inode still
        refers."""
        if inode.glock.forgotten:
            inode.glock = self.locks.table.get(INODE, inode.number)
        return inode.glock

    async def hold_for_size(self, inode: Inode, state: int, flags: int = 0) -> int:
        """Holds the inode in `state`, or in EX if the kernel must receive a new size while the file is open for writing
        here (`KernelCaches.notify`). Returns the state."""
        await self.hold(inode, state, flags)
        if not inode.write_opens or inode.glock.state == EX or not self.kernel.size_too_small(inode):
            return state
        self.drop(inode, state)
        await self.hold(inode, EX, flags)
        return EX

    async def hold_for_pages(self, inode: Inode, flags: int = IO | READ) -> int:
        """Holds the inode for a read that the kernel caches. Returns the state: EX if the file is open for writing
        here, also if it was opened while this call waited."""
        while True:
            await self.hold(inode, EX if inode.write_opens else SH, flags)
            state = EX if inode.glock.holders < 0 else SH
            if inode.glock.state == EX or not inode.write_opens:
                return state
            self.drop(inode, state)

    async def load_held(self, inode: Inode, state: int) -> None:
        """Loads an inode whose glock was just taken; drops the glock if that fails."""
        try:
            await self.load(inode)
        except BaseException:
            self.locks.drop(inode.glock, state)
            raise

    async def hold_named(self, number: int, formal: int, state: int, flags: int = 0) -> Inode:
        """The file that a directory entry names, held and loaded. Raises ESTALE only if the block now belongs to
        another file or to none."""
        while True:
            inode = self.inodes.inode(number, formal)
            try:
                await self.hold(inode, state, flags)
            except OSError as error:
                if error.errno == ESTALE and self.inodes.is_replaced(inode, formal):
                    continue
                raise
            return inode

    def drop(self, inode: Inode, state: int) -> None:
        self.locks.drop(inode.glock, state)

    async def load(self, inode: Inode) -> None:
        """Reads the dinode, whose glock is held. Raises ESTALE if the block belongs to another file or to none, EIO if
        it is damaged."""
        empty = self.kernel.empty_pages.by_file
        if empty and self.kernel.ino_of(inode.number) in empty:
            await self.stalls.wait_for_disk()  # A new size would be sent to the kernel, and wait for such a page.
        if not self.knows_size:
            await self.learn_size()
        kind = 0
        try:
            block = await self.read_block(inode.number)
            formal = fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)[0]
            kind = fmt.HEADER.unpack_from(block)[1]
            if inode.formal and (kind != fmt.DINODE or formal != inode.formal) and fmt.verified(bytes(block)):
                raise Reused(formal if kind == fmt.DINODE else 0)
            if inode.freed or block == fmt.ZERO_BLOCK:
                raise OSError(ESTALE, "stale file handle")
            if inode.number in self.inodes.doubted:
                if not await self.is_dinode(inode.number):
                    raise OSError(ESTALE, "stale file handle")
                self.inodes.doubted.discard(inode.number)
            self.take_content(inode, block)
        except BlockDamaged as error:
            # Only the root and unlinked inodes are looked for without a formal number. Another node may have freed an
            # unlinked inode since its bitmap was read, and may use the block for something else.
            is_reused = inode.freed or (not inode.formal and kind != fmt.DINODE)
            if inode.number != self.root and (is_reused or not await self.is_dinode(inode.number)):
                raise OSError(ESTALE, "stale file handle") from None
            raise self.damage(error, f"inode {inode.number}") from None

    def take_content(self, inode: Inode, block: bytearray) -> None:
        """Loads an inode from its dinode and puts it into the table. Raises BlockDamaged or ESTALE."""
        formal = fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)[0]
        current = self.inodes.by_number.get(inode.number)
        if current is not None and current is not inode and current.formal == (inode.formal or formal):
            raise OSError(ESTALE, "stale file handle")  # there is a newer object for the same file: look it up again
        if not inode.loaded:
            inode.take(block, self.superblock.blocks)
            inode.checksum = fmt.HEADER.unpack_from(block)[2]
            if inode.flags & fmt.PARKS:
                self.report_parked(inode, False)
            if inode.glock.images is not None:
                for position, content in self.handovers.take_data(inode).items():
                    self.data_of(inode).fill(position, content)
        if self.inodes.by_number.get(inode.number) is not inode or inode.glock.cached is not inode:
            self.inodes.register(inode)

    async def load_extents(self, extents: ExtentTree, first: int, end: int) -> None:
        """Loads the extents of the blocks [first, end) of a file whose glock is held. Raises EIO for damage."""
        if extents.is_loaded(first, end):
            return
        try:
            await extents.load(first, end, self.reader(extents.glock))
        except BlockDamaged as error:
            raise self.damage(error, f"inode {extents.inode}") from None

    async def load_ahead(self, extents: ExtentTree, block: int) -> None:
        """Loads the extents of one block, for a caller that goes on to the neighbouring leaves."""
        if not extents.is_loaded(block, block + 1):
            await self.load_extents(extents, block, block + 1)
            await extents.load_beside(block, self.read_blocks)

    async def load_rest(self, extents: ExtentTree, first: int) -> None:
        """Loads the extents from block `first` on, one leaf after the other."""
        while first < END:
            await self.yielder.step(NODE_STEPS)
            await self.load_ahead(extents, first)
            first = extents.leaf_end(first)

    async def last_extent(self, extents: ExtentTree) -> Extent | None:
        """Returns the last extent of the content, after loading it as `load_ahead` does."""
        await self.load_ahead(extents, END)
        return extents.last

    async def walk_to(self, extents: ExtentTree, block: int) -> None:
        """Loads the extents of one block as a step of a walk, which may give the event loop a turn (GFS-53). Every loop
        over a range of unbounded length calls this or `run_end` for each extent."""
        await self.yielder.step()
        await self.load_extents(extents, block, block + 1)

    async def run_end(self, extents: ExtentTree, block: int) -> tuple[bool, int]:
        """Returns the result of `ExtentTree.run_end`, after `walk_to`."""
        await self.walk_to(extents, block)
        return extents.run_end(block)

    def touch(self, inode: Inode, *, times_only: bool = False) -> None:
        """Adds an inode that this step has changed to the running transaction."""
        journal = self.journal
        journal.add(inode, times_only=times_only)
        inode.transaction = journal.running.number
        if not times_only:
            inode.metadata_transaction = inode.transaction
            if inode.grant is not None and inode.grant.flush_suffices:
                inode.grant.require_commit()
            if inode.quota_epoch and inode.quota_blocks != inode.blocks:
                self.uncharged(inode)
        if inode.reported_in != inode.transaction and not (times_only and (inode.data is None or inode.data.is_clean)):
            inode.reported_in = inode.transaction
            journal.running.has_finished_work |= inode.is_directory
            self.report_change(inode)

    def touch_group(self, rgrp: Rgrp) -> None:
        """Adds a group that this step has changed to the running transaction, with its changed bitmaps (GFS-48)."""
        journal = self.journal
        if not rgrp.dirty:
            journal.running.reserved += rgrp.bitmaps - 1
        for meta in rgrp.changes():
            journal.add(meta)

    def data_of(self, inode: Inode) -> FileData:
        if inode.data is None:
            inode.data = FileData(self.data, inode)
        return inode.data

    # --- system files ------------------------------------------------------------------------------------------------

    def add_system(self, names: dict[bytes, tuple[int, int]]) -> None:
        """Notes the names of system files. No such name is ever removed while a filesystem is mounted."""
        self.system.update(names)
        self.slot_files.update(number for name, (_, number) in names.items() if name.startswith(KEPT_BY_SLOTS))

    async def read_system(self) -> None:
        """Reads the names of the system files without a lock. Raises BlockDamaged or OSError."""
        self.add_system(await read_master(self.device, self.superblock))

    async def learn_slots(self) -> None:
        """Learns of the slots that other nodes have added, as far as the disk can be read. The superblock comes first,
        because it tells whether there are slot directories."""
        with suppress(OSError):
            await self.reread_superblock()
        with suppress(BlockDamaged, OSError):
            await self.read_system()

    async def hold_system(self, name: bytes, state: int, flags: int = 0) -> Inode:
        """A file of the master directory, held and loaded. Raises BlockDamaged if it is missing."""
        if name not in self.system:
            raise BlockDamaged(self.superblock.master, f"the master directory has no {name.decode()}")
        formal, number = self.system[name]
        return await self.hold_named(number, formal, state, flags)

    async def keep_system(self, name: bytes) -> Inode:
        """Returns a file of the master directory, loaded and held in EX until the unmount."""
        self.will_keep = self.system.get(name, (0, 0))[1]
        try:
            inode = await self.hold_system(name, EX)
        finally:
            self.will_keep = 0
        self.kept.append(inode)
        return inode

    def record(self, inode: Inode, layout: fmt.StructLayout) -> tuple[Any, ...]:
        try:
            return inode.record(layout)
        except BlockDamaged as error:
            raise self.damage(error, "system file") from None

    # --- throttling and durability------------------------------------------------------------------------------------

    async def throttle(self) -> None:
        """Waits for room in the running transaction. Every operation calls this before it changes anything."""
        if self.refusal is not None:
            self.refuse()
        if self.options.read_only:
            raise OSError(EROFS, "this mount is read-only")
        if self.journal.full:
            await self.journal.wait_for_room()

    @property
    def must_throttle(self) -> bool:
        """True if `throttle` has anything to do. A write asks this first, because `throttle` seldom has."""
        return self.journal.full or self.refusal is not None or self.options.read_only

    async def sync_inode(self, inode: Inode, *, data_only: bool) -> None:
        """Makes an inode durable, without changes of its times alone if `data_only`. The device is always flushed,
        because its cache may contain blocks that other nodes wrote before they handed the inode over."""
        if self.refusal is not None:
            self.refuse()
        before = self.device.flushes
        if (inode.metadata_transaction if data_only else inode.transaction) > self.journal.durable:
            await self.journal.commit()
            if self.device.flushed > before:
                return  # the flush of the commit began after this call, so it covers those blocks too
        elif inode.data is not None:
            await self.data.write_and_flush(inode.data)
            if self.device.flushed > before and not self.device.unflushed:
                return
        await self._flush()

    async def sync(self) -> None:
        """Makes every change durable that this mount has completed. The device is always flushed."""
        self.refuse()
        before = self.device.flushes
        await self.journal.commit()
        await self.data.write_all()
        if self.device.flushed <= before or self.device.unflushed:
            await self._flush()

    async def syncfs(self) -> None:
        """Calls `sync` only if something is not durable, so that a quiet mount needs neither the disk nor a lease."""
        self.refuse()
        if not self.journal.all_durable or self.device.unflushed or self.grants.unflushed:
            await self.sync()

    async def _flush(self) -> None:
        try:
            await self.device.flush()
        except OSError as error:
            raise OSError(EIO, f"the device cannot be flushed: {error.strerror or error}") from None

    # --- figures -----------------------------------------------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        table = self.locks.table
        return {
            "slot": self.slot,
            "withdrawn": self.withdrawn,
            "damaged_blocks": dict(sorted(self.damaged.items())),
            "inodes": len(self.inodes.by_number),
            "glocks": len(table.glocks),
            "glock": dict(table.counts),
            "journal": dict(self.journal.counts),
            "handovers": dict(self.handovers.counts),
            "journal_used": self.journal.used,
            "journal_blocks": self.journal.ring.blocks,
            "dirty_bytes": self.data.dirty_bytes,
            "writes_waiting": self.data.dirty_limit.waiting + self.device_queue.waiting,
            "writes_waited_ns": max(self.data.dirty_limit.longest_wait(), self.device_queue.longest_wait()),
            "grants": len(self.grants.by_file),
            "grants_withdrawn": self.grants.withdrawals,
            "cached_bytes": self.data.bytes,
            "device": {
                "reads": self.device.reads,
                "read_bytes": self.device.read_bytes,
                "writes": self.device.writes,
                "write_bytes": self.device.write_bytes,
                "flushes": self.device.flushes,
                "discard_bytes": self.device.discard_bytes,
                "latencies": self.device.latencies.counts(),
                "latency_ns": self.device.latencies.total_ns,
            },
            **self.counts,
        }
