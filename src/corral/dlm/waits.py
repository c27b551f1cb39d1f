"""The operations of this process that have waited for a while, and the facts about one wait: the locks for which it
waits, on the master, and the waits of a lock's owner, on the lock's member. `deadlocks.py` connects these facts.

An *owner* is a client with the `owner` of its requests. A lock with owner 0 is an owner of its own. All waits of an
owner count together, because a program that waits for one of them does not release the locks of the others. Programs
that work on several things at once therefore use one number for each (`Lockspace.lock` numbers tasks).
"""

from collections.abc import Iterator
from heapq import nsmallest
from itertools import islice
from typing import Final, TypeAlias, final

from corral.api.dlm import EXPEDITE, IV, NODLCKBLK, NOORDER
from corral.base.ids import MemberId
from corral.base.time import Instant
from corral.dlm.extent import Extent, overlap
from corral.dlm.modes import COMPATIBLE, alternative
from corral.dlm.resource import CONVERTING, WAITING, LockEntry, Resource
from corral.dlm.wire import Blocker

BLOCKERS_MAX: Final = 256  # of one operation
QUEUE_MAX: Final = 1024  # earlier operations in the queues that are considered
OWN_MAX: Final = 64  # waits of one owner

# Waits of one member that wait for the same locks, apart from their places in the queue.
Alike: TypeAlias = tuple[bytes, int, Extent, int]


def alike(lock: LockEntry) -> Alike:
    return lock.resource.name, lock.requested, lock.wanted, lock.flags & (NOORDER | EXPEDITE)


@final
class LongWait:
    """An operation that has waited for a while, with its places in the tables below."""

    __slots__ = ("kind", "lock", "owner", "since")

    def __init__(self, lock: LockEntry, since: Instant) -> None:
        self.lock = lock
        self.since = since
        self.owner = (lock.address >> 32, lock.owner) if lock.owner else (-1, lock.id)
        self.kind = alike(lock)


@final
class LongWaits:
    """The long waits of this process: by lock, by owner, and by what they wait for. Each table is in order of time.

    `breakable`: locks whose operation fails if it is in a deadlock. `cycles`: known deadlocks. `count`: the number of
    breakable locks, known deadlocks and long waits; 0 if there is nothing to look after. `closing`: waits of owners for
    whom another wait has ended. Its grant can close a cycle."""

    def __init__(self) -> None:
        self._waits: dict[int, LongWait] = {}
        self._owners: dict[tuple[int, int], dict[int, LongWait]] = {}
        self._kinds: dict[Alike, dict[int, LongWait]] = {}
        self.breakable: set[int] = set()
        self.cycles = 0
        self.closing: dict[Alike, None] = {}
        self.count = 0

    def count_cycles(self, number: int) -> None:
        self.cycles = number
        self._count()

    def make_breakable(self, lock_id: int) -> None:
        self.breakable.add(lock_id)
        self._count()

    def _count(self) -> None:
        self.count = len(self._waits) + len(self.breakable) + self.cycles

    def add(self, lock: LockEntry, since: Instant) -> None:
        wait = LongWait(lock, since)
        self._waits[lock.id] = wait
        self._owners.setdefault(wait.owner, {})[lock.id] = wait
        self._kinds.setdefault(wait.kind, {})[lock.id] = wait
        self._count()

    def remove(self, lock: LockEntry) -> None:
        """Forgets the wait of a lock whose operation has ended."""
        self.breakable.discard(lock.id)
        wait = self._waits.pop(lock.id, None)
        self._count()
        if wait is None:
            return
        owned, kind = self._owners[wait.owner], self._kinds[wait.kind]
        del owned[lock.id], kind[lock.id]
        if not owned:
            del self._owners[wait.owner]
        for other in islice(owned.values(), OWN_MAX):
            self.closing[other.kind] = None
        if not kind:
            del self._kinds[wait.kind]

    def clear(self) -> None:
        self._waits.clear()
        self._owners.clear()
        self._kinds.clear()
        self.closing.clear()
        self.breakable.clear()
        self.cycles = self.count = 0

    def get(self, lock_id: int) -> LongWait | None:
        return self._waits.get(lock_id)

    def last_of(self, kind: Alike) -> LongWait | None:
        """The one that began last: it waits for everything for which the others of this kind wait."""
        waits = self._kinds.get(kind)
        return None if waits is None else waits[next(reversed(waits))]

    def of_owner(self, lock: LockEntry) -> list[LongWait]:
        """Returns the long waits of the owner of `lock`."""
        key = (lock.address >> 32, lock.owner) if lock.owner else (-1, lock.id)
        return list(islice(self._owners.get(key, {}).values(), OWN_MAX))

    def after(self, lock_id: int, limit: int) -> list[LongWait]:
        """Returns the long waits whose lock has a higher number than `lock_id`, in the order of these numbers."""
        return [self._waits[each] for each in nsmallest(limit, (each for each in self._waits if each > lock_id))]


def find_blockers(resource: Resource, lock: LockEntry, me: MemberId) -> list[Blocker]:
    """Returns the locks that must end or be lowered before `lock` can have what it requests. This runs on the master.

    The locks whose modes exclude `lock` come first. Then, because the queue keeps its order, come the locks for which
    an earlier operation waits. Locks with NODLCKBLK are left out, because their holders give way when they are
    asked."""
    if lock.status not in (CONVERTING, WAITING):
        return []
    held = [
        other for queue in (resource.granted, resource.converting) for other in queue if not other.flags & NODLCKBLK
    ]
    found = {
        (other.holder, other.id): _blocker(other, me, None)
        for other in held
        if other is not lock and _excludes(other, lock)
    }
    if not lock.flags & (NOORDER | EXPEDITE):
        seen: set[Alike] = set()
        for earlier in islice(_before(resource, lock), QUEUE_MAX):
            if alike(earlier) in seen and earlier.granted == IV:
                continue  # it waits for the same locks as one before it
            seen.add(alike(earlier))
            for other in held:
                if other is not earlier and (other.holder, other.id) not in found and _excludes(other, earlier):
                    behind = (me if earlier.holder is None else earlier.holder, earlier.id)
                    found[(other.holder, other.id)] = _blocker(other, me, behind)
    return list(islice(found.values(), BLOCKERS_MAX))


def _before(resource: Resource, lock: LockEntry) -> Iterator[LockEntry]:
    """The operations that are granted before `lock`, unless their ranges are apart."""
    queues = (resource.converting,) if lock.status == CONVERTING else (resource.converting, resource.waiting)
    for queue in queues:
        for other in queue:
            if other is lock:
                return
            if overlap(other.wanted, lock.wanted):
                yield other


def _excludes(holder: LockEntry, asking: LockEntry) -> bool:
    """Returns whether `asking` must wait for `holder`, also with the other mode that it accepts (ALTPR, ALTCW)."""
    if COMPATIBLE[asking.requested][holder.granted] or not overlap(asking.wanted, holder.extent):
        return False
    other = alternative(asking.requested, asking.flags)
    return other == IV or not COMPATIBLE[other][holder.granted]


def _blocker(lock: LockEntry, me: MemberId, behind: tuple[MemberId, int] | None) -> Blocker:
    return Blocker(me if lock.holder is None else lock.holder, lock.id, lock.granted, lock.token, behind)
