"""Record locks (`fcntl`) over all nodes. The table of a file's locks is the value block of a glock of its own, and a
mount has either its locks or a mark in it (`marks.py`). A mount with a mark keeps the glock in SH, and requests each
lock from the lock manager (`mirror.py`, `asking.py`). The rest of this text describes a mount without a mark.

It makes every change under the glock in EX. It stays on this node until another node requests it, so if only one node
locks a file, that costs no message. Each node keeps its own locks in memory, and reads those of the other nodes from
the value (docs/internals/format/disk.md, section 8). A request that must wait checks the table again whenever another
node may have changed it, that is, after the glock was given up. It does so under SH, so that nodes that wait for the
same lock do not disturb each other.

A node changes only its own part of the table. It keeps the glock, at least in UN, while it has locks, and also after
that, so that nodes that take turns on a file request the glock once in each turn. If the node that changed the table
last fails, the lock manager returns the newest copy of a survivor, marked as not valid. That copy contains all locks of
living nodes, but it may contain too many: a part counts only if its node has kept the glock since the value was last
valid (GFS-16, GFS-17). Parts of nodes that are not members any more do not count.

A lock that would make the table longer than a value block is refused. The end of a lock can make it longer too, when
the lock covered many ranges of other owners, but a process that closes a file or ends cannot keep its locks. This node
then joins the nearest ranges of its part: other nodes see more bytes as locked than are, but never fewer (GFS-16).

Ranges of one owner are joined and split as in fcntl(2). A request that would make an owner wait for itself through
other owners of this node fails with EDEADLK at once. A cycle over several nodes is found when it has lasted for a
moment (`deadlocks.py`). An owner is a process or, for F_OFD_SETLK, an open file. The kernel does not distinguish them,
so a cycle of open files is refused too.
"""

from collections.abc import Callable, Iterator
from errno import EAGAIN, EDEADLK, ENOLCK
from functools import partial
from typing import Final, final

from corral.api.dlm import Lockspace, offers_records
from corral.api.gfs import LockRange
from corral.base.ids import MemberId
from corral.base.view import Round
from corral.base.world import World
from corral.gfs.cache.graces import Graces
from corral.gfs.cache.restartstate import HeldLock, KeptRange
from corral.gfs.filelocks.asking import Answer, Asking
from corral.gfs.filelocks.locktable import CONFLICTS, ELSEWHERE, Part, RecordRequest, RecordTable, decode
from corral.gfs.filelocks.marks import FEW, Marks
from corral.gfs.filelocks.mirror import Mirror, RangeManager
from corral.gfs.filelocks.wire import RecordHolder, RecordWait
from corral.gfs.locking.glock import EX, PLOCK, SH, UN, Glock
from corral.gfs.locking.glocks import Glocks
from corral.gfs.locking.ranges import F_RDLCK, F_UNLCK, F_WRLCK, OFFSET_MAX, Span

TABLES_MAX: Final = 1000  # lock tables kept in memory; above this number, tables without local locks leave
SHED_STEP: Final = 4  # tables examined in one call
RANGES_MAX: Final = 1_000_000  # A mount has at most so many ranges in the lock manager.


