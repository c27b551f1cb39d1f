"""Glocks: cluster locks that protect caches (pure; source: Linux fs/gfs2/glock.c, Documentation/gfs2-glocks).

A glock is held in UN, SH, DF or EX (dlm NL, PR, CW, EX), and stays cached in that mode after its last local holder has
dropped it. Local holders queue strictly in order: one with EX alone, those with SH together. When another node requests
the lock (`blocking`), new holders wait and the present ones finish. Then demotion.py writes back and invalidates the
caches that the lock protects, and only then the mode is lowered. This file only decides. glocks.py carries the
decisions out.

    IDLE --request--> REQUEST --completed--> IDLE
    IDLE --demote, no holders--> INVALIDATING --begin_sync--> SYNCING --synced--> REQUEST (down) --completed--> IDLE

INVALIDATING exists for the kernel's page cache. The kernel cannot drop pages before its reads and writes of them are
answered, so these are still served (`_serve_io`); the lock is still held. If they waited, the invalidation would
deadlock. If they were served later, the kernel would cache old pages.

Recovery gate: from `close_gate` to `open_gate` only NOEXP holders are granted anything that was not already cached.

Invariants:
  GFS-1  local holders: one EX or any number of SH, and never more than the mode held covers.
  GFS-2  a mode is lowered only by way of SYNCING with no holders: nothing that it protects is left dirty.
  GFS-3  while the gate is closed a mode obtained by an ordinary request is not used.

The lock manager grants a new request only when no conversion waits, and while several nodes take turns on a busy lock,
one always does. So the first request for an inode waits for at most FIRST_WAIT_NS, and that for any other glock not at
all. If it fails, the glock is taken in NL and converted, and the conversion waits. A conversion from SH to EX waits
with SH kept, so the caches stay valid. If two nodes request this of each other, the lock manager answers EDEADLK to one
of them. That node gives up SH, so that the other gets EX, and requests the lock again from UN.
"""

from typing import Any, Final, final

from corral.api.dlm import (
    CR,
    CW,
    ECANCEL,
    EXPEDITE,
    NL,
    NOQUEUE,
    NOQUEUEBAST,
    PR,
    PW,
    QUECVT,
    VALBLK,
    Completion,
    Request,
)
from corral.api.dlm import EX as DLM_EX
from corral.base.time import FOREVER, MILLISECOND, Instant

UN: Final = 0
SH: Final = 1
DF: Final = 2  # a state of gfs2; never requested here, but the states are in the order of their numbers
EX: Final = 3
STATE_NAMES: Final = ("UN", "SH", "DF", "EX")

# Kinds. They are part of a lock's name, so all nodes must use the same numbers.
NONDISK: Final = 1
INODE: Final = 2
RGRP: Final = 3
IOPEN: Final = 5
FLOCK: Final = 6
PLOCK: Final = 7
QUOTA: Final = 8
JOURNAL: Final = 9
FAMILY: Final = 10
RANGES: Final = 12
RUNNING: Final = 13
WRITING: Final = 14

# The numbers of NONDISK glocks.
NONDISK_RENAME: Final = 3
NONDISK_SIZE: Final = 16
NONDISK_GROW: Final = 17
NONDISK_SCRUB: Final = 18
NONDISK_DELETIONS: Final = 19  # cache/deletions.py uses this name without a glock.

# Flags of a holder.
TRY: Final = 0x1  # fail instead of waiting for another node
NOEXP: Final = 0x2  # part of recovery: passes the gate
TRY_CALLBACK: Final = 0x8  # with TRY: holders on other nodes get a blocking callback (TRY_1CB)
IO: Final = 0x10  # a read or write of the kernel, which keeps pages locked until the reply
READ: Final = 0x20  # with IO: a read, which needs EX only while the file is open for writing on this node
PATIENT: Final = 0x40  # with TRY: waits for the holders on this node

MODE_OF_STATE: Final = (NL, PR, CW, DLM_EX)
COVERS: Final = (  # COVERS[held][wanted]
    (True, False, False, False),
    (True, True, False, False),
    (True, False, True, False),
    (True, True, True, True),
)
# The state to which a node lowers its lock when another node requests this dlm mode.
DEMOTE_FOR: Final = {NL: EX, CR: SH, CW: UN, PR: SH, PW: UN, DLM_EX: UN}

