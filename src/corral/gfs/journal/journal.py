"""The journal of one slot while its filesystem is mounted: transactions, commits, checkpoints, hand-overs.

An operation changes metadata objects without awaiting in between, and adds them to the running transaction (`add`). A
commit takes a snapshot of all of them at once, so that each operation is in one commit as a whole. A commit writes and
flushes the file data, then writes header, descriptors, revokes and images in one write, and flushes again
(docs/internals/format/disk.md, section 7). If programs have only overwritten data, the commit contains nothing but new
times of their files, so the second flush is enough.

One task serves all jobs (commits, checkpoints, hand-overs), one after the other, and callers with jobs of the same
kind share one round. Because it is a task of its own, a cancelled fsync does not interrupt a commit. Between two
rounds it makes room in the ring (slices.py).

    running --commit--> durable, images pending --slice / checkpoint / hand-over--> in place --tail moves--> forgotten

Invariants:
  GFS-4  an image is written in place only after its commit is durable. sector.py and undo.py have the exceptions.
  GFS-5  a freed block is given out again only after the commit that freed (and revoked) it is durable.
  GFS-6  data is written and flushed before a commit that changes more than times is written.
  GFS-7  ring space is reused only after a durable header has moved the tail past it.
  GFS-8  when a glock leaves EX its blocks are in place. When it is given up, no image of them can be replayed from
         here: all are revoked or behind the tail.
  GFS-75 when a glock leaves EX, the changes under it are durable. That takes one flush if only times have changed, and
         otherwise at most two, unless an undo commit is not possible (undo.py).
"""

from collections.abc import Callable, Collection, Iterable
from errno import EIO
from typing import Any, Final, Protocol, final

from corral.base.time import MILLISECOND
from corral.base.world import Buffer, World
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.meta import Meta
from corral.gfs.journal import logblocks, slices
from corral.gfs.journal.known import KnownBlocks
from corral.gfs.journal.ordered import OrderedWrites
from corral.gfs.journal.ring import Ring
from corral.gfs.journal.sector import SectorChange
from corral.gfs.journal.undo import UNDO_MAX, Undo
from corral.gfs.locking.glock import Glock

COMMIT: Final = 0
CHECKPOINT: Final = 1
HANDOVER: Final = 2
SIGN: Final = 3
SHARE: Final = 4
BYPASS: Final = 5

IN_FLIGHT: Final = 1 << 63  # in `logged`: the commit has no sequence number yet
SPARE: Final = 2  # ring blocks kept for the empty commit that moves the tail
RELEASES_MAX: Final = 2048  # freed runs in a transaction; its commit makes them available without a pause (GFS-53)
RUNNING_MAX: Final = 2048  # objects in one transaction, whatever the journal's size
HANDOVER_ALL: Final = 1024  # with at most so many pending images, a hand-over or its slice writes all of them


class DirtyData(Protocol):
    """The file data that must be on the device before a commit (cache/data.py)."""

    def take(self) -> list[tuple[int, Buffer]] | None: ...
    def taken_ended(self, error: OSError | None = None) -> None: ...
    async def write_all(self) -> None: ...


@final
class Commit:
    """A commit at or after the tail. `pins`: the number of its images that are not in place yet and that no
    newer commit replaces."""

    __slots__ = ("length", "numbers", "pins", "position", "sequence")

    def __init__(self, sequence: int, position: int, length: int, numbers: list[int]) -> None:
        self.sequence = sequence
        self.position = position
        self.length = length
        self.numbers = numbers
        self.pins = 0


@final
class PendingImage:
    """The newest committed image of a block that is not in place yet."""

    __slots__ = ("commit", "image", "is_visible", "pinned")

    def __init__(self, image: bytes, commit: Commit) -> None:
        self.image = image
        self.commit = commit
        self.is_visible = False  # Other nodes find it in its place, where it may not be durable.
        self.pinned = True
        commit.pins += 1

    def unpin(self) -> None:
        """A header that is written from now on need not keep the commit for this image."""
        if self.pinned:
            self.pinned = False
            self.commit.pins -= 1


