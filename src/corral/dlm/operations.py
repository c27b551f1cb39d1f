"""The holder's side, lower half: one operation of one lock of this process, from its beginning to its completion.

begin -> (deferred until the engine runs) -> dispatch -> perform here | ask the master | look the master up -> finished.
The resource's state decides each time which of the three follows. So after a NotMaster, the answer to a lookup or a new
round the operation is simply dispatched again. `LockEntry.sent` records that a master may have received it.

A cancel, a timeout or a force unlock ends an operation early. An operation that no master has received is withdrawn at
once. Otherwise the master receives a Cancel, and its single answer shows which came first. An unlock that must follow
waits in `LockEntry.then`. If no answer to a request arrives soon after its timeout, the timeout is reported, and a late
grant is unlocked.
"""

from collections import deque
from heapq import heapify, heappop, heappush
from typing import Final, final

from corral.api.dlm import (
    CANCEL,
    ECANCEL,
    EUNLOCK,
    EX,
    IV,
    IVVALBLK,
    NL,
    NODLCKWT,
    PW,
    VALBLK,
    VALNOTVALID,
    Completion,
)
from corral.base.ids import MemberId
from corral.base.time import FOREVER, MILLISECOND, Instant, Nanoseconds
from corral.dlm.events import (
    UNAWAITED,
    Blocked,
    Done,
)
from corral.dlm.extent import illegal
from corral.dlm.master import Mastering
from corral.dlm.modes import (
    EAGAIN,
    EDEADLK,
    ENOENT,
    ETIMEDOUT,
)
from corral.dlm.recovery import CONVERT, NO_OPERATION, REQUEST, UNLOCK
from corral.dlm.resource import CONVERTING, HANDLE_MAX, QUEUED, WAITING, Effects, LockEntry
from corral.dlm.space import Space
from corral.dlm.tables import OrphanTable
from corral.dlm.waits import LongWaits
from corral.dlm.wire import (
    Blocking,
    Cancel,
    Completed,
    Convert,
    Master,
    NotMaster,
    Request,
    Unlock,
)

# Phases of an engine.
STOPPED: Final = 0
RECOVERING: Final = 1
RUNNING: Final = 2
LOST: Final = 3
LEAVING: Final = 4  # the values of the resources mastered here are handed over; this member decides nothing any more

ANSWER_NS: Final = 200 * MILLISECOND  # in which a master answers the Cancel of a request that has timed out

# LockEntry.overlap: the reason for which a Cancel is under way.
CANCELLED: Final = 1
TIMED_OUT: Final = 2
FORCED: Final = 3  # an unlock follows: `LockEntry.then`
DEADLOCKED: Final = 4


