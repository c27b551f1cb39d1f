"""Promises space to the pages that a mapping can change (docs/internals/design/fuse.md).

A mapping changes a page without any request, but only after a READ has filled it. So while a file is open for reading
and writing here, the READ of a hole or of a shared extent first makes sure that the escrow has blocks for its pages.
A promise ends when its page has a block of its own, or when the kernel has dropped the page. To *recall* promises is to
make the kernel drop their pages, which writes the changed ones back.

Without space, a process that maps the file gets an error, and so SIGBUS. Any other one gets *lent* pages, which are
dropped at once. For that moment, the escrow may take the floors of the groups, which no ordinary write gets.

Invariants:
  GFS-195  The write-back of a promised or lent page lacks neither space nor quota, whatever other writers have taken.
  GFS-196  A page of a hole or of a shared extent that a mapping can change is promised or lent.
  GFS-197  A lack of space fails no read of a process without a writable mapping, unless the floors are used up.
  GFS-198  The escrow returns when its promises have ended, and a write that lacks space ends them.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from errno import ENOSPC
from typing import Final, final

from corral.api.mappings import Unpromised
from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND, Instant
from corral.base.world import Timer
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.promised import PageSet, Promised
from corral.gfs.cache.quota import keys_of
from corral.gfs.disk.format import BLOCK, RESERVED
from corral.gfs.locking.glock import EX, IO
from corral.gfs.space.allocation import Allocation
from corral.gfs.space.deposits import Deposits
from corral.gfs.space.escrow import STEP_MAX
from corral.gfs.space.shortage import NO_ROOM, PATIENCE, PAUSE_MIN

# A read that lacks space for a promise raises Unpromised. Its next attempt insists on space, or gets lent pages.
FIRST: Final = 0
INSISTING: Final = 1
BORROWING: Final = 2

RESERVE: Final = 256  # The escrow has so many blocks beyond the promises, for higher nodes of trees and for loans.
OVERDRAFT: Final = 256  # So many lent pages may be stored beyond a quota, before a loan needs room in it too.
PROMISED_MAX: Final = 2 << 20  # A mount recalls its promises beyond 8 GiB,
PROMISED_SHARE: Final = 8  # and beyond one in so many blocks that would be free without them,
PROMISED_MIN: Final = 4096  # but not below 16 MiB.
LIMITED_MAX: Final = 8192  # Under a limit of a quota, it recalls them beyond 32 MiB.
SEARCH_MAX: Final = 1024  # An open examines so many extents, and takes a file with more for one with holes.
LOAN_MAX: Final = 128 * MILLISECOND
PAUSE: Final = SECOND  # The escrow keeps its surplus so long, and grows only for mappings so long after a shortage.


@final
class Promises:
    """The promises of one mount. Where a method says so, the caller holds the file."""

    def __init__(self, allocation: Allocation, deposits: Deposits) -> None:
        volume = allocation.volume
        self._volume: Final = volume
        self._kernel: Final = volume.kernel
        self._allocation: Final = allocation
        self._escrow: Final = allocation.escrow
        self._deposits: Final = deposits
        self._files: Final[dict[Inode, Promised]] = {}
        self._cost = 0  # This is the sum over the promised pages of these files.
        self._holes: Final[Counter[int]] = Counter()  # This counts their holes by the keys of quotas.
        self._lent = 0  # This is the sum over the lent pages.
        self._lent_max = 0  # So much of the escrow may come from the floors, so no promise gets it.
        self._wanted = 0  # The reads that are enlarging the escrow will add this to these sums.
        self._overdrafts: Final[Counter[tuple[int, ...]]] = Counter()  # the lent pages that were stored, by their keys
        self._is_lending = False  # The last read has asked for a loan.
        self._short_until: Instant = 0
        self._is_settling = False
        self._timer: Timer | None = None
        volume.deletions.has_promises = self._may_free_space
        volume.deletions.hurry_promises = self._hurry

    # --- reads -------------------------------------------------------------------------------------------------------

    def needs_none(self, inode: Inode, offset: int, end: int) -> bool:
        """Returns True if one extent of the held file has all these bytes in blocks of its own, as for most reads."""
        extents, first = inode.extents, offset // BLOCK
        if extents is None or inode.family or inode.promised is not None or not extents.is_loaded(first, first + 1):
            return False
        logical, _, count, is_written = extents.find(first)
        return is_written and end <= (logical + count) * BLOCK

    async def cover(self, inode: Inode, offset: int, end: int, attempt: int) -> None:
        """Promises or lends the pages that a READ of the held file fills, or raises Unpromised. An INSISTING caller has
        passed the gate for changes. A BORROWING one calls `end_loan` before its reply."""
        first, last = offset // BLOCK, (end + BLOCK - 1) // BLOCK
        if self._kernel.notifier is None or inode.extents is None:
            return
        if not inode.extents.is_loaded(first, last):
            await self._volume.load_extents(inode.extents, first, last)
        pages, holes = _without_blocks(inode, first, last)
        if not pages.count:
            return
        promised = self._of(inode)
        for leaving in promised.leaving:
            leaving.remove(first, last)
        if promised.lent.count:
            with self._counted(promised):
                promised.lent.remove(first, last)
        pages = pages.without(promised.pages)
        if not pages.count:
            return
        holes = holes.without(promised.holes)
        try:
            is_limited = await self._make_room(inode, pages.cost, holes.count, attempt)
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            raise Unpromised(error.errno, error.strerror) from None
        promised = self._of(inode)
        with self._counted(promised):
            if attempt == BORROWING:
                promised.lent.update(pages)
            else:
                promised.pages.update(pages)
                promised.holes.update(holes)
            promised.keys = keys_of(inode.uid, inode.gid, inode.quota_directory)
        self._volume.deletions.show()
        if is_limited and max(self._holes[key] for key in promised.keys) > LIMITED_MAX:
            self._begin_recall()

    async def _make_room(self, inode: Inode, cost: int, holes: int, attempt: int) -> bool:
        """Returns whether a limit of a quota applies. It does not wait after it has found the escrow large enough.
        During a freeze the escrow cannot grow, so a loan relies on the blocks that its write-back could dig for."""
        volume, keys = self._volume, tuple(keys_of(inode.uid, inode.gid, inode.quota_directory))
        is_loan = self._is_lending = attempt == BORROWING
        need = cost if is_loan else cost + max(RESERVE, self._lent_max)
        if is_loan:
            self._lent_max = max(self._lent_max, self._lent + cost)
        is_counted = holes > 0 and volume.has_quotas and (not is_loan or self._overdrafts[keys] >= OVERDRAFT)
        if not is_counted and self._lack(need) <= 0:
            return False
        is_short = volume.world.now() < self._short_until
        if attempt != INSISTING and not volume.changes.enter_nowait():
            if is_loan and await self._allocation.could_dig(self._lack(need)):
                return False
            raise OSError(ENOSPC, "no space can be taken during a freeze")
        self._wanted += cost
        try:
            is_limited = is_counted and await self._allocation.quotas.require(inode, holes, self._holes)
            if is_counted:
                del self._overdrafts[keys]
            while (lack := self._lack(need)) > 0:
                if is_short and attempt == FIRST:
                    raise OSError(ENOSPC, "space is short")
                self._settle_later()
                await self._deposit(
                    lack if is_short or is_loan else lack + max(RESERVE, self._cost // 4), inode, is_loan
                )
            return is_limited
        finally:
            self._wanted -= cost
            if attempt != INSISTING:
                volume.changes.leave()

    def _lack(self, need: int) -> int:
        return self._cost + self._lent + need - self._escrow.usable

    async def _deposit(self, want: int, near: Inode, digs: bool) -> None:
        try:
            await self._deposits.add(want, near, digs=digs)
        except OSError:
            self._short_until = self._volume.world.now() + PAUSE
            raise
        if self._cost > PROMISED_MIN:
            self._settle_now()
        self._volume.deletions.show()

    def lend(self, inode: Inode, offset: int, end: int) -> None:
        """Lends a page of the held file that the kernel keeps, although its block has just been freed."""
        if not (inode.mappable or inode.direct_opens):
            inode.has_unpromised = True
        elif self._kernel.notifier is not None:
            promised = self._of(inode)
            with self._counted(promised):
                promised.lent.add(offset // BLOCK, (end + BLOCK - 1) // BLOCK)
            self.end_loan(inode, offset, end)

    def end_loan(self, inode: Inode, offset: int, end: int) -> None:
        """Makes the kernel drop the lent pages in a range of the held file, as soon as it has unlocked them. If the
        reader was too slow for that, and asks for the same pages again, each loan is twice as long."""
        promised, first, last = inode.promised, offset // BLOCK, (end + BLOCK - 1) // BLOCK
        if promised is None or not promised.lent.overlaps(first, last):
            return
        is_repeated = promised.last_lent[0] < last and first < promised.last_lent[1]
        promised.loan_ns = min(LOAN_MAX, 2 * promised.loan_ns + MILLISECOND) if is_repeated else promised.loan_ns // 2
        promised.last_lent = first, last
        pages = PageSet()
        pages.add(first, last)
        pages.subtract(pages.without(promised.lent))
        self._drop(inode, promised, pages)

    # --- writes ------------------------------------------------------------------------------------------------------

    def begin_write_back(self, promised: Promised, offset: int, end: int) -> None:
        """Lets the write-back of pages that holds the file use its promises and loans."""
        first, last = offset // BLOCK, (end + BLOCK - 1) // BLOCK
        is_lent = promised.lent.overlaps(first, last)
        promised.may_draw = is_lent or promised.pages.overlaps(first, last) or promised.clones > 0
        if is_lent and self._volume.has_quotas:  # A program could win any number of races with the drops.
            self._overdrafts[tuple(promised.keys)] += last - first

    def written(self, promised: Promised, offset: int, end: int, *, fills_pages: bool) -> None:
        """Ends the promises for bytes that a write has given blocks of their own. During a clone, these may be shared
        again at once."""
        if promised.clones:
            promised.was_written |= fills_pages
            return
        first, last = offset // BLOCK, (end + BLOCK - 1) // BLOCK
        if promised.pages.overlaps(first, last):
            with self._counted(promised):
                promised.pages.remove(first, last)
                promised.holes.remove(first, last)
            self._settle_later()

    # --- opens and clones --------------------------------------------------------------------------------------------

    async def opened(self, inode: Inode) -> None:
        """Drops the pages that were filled while no mapping could change them, unless all have blocks of their own. The
        file has just been opened for reading and writing, and the open has no reply yet."""
        volume, notifier = self._volume, self._kernel.notifier
        if notifier is None:
            return
        dropped = None
        await volume.hold(inode, EX)
        try:
            if inode.has_unpromised and await self._may_lack_blocks(inode):
                dropped = self._kernel.notify(inode, notifier.invalidate_inode(self._kernel.ino_of(inode.number)))
        finally:
            volume.drop(inode, EX)
        if dropped is not None:
            await dropped
        inode.has_unpromised = False

    async def _may_lack_blocks(self, inode: Inode) -> bool:
        extents, block = inode.extents, 0
        if extents is None or inode.family or (inode.promised is not None and inode.promised.clones):
            return extents is not None
        for _ in range(SEARCH_MAX):
            if block * BLOCK >= inode.size:
                return False
            await self._volume.walk_to(extents, block)
            logical, physical, count, is_written = extents.find(block)
            if not _is_kept(inode, physical, is_written):
                return True
            block = logical + count
        return True

    def closed(self, inode: Inode) -> None:
        """Follows the close of a file with promises. The kernel has written its changed pages back before."""
        if inode.promised is not None and not (inode.mappable or inode.direct_opens):
            inode.has_unpromised = True
            inode.promised.ended()

    async def cloning[T](
        self, sources: list[Inode], share: Callable[[], Awaitable[T]], offset: int = 0, length: int = 0
    ) -> T:
        """Runs a call that shares blocks of these files, outside the gate and the glocks. The kernel drops the pages of
        this range first, and each page that it reads until the end gets a promise. `length` 0 means all."""
        if self._kernel.notifier is None:
            return await share()
        files = {source: self._of(source) for source in sources}
        for source, promised in files.items():
            promised.clones += 1
            source.has_unpromised = True
        try:
            for source, promised in files.items():
                await self._drop_mapped(source, promised, offset, length)
            result = await share()
            for source, promised in files.items():
                if promised.was_written:
                    promised.was_written = promised.clones > 1
                    await self._drop_mapped(source, promised, offset, length)
            return result
        finally:
            for source, promised in files.items():
                promised.clones -= 1
                source.has_unpromised |= not source.mappable
                if not (promised.pages.count or promised.lent.count):
                    promised.ended()

    async def _drop_mapped(self, inode: Inode, promised: Promised, offset: int, length: int) -> None:
        """Does nothing for the image of a guest with O_DIRECT, unless another program has filled pages."""
        has_pages = bool(inode.view.reader or inode.paged_writers)
        if inode.glock.state == EX and (inode.mappable or (inode.direct_opens and has_pages)):
            await self._kernel.notify(inode, self._invalidate(inode, [(offset, length)]))

    # --- the end of promises -----------------------------------------------------------------------------------------

    def _begin_recall(self) -> None:
        for inode, promised in self._files.items():
            if promised.pages.count and not promised.is_recalled:
                self._drop(inode, promised, promised.pages.copy(), recalls=True)

    async def recall(self) -> None:
        """Recalls all promises, and waits at most PATIENCE for that. The caller holds no glock."""
        world = self._volume.world
        end = world.now() + PATIENCE
        self._begin_recall()
        while world.now() < end and any(each.is_recalled for each in self._files.values()):
            await world.sleep_until(world.now() + PAUSE_MIN)

    def _drop(self, inode: Inode, promised: Promised, pages: PageSet, *, recalls: bool = False) -> None:
        """Drops exactly these pages. A READ that waits for a recall has locked a page without a promise, and an
        invalidation of that page would wait for it."""
        ranges = [(first * BLOCK, (end - first) * BLOCK) for first, end in pages.runs()]
        promised.leaving.append(pages)
        promised.is_recalled |= recalls

        async def drop() -> None:
            try:
                if not recalls and promised.loan_ns:
                    await self._volume.world.sleep_until(self._volume.world.now() + promised.loan_ns)
                await self._invalidate(inode, ranges)
                with self._counted(promised):
                    for each in (promised.pages, promised.holes) if recalls else (promised.lent,):
                        each.subtract(pages)
            finally:
                promised.leaving.remove(pages)
                if recalls:
                    promised.is_recalled = False
                    self._settle_now()
                elif self._escrow.files:
                    self._settle_later()
                    self._volume.deletions.show()

        self._kernel.notify(inode, drop())

    async def _invalidate(self, inode: Inode, ranges: list[tuple[int, int]]) -> None:
        """Drops the pages of these ranges, and returns when the changed ones are stored."""
        notifier, ino = self._kernel.notifier, self._kernel.ino_of(inode.number)
        assert notifier is not None
        for offset, length in ranges:
            await notifier.invalidate_inode(ino, offset, length)
        if not notifier.waits_for_writes:
            await notifier.requests_received(ino)
            await self._kernel.waits.copies(notifier, ino)
            if inode.glock.state == EX:
                await self._volume.hold(inode, EX, IO)  # The copies of pages that have come are applied first.
                self._volume.drop(inode, EX)

    def _of(self, inode: Inode) -> Promised:
        if inode.promised is None:
            promised = inode.promised = self._files[inode] = Promised(lambda: self._end(inode, promised))
        return inode.promised

    def _end(self, inode: Inode, promised: Promised) -> None:
        with self._counted(promised):
            for pages in (promised.pages, promised.holes, promised.lent, *promised.leaving):
                pages.clear()
        if inode.promised is promised and not promised.clones:
            inode.promised = None
            del self._files[inode]
        if self._escrow.files:
            self._settle_later()

    @contextmanager
    def _counted(self, promised: Promised) -> Iterator[None]:
        """Encloses a change of the promises for a file, and keeps the sums of the mount right."""
        self._count(promised, -1)
        yield
        self._count(promised, 1)

    def _count(self, promised: Promised, sign: int) -> None:
        self._cost += sign * promised.pages.cost
        self._lent += sign * promised.lent.cost
        for key in promised.keys:
            self._holes[key] += sign * promised.holes.count
            if not self._holes[key]:
                del self._holes[key]

    # --- the size of the escrow --------------------------------------------------------------------------------------

    def _kept(self) -> int:
        """A mount that only lends keeps no reserve, because the readers on other nodes need the same floors."""
        reserve = RESERVE if self._cost or not self._is_lending else 0
        return self._cost + self._lent + self._wanted + reserve if self._files else 0

    def _may_free_space(self) -> bool:
        return self._cost > 0 or self._lent > 0 or self._has_surplus()

    def _has_surplus(self) -> bool:
        return self._escrow.usable > self._kept() + STEP_MAX if self._kept() else bool(self._escrow.files)

    def _hurry(self) -> None:
        """Gives all space back that can be, for an operation of any node that lacks some."""
        if self._may_free_space():
            self._short_until = self._volume.world.now() + PAUSE
            self._begin_recall()
            self._settle_now()

    def _settle_later(self) -> None:
        if self._timer is None:
            self._timer = self._volume.world.call_at(self._volume.world.now() + PAUSE, self._settle_by_timer)

    def _settle_by_timer(self) -> None:
        self._timer = None
        self._settle_now(is_due=True)

    def _settle_now(self, *, is_due: bool = False) -> None:
        volume = self._volume
        if volume.refuses():
            return
        if not is_due or self._is_settling:
            self._settle_later()
        if not self._is_settling:
            self._is_settling = True
            volume.world.spawn(self._settle(is_due), "gfs: settle the escrow")

    async def _settle(self, is_due: bool) -> None:
        """Recalls the promises if they are too many. Frees the surplus if its time has come, or if space is short."""
        volume, escrow = self._volume, self._escrow
        try:
            if not volume.changes.enter_nowait():
                self._settle_later()
                return
            with volume.changes, suppress(OSError, ClusterError):  # The next change of the promises tries it again.
                if self._cost > PROMISED_MIN:
                    free = (await self._allocation.totals.usage()).blocks_available + escrow.usable
                    if self._cost > max(PROMISED_MIN, min(PROMISED_MAX, free // PROMISED_SHARE)):
                        self._begin_recall()
                if is_due or volume.world.now() < self._short_until:
                    await self._deposits.reduce(self._kept)
                    self._lent_max = self._lent
        finally:
            self._is_settling = False
            volume.deletions.show()

    async def give_back(self) -> None:
        """Frees the escrow at an unmount, after all files have been closed."""
        if self._escrow.files and self._volume.changes.enter_nowait():
            with self._volume.changes, suppress(OSError):
                await self._deposits.reduce(lambda: 0)


def _is_kept(inode: Inode, physical: int, is_written: bool) -> bool:
    """Returns whether a file keeps a block whatever happens elsewhere in it. A punch can free unwritten blocks beside
    its range, unless fallocate has reserved them (GFS-54)."""
    return is_written or (physical != 0 and bool(inode.flags & RESERVED))


def _without_blocks(inode: Inode, first: int, end: int) -> tuple[PageSet, PageSet]:
    """Returns the pages among the loaded blocks [first, end) whose write-back may need a block, and the holes among
    them."""
    extents, pages, holes = inode.extents, PageSet(), PageSet()
    assert extents is not None
    is_cloned = inode.promised is not None and inode.promised.clones > 0
    while first < end:
        logical, physical, count, is_written = extents.find(first)
        upto = min(end, logical + count)
        if not physical:
            holes.add(first, upto)
        if is_cloned or not _is_kept(inode, physical, is_written) or (inode.family and extents.is_shared(first)):
            pages.add(first, upto)
        first = upto
    return pages, holes