@final
class RecordLocks:
    """The record locks of one mount. The kind and number of its glock identify a file. `began(number)` is called when a
    request begins to wait."""

    def __init__(
        self, world: World, locks: Glocks, slot: int, graces: Graces, lockspace: Lockspace | None = None
    ) -> None:
        manager = RangeManager(world, lockspace, locks) if lockspace is not None and offers_records(lockspace) else None
        self.marks: Final = Marks(world, locks, manager, self._hold)
        self.tables_max = TABLES_MAX
        self.me = MemberId(0, 0, 0)
        self.members: frozenset[MemberId] = frozenset()
        self.began: Callable[[int], None] = _ignore
        self._world = world
        self._locks = locks
        self._asking = Asking(world, locks)
        self._slot = slot
        self._graces = graces
        self._number = 0  # the number of the last wait or change
        self._waits: dict[int, RecordRequest] = {}  # by number
        self._waits_of: dict[int, list[RecordRequest]] = {}  # by owner
        self._used: dict[tuple[int, int], None] = {}  # files with a table, the most recently used at the end

    def started(self, round: Round) -> None:
        """Nodes that are not members have no locks any more. A new member gets none before the round has finished
        everywhere."""
        self.members = frozenset(round.member_ids)
        self.me = next(entry.member for entry in round.members if entry.slot == self._slot)

    def finished(self) -> None:
        """Requests that wait for a lock of a failed or restarted mount check the table again."""
        for kind, number in self._used:
            table = self._locks.table.get(kind, number).cached
            if table is not None:
                if not self._locks.table.gate_closed:  # A grace can end before a journal has been replayed.
                    table.set_others(self._alive(table.other_parts()))
                table.outdate()

    async def conflict(self, kind: int, number: int, owner: int, lock: LockRange) -> LockRange | None:
        """Returns a lock that conflicts with `lock` (F_GETLK)."""
        asking, manager = self._asking, self.marks.manager
        state = SH
        while True:
            glock, table = await self._hold(kind, number, state)
            found, epoch = self._blocker(table, number, owner, lock), table.epoch
            try:
                if found is not None or not table.marks or lock.type == F_UNLCK:
                    return found[1] if found else None
                if manager is not None and asking.is_current(table, epoch):
                    marked = await asking.find(manager, number, lock)
                    if asking.is_current(table, epoch) and (marked is None or state == EX):
                        return marked
            finally:
                self._locks.drop(glock, state)
            if manager is None or not asking.is_current(table, epoch):
                await asking.next_epoch(table, epoch)
            else:
                state = EX  # The lock that it has found may have ended already (`asking.py`).

    def _blocker(self, table: RecordTable, number: int, owner: int, lock: LockRange) -> tuple[int, LockRange] | None:
        found = table.blocker(owner, lock)
        if found is None and self._graces.kept:
            kept = self._graces.blocker(number, lock, flock=False)
            return None if kept is None else (ELSEWHERE, kept)
        return found

    def locking_handles(self, number: int) -> set[int]:
        """Returns the open files through which this node holds locks on a file."""
        handles: set[int] = set()
        glock = self._locks.table.glocks.get((PLOCK, number))
        table: RecordTable | None = None if glock is None else glock.cached
        for through in table.through.values() if table is not None else ():
            handles.update(through.owners())
        return handles

    def held(self) -> list[HeldLock]:
        """Returns the locks of this node."""
        found = []
        for key in self._used:
            table = self._locks.table.glocks[key].cached
            for owner, through in table.through.items() if table is not None else ():
                for handle in through.owners():
                    for span in through.of(handle):
                        kept = KeptRange(key[1], False, span.type, span.start, span.end)
                        found.append(HeldLock(kept, owner, handle, table.pids.get(owner, 0)))
        return found

    async def set(
        self, kind: int, number: int, owner: int, handle: int, lock: LockRange, *, wait: bool, is_patient: bool = False
    ) -> None:
        """Takes, changes or releases a record lock. Raises EAGAIN (`wait` false), EDEADLK, or ENOLCK when there are too
        many ranges. With `is_patient`, the lock manager queues the request even if `wait` is false."""
        request = RecordRequest(number, owner, handle, lock, wait, is_patient)
        state = self._state_to_change(number)
        try:
            while state != UN:
                state = await self._try(kind, request, state)
        finally:
            if request.table is not None:
                request.table.waiting.remove(request)
                del self._waits[request.number]
                self._waits_of[owner].remove(request)
                if not self._waits_of[owner]:
                    del self._waits_of[owner]

    def _state_to_change(self, number: int) -> int:
        return SH if number in self.marks.tables else EX

    async def set_whole(self, kind: int, number: int, owner: int, handle: int, lock: LockRange, *, wait: bool) -> None:
        """Locks the whole file for flock(2), which loses the lock if its mode cannot be changed at once."""
        whole = LockRange(0, OFFSET_MAX, lock.type, lock.pid)
        try:
            await self.set(kind, number, owner, handle, whole, wait=False)
        except OSError as error:
            if error.errno != EAGAIN:
                raise
            await self.set(kind, number, owner, handle, LockRange(0, OFFSET_MAX, F_UNLCK), wait=True)
            if not wait:
                raise error
            await self.set(kind, number, owner, handle, whole, wait=True)

    async def _try(self, kind: int, request: RecordRequest, state: int) -> int:
        """Makes one attempt. Returns UN if it has succeeded. Otherwise it waits until the locks may have changed, and
        returns the state of the glock for the next attempt."""
        glock, table = await self._hold(kind, request.file, state)
        owner, lock, mirror, epoch = request.owner, request.lock, table.mirror, table.epoch
        table.calls += 1
        request.is_sure = request.is_sure or state == EX
        found = self._blocker(table, request.file, owner, lock)
        may_change = found is None and mirror is None and state == EX
        if may_change and self.marks.is_wanted(table, locks=lock.type != F_UNLCK):
            self.marks.mark(glock, table)
            return SH
        try:
            if found is not None:
                self._prepare_wait(table, request, found[0])
            elif may_change and (not table.marks or lock.type == F_UNLCK):
                self._check_room(table, owner, lock)
                self._change(table, owner, request.handle, lock)
                return UN
            elif (
                mirror is not None
                and lock.type != F_UNLCK
                and not request.queues
                and self._asking.is_current(table, epoch)
            ):
                return await self._try_marked(glock, table, mirror, request, epoch)
        finally:
            self._locks.drop(glock, state)
        if found is not None:
            await request.future
            return EX if table.mirror is None and self._locks.table.is_cached(glock, EX) else SH
        if mirror is not None:
            return await self._try_marked(glock, table, mirror, request, epoch)
        if may_change:
            if self.marks.are_allowed:
                raise OSError(ENOLCK, "too many locked ranges in one file")  # The table has no room for a mark.
            await self._asking.next_epoch(table, epoch)  # The other mounts are writing their locks back.
        return EX

    def _prepare_wait(self, table: RecordTable, request: RecordRequest, blocker: int) -> None:
        """Raises EAGAIN or EDEADLK if the request must not wait for a lock of the owner `blocker`."""
        if not request.waits:
            raise OSError(EAGAIN, "locked")
        if request.refused or (blocker != ELSEWHERE and self._cycle(request.owner, blocker)):
            raise OSError(EDEADLK, "waiting would never end")
        request.future = self._world.future()
        self._begin(table, request)

    async def _try_marked(
        self, glock: Glock, table: RecordTable, mirror: Mirror, request: RecordRequest, epoch: int
    ) -> int:
        """Continues an attempt on a file that this mount has marked, and whose table shows no conflict."""
        asking, owner, lock = self._asking, request.owner, request.lock
        table.is_used = True
        is_full = mirror.manager.count >= RANGES_MAX
        if is_full and (lock.type != F_UNLCK or table.own.splits(owner, lock.start, lock.end)):
            raise OSError(ENOLCK, "too many locked ranges on this mount")
        span = table.own.gain(owner, lock.start, lock.end, lock.type)
        if span is None:
            await self._change_marked(glock, table, mirror, request, None, 0)
            return UN
        if not asking.is_current(table, epoch):
            await asking.next_epoch(table, epoch)
            return SH
        lingering = mirror.take_lingering(owner, span)
        if lingering is not None:
            try:
                await self._change_marked(glock, table, mirror, request, span, lingering[0])
            finally:
                lingering[1]()
            return UN
        change = table.changes.get(owner)
        request.future = self._world.future()
        if request.waits:
            self._begin(table, request)
        handle = await asking.lock(mirror, request, span, queue=request.queues)
        is_current, request.is_overtaken = asking.is_current(table, epoch), handle != 0
        if handle > 0:
            if is_current and self._blocker(table, request.file, owner, lock) is None:
                await self._change_marked(glock, table, mirror, request, span, handle)
                return UN
            await asking.give_back(mirror, handle)
        elif not handle and is_current and table.changes.get(owner) == change:  # Otherwise `span` may be too long.
            if request.refused:
                raise OSError(EDEADLK, "waiting would never end")
            if not request.queues:
                if request.is_sure:
                    raise OSError(EAGAIN, "locked")
                return EX
        return SH

    async def _change_marked(
        self, glock: Glock, table: RecordTable, mirror: Mirror, request: RecordRequest, span: Span | None, handle: int
    ) -> None:
        """Carries a request out. The lock manager has granted `span` as the lock `handle`, unless the owner gains no
        byte. The mount holds the glock until the lock manager has freed the bytes that the owner gives up. If that is
        not possible at once, the call waits instead."""
        owner, kind = request.owner, request.lock.type
        removed, added = self._change(table, owner, request.handle, request.lock)
        then: Callable[[], None] | None = None
        answer = None
        if (removed and kind == F_UNLCK) or (kind == F_RDLCK and F_WRLCK in [each.type for each in removed]):
            if self._locks.try_hold(glock, SH):
                then = partial(self._locks.drop, glock, SH)
                if len(removed) == 1 and not added:
                    mirror.release(owner, removed[0], then)
                    return
            else:
                answer = Answer(self._world.future())
                then = answer.set
        granted = None if span is None else (owner, span)
        mirror.change([(owner, each) for each in removed], [(owner, each) for each in added], then, granted, handle)
        if answer is not None:
            await self._asking.finish(answer)

    def _begin(self, table: RecordTable, waiting: RecordRequest) -> None:
        """Records that a request waits, until its call ends. The table stays in memory for as long."""
        if waiting.table is not None:
            return
        self._number += 1
        waiting.table, waiting.number = table, self._number
        waiting.since, waiting.began_ns = self._world.now(), self._world.wall_ns()
        self._waits[waiting.number] = waiting
        self._waits_of.setdefault(waiting.owner, []).append(waiting)
        table.waiting.append(waiting)
        if not self._locks.table.local:
            self.began(waiting.number)

    # --- for the search for deadlocks --------------------------------------------------------------------------------

    def refuse(self, number: int) -> None:
        """Makes a waiting request fail with EDEADLK, because it is part of a deadlock."""
        waiting = self._waits.get(number)
        if waiting is not None:
            waiting.refused = True
            if not waiting.future.done():
                waiting.future.set_result(None)

    def waits(self) -> list[RecordWait]:
        return [self._describe(waiting) for waiting in self._waits.values()]

    def find_wait(self, number: int) -> RecordWait | None:
        waiting = self._waits.get(number)
        return None if waiting is None else self._describe(waiting)

    def has_locks(self, owner: int) -> bool:
        return any(table.own.has(owner) for table in self._tables())

    def holders_of(self, wait: RecordWait) -> list[RecordHolder]:
        glock = self._locks.table.glocks.get((PLOCK, wait.file))
        table: RecordTable | None = None if glock is None else glock.cached
        if table is None or wait.type not in CONFLICTS:
            return []
        waits: dict[int, list[RecordWait]] = {
            owner: []
            for owner in table.blockers(LockRange(wait.start, wait.end, wait.type))
            if (self.me, owner) != (wait.member, wait.owner)
        }
        for waiting in self._waits.values():
            if waiting.owner in waits:
                waits[waiting.owner].append(self._describe(waiting))
        found = [RecordHolder(owner, table.pids[owner], table.changes[owner], waits[owner]) for owner in waits]
        return sorted(found, key=lambda holder: not holder.waits)

    def _describe(self, waiting: RecordRequest) -> RecordWait:
        lock, table = waiting.lock, waiting.table
        assert table is not None, "it waits"
        return RecordWait(
            self.me,
            waiting.number,
            waiting.began_ns,
            waiting.owner,
            lock.pid,
            waiting.file,
            lock.start,
            lock.end,
            lock.type,
            self._world.now() - waiting.since,
            table.members_before(waiting.owner, lock, self.me),
        )

    def _tables(self) -> Iterator[RecordTable]:
        for key in self._used:
            table = self._locks.table.glocks[key].cached
            if table is not None:
                yield table

    # --- the end of an open file -------------------------------------------------------------------------------------

    async def drop_owner(self, kind: int, number: int, owner: int) -> None:
        """The process has closed a descriptor of the file, which ends all its locks on the file."""
        glock = self._locks.table.glocks.get((kind, number))
        if glock is not None and glock.cached is not None and glock.cached.own.has(owner):
            await self.set(kind, number, owner, 0, LockRange(0, OFFSET_MAX, F_UNLCK), wait=True)

    async def drop_handle(self, kind: int, number: int, handle: int) -> None:
        """The last descriptor of an open file was closed. `drop_owner` has already ended the locks of each process that
        had one. The remaining locks belong to the open file itself (F_OFD_SETLK, flock).

        They cannot be found by the owner that Linux names: the next file that is opened often has the same owner, and
        may have taken locks before this is called."""
        glock = self._locks.table.glocks.get((kind, number))
        if glock is None or glock.cached is None or not glock.cached.of_handle(handle):
            return
        while True:
            state = self._state_to_change(number)
            glock, table = await self._hold(kind, number, state)
            if state == EX or table.mirror is not None:
                break
            self._locks.drop(glock, state)
        mirror = table.mirror
        for owner in table.of_handle(handle):
            table.wake(owner)
            for span in table.through[owner].of(handle):
                self._number += 1
                removed, added = table.change(owner, handle, LockRange(span.start, span.end, F_UNLCK), self._number)
                if mirror is not None:
                    mirror.change([(owner, each) for each in removed], [(owner, each) for each in added], None)
        self._locks.drop(glock, state)
        if mirror is not None:
            answer = Answer(self._world.future())
            mirror.change((), (), answer.set)
            await self._asking.finish(answer)

    def leaving(self, glock: Glock, target: int) -> None:
        """The glock is about to be lowered from EX or SH. Sets the value that the next node will read."""
        table = glock.cached
        if table is None:  # the request for which it was fetched was interrupted
            glock.drop = target == UN
            return
        if table.value is glock.value:
            glock.value_to_write = glock.value = table.value = table.encode(self.me)
        # Otherwise the value arrived after its reader had been interrupted. It is newer than the table, so it stays.

    def left(self, glock: Glock) -> None:
        """Marks the table as outdated after its glock was given up, because other nodes may change it from now on."""
        table = glock.cached
        if table is not None:
            table.value = None
            table.outdate()
            if glock.drop:
                glock.cached = None
                self._used.pop((glock.kind, glock.number), None)

    async def _hold(self, kind: int, number: int, state: int) -> tuple[Glock, RecordTable]:
        """Holds the glock, and returns it with the table, which is up to date until the glock is dropped."""
        glock = self._locks.table.get(kind, number)
        if glock.value is None:
            glock.value = b""
        await self._locks.hold(glock, state)
        table = glock.cached
        if table is None:
            table = glock.cached = RecordTable()
        if table.value is not glock.value:
            try:
                await self._read(glock, table)
            except BaseException:
                self._locks.drop(glock, state)
                raise
        self._used.pop((kind, number), None)
        self._used[kind, number] = None
        if len(self._used) > self.tables_max:
            self._shed()
        return glock, table

    async def _read(self, glock: Glock, table: RecordTable) -> None:
        """Reads the locks of the other nodes from the value, while the glock is held.

        A value that is not valid is a survivor's copy. It still contains nodes that have unlocked everything and given
        up the glock since that copy was written, and their parts do not count."""
        value = glock.value
        assert value is not None
        others = self._alive(decode(value))
        if others and not glock.value_valid:
            keepers = await self._locks.keepers(glock)
            if keepers is not None:
                others = {member: part for member, part in others.items() if member in keepers}
        table.set_others(self._alive(others))
        table.value = value
        self.marks.arrived(table)

    def _alive(self, others: dict[MemberId, Part]) -> dict[MemberId, Part]:
        return {member: part for member, part in others.items() if member in self.members and member != self.me}

    def _check_room(self, table: RecordTable, owner: int, lock: LockRange) -> None:
        """Raises ENOLCK if a change would make the table longer than a value block. An unlock is refused only if it
        splits a range, so a process can always end all its locks."""
        if self._locks.table.local or (table.size() < FEW and not table.marks):
            return
        if lock.type != F_UNLCK or table.own.splits(owner, lock.start, lock.end):
            before = table.own.of(owner)
            table.own.put(owner, lock.start, lock.end, lock.type)
            excess = table.excess(table.own_part())
            table.own.restore(owner, before)
            if excess > 0:
                raise OSError(ENOLCK, "too many locked ranges in one file")

    def _change(self, table: RecordTable, owner: int, handle: int, lock: LockRange) -> tuple[list[Span], list[Span]]:
        self._number += 1
        table.wake(owner)
        return table.change(owner, handle, lock, self._number)

    def _cycle(self, owner: int, blocker: int) -> bool:
        """Returns whether `blocker` waits for `owner`, directly or through other owners on this node."""
        seen = {blocker}
        frontier = [blocker]
        while frontier:
            current = frontier.pop()
            if current == owner:
                return True
            for waiting in self._waits_of.get(current, []):
                assert waiting.table is not None, "it waits"
                found = waiting.table.blocker(current, waiting.lock)
                if found and found[0] not in seen:
                    seen.add(found[0])
                    frontier.append(found[0])
        return False

    def _shed(self) -> None:
        """Gives up the glock of a file that was not used lately and has no locks or waiters on this node. Looks only at
        a few, because a server may lock thousands of files."""
        for _ in range(SHED_STEP):
            key = next(iter(self._used))
            glock = self._locks.table.glocks[key]
            table = glock.cached
            if not (table.own or table.waiting or table.watching or table.mirror) and glock.is_idle:
                self._locks.give_up(glock)
                return
            self._used[key] = self._used.pop(key)


def _ignore(_number: int) -> None:
    """Stands in for `began` until the search for deadlocks runs."""