@final
class Operations:
    """The state and the progress of operations. `requests.Requests` begins them, `engine.LockspaceEngine` runs them.

    `emit`: events for the owner of the engine. `held`: events decided after the lease had lapsed. `deferred` and
    `withdrawn`: locks whose operation is sent or cancelled when the engine runs, in order.

    `watched`: by lock, when its operation has waited so long that the engine looks for a deadlock. From then on it is
    in `long`, and in `overdue` until its wait is reported. Without a search for deadlocks `overdue` is `watched`."""

    def __init__(
        self,
        me: MemberId,
        value_size: int,
        lease_until: Instant,
        toss_ns: Nanoseconds,
        warn_ns: Nanoseconds,
        search_ns: Nanoseconds,
    ) -> None:
        self.me = me
        self.value_size = value_size
        self.warn_ns = warn_ns  # 0: never
        self.search_ns = search_ns  # 0: never
        self._watch_ns = search_ns or warn_ns
        self.phase = STOPPED
        self.lease_until = lease_until
        self.space = Space(me, value_size, toss_ns)
        self.zeros = bytes(value_size)
        self.mastering = Mastering(self.space)
        self.emit: list[object] = []
        self._applying: deque[tuple[LockEntry, int]] = deque()  # not empty while `_apply` runs
        self.held: list[object] = []
        self.deferred: dict[int, None] = {}
        self.withdrawn: dict[int, None] = {}
        self.timeouts: list[tuple[Instant, int]] = []
        self._timed = 0  # locks with a deadline; the heap may contain stale entries as well
        self.watched: dict[int, Instant] = {}
        self.overdue: dict[int, Instant] = {} if search_ns else self.watched
        self.long = LongWaits()
        self.orphans = OrphanTable()
        self.requesting = 0  # locks whose first request is pending
        self.converting = 0  # locks whose conversion is pending

    def running(self, now: Instant) -> bool:
        return self.phase == RUNNING and now < self.lease_until

    def lock_of(self, client: int, handle: int) -> LockEntry | None:
        """The lock with this handle of the client. A longer number could address another client's lock."""
        return self.space.locks.get(client << 32 | handle) if 0 < handle <= HANDLE_MAX else None

    def begin(self, now: Instant, lock: LockEntry, pending: int, cookie: int, timeout_ns: Nanoseconds) -> None:
        if lock.deadline != FOREVER:
            self._no_deadline(lock)
        self._count(lock.pending, -1)  # an unlock replaces an operation that was not sent
        self._count(pending, 1)
        lock.pending = pending
        lock.overlap = 0
        lock.cookie = cookie
        lock.answer = QUEUED
        lock.sent = False
        if self.running(now):
            self.dispatch(now, lock)
        else:
            self.deferred[lock.id] = None
        if timeout_ns > 0 and lock.pending == pending and pending != UNLOCK:
            self._set_deadline(lock, now + timeout_ns)
        if self._watch_ns and lock.pending == pending and pending != UNLOCK and not lock.flags & NODLCKWT:
            self.watched[lock.id] = now + self._watch_ns

    def dispatch(self, now: Instant, lock: LockEntry) -> None:
        """Bring the pending operation to the resource's master, here or on another member. Only while running."""
        resource = lock.resource
        if lock.overlap and lock.status not in (WAITING, CONVERTING) and (resource.complete or not lock.sent):
            self._undo(now, lock)
            return
        if resource.complete:
            self._perform(now, lock)
        elif resource.looking is not None:
            if lock not in resource.looking:
                resource.looking.append(lock)
        elif lock.pending == UNLOCK and lock.granted == IV and not lock.sent:
            self._finished_operation(now, lock, EUNLOCK)
        elif resource.master is None:
            self._look_up(now, lock)
        else:
            self._ask(lock, resource.master)

    def _perform(self, now: Instant, lock: LockEntry) -> None:
        """Perform the operation here, on the master of the resource."""
        resource = lock.resource
        effects: Effects = []
        queued = lock.status in (WAITING, CONVERTING)
        if queued and lock.pending != UNLOCK:
            status = resource.cancel(lock, effects) if lock.overlap else QUEUED  # already queued, perhaps by recovery
        else:
            lock.use_block(lock.flags, lock.offered, self.zeros)
            if lock.pending == REQUEST:
                status = resource.request(lock, effects)
            elif lock.pending == CONVERT:
                status = resource.convert(lock, effects)
            else:
                status = resource.unlock(lock, lock.flags, effects)
            if lock.pending != UNLOCK:
                self.space.used(now, resource)
        if queued or status == QUEUED:
            self.space.queue_changed(now, resource)
        if status != QUEUED:
            self._finished_operation(now, lock, status)
        self.apply(now, effects)

    def _look_up(self, now: Instant, lock: LockEntry) -> None:
        space = self.space
        resource = lock.resource
        name = resource.name
        node = space.directory_of(name)
        space.counters.lookups += 1
        if node == self.me:
            master = space.assign(name, self.me)
            if master == self.me:
                space.become_master(resource, space.floor)
            else:
                resource.master = master
                resource.confirmed = True
            self.dispatch(now, lock)
            return
        if lock.pending != REQUEST:
            # This happens only if the master has lost the lock, which a correct one does not. So there is no lock.
            self._finished_operation(now, lock, EUNLOCK if lock.pending == UNLOCK else ENOENT)
            return
        resource.looking = [lock]
        lock.sent = True
        lock.asked = None
        space.send.append((node, self._request(lock, True)))

    def _request(self, lock: LockEntry, lookup: bool) -> Request:
        return Request(
            lock.id,
            lock.operation,
            lock.resource.name,
            lock.requested,
            lock.flags,
            lock.owner or lock.address & HANDLE_MAX,
            lock.offered,
            lookup,
            lock.wanted,
        )

    def _ask(self, lock: LockEntry, master: MemberId) -> None:
        lock.sent = True
        lock.asked = master
        send = self.space.send
        if lock.pending == REQUEST:
            send.append((master, self._request(lock, False)))
        elif lock.pending == CONVERT:
            send.append(
                (master, Convert(lock.id, lock.operation, lock.requested, lock.flags, lock.offered, lock.wanted))
            )
        else:
            send.append((master, Unlock(lock.id, lock.operation, lock.flags, lock.offered)))
        if lock.overlap:
            send.append((master, Cancel(lock.id, lock.operation)))

    # --- outcomes ----------------------------------------------------------------------------------------------------

    def apply(self, now: Instant, effects: Effects) -> None:
        """Apply the effects of an operation on other locks, in the order of the decisions.

        The end of a lock may grant the next one, whose client is gone too, and so on for thousands of locks. So the
        effects of each end are added to the queue instead of applied by a deeper call."""
        if not effects:
            return
        applying = self._applying
        if applying:
            applying.extend(effects)
            return
        applying.extend(effects)
        while applying:
            lock, code = applying[0]
            if code <= 0:
                self.space.queue_changed(now, lock.resource)
            if lock.holder is not None:
                if code > 0:
                    self.mastering.blocking(lock, code)
                else:
                    self.mastering.completed(lock, code)
            elif code > 0:
                self.blocked(now, lock, code)
            elif lock.pending != UNLOCK or code == EUNLOCK:  # otherwise a force unlock is about to overtake this grant
                self._finished_operation(now, lock, code)
            applying.popleft()

    def _finished_operation(self, now: Instant, lock: LockEntry, status: int) -> None:
        """The pending operation of a lock of this process has ended."""
        if status == ECANCEL and lock.overlap == TIMED_OUT:
            status = ETIMEDOUT
        elif status == ECANCEL and lock.overlap == DEADLOCKED:
            status = EDEADLK
        then, lock.then = lock.then, None
        ended = status == EUNLOCK or (lock.pending == REQUEST and status != 0)
        if status:
            lock.requested = IV
            if status == ECANCEL:
                lock.flags |= CANCEL
        else:
            lock.since = now
        if then is None:
            self.report(now, lock, status)
        elif ended:
            lock.cookie = then[2]
            self.report(now, lock, EUNLOCK)
        lock.answer = status
        self._count(lock.pending, -1)
        lock.pending = NO_OPERATION
        lock.overlap = 0
        lock.sent = False
        lock.offered = None
        if lock.deadline != FOREVER:
            self._no_deadline(lock)
        if self.watched:
            self.watched.pop(lock.id, None)
        if self.long.count:
            self.long.remove(lock)
            self.overdue.pop(lock.id, None)
        if ended:
            self.deferred.pop(lock.id, None)
            self.space.drop_lock(now, lock)
        elif then is not None:
            self.end(now, lock, then[0], then[1], then[2])
        elif lock.abandoned:
            self.orphan(lock)  # it is persistent, because any other abandoned lock has ended by now
        elif lock.blocked:
            mode, lock.blocked = lock.blocked, NL
            self.blocked(now, lock, mode)

    def _count(self, pending: int, change: int) -> None:
        """Keep the numbers of waiting locks, so that status needs no search."""
        if pending == REQUEST:
            self.requesting += change
        elif pending == CONVERT:
            self.converting += change

    def report(self, now: Instant, lock: LockEntry, status: int) -> None:
        if status == 0:
            self.space.counters.granted += 1
        elif status != EUNLOCK:
            self._count_failure(status)
        if not lock.abandoned and lock.cookie != UNAWAITED:
            client, handle = lock.address >> 32, lock.address & HANDLE_MAX
            done = Done(client, handle, lock.cookie, self.completion(lock, status))
            if status == ETIMEDOUT:
                self.emit.append(done)  # a timeout grants nothing, so it is reported even after the lease has lapsed
            else:
                self.give(now, done)

    def completion(self, lock: LockEntry, status: int) -> Completion:
        flags = lock.result_flags
        value = lock.value
        return Completion(
            status,
            flags,
            lock.granted,
            b"" if value is None else value,
            not flags & VALNOTVALID,
            lock.token,
        )

    def _count_failure(self, status: int) -> None:
        counters = self.space.counters
        if status == EAGAIN:
            counters.not_queued += 1
        elif status == EDEADLK:
            counters.deadlocks += 1
        elif status == ECANCEL:
            counters.cancelled += 1
        elif status == ETIMEDOUT:
            counters.timed_out += 1

    def blocked(self, now: Instant, lock: LockEntry, mode: int) -> None:
        if lock.pending == REQUEST or (lock.abandoned and lock.pending != UNLOCK):
            # Deliver it after the grant, or for an orphan to the client that adopts it.
            lock.blocked = max(lock.blocked, mode)
        elif not lock.abandoned and lock.granted != IV:  # otherwise the lock ended while other effects were applied
            self.space.counters.blocked += 1
            self.give(now, Blocked(lock.address >> 32, lock.address & HANDLE_MAX, mode))

    def give(self, now: Instant, event: object) -> None:
        """Emit the event, or hold it until the next lease if the present one has lapsed (DLM-6)."""
        if now >= self.lease_until or self.held:
            self.held.append(event)
        else:
            self.emit.append(event)

    # --- the ways an operation ends early ----------------------------------------------------------------------------

    def end(self, now: Instant, lock: LockEntry, flags: int, value: bytes | None, cookie: int) -> None:
        """Unlock in any state of the lock. An operation that a master may have received is cancelled first."""
        if lock.pending and lock.sent:
            lock.then = (flags, value, cookie)
            if lock.deadline != FOREVER:
                self._no_deadline(lock)
            self.withdraw(now, lock, FORCED)
            return
        lock.flags = flags
        lock.offered = value
        lock.operation += 1
        self.begin(now, lock, UNLOCK, cookie, 0)

    def orphan(self, lock: LockEntry) -> None:
        """The lock of a dead client stays until another client adopts it or it is purged."""
        self.space.counters.orphaned += 1
        self.orphans.add(lock)

    def abandon(self, now: Instant, lock: LockEntry) -> None:
        """Unlocks a lock for which no client waits any more, whatever the outcome of its pending operation."""
        lock.abandoned = True
        if lock.pending != UNLOCK and lock.overlap != FORCED:
            self.end(now, lock, final_unlock_flags(lock), None, 0)

    def withdraw(self, now: Instant, lock: LockEntry, why: int) -> None:
        """Cancel the pending request or conversion: at once where this member can decide, otherwise with a message."""
        lock.overlap = why
        queued = lock.status in (WAITING, CONVERTING)
        if (queued or lock.sent) and not self.running(now):
            # Not yet: a master knows of the operation, and its end may make others grantable.
            self.withdrawn[lock.id] = None
        elif queued:
            effects: Effects = []
            status = lock.resource.cancel(lock, effects)
            self.space.queue_changed(now, lock.resource)
            self._finished_operation(now, lock, status)
            self.apply(now, effects)
        elif not lock.sent or lock.resource.complete:
            self._undo(now, lock)
        elif lock.asked in self.space.members:
            # During a lookup there is no master to ask yet. The Cancel then follows the answer.
            self.space.send.append((lock.asked, Cancel(lock.id, lock.operation)))

    def _undo(self, now: Instant, lock: LockEntry) -> None:
        """Withdraw an operation that no master has received."""
        if lock.resource.looking is not None and lock in lock.resource.looking:
            lock.resource.looking.remove(lock)
        self._finished_operation(now, lock, ECANCEL)

    def _timed_out(self, now: Instant, lock: LockEntry) -> None:
        if lock.pending == REQUEST and not self.running(now) and (lock.sent or lock.status == WAITING):
            # The lockspace is suspended, and a master may still grant the request. Report the timeout now, and unlock
            # when that is possible.
            self.report(now, lock, ETIMEDOUT)
            self.abandon(now, lock)
        else:
            self.withdraw(now, lock, TIMED_OUT)
            if lock.pending == REQUEST and lock.overlap == TIMED_OUT:
                self._set_deadline(lock, now + ANSWER_NS)

    def expire_timeouts(self, now: Instant) -> None:
        while self.timeouts and self.timeouts[0][0] <= now:
            deadline, lock_id = heappop(self.timeouts)
            lock = self.space.find(lock_id)
            if lock is not None and lock.deadline == deadline:
                self._no_deadline(lock)
                if lock.pending in (REQUEST, CONVERT) and not lock.overlap:
                    self._timed_out(now, lock)
                elif lock.pending == REQUEST and lock.overlap == TIMED_OUT:
                    # The master does not answer the Cancel, perhaps because it is dead. A late grant is unlocked.
                    self.report(now, lock, ETIMEDOUT)
                    self.abandon(now, lock)

    def lose(self) -> None:
        """Forget everything, because the lockspace is lost."""
        self.held.clear()
        self.deferred.clear()
        self.withdrawn.clear()
        self.timeouts.clear()
        self._timed = 0
        self.watched.clear()
        self.overdue.clear()
        self.long.clear()
        self.orphans.clear()
        self.requesting = self.converting = 0

    def _set_deadline(self, lock: LockEntry, deadline: Instant) -> None:
        lock.deadline = deadline
        self._timed += 1
        heappush(self.timeouts, (deadline, lock.id))
        self._compact()

    def _no_deadline(self, lock: LockEntry) -> None:
        """Remove the lock's deadline."""
        lock.deadline = FOREVER
        self._timed -= 1

    def _compact(self) -> None:
        """Limit the stale entries of the heap to a fraction."""
        if len(self.timeouts) > 2 * self._timed + 1024:
            alive = []
            for deadline, lock_id in self.timeouts:
                lock = self.space.find(lock_id)
                if lock is not None and lock.deadline == deadline:
                    alive.append((deadline, lock_id))
            heapify(alive)
            self.timeouts = alive

    # --- messages of masters and directories -------------------------------------------------------------------------

    def _own_lock(self, peer: MemberId, lock_id: int) -> LockEntry | None:
        """The local lock to which a master's message refers, if the sender is the master of its resource."""
        lock = self.space.find(lock_id)
        if lock is not None and not lock.resource.complete and peer in (lock.resource.master, lock.asked):
            return lock  # (the member that was asked may have become the master after it had refused another lock)
        self.space.counters.stale += 1
        return None

    def completed(self, now: Instant, peer: MemberId, message: Completed) -> None:
        lock = self._own_lock(peer, message.lock)
        if lock is None or not lock.pending or message.operation != lock.operation:
            return
        value = message.value
        if (
            not IV <= message.mode <= EX
            or message.status > 0
            or not self.space.sane_token(message.token)
            or (value is not None and len(value) != self.value_size)
            or (message.status == EUNLOCK) != (lock.pending == UNLOCK)
            or (message.status == 0 and message.mode == IV)
            or illegal(message.range)
        ):
            self.space.counters.hostile += 1
            return
        if lock.resource.master is None and message.status != ENOENT:
            # The peer returned another request before it knew that it is the master. An unlock needs to know the
            # master.
            lock.resource.master = peer
            lock.resource.confirmed = True
        lock.result_flags = message.flags
        if lock.pending != REQUEST or message.status == 0:
            if message.mode != IV:
                lock.granted = message.mode
                lock.extent = message.range
            lock.token = message.token or lock.token
            lock.value_sequence = message.sequence
            lock.current = message.current
            if message.status == 0 and lock.flags & VALBLK:
                lock.informed = not message.flags & VALNOTVALID or (lock.informed and lock.pending != REQUEST)
            if value is not None:
                lock.value = value
            elif lock.pending == UNLOCK and lock.offered is not None:
                lock.value = lock.offered
        if message.status == 0:
            lock.requested = IV
        self._finished_operation(now, lock, message.status)

    def blocking(self, now: Instant, peer: MemberId, message: Blocking) -> None:
        lock = self._own_lock(peer, message.lock)
        if lock is None:
            return
        if NL < message.mode <= EX:
            self.blocked(now, lock, message.mode)
        else:
            self.space.counters.hostile += 1

    def master(self, now: Instant, peer: MemberId, message: Master) -> None:
        space = self.space
        name = message.name
        if (
            space.directory_of(name) != peer
            or message.master not in space.members
            or not space.sane_token(message.floor)
        ):
            space.counters.hostile += 1
            return
        resource = space.resources.get(name)
        if resource is None or resource.looking is None:
            space.counters.hostile += 1
            return
        looking, resource.looking = resource.looking, None
        resource.master = message.master
        resource.confirmed = True
        taken = message.master == peer  # the directory is the master, and has the request that asked
        if message.master == self.me:
            space.become_master(resource, message.floor)
        for at, lock in enumerate(looking):
            if not lock.pending:
                continue
            if at == 0 and taken and lock.pending == REQUEST:
                lock.asked = peer
                if lock.overlap:
                    space.send.append((peer, Cancel(lock.id, lock.operation)))
            else:
                self.dispatch(now, lock)  # `sent` stays, because an earlier round's directory may have the request
        if not resource.processes and not resource.copies:
            space.toss(now, resource)

    def not_master(self, now: Instant, peer: MemberId, message: NotMaster) -> None:
        lock = self.space.find(message.lock)
        if lock is None or lock.operation != message.operation or lock.pending != REQUEST:
            self.space.counters.stale += 1
            return
        resource = lock.resource
        if resource.looking is not None and resource.looking[0] is lock:
            self.space.counters.hostile += 1  # the directory has this request, so no other member can refuse it
            return
        if resource.master == peer:
            resource.master = None
            resource.confirmed = False
        lock.sent = False
        self.dispatch(now, lock)


def final_unlock_flags(lock: LockEntry) -> int:
    """The flags of an unlock for a dead client. If its mode allowed it to write, it may have been about to do so."""
    return IVVALBLK if lock.granted >= PW else 0