@final
class CommitBlocks:
    """The blocks of a commit that is not entered yet. Its header moves the tail past the oldest `passed` commits."""

    __slots__ = ("blocks", "passed")

    def __init__(self, blocks: list[bytes], passed: int) -> None:
        self.blocks = blocks
        self.passed = passed


@final
class Transaction:
    """The changes since the last snapshot."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.metas: list[Meta] = []
        self.reserved = 0  # This counts the further bitmaps of the groups in `metas`, which stay in memory with them.
        self.revokes: set[int] = set()  # blocks whose older images a replay must not write
        self.taken: set[int] = set()  # These metadata blocks were free before.
        self.is_read_without_lock = False  # Other mounts may read a changed block, so no change may be undone.
        self.freed_images: list[int] = []  # freed blocks with a committed image, which is not written in place any more
        self.freed_dinodes: list[int] = []
        self.to_zero: list[int] = []  # the freed dinodes that are overwritten with zeros
        self.when_durable: list[Callable[[], None]] = []  # make freed blocks available
        self.times_only = True  # nothing but times of files has changed
        self.has_finished_work = False  # It changes a directory, or a file that a writer has closed since.
        # The number of a flush of the device that must come before the commit, or of a later one; see `_hand_over`.
        self.flush_first = 0

    def __bool__(self) -> bool:
        return bool(self.metas or self.revokes or self.when_durable)


@final
class Job:
    __slots__ = ("change", "future", "glock", "kind", "number")

    def __init__(self, kind: int, number: int, glock: Glock | None, change: SectorChange | None, future: Any) -> None:
        self.kind = kind
        self.number = number
        self.glock = glock
        self.change = change
        self.future = future


class Journal:
    """The journal of one slot. `begun()` is called at the first change of each transaction, `failed(reason)` once, if
    the journal cannot be written.

    The writes of one batch of jobs are collected in `OrderedWrites`. The journal's own state (sequence, position, tail)
    changes when a write is added there, because the next one builds on it. What others rely on (`durable`, `pending`,
    freed blocks, `logged` of a glock) changes when the writes have ended. After an error the journal is not written any
    more."""

    def __init__(
        self,
        world: World,
        device: Device,
        ring: Ring,
        *,
        slot: int,
        uuid: bytes,
        sequence: int,
        position: int,
        data: DirtyData,
        begun: Callable[[], None],
        failed: Callable[[str], None],
        fsid: int = 0,
    ) -> None:
        self.world = world
        self.device = device
        self.ring = ring
        self.slot = slot
        self.uuid = uuid
        self.fsid = fsid
        self.sequence = sequence  # the sequence number of the next commit
        self.position = position  # the place of the next commit in the ring
        self.durable = 0  # number of the newest durable transaction
        self.report_commit: Callable[[int], None] = lambda _transaction: None
        self.running = Transaction(1)
        self.is_changed = False  # Each change sets this, and space/commits.py resets it to find a pause.
        self.limit = min(RUNNING_MAX, max(8, ring.blocks // 4))
        # The most new blocks in one step. As many old blocks may change in the same step, and all of them must fit into
        # the journal together with a full transaction.
        self.step_max = max(8, (ring.blocks - self.limit) // 2 - 16)
        self.commits: list[Commit] = []
        self.used = 0  # ring blocks at or after the durable tail
        self._passed = 0  # the part of `used` that the newest header frees; that header may not be durable yet
        self.logged: dict[int, tuple[int, Glock]] = {}  # block -> (newest sequence with its image, its glock)
        self.pending: dict[int, PendingImage] = {}  # The oldest image is first.
        self.counts = {"commits": 0, "commit_blocks": 0, "checkpoints": 0, "slices": 0, "handovers": 0, "revokes": 0}
        self.known = KnownBlocks()
        self.broken: OSError | None = None
        self.in_flight: dict[int, bytes] = {}  # images of the commit being written
        self.freed_dinodes: set[int] = set()  # dinodes freed by a transaction that is not durable yet
        self._data = data
        self._begun = begun
        self._failed = failed
        self._jobs: list[Job] = []
        self._serving = False
        self._is_slice_due = False  # A hand-over has left images to a slice.
        self._writing_ahead = 0  # So many hand-overs write images beside the journal's task.

    # --- called by operations, without waiting -----------------------------------------------------------------------

    def add(self, meta: Meta, *, times_only: bool = False) -> None:
        """Adds an object that this step has changed or will change to the running transaction."""
        self.is_changed = True
        if not times_only:
            self.running.times_only = False
        if not meta.dirty:
            if not self.running.metas:
                self._begun()
            if meta.glock.flush_first > self.running.flush_first:
                self.running.flush_first = meta.glock.flush_first
            meta.dirty = True
            meta.glock.dirty += 1
            self.running.metas.append(meta)

    def free(self, number: int, meta: Meta | None = None) -> None:
        """Records that this step has freed a metadata block, so that a replay does not write it any more."""
        self.running.times_only = False
        if meta is not None:
            self.add(meta)  # has no image, but keeps the glock here until the commit that frees the block
            meta.freed = True
        self.known.forget(number)
        entry = self.logged.pop(number, None)
        if entry is not None:
            entry[1].logged.discard(number)
            self.running.revokes.add(number)
            self.running.freed_images.append(number)

    def end_dinode(self, number: int, *, everywhere: bool) -> None:
        """Records that this step has freed a dinode. From now on, this node finds no file in its block, although the
        last image still exists. `everywhere`: zeros are written to the block before it is used again, so that a stale
        reference on another node finds no file either. A replay sees the revoke and does the same."""
        self.running.times_only = False
        self.freed_dinodes.add(number)
        self.running.freed_dinodes.append(number)
        if everywhere:
            self.running.revokes.add(number)
            self.running.to_zero.append(number)

    def when_durable(self, call: Callable[[], None]) -> None:
        self.running.when_durable.append(call)

    @property
    def full(self) -> bool:
        """True if the running transaction is as large as this journal allows. Operations then wait for a commit."""
        running = self.running
        return len(running.metas) + running.reserved >= self.limit or len(running.when_durable) >= RELEASES_MAX

    @property
    def newest(self) -> int:
        """The number of the newest transaction that has a change."""
        return self.running.number if self.running else self.running.number - 1

    @property
    def is_overfull(self) -> bool:
        """True if not even a dinode may be added by a caller that cannot wait for room."""
        return len(self.running.metas) + self.running.reserved >= self.limit + self.step_max

    @property
    def all_durable(self) -> bool:
        """True if every change up to now is durable, file data included."""
        return self.durable >= self.running.number - 1 and not self.running

    def newest_image(self, number: int) -> bytes | None:
        """The newest image of a block that was committed or is being committed, if it is in memory. Otherwise the
        device has the newest content."""
        if number in self.freed_dinodes:
            return fmt.ZERO_BLOCK
        image = self.in_flight.get(number)
        if image is None:
            entry = self.pending.get(number)
            image = entry.image if entry is not None else self.known.get(number)
        return image

    def may_bypass(self, dinode: Meta, *, times_only: bool) -> bool:
        """Returns whether the changes of a dinode can be durable without any other block (GFS-74)."""
        glock, running = dinode.glock, self.running
        if not dinode.dirty or dinode.freed or glock.dirty > 1 or glock.logged:
            return False
        return times_only or (len(running.metas) == 1 and not running.revokes and not running.when_durable)

    # --- jobs, for which the caller waits ----------------------------------------------------------------------------

    async def commit(self) -> None:
        """Makes every change durable that was made before the call."""
        if not self.all_durable:
            await self._request(COMMIT, None)

    async def wait_for_room(self) -> None:
        """Commits until the running transaction is not full. Others that waited for the same commit may fill it."""
        while self.full and not self.all_durable:
            await self.commit()

    async def checkpoint(self) -> None:
        """Writes all committed images to their places, and moves the tail past them."""
        await self._request(CHECKPOINT, None)

    async def sign(self) -> None:
        """Writes a header, which shows other machines that the journal has an owner (tools/inuse.py). Committed images
        are put in their places first, so that a survivor of this node would have nothing to replay. That gives way
        to other jobs."""
        await self._request(SIGN, None)

    async def handover(self, glock: Glock) -> None:
        """Prepares a glock for another node. On return, none of its blocks has yet to be committed or written in place,
        or can be replayed (GFS-8). A block stays in `logged` until its last write has ended. So a glock without any
        waits for no other job, which may hang."""
        await self._write_ahead(glock)
        if glock.dirty or glock.logged:
            await self._request(HANDOVER, glock)

    async def share(self, glock: Glock) -> None:
        """Prepares a glock for readers on other nodes. On return, its blocks are committed and in place. Their images
        can still be replayed, which changes nothing while this node has the glock in SH. `handover` must follow before
        the glock is given up."""
        await self._write_ahead(glock)
        if glock.dirty or (glock.logged and (self._serving or self._invisible(glock.logged))):
            await self._request(SHARE, glock)

    async def _write_ahead(self, glock: Glock) -> None:
        """Writes the images of a glock to their places if they are many, while the journal's task goes on (GFS-189).
        No operation holds the glock, so none of its blocks changes or is freed after the commit."""
        if self._is_quick(glock.logged):
            return
        await self.commit()
        entries = [(number, self.pending[number]) for number in self._invisible(glock.logged)]
        self._writing_ahead += 1
        try:
            await self.device.write_runs((number, entry.image) for number, entry in entries)
        finally:
            self._writing_ahead -= 1
        for _, entry in entries:
            entry.is_visible = True

    async def bypass(self, change: SectorChange) -> None:
        """Writes a dinode to its place without a commit, together with the dirty data, and makes both durable. It does
        nothing if that is not allowed any more, or if there is a commit anyway."""
        await self._request(BYPASS, None, change)

    async def open(self) -> None:
        """Writes a header before the first operation. From now until `close`, the newest header is without the mark
        UNMOUNT, which shows every machine that the journal has an owner (tools/inuse.py)."""
        await self._write_header(flush=False)

    async def close(self, flags: int = 0) -> None:
        """Closes the journal after the last operation. On return, everything is in place and the newest header is
        marked UNMOUNT. If this mount has written no header, the newest header is from the mount before or from the
        replay, and has that mark already. A freeze adds `flags` to the header, and the thaw opens the journal again."""
        while self.running or self._serving:
            await self._request(COMMIT, None)
        await self.checkpoint()
        while self._writing_ahead:  # Such a write must not reach a block whose glock another node has got.
            await self.world.sleep_until(self.world.now() + MILLISECOND)
        assert not self.running, "GFS-8"
        if self.counts["commits"] == 0:
            return
        await self._write_header(fmt.UNMOUNT | flags)

    async def _write_header(self, flags: int = 0, *, flush: bool = True) -> None:
        writes = OrderedWrites(self.device)
        self._add_log(writes, [], [], flags, flush=flush)
        await writes.carry_out()

    async def _request(self, kind: int, glock: Glock | None, change: SectorChange | None = None) -> None:
        if self.broken is not None:
            raise self._error()
        job = Job(kind, self.newest, glock, change, self.world.future())
        self._jobs.append(job)
        if not self._serving:
            self._serving = True
            self.world.spawn(self._serve(), "gfs: journal")
        if await job.future is not None:
            raise self._error()

    def _error(self) -> OSError:
        return OSError(EIO, f"the journal of slot {self.slot} cannot be written: this mount has withdrawn")

    # --- the task that serves the jobs -------------------------------------------------------------------------------

    async def _serve(self) -> None:
        while self._jobs:
            jobs, self._jobs = self._jobs, []
            try:
                if self.broken is None:
                    await self._serve_batch(jobs)
                    if self.used > self.ring.blocks // 2 or self._is_slice_due:
                        self._wake(jobs)
                        await self._write_slice()
            except OSError as error:
                self.broken = error
                self._failed(f"journal of slot {self.slot}: {error.strerror or error}")
                self._data.taken_ended(error)
            self._wake(jobs)
        self._serving = False

    def _wake(self, jobs: list[Job]) -> None:
        for job in jobs:
            if not job.future.done():
                job.future.set_result(self.broken)

    async def _serve_batch(self, jobs: list[Job]) -> None:
        writes = OrderedWrites(self.device)
        glocks = [job.glock for job in jobs if job.kind == HANDOVER and job.glock is not None]
        shared = [job.glock for job in jobs if job.kind == SHARE and job.glock is not None]
        wanted = max((job.number for job in jobs if job.kind == COMMIT), default=0)
        if wanted > self.durable or any(glock.dirty for glock in glocks + shared):
            await self._commit(writes, hands_over=any(glock.dirty or glock.logged for glock in glocks))
        elif changes := [job.change for job in jobs if job.change is not None and self._is_allowed(job.change)]:
            await self._bypass(writes, changes)
        if glocks:
            await self._hand_over(writes, glocks)
        if shared:
            await self._share(writes, shared)
        if any(job.kind == CHECKPOINT for job in jobs):
            await self._checkpoint(writes)
        await writes.carry_out()
        assert all(not glock.logged for glock in glocks if glock.dirty == 0), "GFS-8"
        if any(job.kind == SIGN for job in jobs):
            self._wake([job for job in jobs if job.kind != SIGN])  # GFS-184
            await self._sign()

    async def _sign(self) -> None:
        if self.pending:
            await self._write_slice()
            if self.pending:  # The slice has given way to a job, and has written no header.
                writes = OrderedWrites(self.device)
                await self._make_room(writes, 1)
                self._add_log(writes, [], [], 0)
                await writes.carry_out()
            return
        log = self._log([], [], 0)
        try:
            await self.device.write(self.ring.address(self.position), log.blocks, flush=True)
        except OSError:
            return  # nothing is missing on the disk, and it may work again when the next header is due
        _release(self._enter(log, [], durable=True))

    async def _commit(self, writes: OrderedWrites, *, hands_over: bool) -> None:
        transaction = self.running
        self.running = Transaction(transaction.number + 1)
        undo = self._plan_undo(transaction) if hands_over else None
        images, freed = self._snapshot(transaction)
        former = None
        if await self._add_data(writes, transaction):
            former = None if undo is None else await undo.images(self.device)
            if former:
                self._add_commit(writes, self._log(former, [], 0), [], flush=True)
            writes.flush()
        if images or transaction.revokes:
            await self._make_room(writes, logblocks.length(len(images), len(transaction.revokes)))
            self._add_log(writes, images, sorted(transaction.revokes), 0, flush=former is None)
        self.in_flight = {}
        for number in transaction.freed_images:
            entry = self.pending.pop(number, None)
            if entry is not None:
                entry.unpin()
        if transaction.to_zero:
            await writes.add_runs((number, fmt.ZERO_BLOCK) for number in sorted(transaction.to_zero))
        if former is not None:
            await self._put_in_place(writes, sorted(self.pending))
            writes.flush()
        writes.then(lambda: _release(freed))
        writes.then(lambda: self._committed(transaction))

    def _plan_undo(self, transaction: Transaction) -> Undo | None:
        """Returns None if the blocks of a transaction must wait for its commit before they are written in place."""
        metas = transaction.metas
        if transaction.times_only or transaction.is_read_without_lock or len(self.pending) + len(metas) > HANDOVER_ALL:
            return None
        if not self._is_quick(self.pending):
            return None
        changed = [meta.number for meta in metas if not meta.freed] + transaction.to_zero
        numbers = [number for number in changed if number not in transaction.taken and number not in self.pending]
        length = logblocks.length(len(numbers), 0) + logblocks.length(len(metas), len(transaction.revokes))
        if len(numbers) > UNDO_MAX or length + SPARE > self.ring.blocks - self.used:
            return None
        for meta in metas:
            if not meta.freed and meta.number not in transaction.taken:
                self.known.follow(meta.glock)  # The next hand-over probably changes the same blocks.
        return Undo(numbers, self.known)

    def _snapshot(self, transaction: Transaction) -> tuple[list[tuple[Meta, bytes]], list[tuple[int, Glock]]]:
        """Returns the images of a transaction, and the blocks that it has freed."""
        images: list[tuple[Meta, bytes]] = []
        freed: list[tuple[int, Glock]] = []
        for meta in transaction.metas:
            meta.dirty = False
            meta.glock.dirty -= 1
            meta.glock.logged.add(meta.number)
            if meta.freed:
                freed.append((meta.number, meta.glock))  # otherwise another node could find the file until then
            else:
                images.append((meta, meta.seal(self.fsid)))
                # Entered now, not when it is written, so that a block that is freed in between is revoked.
                self.logged[meta.number] = (IN_FLIGHT, meta.glock)
        self.in_flight = {meta.number: image for meta, image in images}
        for meta, image in images:
            self.known.put(meta.glock, meta.number, image)
        return images, freed

    async def _add_data(self, writes: OrderedWrites, transaction: Transaction) -> bool:
        """Writes all dirty data before the commit (GFS-6). Otherwise a crash could lose an older write and keep a newer
        one. Returns whether a flush must come before the commit."""
        runs = self._data.take()
        if runs is None:
            await self._data.write_all()
        else:
            await writes.add_runs(runs)
            writes.then(self._data.taken_ended)
        return not transaction.times_only and (
            bool(runs) or self.device.unflushed or self.device.flushed < transaction.flush_first
        )

    def _is_allowed(self, change: SectorChange) -> bool:
        meta = change.meta
        return meta.generation == change.generation and self.may_bypass(meta, times_only=change.times_only)

    async def _bypass(self, writes: OrderedWrites, changes: list[SectorChange]) -> None:
        """Takes dinodes out of the running transaction and writes them. If nothing is left, it ends as by a commit."""
        transaction = self.running
        for change in changes:
            meta = change.meta
            transaction.metas.remove(meta)
            meta.dirty = False
            meta.glock.dirty -= 1
            meta.generation += 1
            meta.checksum = fmt.checksum_of(change.image)
            self.known.put(meta.glock, meta.number, change.image)
        ends = not transaction
        if ends:
            self.running = Transaction(transaction.number + 1)
        times_only = all(change.times_only for change in changes)
        if await self._add_data(writes, Transaction(0) if times_only else transaction):
            writes.flush()
        await writes.add_runs(sorted((change.meta.number, change.image) for change in changes))
        writes.flush()
        if ends:
            writes.then(lambda: self._committed(transaction))

    def _committed(self, transaction: Transaction) -> None:
        self.freed_dinodes.difference_update(transaction.freed_dinodes)
        for call in transaction.when_durable:
            call()  # GFS-5
        self.durable = transaction.number
        self.report_commit(transaction.number)

    async def _make_room(self, writes: OrderedWrites, length: int) -> None:
        if length + SPARE > self.ring.blocks - self.used:
            await self._checkpoint(writes)
        if length + SPARE > self.ring.blocks - self.used:
            raise OSError(EIO, f"a transaction of {length} blocks does not fit a journal of {self.ring.blocks}")

    def _add_log(
        self,
        writes: OrderedWrites,
        images: list[tuple[Meta, bytes]],
        revokes: list[int],
        flags: int,
        *,
        flush: bool = True,
    ) -> None:
        """Adds the writes of one commit, which moves the tail as far as possible. An empty commit needs no `flush` if
        its space is not needed yet."""
        log = self._log([(meta.number, image) for meta, image in images], revokes, flags)
        self._add_commit(writes, log, images, flush=flush)

    def _add_commit(
        self, writes: OrderedWrites, log: CommitBlocks, images: list[tuple[Meta, bytes]], *, flush: bool
    ) -> None:
        """Adds the blocks of `log`. `images` are those of its images that have to be written in place later."""
        at = 0
        for number, count in self.ring.runs(self.position, len(log.blocks)):
            writes.add(number, log.blocks[at : at + count])
            at += count
        if flush:
            writes.flush()
        passed = self._enter(log, images, durable=flush)
        writes.then(lambda: _release(passed))

    def _log(self, images: list[tuple[int, bytes]], revokes: list[int], flags: int) -> CommitBlocks:
        assert logblocks.length(len(images), len(revokes)) <= self.ring.blocks - self.used, "GFS-7"
        passed = 0
        while passed < len(self.commits) and self.commits[passed].pins == 0:
            passed += 1
        oldest = self.commits[passed] if passed < len(self.commits) else None
        place = self.position, self.sequence
        tail = (oldest.position, oldest.sequence) if oldest else place
        head = logblocks.Head(self.slot, self.uuid, flags, self.world.wall_ns())
        blocks = logblocks.blocks(self.ring, place, tail, head, images, revokes)
        self.counts["revokes"] += len(revokes)
        return CommitBlocks(blocks, passed)

    def _enter(self, log: CommitBlocks, images: list[tuple[Meta, bytes]], *, durable: bool) -> list[tuple[int, Glock]]:
        """Advances the journal past this commit. Returns the result of `_move_tail`."""
        length = len(log.blocks)
        commit = Commit(self.sequence, self.position, length, [meta.number for meta, _ in images])
        for meta, image in images:
            if meta.number in self.logged:
                self.logged[meta.number] = (commit.sequence, meta.glock)
            older = self.pending.pop(meta.number, None)
            if older is not None:
                older.unpin()
            self.pending[meta.number] = PendingImage(image, commit)
        self.sequence += 1
        self.position = (self.position + length) % self.ring.blocks
        passed = self._move_tail(log.passed, durable=durable)
        self.commits.append(commit)
        self.used += length
        self.counts["commits"] += 1
        self.counts["commit_blocks"] += length
        return passed

    def _move_tail(self, passed: int, *, durable: bool) -> list[tuple[int, Glock]]:
        """Moves the tail to where the new header has it. Commits before the tail cannot be replayed any more, and need
        no revokes. Returns their blocks, for `_release` when the header is written."""
        self._passed += sum(commit.length for commit in self.commits[:passed])
        if durable:
            self.used -= self._passed
            self._passed = 0
        released: list[tuple[int, Glock]] = []
        for commit in self.commits[:passed]:
            for number in commit.numbers:
                entry = self.logged.get(number)
                if entry is not None and entry[0] == commit.sequence:
                    del self.logged[number]
                    released.append((number, entry[1]))
        del self.commits[:passed]
        return released

    async def _checkpoint(self, writes: OrderedWrites, *, flush: bool = True) -> None:
        self.counts["checkpoints"] += 1
        self._is_slice_due = False  # Its header would be written beside that of `close`.
        await self._put_in_place(writes, sorted(self.pending))
        if self.commits:
            self._add_log(writes, [], [], 0, flush=flush)  # GFS-7: the space can be used again when this is durable

    async def _write_slice(self) -> None:
        """Puts the oldest images in their places until a job waits. If it has written all, it moves the tail too."""
        self.counts["slices"] += 1
        self._is_slice_due = False
        writes, least = OrderedWrites(self.device), max(1, self.used - self.ring.blocks * 3 // 4)
        written: list[tuple[int, PendingImage]] = []
        for numbers in slices.steps(self.pending):
            await writes.carry_out()
            if self._jobs and len(written) >= least:
                break
            entries = [(number, self.pending[number]) for number in numbers]
            await writes.add_runs((number, entry.image) for number, entry in entries)
            written += entries
        self._flush_in_place(writes, written)
        if len(written) == len(self.pending):
            self._add_log(writes, [], [], 0)
        await writes.carry_out()

    async def _put_in_place(self, writes: OrderedWrites, numbers: Iterable[int]) -> None:
        entries = [(number, self.pending[number]) for number in numbers]
        entries = [(number, entry) for number, entry in entries if entry.pinned]
        await writes.add_runs((number, entry.image) for number, entry in entries if not entry.is_visible)
        self._flush_in_place(writes, entries)

    def _flush_in_place(self, writes: OrderedWrites, entries: list[tuple[int, PendingImage]]) -> None:
        """Follows the writes of these images. A header that is added afterwards may move the tail past them."""
        if not entries:
            return
        writes.flush()
        for _, entry in entries:
            entry.unpin()

        def in_place() -> None:
            for number, entry in entries:
                if self.pending.get(number) is entry:
                    del self.pending[number]

        writes.then(in_place)

    def _invisible(self, numbers: Iterable[int]) -> list[int]:
        """Returns those of these blocks whose newest images have yet to be written to their places."""
        entries = [(number, self.pending.get(number)) for number in sorted(numbers)]
        return [number for number, entry in entries if entry is not None and entry.pinned and not entry.is_visible]

    def _is_quick(self, numbers: Collection[int]) -> bool:
        """Returns whether those of these blocks that are not in their places yet need little time."""
        is_few = len(numbers) <= slices.PLACES
        return is_few or slices.is_quick(set(self._invisible(numbers)), self.device.round_trip_ns)

    def _may_write_all(self) -> bool:
        """Returns whether a hand-over writes all pending images. If only the disk is too slow, a slice will follow."""
        if len(self.pending) > HANDOVER_ALL:
            return False
        self._is_slice_due = not self._is_quick(self.pending)
        return not self._is_slice_due

    async def _share(self, writes: OrderedWrites, glocks: list[Glock]) -> None:
        """Writes images to their places without a flush, so the tail stays."""
        self.counts["handovers"] += len(glocks)
        numbers = self._invisible(set().union(*(glock.logged for glock in glocks)))
        if numbers and self._may_write_all():
            numbers = self._invisible(self.pending)  # The next hand-overs then have nothing to wait for.
        entries = [self.pending[number] for number in numbers]
        await writes.add_runs((number, entry.image) for number, entry in zip(numbers, entries, strict=True))
        for entry in entries:
            entry.is_visible = True

    async def _hand_over(self, writes: OrderedWrites, glocks: list[Glock]) -> None:
        self.counts["handovers"] += len(glocks)
        if not any(glock.logged for glock in glocks):
            return
        if self._may_write_all():
            # A node that requests one file usually requests others next. So the same flush puts everything that is
            # committed in its place and behind the tail, and the next hand-overs have nothing to wait for. The header
            # with the new tail needs no flush: a survivor that replays this journal reads it from the device's cache.
            # After a power loss it may be missing, but then no other node has committed a newer image of these blocks,
            # because it flushes the device before it writes such a commit (`flush_first`).
            await self._checkpoint(writes, flush=self.used > self.ring.blocks // 2)
            return
        numbers = sorted(set().union(*(glock.logged for glock in glocks)))
        await self._put_in_place(writes, [number for number in numbers if number in self.pending])
        revokes = [number for number in numbers if number in self.logged]
        if revokes:
            await self._make_room(writes, logblocks.length(0, len(revokes)))
            revokes = [number for number in revokes if number in self.logged]  # the tail may have passed some
        if revokes:
            self._add_log(writes, [], revokes, 0)
            revoked = [(number, self.logged.pop(number)[1]) for number in revokes if number in self.logged]
            writes.then(lambda: _release(revoked))


def _release(blocks: list[tuple[int, Glock]]) -> None:
    """Releases the blocks from their glocks, which may then be handed over: no image of these blocks can be replayed
    any more, and none is missing in its place."""
    for number, glock in blocks:
        glock.logged.discard(number)
