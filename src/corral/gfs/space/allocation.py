"""Allocates blocks for files: chooses the resource group, and holds it while one step takes and frees blocks.

Each slot fills the resource groups in an order of its own (`placement.py`), so that nodes seldom need the same group.
Large files leave a margin in each group until they have passed through all. Otherwise the last percent of a small
filesystem would lie in one group, which all nodes would pass back and forth.

A search begins behind the groups that are probably full (`fullgroups.py`), and fails only after it has examined all. It
leaves the `floor` of each group free, unless it *digs* for pages that the kernel has or needs (ops/kernel/promises.py).

Blocks taken or freed are journaled and counted in the same step. A freed block is given out again only after the commit
that freed it is durable (GFS-5). With quotas, a step gets a ticket before its groups, and `HeldGroups.done` charges it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from errno import EDQUOT, EIO, ENOSPC
from typing import Final, final

from corral.base.errors import ClusterError
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.format import CLUSTER, BlockDamaged
from corral.gfs.disk.meta import Meta
from corral.gfs.disk.rgrp import WINDOW, Rgrp
from corral.gfs.locking.glock import EX, SH
from corral.gfs.space.aside import Aside, Wish
from corral.gfs.space.escrow import STEP_MAX, Escrow
from corral.gfs.space.fullgroups import FullGroups
from corral.gfs.space.quota.admission import NO_INTENTS, Admission
from corral.gfs.space.quota.table import Table
from corral.gfs.space.quota.tickets import Intent, Ticket
from corral.gfs.space.shortage import TooLarge
from corral.gfs.space.totals import SPARE, Totals
from corral.gfs.volume import Volume

RUN_TRIES: Final = 8  # groups that one search for a long run examines
MARGIN_SHARE: Final = 64  # A long run of data leaves one in so many blocks of a small group free at first.
LONG: Final = 64  # blocks
BITMAPS_MAX: Final = 1024  # bitmaps in memory, besides those in use or changed: 12 MB, for 62 GiB of the disk
AHEAD_MAX: Final = BITMAPS_MAX // 4  # bitmaps that are loaded together before they are needed
WINDOW_GROUPS: Final = 3  # groups that are loaded ahead of the search for windows


@final
class Allocation:
    """Holds resource groups for the operations of a mount."""

    def __init__(self, volume: Volume, totals: Totals) -> None:
        self.volume: Final = volume
        self.totals: Final = totals
        self.quotas: Final = Admission(volume, Table(volume, self._space))
        self.escrow: Final = Escrow(volume)
        self.freed: Callable[[Rgrp, int, int], None] | None = None  # This is called for each durable release.
        self._full: Final = FullGroups(volume, self.count, self.hold_sound)
        self._loaded: OrderedDict[int, Rgrp] = OrderedDict()  # by index; the group to be examined next comes first
        self._bitmaps = 0  # This is the sum over these groups.
        self._loads_ahead = False

    async def hold_rgrp(self, rgrp: Rgrp, state: int = EX, *, is_attempt: bool = False) -> None:
        """Holds and loads one group. Raises EIO if its bitmap is damaged, and leaves the group as it is until a repair:
        blocks taken from it could be in use."""
        if state == SH and not rgrp.loaded and not is_attempt:
            await self.volume.stalls.repeat(lambda: self.hold_rgrp(rgrp, SH, is_attempt=True))
            return
        volume = self.volume
        if rgrp.damaged:
            raise OSError(EIO, rgrp.damaged)
        locks = volume.locks
        if not locks.try_hold(rgrp.glock, state):
            await locks.hold(rgrp.glock, state)
        if not rgrp.loaded:
            try:
                if rgrp.damaged:  # another operation has found this during the wait
                    raise OSError(EIO, rgrp.damaged)
                await self._load(rgrp, await volume.read_block(rgrp.number))
            except BlockDamaged as error:
                locks.drop(rgrp.glock, state)
                damage = volume.damage(error, f"resource group {rgrp.index}")
                rgrp.damaged = f"{damage.strerror}; unmount everywhere and run `corral gfs fsck --repair`"
                raise OSError(EIO, rgrp.damaged) from None
            except BaseException:
                locks.drop(rgrp.glock, state)
                raise
        if state == EX and volume.journal.full:
            # Any number of operations may have passed `throttle` and then waited for the same lock.
            try:
                await volume.journal.wait_for_room()
            except BaseException:
                locks.drop(rgrp.glock, state)
                raise

    async def _load(self, rgrp: Rgrp, header: bytearray) -> None:
        if rgrp.loaded:
            return
        await rgrp.read(header, self.volume.read_blocks)
        if rgrp.index not in self._loaded:
            self._loaded[rgrp.index] = rgrp
            self._bitmaps += rgrp.bitmaps
        self._shed()

    async def load_for_taking(self, blocks: int) -> None:
        """Loads the next groups together, for a caller that will take so many blocks. It holds no group."""
        rgrps, order = self.volume.rgrps, self._full.order()
        wanted: list[Rgrp] = []
        bitmaps = 0
        for place in range(self._full.passed + 1, order.count):
            rgrp = rgrps[order.group_at(place)]
            is_full = rgrp.counted and rgrp.available < CLUSTER
            blocks -= 0 if is_full else rgrp.blocks
            bitmaps += rgrp.bitmaps
            if blocks < 0 or bitmaps > AHEAD_MAX:
                break
            if not is_full and not _is_ready(rgrp):
                wanted.append(rgrp)
            elif not wanted:
                break  # The last call has loaded this group, or the search passes it quickly.
        await self._load_together(wanted)

    async def load_for_freeing(self, numbers: Sequence[int]) -> None:
        """Loads groups together, for a caller that will free these blocks in this order. It holds no group."""
        wanted: dict[int, Rgrp] = {}
        bitmaps = 0
        for number in numbers:
            rgrp = self.volume.rgrps.containing(number)
            if rgrp is not None and not _is_ready(rgrp) and rgrp.index not in wanted:
                bitmaps += rgrp.bitmaps
                if bitmaps > AHEAD_MAX:
                    break
                wanted[rgrp.index] = rgrp
        await self._load_together(list(wanted.values()))

    def is_ready(self, number: int) -> bool:
        """Returns whether the group of this block needs neither a request for its lock nor a read."""
        rgrp = self.volume.rgrps.containing(number)
        return rgrp is None or _is_ready(rgrp)

    async def _load_together(self, rgrps: list[Rgrp]) -> None:
        """Fetches the glocks and the bitmaps of several groups. It waits for glocks while it holds none of them."""
        if len(rgrps) < 2:
            return
        volume, locks = self.volume, self.volume.locks
        requested = [locks.fetch(rgrp.glock, EX) for rgrp in rgrps]
        locks.pump()
        for granted in requested:
            if granted is not None:
                await granted
        held = [rgrp for rgrp in rgrps if not rgrp.loaded and locks.try_hold(rgrp.glock, EX)]
        try:
            headers = await volume.read_blocks([rgrp.number for rgrp in held])
            for rgrp, header in zip(held, headers, strict=True):
                if not rgrp.damaged:
                    await self._load(rgrp, header)
        except BlockDamaged:
            pass  # `hold_rgrp` reports the damage when the group is needed.
        finally:
            self._drop(held)

    def _shed(self) -> None:
        """Drops bitmaps while there are too many, a few at each call. Glocks and counts stay, so a search on a full
        filesystem reads nothing again."""
        for _ in range(min(2, len(self._loaded), self._bitmaps - BITMAPS_MAX)):
            index, rgrp = self._loaded.popitem(last=False)
            # Only the bitmap in memory shows which freed blocks may not be given out yet (GFS-5).
            if rgrp.glock.holders or rgrp.dirty or rgrp.pending:
                self._loaded[index] = rgrp
            else:
                self._bitmaps -= rgrp.bitmaps
                rgrp.drop_bitmap()

    def give_back(self, rgrp: Rgrp) -> None:
        """Ends the visit of a borrowed group. Its bitmap and its lock stay only if others have needed them."""
        if self.volume.rgrps.end_loan(rgrp):
            if self._loaded.pop(rgrp.index, None) is not None:
                self._bitmaps -= rgrp.bitmaps
                rgrp.drop_bitmap()
            self.volume.locks.discard(rgrp.glock)

    async def count(self, rgrp: Rgrp) -> bool:
        """Makes `free` and `unlinked` of a group right, until the caller waits. Returns False if it is damaged."""
        if rgrp.damaged or not rgrp.counted:
            if not await self.hold_sound(rgrp, SH):
                return False
            self.volume.locks.drop(rgrp.glock, SH)
        return True

    async def hold_sound(self, rgrp: Rgrp, state: int = EX) -> bool:
        """Holds and loads one group. Returns False if its bitmap is damaged."""
        try:
            await self.hold_rgrp(rgrp, state)
        except OSError:
            if not rgrp.damaged:
                raise
            return False
        return True

    async def space(
        self, need: int, goal: int, inode: Inode | None, intents: list[Intent] = NO_INTENTS, *,
        writer: Inode | None = None,
    ) -> HeldGroups:  # fmt: skip
        """Holds a group with `need` free blocks, near block `goal` if there are any. `inode`: the file that gets the
        blocks. `intents`: what else the step does to quotas. Raises ENOSPC if there is no such group, and the errors of
        `Admission.admit`. `writer`: the file whose write needs the blocks, if they are not charged to it."""
        ticket = await self.quotas.admit(inode, need, intents) if self.volume.has_quotas else None
        try:
            if _may_draw(writer or inode):
                return (await self._space_or_escrow(need, goal, inode)).under(ticket)
            return (await self._space(need, goal, inode)).under(ticket)
        except BaseException:
            _cancel(ticket)
            raise

    async def _space_or_escrow(self, need: int, goal: int, inode: Inode | None) -> HeldGroups:
        """Finds the blocks for the write-back of promised or lent pages (GFS-195)."""
        try:
            return await self._space(need, goal, inode)
        except OSError as error:
            if error.errno != ENOSPC:
                raise
        file = await self.escrow.hold(need)
        if file is None:
            return await self.dig(need, goal, inode)
        space = HeldGroups(self.volume, self, [], inode)
        space.escrow = file
        return space

    async def dig(self, need: int, goal: int, inode: Inode | None) -> HeldGroups:
        """Holds a group with `need` free blocks, which may be those of its floor. No quota applies."""
        space = await self._space(need, goal, inode, digs=True)
        space.floor = 0
        return space

    async def could_dig(self, blocks: int) -> bool:
        """Returns whether write-backs would find so many blocks now. It changes nothing."""
        order, start = self._full.order(), self._full.passed
        for step in range(start, start + order.count):
            rgrp = self.volume.rgrps[order.group_at(step % order.count)]
            blocks -= max(0, rgrp.available - STEP_MAX) if await self.count(rgrp) else 0
            if blocks <= 0:
                return True
            await self.volume.yielder.step()
        return False

    def _has_room(self, rgrp: Rgrp, need: int) -> bool:
        return rgrp.available >= need + self.totals.floor

    def space_nowait(self, need: int, goal: int, inode: Inode) -> HeldGroups | None:
        """Does what `space` does if the group of `goal` can be used at once, as for most writes that extend a file.
        Otherwise it returns None, and the caller awaits `space`."""
        volume = self.volume
        if volume.has_quotas or not volume.knows_size or volume.journal.full or need > volume.journal.step_max:
            return None
        rgrp = volume.rgrps.containing(goal)
        if rgrp is None or not rgrp.loaded or rgrp.damaged or rgrp.has_margin or not self._has_room(rgrp, need):
            return None
        if rgrp.glock.state != EX or not volume.locks.try_hold(rgrp.glock, EX):
            return None
        return HeldGroups(volume, self, [rgrp], inode)

    async def _space(self, need: int, goal: int, inode: Inode | None, *, digs: bool = False) -> HeldGroups:
        volume = self.volume
        journal = volume.journal
        if need > journal.step_max:
            raise TooLarge(ENOSPC, "the directory cannot grow: its table is too large for journals of this size")
        need += 0 if digs else self.totals.floor
        for attempt in range(2):
            durable = journal.durable  # A later commit may free blocks in a group that the search has passed.
            if not volume.knows_size:
                await volume.learn_size()
            for rgrp in self._candidates(goal):
                if rgrp.counted and rgrp.available < need:
                    await volume.yielder.step()
                    continue
                # The group of the goal comes out of turn, so it shows nothing about the groups that follow.
                is_new = rgrp.glock.state != EX and not rgrp.contains(goal)
                if is_new and self._full.should_skip and (ahead := await self._full.skip(need)) is not None:
                    return HeldGroups(volume, self, [ahead], inode)
                if not await self.hold_sound(rgrp):
                    continue
                if is_new:
                    self._full.fetched(rgrp, need)
                if rgrp.available >= need:
                    return HeldGroups(volume, self, [rgrp], inode)
                volume.locks.drop(rgrp.glock, EX)
            if attempt == 0:
                if not journal.running.when_durable and durable == journal.running.number - 1:
                    break
                volume.counts["commits_forced"] += 1
                await journal.commit()  # makes the blocks available that were freed a moment ago
        damaged = next((rgrp.damaged for rgrp in volume.rgrps.used.values() if rgrp.damaged), "")
        if damaged:
            raise OSError(EIO, f"no space left in the sound part of the filesystem: {damaged}")
        raise OSError(ENOSPC, "no space left in the filesystem")

    async def space_for_shared(self, nodes: int, shared: int, goal: int, inode: Inode) -> HeldGroups:
        """Does what `space` does, for a step that also gives the file `shared` blocks of another one. They count for
        its quotas, but need no group."""
        ticket = await self.quotas.admit(inode, nodes + shared, NO_INTENTS) if self.volume.has_quotas else None
        try:
            return (await (self._space(nodes, goal, inode) if nodes else self._space_of([], inode))).under(ticket)
        except BaseException:
            _cancel(ticket)
            raise

    async def space_for_run(self, count: int, spare: int, goal: int, inode: Inode | None) -> HeldGroups | None:
        """Holds a group with a free run of `count` blocks and `spare` more blocks. Returns None if the next few groups
        have no such run, or if a quota has no room for it."""
        try:
            ticket = await self.quotas.admit(inode, count + spare, NO_INTENTS) if self.volume.has_quotas else None
        except OSError as error:
            if error.errno != EDQUOT:
                raise
            return None
        rgrp = None
        try:
            rgrp = await self._hold_run(count, count + spare, goal)
        finally:
            if rgrp is None:
                _cancel(ticket)
        if ticket is not None:
            ticket.run = count
        return None if rgrp is None else HeldGroups(self.volume, self, [rgrp], inode).under(ticket)

    async def _hold_run(self, count: int, need: int, goal: int) -> Rgrp | None:
        volume, tries, need = self.volume, RUN_TRIES, need + self.totals.floor
        if not volume.knows_size:
            await volume.learn_size()
        for rgrp in self._candidates(goal):
            if rgrp.counted and rgrp.available < need:
                await volume.yielder.step()
                continue
            if await self.hold_sound(rgrp):
                if rgrp.available >= need and rgrp.has_run(count):
                    return rgrp
                volume.locks.drop(rgrp.glock, EX)
            tries -= 1
            if not tries:
                if rgrp.available < need and (ahead := await self._full.skip(need)) is not None:
                    if ahead.has_run(count):
                        return ahead
                    volume.locks.drop(ahead.glock, EX)
                break
        return None

    async def put_aside(self, wish: Wish) -> Aside | None:
        """Does what `put_aside_nowait` does, and waits for groups. Returns None if the next few have no such run."""
        found = self.put_aside_nowait(wish)
        for _ in range(RUN_TRIES):
            if not isinstance(found, Rgrp):
                break
            rgrp, is_held = found, await self.hold_sound(found)
            found = self.put_aside_nowait(wish, rgrp)
            if is_held:
                self.volume.locks.drop(rgrp.glock, EX)
        if isinstance(found, Aside):
            return found
        held = await self._hold_run(wish.count, wish.count, 0)
        if held is None:
            return None
        found = Aside(held, held.find_run(wish.count), wish.count)
        self.volume.locks.drop(held.glock, EX)
        return found

    def put_aside_nowait(self, wish: Wish, held: Rgrp | None = None) -> Aside | Rgrp | None:
        """Puts a run aside: at a wanted place, in a new window, or in the group that is being filled. If it needs a
        group that is not loaded and idle, and not `held` by the caller, it returns that group.

        It takes no group that another node is filling. The rest of a window stays free, so the search for one leaves
        the share of this slot only when that is full."""
        rgrps, order, count = self.volume.rgrps, self._full.order(), wish.count
        for number in wish.places:
            near = rgrps.containing(number)
            if near is not None and self._is_near(near) and not near.damaged:
                if near is not held and not self._is_idle(near):
                    return near
                if near.is_free(number, count) and self._has_room(near, count):
                    return Aside(near, number, count)
        self._full.windowless = max(self._full.windowless, self._full.passed)
        while wish.skip >= 0 and self._full.windowless < self._end_of_windows():
            rgrp = rgrps[order.group_at(self._full.windowless)]
            if not rgrp.damaged:
                if rgrp is not held and not self._is_idle(rgrp):
                    return rgrp
                if (window := rgrp.find_window()) and self._has_room(rgrp, count):
                    return Aside(rgrp, window + wish.skip, count)
            self._full.windowless += 1
            if not self._loads_ahead:
                self._loads_ahead = True
                self.volume.world.spawn(self._load_ahead(), "gfs: load the next groups for copies")
        rgrp = rgrps[order.group_at(self._full.passed)]
        has_run = self._is_idle(rgrp) and self._has_room(rgrp, count) and rgrp.has_run(count)
        return Aside(rgrp, rgrp.find_run(count), count) if has_run else None

    def _end_of_windows(self) -> int:
        """Returns the place at which the search for a window ends."""
        order = self._full.order()
        own = order.end - order.first
        return own if self._full.passed < own else order.count

    async def _load_ahead(self) -> None:
        """Loads the groups that the search for windows reaches next. Scattered writes take a window each, so they pass
        through a group in milliseconds, and all writes in flight would wait for the next one."""
        volume, full, place = self.volume, self._full, 0
        try:
            while not volume.refuses():
                place = max(place, full.windowless) + 1
                if place > full.windowless + WINDOW_GROUPS or place >= self._end_of_windows():
                    break
                rgrp = volume.rgrps[full.order().group_at(place)]
                if not _is_ready(rgrp) and await self.hold_sound(rgrp):
                    volume.locks.drop(rgrp.glock, EX)
        except OSError, ClusterError:
            pass  # The write that needs the group gets the error.
        finally:
            self._loads_ahead = False

    def _is_idle(self, rgrp: Rgrp) -> bool:
        """Returns whether a step that does not wait may change the group without a hold."""
        return rgrp.loaded and rgrp.glock.is_idle and self.volume.locks.table.is_cached(rgrp.glock, EX)

    async def space_for_overwrite(self, nodes: int, inode: Inode, number: int = 0) -> HeldGroups:
        """Holds a group for so many nodes, and the group of block `number` unless that is 0. The step adds no data to
        the file. So its nodes are charged, and no limit of a quota refuses them."""
        volume = self.volume
        if not (nodes or volume.has_quotas or volume.journal.full):  # Most first writes into a clone are such a step.
            rgrp = volume.rgrps.containing(number)
            if rgrp is not None and rgrp.loaded and not rgrp.damaged and volume.locks.try_hold(rgrp.glock, EX):
                return HeldGroups(volume, self, [rgrp], inode)
        ticket = await self.quotas.admit(inode, 0, NO_INTENTS) if volume.has_quotas else None
        try:
            if nodes and not number and _may_draw(inode):
                return (await self._space_or_escrow(nodes, inode.number, inode)).under(ticket)
            if nodes:
                return (await self._space_with(nodes, inode.number, inode, number)).under(ticket)
            return (await self._space_of([number] if number else [], inode)).under(ticket)
        except BaseException:
            _cancel(ticket)
            raise

    async def space_of(
        self, numbers: Sequence[int], inode: Inode | None, intents: list[Intent] = NO_INTENTS
    ) -> HeldGroups:
        """Holds the groups of these blocks, to free them or to change their state. Only `intents` can meet a limit."""
        ticket = await self.quotas.admit(inode, 0, intents) if self.volume.has_quotas else None
        try:
            return (await self._space_of(numbers, inode)).under(ticket)
        except BaseException:
            _cancel(ticket)
            raise

    async def _space_of(self, numbers: Sequence[int], inode: Inode | None) -> HeldGroups:
        volume = self.volume
        rgrps: list[Rgrp] = []
        try:
            for index in sorted({volume.rgrp_of(number).index for number in numbers}):
                await self.hold_rgrp(volume.rgrps[index])
                rgrps.append(volume.rgrps[index])
        except BlockDamaged as error:
            self._drop(rgrps)
            raise volume.damage(error, "reference") from None
        except BaseException:
            self._drop(rgrps)
            raise
        return HeldGroups(volume, self, rgrps, inode)

    async def space_with(self, need: int, goal: int, inode: Inode, number: int, intents: list[Intent]) -> HeldGroups:
        """Holds a group as `space` does, and also the group of block `number`, unless that is 0."""
        ticket = await self.quotas.admit(inode, need, intents) if self.volume.has_quotas else None
        try:
            return (await self._space_with(need, goal, inode, number)).under(ticket)
        except BaseException:
            _cancel(ticket)
            raise

    async def _space_with(self, need: int, goal: int, inode: Inode, number: int) -> HeldGroups:
        while True:
            space = await self._space(need, goal, inode)
            rgrp = space.rgrp
            if not number or rgrp.contains(number):
                return space
            space.done()  # Two groups are held in the order of their indexes.
            space = await self._space_of([rgrp.data0, number], inode)
            if self._has_room(rgrp, need):
                space.rgrp = rgrp
                return space
            space.done()

    def _drop(self, rgrps: list[Rgrp]) -> None:
        for rgrp in rgrps:
            self.volume.locks.drop(rgrp.glock, EX)

    def _candidates(self, goal: int) -> Iterator[Rgrp]:
        """Yields all groups in this slot's order; the groups that were full when they were last examined come last.
        Before them comes the group of `goal`, if it belongs to this slot's own share or this node has its lock anyway:
        taking its lock from another node for each block would cost more than blocks that lie apart."""
        rgrps = self.volume.rgrps
        count = len(rgrps)
        order = self._full.order()
        near = rgrps.containing(goal)
        if near is not None and not near.has_margin and self._is_near(near):
            yield near
        start = self._full.passed
        for step in range(start, start + count):
            self._full.passed = step % count
            rgrp = rgrps[order.group_at(self._full.passed)]
            rgrp.has_margin = False
            yield rgrp
        self._full.passed = start

    def leave_margin(self, rgrp: Rgrp, want: int) -> int:
        """Returns how many of `want` blocks of data a held group gives. If only its margin is left then, the next
        search passes on to the next group."""
        room = rgrp.available - rgrp.blocks // MARGIN_SHARE
        if not 0 < room <= want or rgrp.bitmaps > 1:
            return want
        order, rgrp.has_margin = self._full.order(), True
        if order.group_at(self._full.passed) == rgrp.index:
            self._full.passed = (self._full.passed + 1) % order.count
        return room

    def _is_near(self, rgrp: Rgrp) -> bool:
        order = self._full.order()
        return rgrp.glock.state == EX or order.first <= rgrp.index < order.end

    def make_available(self, rgrp: Rgrp, number: int, count: int) -> None:
        """The commit that freed these blocks is durable, so they can be given out again."""
        rgrp.make_available(number, count)
        self._full.return_to(self._full.order().place_of(rgrp.index), for_windows=count >= WINDOW)
        if self.freed is not None:
            self.freed(rgrp, number, count)


def _cancel(ticket: Ticket | None) -> None:
    if ticket is not None:
        ticket.cancel()


def _may_draw(inode: Inode | None) -> bool:
    return inode is not None and inode.promised is not None and inode.promised.may_draw


def _is_ready(rgrp: Rgrp) -> bool:
    return bool(rgrp.damaged) or (rgrp.loaded and rgrp.glock.state == EX)


@final
class HeldGroups:
    """Resource groups held in EX for one step of an operation, which takes blocks from the first group and can free
    blocks of all of them. Ends with `done`. If `escrow` is set, the step holds that file instead, and takes its
    blocks."""

    __slots__ = ("_allocation", "_inode", "_ticket", "_volume", "escrow", "floor", "rgrp", "rgrps")

    def __init__(self, volume: Volume, allocation: Allocation, rgrps: list[Rgrp], inode: Inode | None) -> None:
        self._volume = volume
        self._ticket: Ticket | None = None
        self._allocation = allocation
        self._inode = inode  # its `blocks` counts the blocks taken and freed
        self.escrow: Inode | None = None
        self.floor = allocation.totals.floor
        self.rgrps = rgrps
        if rgrps:
            self.rgrp = rgrps[0]

    def under(self, ticket: Ticket | None) -> HeldGroups:
        """Makes `done` end this ticket too."""
        self._ticket = ticket
        return self

    def for_inode(self, inode: Inode | None) -> HeldGroups:
        """Returns the same held groups for the blocks of another inode, or of none. The result needs no `done`."""
        other = HeldGroups(self._volume, self._allocation, self.rgrps, inode)
        other.escrow, other.floor = self.escrow, self.floor
        if self.rgrps:
            other.rgrp = self.rgrp
        return other

    @property
    def available(self) -> int:
        return self.rgrp.available - self.floor if self.escrow is None else self._allocation.escrow.files[self.escrow]

    def add(self, meta: Meta) -> None:
        self._volume.journal.add(meta)

    def allocate(self, want: int, goal: int) -> tuple[int, int]:
        """One run of data blocks, as long as possible up to `want`: its first block and its length. Raises ENOSPC if
        the group is full. A quota may shorten the run."""
        if self.floor and self.escrow is None:
            want = max(1, min(want, self.available - SPARE))
        if want >= LONG and self.escrow is None:
            want = self._allocation.leave_margin(self.rgrp, want)
        if self._ticket is not None:
            want = self._ticket.shorten(want)
        if self.escrow is not None:
            return self._draw(self.escrow, want)
        return self._record(self.rgrp, *self.rgrp.allocate(want, goal))

    def allocate_unit(self, want: int, goal: int, window: int) -> tuple[int, int]:
        """Does the same with the placement of `Rgrp.allocate_unit`."""
        if self._ticket is not None:
            want = self._ticket.shorten(want)
        if self.escrow is not None:
            return self._draw(self.escrow, want)
        return self._record(self.rgrp, *self.rgrp.allocate_unit(want, goal, window))

    def _draw(self, file: Inode, want: int) -> tuple[int, int]:
        number, count = self._allocation.escrow.take(file, want)
        if self._inode is not None:
            self._inode.blocks += count
        return number, count

    def take_aside(self, aside: Aside, count: int) -> int:
        """Takes blocks that were put aside in one of the held groups, and returns the first."""
        aside.take(count)
        return self._record(aside.rgrp, aside.place - count, count)[0]

    def admits(self, count: int) -> bool:
        """Returns whether the quotas of the file have room for so many more blocks at once, and admits them."""
        ticket = self._ticket
        return ticket is None or ticket.shorten(ticket.run + count) == ticket.run + count

    def _record(self, rgrp: Rgrp, number: int, count: int) -> tuple[int, int]:
        if not count:
            raise OSError(ENOSPC, "no space left")
        self._volume.touch_group(rgrp)
        self._allocation.totals.count(-count, 0)
        if self._inode is not None:
            self._inode.blocks += count
        return number, count

    def allocate_block(self) -> int:
        number = self.allocate(1, 0)[0]
        self._volume.journal.running.taken.add(number)
        return number

    def free_block(self, meta: Meta) -> None:
        """Frees a metadata block that lies in one of the held groups."""
        self._volume.journal.free(meta.number, meta)
        self.free_run(meta.number, 1)

    def group_of(self, number: int) -> Rgrp | None:
        """Returns the held group that has this block, if one has."""
        for rgrp in self.rgrps:
            if rgrp.contains(number):
                return rgrp
        return None

    def free_run(self, number: int, count: int) -> None:
        """Frees blocks. If the bitmap does not show all of them as used, they are left to a repair."""
        rgrp = self.group_of(number)
        assert rgrp is not None, "the caller holds the group"
        journal = self._volume.journal
        if self._inode is not None:
            self._inode.blocks = self._inode.blocks - count if self._inode.blocks > count else 1
        if not rgrp.is_used(number, count):
            self._volume.damage(BlockDamaged(number, "begins blocks of a file that its bitmap does not show"), "extent")
            return
        rgrp.release(number, count)
        self._volume.touch_group(rgrp)
        journal.when_durable(lambda: self._allocation.make_available(rgrp, number, count))
        self._allocation.totals.count(count, 0)

    def created(self, inode: Inode) -> None:
        """Names the new inode of a step that was admitted with the intent `creating`."""
        if self._ticket is not None:
            self._ticket.add_new(inode)

    def done(self) -> None:
        if self._ticket is not None:
            self._ticket.end()
        if self.escrow is not None:
            self._volume.drop(self.escrow, EX)
        for rgrp in self.rgrps:
            self._volume.locks.drop(rgrp.glock, EX)