IDLE: Final = 0
REQUEST: Final = 1
INVALIDATING: Final = 2
SYNCING: Final = 3
PHASE_NAMES: Final = ("idle", "requesting", "invalidating", "syncing")

EAGAIN: Final = -11
EDEADLK: Final = -35
FIRST_WAIT_NS: Final = 20 * MILLISECOND
MIN_HOLD_NS: Final = 2 * MILLISECOND
MAX_HOLD_NS: Final = 20 * MILLISECOND
STREAM_HOLD_NS: Final = 200 * MILLISECOND  # A reader of a long file keeps a mode for at most this long.
STREAM_PAUSE_NS: Final = 10 * MILLISECOND  # It loses the mode after a pause of this length.
KEEP: Final = 4  # a mode is kept this many times as long as it took to give it up
COST_SHARE: Final = 8  # the cost of one demotion changes the average by one part in so many


@final
class GlockHolder:
    """A local request for a glock. `granted` or `failed` is set once; `future` belongs to glocks.py."""

    __slots__ = ("failed", "flags", "future", "granted", "state")

    def __init__(self, state: int, flags: int, future: Any = None) -> None:
        self.state = state
        self.flags = flags
        self.future = future
        self.granted = False
        self.failed = False


@final
class Glock:
    """The lock of one object, and what this node knows of its use."""

    __slots__ = (
        "blocked",
        "cached",
        "contended",
        "demote",
        "demoted_at",
        "dirty",
        "drop",
        "flush_first",
        "forgotten",
        "gated",
        "handle",
        "hold_limit",
        "hold_until",
        "holders",
        "images",
        "io_served",
        "kind",
        "logged",
        "losses",
        "number",
        "phase",
        "queue",
        "request_flags",
        "requested_at",
        "reused",
        "state",
        "target",
        "uses",
        "uses_when_asked",
        "value",
        "value_to_write",
        "value_valid",
    )

    def __init__(self, kind: int, number: int) -> None:
        self.kind = kind
        self.number = number
        self.state = UN  # the mode that this node has
        self.phase = IDLE
        self.holders = 0  # -1: one in EX; n: that many in SH
        self.queue: list[GlockHolder] = []  # local requests that wait
        # A change of the mode.
        self.handle = 0  # the handle of the lock in the lock manager; 0: it has none
        self.target = UN  # the mode that is being requested, or to which the glock is being lowered
        self.request_flags = 0  # the flags of the holder for which the mode is requested
        self.requested_at: Instant = 0
        self.contended = False  # it was not granted at once, so it is taken in NL next, and converted
        self.gated = False  # the mode was obtained while the gate was closed, so it is not used yet
        # A demotion.
        self.demote = EX  # the mode to which other nodes want it lowered; EX: none does
        self.blocked = False  # it is lowered as soon as it has no holders, and new holders wait
        self.demoted_at: Instant = 0
        self.drop = False  # after the demotion it is unlocked, and leaves the table
        self.forgotten = False  # not in the table any more: an object that still refers to it gets a new one there
        self.io_served = 0  # reads and writes served during invalidations
        # How long a new mode is kept.
        self.hold_until: Instant = 0
        self.hold_limit: Instant = 0  # A reader of a long file may keep the mode until then.
        self.losses = 0  # Other nodes have taken the lock away so often.
        self.uses = 0  # how often it was held without waiting
        self.uses_when_asked = 0  # the value of `uses` when another node requested the lock
        self.reused = True  # this node used it, or needed it again, when another node last waited for it
        # The object that it protects.
        self.cached: Any = None
        self.images: dict[int, bytes] | None = None  # journal/known.py keeps these blocks.
        self.value: bytes | None = None  # the value block that came with the mode; None: this lock has none
        self.value_valid = True
        self.value_to_write: bytes | None = None  # the value block to write when EX is given up
        # For the journal.
        self.flush_first = 0  # This is the number of the first flush of the device since the glock came in EX.
        self.dirty = 0  # objects in the running transaction
        self.logged: set[int] = set()  # blocks with images at or after the tail

    @property
    def is_idle(self) -> bool:
        """True if no operation uses the lock or waits for it, and its mode is not being changed."""
        return not self.holders and not self.queue and self.phase == IDLE and not self.blocked

    @property
    def name(self) -> bytes:
        return lock_name(self.kind, self.number)

    def __repr__(self) -> str:
        return f"Glock({self.kind}/{self.number} {STATE_NAMES[self.state]} phase={self.phase} holders={self.holders})"


