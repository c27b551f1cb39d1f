"""Carries out the decisions of the glock table: sends requests to the lock manager, starts demotions, wakes holders."""

from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from errno import EIO
from typing import Any, Final, final

from corral.api.dlm import (
    EUNLOCK,
    EXPEDITE,
    NL,
    NOQUEUE,
    QUERY_ALL,
    QUEUE_CONVERT,
    QUEUE_GRANT,
    Completion,
    Lockspace,
    Request,
    ResourceInfo,
)
from corral.api.locknames import name_glock
from corral.base.errors import LockLost
from corral.base.ids import MemberId
from corral.base.time import FOREVER, Instant
from corral.base.world import Timer, World
from corral.gfs.locking.glock import (
    EX,
    FAMILY,
    FIRST_WAIT_NS,
    IDLE,
    INODE,
    INVALIDATING,
    IOPEN,
    JOURNAL,
    NOEXP,
    NONDISK,
    PATIENT,
    REQUEST,
    RGRP,
    SH,
    TRY,
    UN,
    Glock,
    GlockHolder,
    GlockTable,
    lock_name,
)

READ_UNDER: Final = (INODE, RGRP, FAMILY, NONDISK)  # The other kinds of glocks protect no block.

# demote(glock, target): writes back and drops what the glock protects, then calls `Glocks.synced` (demotion.py).
Demote = Callable[[Glock, int], Coroutine[Any, Any, None]]


def _ignore(_subject: object, _message: object) -> None:
    pass


