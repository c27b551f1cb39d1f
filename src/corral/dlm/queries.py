"""Queries for the locks that are held or requested, on a lock's resource or on any name. The master answers.

With `warn_ns` set, an operation that has waited that long is reported to its client, once, with the locks that block
it. The engine finds these with a query of its own.

The bits (`api.dlm.QUERY_*`) select queues, and locks by a comparison with a mode. The holder's side replaces the mode
of the asking lock by a value, so the master's answer is a pure function of the resource, the bits and a mode.

A query goes to the presumed master of the name, otherwise to the directory node, which answers itself or names the
master. There are at most a few such steps. Like every other operation a query is sent again in a new round until it is
answered.

Source: cman `dlm-kernel/src/query.c`. Deviations: a query may use any name, not only a name that the client has locked;
modes are compared as the holder knows them.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final, final

from corral.api.dlm import (
    IV,
    QUERY_ALL,
    QUERY_BLOCKING,
    QUERY_EQUAL,
    QUERY_HIGHER,
    QUERY_KIND,
    QUERY_LOCAL,
    QUERY_LOWER,
    QUERY_MODE,
    QUERY_NOT_BLOCKING,
    QUERY_QUEUES,
    QUERY_REQUESTED,
    QUEUE_CONVERT,
    QUEUE_GRANT,
    QUEUE_WAIT,
    THIS_LOCK,
    Completion,
    LockInfo,
    LockWaits,
    ResourceInfo,
)
from corral.api.dlm import Request as ClientRequest
from corral.base.ids import NAME_MAX, MemberId
from corral.base.time import Instant
from corral.dlm.events import Done, Waiting
from corral.dlm.extent import Extent, overlap
from corral.dlm.extent import illegal as illegal_extent
from corral.dlm.modes import COMPATIBLE, EINVAL, ENOENT, ENOMEM
from corral.dlm.operations import Operations
from corral.dlm.recovery import CONVERT, REQUEST
from corral.dlm.resource import HANDLE_MAX, LockEntry, Resource
from corral.dlm.wire import Queried, Query

E2BIG: Final = -7

QUERY_MAX: Final = 4096  # locks in one answer
QUESTIONS_MAX: Final = 65_536  # queries under way
STEPS_MAX: Final = 4  # members that receive one query, in one round
LOOKED_AT: Final = 256  # locks of a resource among which the engine looks for blockers
BLOCKERS_MAX: Final = 16  # blockers in one report
SLOW_MAX: Final = 4096  # operations found to wait too long in one step
REPORTED_MAX: Final = 64  # slow operations reported in one step
FEW: Final = 16  # operations of one client for one resource that are reported one by one

_BITS: Final = QUERY_MODE | QUERY_QUEUES | QUERY_LOCAL | QUERY_KIND | QUERY_REQUESTED
_KINDS: Final = (QUERY_HIGHER, QUERY_LOWER, QUERY_EQUAL, QUERY_BLOCKING, QUERY_NOT_BLOCKING, QUERY_ALL)


def illegal(bits: int) -> bool:
    kind = bits & QUERY_KIND
    if bits & ~_BITS or kind not in _KINDS:
        return True
    return not bits & QUERY_QUEUES and kind not in (QUERY_BLOCKING, QUERY_NOT_BLOCKING)


def report(
    resource: Resource,
    me: MemberId,
    bits: int,
    mode: int,
    limit: int,
    extent: Extent = None,
    asker: MemberId | None = None,
) -> tuple[int, ResourceInfo]:
    """The answer of a master: 0, or -E2BIG with the first `limit` locks. With QUERY_BLOCKING and an `extent` it has
    only the locks that overlap it and do not belong to `asker`, which is None for this member."""
    info = ResourceInfo(
        resource.name,
        resource.master,
        len(resource.granted),
        len(resource.converting),
        len(resource.waiting),
        resource.value or b"",
        resource.value_valid,
        resource.value_sequence,
        [],
    )
    granted: Iterable[LockEntry] = resource.granted
    if extent is not None and bits & QUERY_KIND == QUERY_BLOCKING and mode != IV:
        near = resource.granted_near(mode, extent)
        granted = filter(lambda lock: lock.holder != asker and overlap(extent, lock.extent), near)
    chosen = (
        (lock, queue)
        for queue, locks in (
            (QUEUE_GRANT, granted),
            (QUEUE_CONVERT, resource.converting),
            (QUEUE_WAIT, resource.waiting),
        )
        for lock in locks
        if _chosen(lock, queue, bits, mode)
    )
    info.locks = [describe(lock, queue, me) for lock, queue in islice(chosen, limit)]
    return (0 if next(chosen, None) is None else E2BIG), info


def _chosen(lock: LockEntry, queue: int, bits: int, mode: int) -> bool:
    kind = bits & QUERY_KIND
    if kind in (QUERY_BLOCKING, QUERY_NOT_BLOCKING):
        blocks = mode != IV and not COMPATIBLE[mode][lock.granted]
        return queue == QUEUE_GRANT and blocks == (kind == QUERY_BLOCKING)
    if not bits & queue:
        return False
    theirs = lock.requested if bits & QUERY_REQUESTED else lock.granted
    return (
        kind == QUERY_ALL
        or (kind == QUERY_HIGHER and theirs > mode)
        or (kind == QUERY_EQUAL and theirs == mode)
        or (kind == QUERY_LOWER and theirs < mode)
    )


def describe(lock: LockEntry, queue: int, me: MemberId) -> LockInfo:
    return LockInfo(
        me if lock.holder is None else lock.holder,
        lock.address >> 32,
        lock.address & HANDLE_MAX,
        lock.owner or lock.address & HANDLE_MAX,
        queue,
        lock.granted,
        lock.requested,
        lock.token,
        lock.extent,
        lock.wanted if lock.requested != IV else None,
        lock.informed,
    )


def find_blockers(
    info: ResourceInfo, member: MemberId, lock_id: int, mode: int, extent: Extent = None
) -> list[LockInfo]:
    """Returns the locks for which a request for `mode` waits: the locks whose granted modes exclude it, or else the
    earlier requests."""
    blockers: list[LockInfo] = []
    before: list[LockInfo] = []
    found = False
    for lock in info.locks:
        if lock.member == member and lock.client << 32 | lock.lock == lock_id:
            found = True
        elif lock.state != QUEUE_WAIT and not COMPATIBLE[mode][lock.granted] and overlap(extent, lock.range):
            blockers.append(lock)
        elif lock.state != QUEUE_GRANT and not found and overlap(extent, lock.requested_range):
            before.append(lock)
    return (blockers or before)[:BLOCKERS_MAX]


@final
class PendingQuery:
    """A query by a local client. `asked`: the member that must answer; None before the query is sent in a round.

    `waiting`: the query is the engine's own, for the locks that block a waiting lock. Its `operation` has waited since
    `since`.
    """

    def __init__(self, client: int, handle: int, cookie: int, name: bytes, bits: int, mode: int, limit: int) -> None:
        self.client = client
        self.handle = handle
        self.cookie = cookie
        self.name = name
        self.bits = bits
        self.mode = mode
        self.limit = limit
        self.extent: Extent = None
        self.asked: MemberId | None = None
        self.steps = 0
        self.waiting: LockEntry | None = None
        self.operation = 0
        self.others = 0
        self.since: Instant = 0


@final
class _Slow:
    """Operations of one client that have waited too long for one resource: the first ones, and their total number."""

    __slots__ = ("count", "first")

    def __init__(self) -> None:
        self.first: list[tuple[LockEntry, int, Instant]] = []  # with the operation's number, and the begin of its wait
        self.count = 0


@final
class Queries:
    """Queries of local clients, until they are answered, and the reports of long waits. `slow` is not empty while one
    step was not enough to report them all."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._space = operations.space
        self._queries: dict[int, PendingQuery] = {}
        self._query_number = 0
        self.slow: dict[tuple[int, bytes], _Slow] = {}  # by client and resource, until they are reported

    def lose(self) -> None:
        self._queries.clear()
        self.slow.clear()

    def begin(self, now: Instant, client: int, handle: int, cookie: int, asked: ClientRequest) -> int:
        """Begins a query of `asked.resource`, or of the resource of the lock `handle`. `asked.flags` has the bits of
        the query, and `asked.owner` the number of locks."""
        bits, name = asked.flags, asked.resource
        mode = bits & QUERY_MODE
        if illegal(bits) or len(name) > NAME_MAX or asked.owner < 0 or illegal_extent(asked.range):
            return EINVAL
        if not name:
            lock = self._operations.lock_of(client, handle)
            if lock is None or lock.abandoned:
                return ENOENT
            name = lock.resource.name
            if bits & QUERY_KIND in (QUERY_BLOCKING, QUERY_NOT_BLOCKING):
                mode = lock.requested
            elif mode == THIS_LOCK:
                mode = lock.requested if bits & QUERY_REQUESTED else lock.granted
        elif mode >= len(COMPATIBLE):
            return EINVAL
        query = PendingQuery(client, handle, cookie, name, bits, mode, min(asked.owner or QUERY_MAX, QUERY_MAX))
        query.extent = asked.range
        if bits & QUERY_LOCAL:
            self._answer_query(now, query, *self._known_here(query))
            return 0
        if len(self._queries) >= QUESTIONS_MAX:
            return ENOMEM
        self._query_number += 1
        self._queries[self._query_number] = query
        if self._operations.running(now):
            self._ask_query(now, self._query_number)
        return 0

    def _known_here(self, query: PendingQuery) -> tuple[int, ResourceInfo | None]:
        """The answer without a message:
        all about a resource mastered here, else its master and the locks of this process."""
        resource = self._space.resources.get(query.name)
        if resource is None:
            return ENOENT, None
        if resource.complete:
            return report(resource, self._space.me, query.bits, query.mode, query.limit, query.extent)
        known = Resource(query.name, resource.master)
        own = [lock for lock in self._space.locks.in_order() if lock.resource is resource]
        known.waiting = [lock for lock in own if lock.granted == IV]
        known.converting = [lock for lock in own if lock.granted != IV and lock.pending]
        known.granted = [lock for lock in own if lock.granted != IV and not lock.pending]
        return report(known, self._space.me, query.bits, query.mode, query.limit, query.extent)

    def new_round(self) -> None:
        for query in self._queries.values():
            query.asked = None
            query.steps = 0

    def ask(self, now: Instant) -> None:
        for number, query in list(self._queries.items()):
            if query.asked is None:
                self._ask_query(now, number)

    def _ask_query(self, now: Instant, number: int) -> None:
        query = self._queries[number]
        resource = self._space.resources.get(query.name)
        if resource is not None and resource.complete:
            self._end_query(now, number, *self._known_here(query))
        elif resource is not None and resource.master is not None and query.steps == 0:
            self._send_query(number, resource.master)
        else:
            node: MemberId | None = self._space.directory_of(query.name)
            if node == self._space.me:
                node = self._space.master_of(query.name)
            if node is None or node == self._space.me:
                self._end_query(now, number, ENOENT, None)
            else:
                self._send_query(number, node)

    def _send_query(self, number: int, member: MemberId) -> None:
        query = self._queries[number]
        query.asked = member
        query.steps += 1
        self._space.send.append((member, Query(number, query.name, query.bits, query.mode, query.limit, query.extent)))

    def asked(self, peer: MemberId, message: Query) -> None:
        space = self._space
        name = message.name
        if illegal(message.bits) or not 0 < len(name) <= NAME_MAX or not IV <= message.mode < len(COMPATIBLE):
            space.counters.hostile += 1
            return
        resource = space.resources.get(name)
        status, info, master = ENOENT, None, None
        if resource is not None and resource.complete:
            limit = max(0, min(message.limit, QUERY_MAX))
            status, info = report(resource, self._space.me, message.bits, message.mode, limit, message.range, peer)
        elif space.directory_of(name) == self._space.me:
            master = space.master_of(name)
        space.send.append((peer, Queried(message.number, status, info, master if master != self._space.me else None)))

    def answered(self, now: Instant, peer: MemberId, message: Queried) -> None:
        query = self._queries.get(message.number)
        if query is None or query.asked != peer:
            self._space.counters.stale += 1
        elif message.report is not None or query.steps >= STEPS_MAX:
            self._end_query(now, message.number, message.status, message.report)
        elif message.master in self._space.members and message.master != self._space.me:
            assert message.master is not None
            self._send_query(message.number, message.master)
        elif peer != self._space.directory_of(query.name):
            self._ask_query(now, message.number)
        else:
            self._end_query(now, message.number, message.status, None)

    def _end_query(self, now: Instant, number: int, status: int, info: ResourceInfo | None) -> None:
        self._answer_query(now, self._queries.pop(number), status, info)

    def _answer_query(self, now: Instant, query: PendingQuery, status: int, info: ResourceInfo | None) -> None:
        if query.waiting is not None:
            self._report_waiting(now, query, info)
            return
        done = Completion(status, 0, IV, b"", False, 0, info)
        self._operations.give(now, Done(query.client, query.handle, query.cookie, done))

    # --- long waits --------------------------------------------------------------------------------------------------

    def warn(self, now: Instant) -> None:
        """Report long waits. When many operations wait for one lock, a client receives the first and their number."""
        if self._operations.overdue and self._find_slow(now):
            return  # more are due, and they may belong to the same client and resource
        reported = 0
        while self.slow and reported < REPORTED_MAX:
            slow = self.slow.pop(next(iter(self.slow)))
            few = slow.count <= FEW
            for lock, operation, since in slow.first if few else slow.first[:1]:
                self._ask_for_blockers(now, lock, operation, since, 0 if few else slow.count - 1)
                reported += 1

    def _find_slow(self, now: Instant) -> bool:
        """Returns True if more are due. The warning time is the same for all, so they are due in order of arrival."""
        overdue = self._operations.overdue
        due = [lock_id for lock_id, when in islice(overdue.items(), SLOW_MAX) if when <= now]
        for lock_id in due:
            since = overdue.pop(lock_id) - self._operations.warn_ns
            lock = self._space.find(lock_id)
            if lock is None or lock.pending not in (REQUEST, CONVERT):
                continue
            self._space.counters.warned += 1
            if not lock.abandoned:
                slow = self.slow.setdefault((lock.address >> 32, lock.resource.name), _Slow())
                slow.count += 1
                if slow.count <= FEW:
                    slow.first.append((lock, lock.operation, since))
        return len(due) == SLOW_MAX

    def _ask_for_blockers(self, now: Instant, lock: LockEntry, operation: int, since: Instant, others: int) -> None:
        client, handle = lock.address >> 32, lock.address & HANDLE_MAX
        query = PendingQuery(
            client, handle, lock.cookie, lock.resource.name, QUERY_ALL | QUERY_QUEUES, lock.requested, LOOKED_AT
        )
        query.waiting = lock
        query.operation = operation
        query.since = since
        query.others = others
        if not self._operations.running(now) or len(self._queries) >= QUESTIONS_MAX:
            self._report_waiting(now, query, None)
            return
        self._query_number += 1
        self._queries[self._query_number] = query
        self._ask_query(now, self._query_number)

    def _report_waiting(self, now: Instant, query: PendingQuery, info: ResourceInfo | None) -> None:
        lock = query.waiting
        assert lock is not None, "the query was for a waiting lock"
        if (
            lock.operation != query.operation
            or lock.pending not in (REQUEST, CONVERT)
            or lock.overlap
            or lock.abandoned
        ):
            return  # the operation does not wait any more
        blockers = [] if info is None else find_blockers(info, self._space.me, lock.id, query.mode, lock.wanted)
        waits = LockWaits(query.handle, query.name, query.mode, now - query.since, blockers, query.others)
        self._operations.give(now, Waiting(query.client, query.cookie, waits))

    def is_asking(self, client: int) -> bool:
        return client in [query.client for query in self._queries.values()]

    def client_gone(self, client: int) -> None:
        for number in [number for number, query in self._queries.items() if query.client == client]:
            del self._queries[number]