@final
class GlockTable:
    """All glocks of one mount. `Glocks` acts on `requests`, `demotions` and `finished` after each call that may fill
    them.

    `local`: no other node can mount the filesystem, so every mode is granted at once and nothing is ever sent.
    """

    def __init__(self, *, local: bool, min_hold_ns: int = MIN_HOLD_NS) -> None:
        self.local = local
        self.min_hold_ns = min_hold_ns
        self.cost_ns = 0  # how long it took lately to give up EX on an inode, a resource group or a family
        self.glocks: dict[tuple[int, int], Glock] = {}
        self.gate_closed = False
        self.at_gate: dict[tuple[int, int], Glock] = {}  # used while the gate was closed: holders may wait
        self.grants_inodes = True  # A mount that restarts requests no further mode of an inode.
        self.withheld: dict[Glock, None] = {}  # Holders of these glocks have waited for that reason.
        self.requests: list[tuple[Glock, Request]] = []
        self.demotions: list[tuple[Glock, int]] = []  # demotions to begin, each with its target
        self.finished: list[GlockHolder] = []  # holders that were granted or have failed
        self.kept_for_now: dict[tuple[int, int], Glock] = {}  # other nodes wait until their `hold_until`
        self.deadline: Instant = FOREVER  # the first `hold_until` in `kept_for_now`
        self.counts = {"requests": 0, "demotions": 0, "blocking": 0, "waits": 0}

    def get(self, kind: int, number: int) -> Glock:
        glock = self.glocks.get((kind, number))
        if glock is None:
            glock = self.glocks[kind, number] = Glock(kind, number)
        return glock

    # --- holding -----------------------------------------------------------------------------------------------------

    def try_hold(self, glock: Glock, state: int) -> bool:
        """The fast path: grants a hold at once from the cached mode, or does nothing and returns False."""
        if glock.queue or glock.blocked or glock.phase != IDLE or glock.gated:
            return False
        if not COVERS[glock.state][state]:
            if not self.local or glock.holders:
                return False
            glock.state = EX if state == EX else SH
        if state == EX:
            if glock.holders:
                return False
            glock.holders = -1
        else:
            if glock.holders < 0:
                return False
            glock.holders += 1
        glock.uses += 1
        return True

    def is_cached(self, glock: Glock, state: int) -> bool:
        """Returns whether a hold would be granted from the cached mode, as soon as the present local holders have
        finished."""
        return COVERS[glock.state][state] and glock.phase == IDLE and not glock.blocked and not glock.gated

    def try_hold_io(self, glock: Glock, state: int) -> bool:
        """Grants a hold during an invalidation, to a read or write for which the kernel's invalidation may wait. The
        lock is still held then."""
        if glock.phase != INVALIDATING or not COVERS[glock.state][state] or glock.holders < 0 or glock.gated:
            return False
        if state == EX:
            if glock.holders:
                return False
            glock.holders = -1
        else:
            glock.holders += 1
        glock.io_served += 1
        return True

    def enqueue(self, now: Instant, glock: Glock, holder: GlockHolder) -> None:
        self.counts["waits"] += 1
        if glock.phase in (INVALIDATING, SYNCING):
            glock.reused = True  # this node needs the lock again already, so it should keep it longer next time
        glock.queue.append(holder)
        self.run(now, glock)

    def lower_reads(self, now: Instant, glock: Glock) -> None:
        """Lets the waiting reads do with SH, because the last writer has closed the file. The kernel may cache it under
        SH again, and the invalidation of that would wait for the pages of a read that waits for EX."""
        for holder in glock.queue:
            if holder.flags & READ:
                holder.state = SH
        self.run(now, glock)

    def cancel(self, now: Instant, glock: Glock, holder: GlockHolder) -> None:
        """Ends a holder, whether it was granted or not."""
        if holder.granted:
            self.release(now, glock, holder.state)
        elif holder in glock.queue:
            glock.queue.remove(holder)
            self.run(now, glock)

    def release(self, now: Instant, glock: Glock, state: int) -> None:
        assert glock.holders, "GFS-1"
        if state == EX:
            assert glock.holders == -1, "GFS-1"
            glock.holders = 0
        else:
            glock.holders -= 1
        if glock.queue or glock.blocked:
            self.run(now, glock)

    # --- the lock manager --------------------------------------------------------------------------------------------

    def blocking(self, now: Instant, glock: Glock, mode: int) -> None:
        """Another member requests `mode`."""
        self.counts["blocking"] += 1
        target = DEMOTE_FOR[mode]
        if glock.phase == REQUEST and glock.target > glock.state:
            pass  # a grant is on its way: remember the request until it has arrived
        elif COVERS[target][glock.state]:
            return
        glock.demote = min(glock.demote, target)
        if now < glock.hold_until:
            glock.uses_when_asked = glock.uses
            self.kept_for_now[glock.kind, glock.number] = glock
            self.deadline = min(self.deadline, glock.hold_until)
            return
        glock.blocked = True
        self.run(now, glock)

    def tick(self, now: Instant) -> None:
        """Ends the minimum hold times that have run out."""
        if now < self.deadline:
            return
        due = [glock for _, glock in sorted(self.kept_for_now.items()) if now >= glock.hold_until]
        for glock in due:
            del self.kept_for_now[glock.kind, glock.number]
        self.deadline = min((glock.hold_until for glock in self.kept_for_now.values()), default=FOREVER)
        for glock in due:
            glock.reused = glock.uses != glock.uses_when_asked or bool(glock.queue)
            if not COVERS[glock.demote][glock.state]:
                glock.blocked = True
                self.run(now, glock)

    def completed(self, now: Instant, glock: Glock, completion: Completion) -> None:
        assert glock.phase == REQUEST
        glock.phase = IDLE
        if glock.drop and completion.status != 0 and glock.target == UN:
            self._dropped(now, glock)
            return
        if completion.status == 0:
            if glock.value is not None and glock.target > glock.state:
                glock.value, glock.value_valid = completion.value, completion.value_valid
            self._obtained(now, glock)
        else:
            self._refused(glock, completion.status)
        self.run(now, glock)

    def _obtained(self, now: Instant, glock: Glock) -> None:
        raised = glock.target > glock.state
        glock.state = glock.target
        if not raised:
            if COVERS[glock.demote][glock.state]:
                glock.demote = EX
                glock.blocked = False
            return
        glock.gated = self.gate_closed and not glock.request_flags & NOEXP
        glock.hold_until = now + self._hold_ns(glock)
        glock.hold_limit = now + min(max(now - glock.requested_at, MAX_HOLD_NS), STREAM_HOLD_NS)
        if glock.demote < EX:
            # Another node requested the lock before it arrived here. The holder that it was requested for goes first.
            glock.uses_when_asked = glock.uses
            self.kept_for_now[glock.kind, glock.number] = glock
            self.deadline = min(self.deadline, glock.hold_until)
            glock.blocked = False

    def _hold_ns(self, glock: Glock) -> int:
        """The minimum time for which a new mode is kept. A hand-over takes time. So a node keeps the lock for several
        times as long as the last hand-overs took. But if this node did not use it in that time, when another node last
        waited for it, the other node need not wait again."""
        if glock.value is not None or not glock.reused:
            return 0  # a lock that protects only its value block takes no time to hand over
        if not self.min_hold_ns or glock.kind not in (INODE, RGRP, FAMILY):
            return self.min_hold_ns
        return max(self.min_hold_ns, min(KEEP * self.cost_ns, MAX_HOLD_NS))

    def prolong(self, now: Instant, glock: Glock) -> None:
        """Keeps the mode a little longer, for a program that goes on reading. In all, it keeps the mode for as long as
        it has waited for it. Otherwise a busy writer on another node would leave it one read in each turn (GFS-76)."""
        if self.min_hold_ns:
            glock.hold_until = max(glock.hold_until, min(now + STREAM_PAUSE_NS, glock.hold_limit))

    def _refused(self, glock: Glock, status: int) -> None:
        """Handles a refused request: NOQUEUE failed, another conversion waits for ours, or the lock manager gave up."""
        head = glock.queue[0] if glock.queue else None
        if status in (EAGAIN, ECANCEL) and glock.state == UN and not (head is not None and head.flags & TRY):
            glock.contended = True
            return
        if status in (EAGAIN, EDEADLK) and not (head is not None and head.flags & TRY) and glock.state != UN:
            glock.demote = UN
            glock.blocked = True
            return
        if head is not None:
            del glock.queue[0]
            head.failed = True
            self.finished.append(head)

    def _dropped(self, now: Instant, glock: Glock) -> None:
        """The lock manager has unlocked the glock. The glock leaves the table, unless it has been requested again in
        the meantime."""
        glock.state = UN
        glock.handle = 0
        glock.drop = False
        glock.demote = EX
        glock.blocked = False
        if glock.queue:
            self.run(now, glock)
        else:
            self._forget(glock)

    def _forget(self, glock: Glock) -> None:
        self.kept_for_now.pop((glock.kind, glock.number), None)
        if self.glocks.get((glock.kind, glock.number)) is glock and glock.cached is None:
            del self.glocks[glock.kind, glock.number]
            glock.forgotten = True

    # --- demotion ----------------------------------------------------------------------------------------------------

    def give_up(self, now: Instant, glock: Glock) -> None:
        """Demotes a glock to UN and unlocks it, because this node no longer needs it (the cache is full, or the mount
        ends)."""
        glock.drop = True
        glock.demote = UN
        glock.blocked = True
        self.run(now, glock)

    def begin_sync(self, glock: Glock) -> None:
        """The kernel's caches are clean. From here on, no request is served under this lock."""
        assert glock.phase == INVALIDATING
        assert may_lower(glock, glock.target), "GFS-2"
        glock.phase = SYNCING

    def synced(self, now: Instant, glock: Glock, target: int) -> None:
        """Everything is written to its place and, for target UN, dropped from the caches. Lowers the mode."""
        assert glock.phase == SYNCING
        assert may_lower(glock, target), "GFS-2"
        assert glock.dirty == 0, "GFS-2"
        if glock.state == EX and glock.kind in (INODE, RGRP, FAMILY):
            self.cost_ns += (now - glock.demoted_at - self.cost_ns) // COST_SHARE
        self._lower(now, glock, target)

    def discard(self, now: Instant, glock: Glock) -> None:
        """Unlocks an idle glock that protects nothing any more, without a demotion."""
        assert glock.phase == IDLE
        left = glock.holders or glock.dirty or glock.logged or glock.cached
        assert not left, "GFS-2"
        self.counts["demotions"] += 1
        glock.drop = True
        glock.demote = UN
        glock.blocked = True
        self._lower(now, glock, UN)

    def _lower(self, now: Instant, glock: Glock, target: int) -> None:
        glock.target = target
        glock.phase = REQUEST
        if self.local or not glock.handle:
            glock.phase = IDLE
            glock.state = target
            if glock.drop:
                self._dropped(now, glock)
                return
            if COVERS[glock.demote][target]:
                glock.demote = EX
                glock.blocked = False
            self.run(now, glock)
            return
        value = glock.value_to_write if glock.state == EX else None
        flags = VALBLK if value is not None else 0
        glock.value_to_write = None
        if glock.drop and target == UN:
            request = Request("unlock", flags=flags, lock=glock.handle, value=value)
        else:
            glock.drop = False
            request = Request("convert", glock.name, MODE_OF_STATE[target], flags, glock.handle, value)
        self.requests.append((glock, request))

    # --- the gate ----------------------------------------------------------------------------------------------------

    def close_gate(self) -> None:
        self.gate_closed = True

    def open_gate(self, now: Instant) -> None:
        self.gate_closed = False
        waiting, self.at_gate = self.at_gate, {}
        for _, glock in sorted(waiting.items()):
            glock.gated = False
            if glock.queue or glock.blocked:
                self.run(now, glock)

    def grant_inodes(self, now: Instant) -> None:
        """Serves the holders that have waited for a restart that is called off."""
        self.grants_inodes = True
        waiting, self.withheld = self.withheld, {}
        for glock in waiting:
            if glock.queue:
                self.run(now, glock)

    # --- the queue ---------------------------------------------------------------------------------------------------

    def run(self, now: Instant, glock: Glock) -> None:
        """Grants holds that the mode covers, requests a missing mode, and starts a demotion that is due."""
        if self.gate_closed:
            self.at_gate[glock.kind, glock.number] = glock
        if glock.phase == INVALIDATING:
            self._serve_io(glock)
        if glock.phase != IDLE:
            return
        if glock.blocked:
            if may_lower(glock, glock.demote):
                self._demote(now, glock)
            return
        queue = glock.queue
        if self.gate_closed:
            _recovery_first(queue)
        while queue:
            head = queue[0]
            if glock.gated and not head.flags & NOEXP:
                return
            if not COVERS[glock.state][head.state]:
                self._promote(now, glock, head)
                if not self.local or glock.phase != IDLE or not COVERS[glock.state][head.state]:
                    return
            if glock.holders < 0 or (head.state == EX and glock.holders):
                return
            del queue[0]
            glock.holders = -1 if head.state == EX else glock.holders + 1
            head.granted = True
            self.finished.append(head)

    def _demote(self, now: Instant, glock: Glock) -> None:
        self.counts["demotions"] += 1
        self.kept_for_now.pop((glock.kind, glock.number), None)
        glock.phase = INVALIDATING
        glock.demoted_at = now
        glock.losses += not glock.drop
        glock.target = glock.demote
        self.demotions.append((glock, glock.demote))
        self._serve_io(glock)

    def _serve_io(self, glock: Glock) -> None:
        """Serves reads and writes that began to wait before or during the invalidation. The kernel cannot drop the
        pages that they have locked before they are answered, and the lock is still held. But under a mode that was
        obtained while the gate was closed (GFS-3), they wait for the gate: a journal that is still to be replayed would
        overwrite what they wrote."""
        if glock.gated:
            return
        waiting: list[GlockHolder] = []
        for holder in glock.queue:
            busy = glock.holders != 0 if holder.state == EX else glock.holders < 0
            if busy or not holder.flags & IO or not COVERS[glock.state][holder.state]:
                waiting.append(holder)
                continue
            glock.holders = -1 if holder.state == EX else glock.holders + 1
            glock.io_served += 1
            holder.granted = True
            self.finished.append(holder)
        glock.queue[:] = waiting

    def _promote(self, now: Instant, glock: Glock, head: GlockHolder) -> None:
        if glock.holders:
            return  # a mode that is in use is not converted: the holders finish first
        if self.local:
            glock.state = EX if head.state == EX else SH
            return
        if self.gate_closed and not head.flags & NOEXP:
            return  # GFS-3
        if not self.grants_inodes and glock.kind == INODE:
            self.withheld[glock] = None
            return
        flags = NOQUEUE | NOQUEUEBAST
        if head.flags & TRY:
            flags = NOQUEUE | (NOQUEUEBAST if head.flags & TRY_CALLBACK else 0)
        elif glock.handle:
            # A node that only reads a value again queues behind nodes that want to change it, because it has just given
            # up the lock for them. So does the rename of a file, or that of a directory could wait for ever (GFS-182).
            shares_renames = head.state == SH and glock.kind == NONDISK and glock.number == NONDISK_RENAME
            flags = QUECVT if glock.value is not None or shares_renames else 0
        elif glock.kind == INODE:
            flags = 0  # glocks.py cancels this request after FIRST_WAIT_NS.
        glock.target = head.state
        if glock.contended and not glock.handle:
            glock.target, flags = UN, EXPEDITE
        if glock.value is not None:
            flags |= VALBLK
        glock.contended = False
        glock.request_flags = head.flags
        glock.requested_at = now
        glock.phase = REQUEST
        self.counts["requests"] += 1
        op = "convert" if glock.handle else "lock"
        self.requests.append((glock, Request(op, glock.name, MODE_OF_STATE[glock.target], flags, glock.handle)))