@final
class Glocks:
    """The glocks of a mount. `lockspace` None: no other node can mount the filesystem, so every mode is granted at once
    (table.local). `demote`, `removed` and `withdraw` must be set before the first lock is requested."""

    def __init__(self, world: World, lockspace: Lockspace | None, **settings: Any) -> None:
        self.world: Final = world
        self.table: Final = GlockTable(local=lockspace is None, **settings)
        self.try_hold: Final = self.table.try_hold  # at once from the cached mode, or not at all
        self.try_hold_io: Final = self.table.try_hold_io
        self.demote: Demote
        self.requesting: Callable[[Glock, Request], None] = _ignore  # This may add a value block to a request.
        self.granted: Callable[[Glock, Completion], None] = _ignore  # This is called before a higher mode is used.
        self.removed: Callable[[int], None]  # another node wants to free this inode, which is in use here
        self.wanted: dict[Glock, None] = {}  # Other nodes have requested these, and cache/stalls.py removes them.
        self.first_wanted: Callable[[], None] = lambda: None
        self.withdraw: Callable[[str], None]
        self.stopped = False  # the mount has withdrawn or ended: no lock is requested or given up any more
        self.recovering: list[Glock] = []  # requested by recovery, with NOEXP
        self._lockspace = lockspace
        self._by_handle: dict[int, Glock] = {}
        self._fresh: set[int] = set()  # handles whose first lock has not completed
        self._first_waits: dict[int, Instant] = {}  # Those of them that may wait are cancelled at these times.
        self._cancelling: Timer | None = None
        self._drained: dict[tuple[int, int], Any] = {}
        self._pumping = False
        self._timer: Timer | None = None
        self._armed_at: Instant = FOREVER

    async def hold(self, glock: Glock, state: int, flags: int = 0) -> bool:
        """Waits for the glock in `state`. Returns False only with TRY. Raises OSError(EIO) if the lock manager refuses
        it."""
        assert not flags & NOEXP or glock.kind == JOURNAL, "GFS-13"
        table = self.table
        if table.try_hold(glock, state):
            return True
        if flags & (TRY | PATIENT) == TRY and glock.holders and (state == EX or glock.holders < 0):
            return False
        holder = GlockHolder(state, flags, self.world.future())
        table.enqueue(self.world.now(), glock, holder)
        self.pump()
        if flags & NOEXP:
            self.recovering.append(glock)
        try:
            await holder.future
        except BaseException:
            if holder.granted:
                self.drop(glock, holder.state)  # a demotion may wait for it
            else:
                table.cancel(self.world.now(), glock, holder)
                self.pump()
            raise
        finally:
            if flags & NOEXP:
                self.recovering.remove(glock)
        if holder.failed:
            if flags & TRY:
                return False
            raise OSError(EIO, f"the lock manager refused {name_glock(glock.name)}")
        return True

    async def hold_within(self, glock: Glock, state: int, limit_ns: int) -> bool:
        """Waits at most so long for the local holders of a cached glock, and returns whether it holds that. So the
        caller may have glocks that come later in the order."""
        if self.table.try_hold(glock, state):
            return True
        if not self.table.is_cached(glock, state):
            return False
        holder = GlockHolder(state, 0, self.world.future())
        timer = self.world.call_at(self.world.now() + limit_ns, lambda: self._wake(holder))
        self.table.enqueue(self.world.now(), glock, holder)
        self.pump()
        is_held = False
        try:
            await holder.future
            is_held = holder.granted
        finally:
            timer.cancel()
            if holder.granted and not is_held:
                self.drop(glock, state)
            elif not is_held:
                self.table.cancel(self.world.now(), glock, holder)
                self.pump()
        return is_held

    def fetch(self, glock: Glock, state: int) -> Any:
        """Requests a glock only to have it cached. Returns a future that completes when the glock has been granted and
        dropped again, or None if it is cached already. The glock does not stay held, because a caller that holds some
        glocks while it waits for others could cause a cycle of waits. `pump` sends the requests."""
        if self.table.is_cached(glock, state):
            return None
        holder = GlockHolder(state, 0, self.world.future())

        def ended(_future: Any) -> None:
            if holder.granted:
                self.drop(glock, state)
            else:
                # The waiting process was killed. Cancel the request, otherwise its lock would never be released.
                self.table.cancel(self.world.now(), glock, holder)
                self.pump()

        holder.future.add_done_callback(ended)
        self.table.enqueue(self.world.now(), glock, holder)
        return holder.future

    def drop(self, glock: Glock, state: int) -> None:
        """Ends a hold. Holders that wait for it continue."""
        # In the common case no holder waits, and this makes no call.
        if not glock.queue and not glock.blocked and glock.phase == IDLE:
            glock.holders = 0 if state == EX else glock.holders - 1
            return
        self.table.release(self.world.now(), glock, state)
        if glock.phase == INVALIDATING and not glock.holders:
            drained = self._drained.pop((glock.kind, glock.number), None)
            if drained is not None and not drained.done():
                drained.set_result(None)
        self.pump()

    def lower_reads(self, glock: Glock) -> None:
        self.table.lower_reads(self.world.now(), glock)
        self.pump()

    def share(self, glock: Glock) -> None:
        """Turns a hold in EX into one in SH, without a gap. The mount keeps its mode."""
        assert glock.holders == -1, "GFS-1"
        glock.holders = 2
        self.drop(glock, SH)

    async def wait_drained(self, glock: Glock) -> None:
        """Waits until the reads and writes that are served during an invalidation have ended."""
        while glock.holders:  # another one may have been served before this task ran again
            drained = self._drained[glock.kind, glock.number] = self.world.future()
            await drained

    def give_up(self, glock: Glock) -> None:
        self.table.give_up(self.world.now(), glock)
        self.pump()

    def discard(self, glock: Glock) -> None:
        self.table.discard(self.world.now(), glock)
        self.pump()

    def give_up_idle(self, kind: int, number: int) -> None:
        """Gives a glock up if it is cached and nothing uses it."""
        glock = self.table.glocks.get((kind, number))
        if glock is not None and glock.is_idle:
            self.give_up(glock)

    def discard_idle(self, glock: Glock) -> None:
        """Unlocks a glock that protects nothing in memory, unless something uses it."""
        if glock.is_idle:
            self.discard(glock)

    def synced(self, glock: Glock, target: int) -> None:
        self.table.synced(self.world.now(), glock, target)
        self.pump()

    def open_gate(self) -> None:
        self.table.open_gate(self.world.now())
        self.pump()

    async def keepers(self, glock: Glock) -> frozenset[MemberId] | None:
        """The members that have kept a lock of this name since its value block was last valid. None: not known."""
        found = await self._query(glock.name)
        return None if found is None else frozenset(lock.member for lock in found.locks if lock.informed)

    async def is_held(self, kind: int, number: int) -> bool:
        """Returns whether any mount has this glock in a mode above UN. It is False if that is not known."""
        try:
            found = await self._query(lock_name(kind, number))
        except LockLost:
            raise OSError(EIO, "the mount has lost its locks") from None
        return found is not None and any(lock.granted > NL for lock in found.locks)

    async def _query(self, name: bytes) -> ResourceInfo | None:
        assert self._lockspace is not None
        answer = self.world.future()

        def completed(_handle: int, completion: Completion) -> None:
            if not answer.done():  # it is cancelled if the calling process was killed
                answer.set_result(completion)

        self._lockspace.submit([Request("query", name, flags=QUERY_ALL | QUEUE_GRANT | QUEUE_CONVERT)], completed, None)
        found: Completion = await answer
        return None if found.status else found.report

    def awaited_by_recovery(self) -> Glock | None:
        """A glock that recovery has requested and the lock manager has not granted yet, or None."""
        return next((glock for glock in self.recovering if glock.phase == REQUEST), None)

    # --- effects -----------------------------------------------------------------------------------------------------

    def pump(self) -> None:
        """Acts on the table's decisions."""
        if self._pumping or self.stopped:
            return
        self._pumping = True
        table = self.table
        try:
            while table.requests or table.demotions or table.finished:
                if table.requests:
                    requests, table.requests = table.requests, []
                    self._submit(requests)
                if table.demotions:
                    demotions, table.demotions = table.demotions, []
                    for glock, target in demotions:
                        self.world.spawn(self.demote(glock, target), "gfs: demote")
                if table.finished:
                    finished, table.finished = table.finished, []
                    for holder in finished:
                        self._wake(holder)
        finally:
            self._pumping = False
        if table.deadline < self._armed_at:
            self._arm()

    def _wake(self, holder: GlockHolder) -> None:
        if not holder.future.done():
            holder.future.set_result(None)

    def _submit(self, requests: Sequence[tuple[Glock, Any]]) -> None:
        assert self._lockspace is not None
        for glock, request in requests:
            self.requesting(glock, request)
        try:
            handles = self._lockspace.submit([request for _, request in requests], self._completed, self._blocking)
        except LockLost:
            return  # The mount learns of the loss in the next turn of the loop. It withdraws, which ends all waits.
        due = self.world.now() + FIRST_WAIT_NS
        for at, (glock, request) in enumerate(requests):
            handle = handles[at]
            if request.op == "lock":
                glock.handle = handle
                self._by_handle[handle] = glock
                self._fresh.add(handle)
                if glock.kind == INODE and not request.flags & (NOQUEUE | EXPEDITE):
                    self._first_waits[handle] = due
        if self._first_waits and self._cancelling is None:
            self._cancelling = self.world.call_at(next(iter(self._first_waits.values())), self._cancel_late)

    def _cancel_late(self) -> None:
        """Cancels the first requests that have waited too long. They may be starving behind conversions."""
        assert self._lockspace is not None
        now, waits, self._cancelling = self.world.now(), self._first_waits, None
        if self.stopped:
            return
        late = [handle for handle, due in waits.items() if due <= now]
        for handle in late:
            del waits[handle]
        if late:
            with suppress(LockLost):
                self._lockspace.submit([Request("cancel", lock=handle) for handle in late], _ignore, None)
        if waits:
            self._cancelling = self.world.call_at(next(iter(waits.values())), self._cancel_late)

    def _completed(self, handle: int, completion: Completion) -> None:
        glock = self._by_handle.get(handle)
        if glock is None or self.stopped:
            return
        fresh = handle in self._fresh
        if fresh:
            self._fresh.discard(handle)
            self._first_waits.pop(handle, None)
        if glock.target < glock.state and completion.status not in (0, EUNLOCK):
            # If the lock were given up without the value of this request, other nodes would read an old value.
            self.withdraw(f"the lock manager refused to lower {name_glock(glock.name)} ({completion.status})")
            return
        if completion.status != 0 and (fresh or (glock.drop and glock.target == UN)):
            glock.handle = 0
            del self._by_handle[handle]
        if completion.status == 0 and glock.target > glock.state:
            self.granted(glock, completion)
        self.table.completed(self.world.now(), glock, completion)
        self.pump()

    def _blocking(self, handle: int, mode: int) -> None:
        glock = self._by_handle.get(handle)
        if glock is None or self.stopped:
            return
        self.table.blocking(self.world.now(), glock, mode)
        if glock.kind in READ_UNDER:
            if not self.wanted:
                self.first_wanted()
            self.wanted[glock] = None
        if glock.kind == IOPEN and glock.holders > 0 and glock.demote == UN:
            self.removed(glock.number)
        self.pump()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._armed_at = self.table.deadline
        self._timer = self.world.call_at(self._armed_at, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self._armed_at = FOREVER
        if not self.stopped:
            self.table.tick(self.world.now())
            self.pump()

    def stop(self) -> None:
        """The mount has withdrawn or ended."""
        self.stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