def lock_name(kind: int, number: int) -> bytes:
    """The name of a glock's resource in the lock manager, as in gfs2."""
    return b"%8x%16x" % (kind, number)


def can_read(glock: Glock) -> bool:
    """Returns whether a hold in SH would be granted at once. A caller that waits for nothing does not need the hold
    itself."""
    return not (
        glock.holders < 0 or glock.phase or glock.state in (UN, DF) or glock.queue or glock.blocked or glock.gated
    )


def may_lower(glock: Glock, target: int) -> bool:
    """Returns whether the mode may be lowered to `target`: without holders, always. An iopen glock that is held in SH
    may be lowered to SH, for example from EX that an earlier reclaim has left. Otherwise nodes that want to open the
    file would wait until it is closed here. The caller passes `target`, because `glock.demote` may fall further during
    a demotion."""
    return glock.holders == 0 or (glock.kind == IOPEN and glock.holders > 0 and target == SH)


def _recovery_first(queue: list[GlockHolder]) -> None:
    """Moves a holder of recovery to the front of the queue, because the holders that wait for the gate wait for
    recovery."""
    if queue and not queue[0].flags & NOEXP:
        at = next((at for at, holder in enumerate(queue) if holder.flags & NOEXP), 0)
        if at:
            queue.insert(0, queue.pop(at))
