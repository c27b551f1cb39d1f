"""The master's side: operations of other members on resources mastered here.

A copy of the holder's lock is on the resource's queues. It stores the number and the outcome of the last operation. In
each new round every unanswered operation is sent again; the stored outcome answers it, so it is not done twice. The
input comes from peers: a message that no correct member sends is counted and dropped, or refused if the sender waits.
"""

from typing import final

from corral.api.dlm import ECANCEL, EUNLOCK, IV, NL, PR, VALBLK
from corral.base.ids import NAME_MAX, MemberId
from corral.base.time import Instant
from corral.dlm.extent import Extent, illegal
from corral.dlm.modes import EBUSY, EINVAL, ENOENT, ENOMEM, check_convert, check_request, check_unlock
from corral.dlm.resource import GRANTED, QUEUED, USED_SINCE, Effects, LockEntry, Resource
from corral.dlm.space import LOCKS_MAX, Space
from corral.dlm.wire import Blocking, Cancel, Completed, Convert, Master, NotMaster, Request, Unlock

LOCK_ID_MAX = (1 << 63) - 1


@final
class Mastering:
    def __init__(self, space: Space) -> None:
        self._space = space
        self._zeros = bytes(space.value_size)

    # --- operations of peers ---------------------------------------------------------------------------------------

    def request(self, now: Instant, peer: MemberId, message: Request, effects: Effects) -> None:
        space = self._space
        name = message.name
        if not self._sane(message.lock, message.operation, message.value) or not 0 < len(name) <= NAME_MAX:
            space.counters.hostile += 1
            return
        if message.lookup:
            if space.directory_of(name) != space.me:
                space.counters.hostile += 1
                return
            space.counters.lookups += 1
            master = space.assign(name, peer)
            space.send.append((peer, Master(name, master, space.floor if master == peer else 0)))
            if master != space.me:
                return
        resource = space.resources.get(name)
        if resource is None or not resource.complete:
            if message.lookup:
                resource = space.resource(name)
                space.become_master(resource, space.floor)  # this member's own Master answer is still on its way
            else:
                space.send.append((peer, NotMaster(message.lock, message.operation)))
                return
        self._request(now, peer, resource, message, effects)

    def _request(self, now: Instant, peer: MemberId, resource: Resource, message: Request, effects: Effects) -> None:
        space = self._space
        copies = space.copies.get(peer)
        copy = None if copies is None else copies.get(message.lock)
        if copy is not None:
            if copy.operation == message.operation and copy.answer != QUEUED:
                self.answer(copy, copy.answer)
                if copy.highbast > NL:  # A holder that did not know its master has dropped the callback.
                    resource.forget_callbacks()
                    resource.grant_pending(effects)
            return
        error = EINVAL if illegal(message.range) else check_request(message.name, message.mode, message.flags)
        if not error and copies is not None and len(copies) >= LOCKS_MAX:
            error = ENOMEM
        if error:
            self._refuse(peer, message.lock, message.operation, error, IV)
            return
        if resource.tossed:
            resource.tossed = USED_SINCE
        copy = LockEntry(message.lock, resource, peer, message.owner)
        copy.operation = message.operation
        copy.requested = message.mode
        copy.wanted = message.range
        copy.flags = message.flags
        copy.use_block(message.flags, message.value, self._zeros)
        self.adopt(copy)
        status = resource.request(copy, effects)
        copy.answer = status
        space.used(now, resource)
        if status == QUEUED:
            space.queue_changed(now, resource)
        else:
            self.answer(copy, status)
            if status:
                space.drop_copy(now, copy)

    def convert(self, now: Instant, peer: MemberId, message: Convert, effects: Effects) -> None:
        if not self._sane(message.lock, message.operation, message.value):
            self._space.counters.hostile += 1
            return
        copy = self._copy(peer, message.lock)
        if copy is None:
            self._refuse(peer, message.lock, message.operation, ENOENT, IV)
            return
        if message.operation <= copy.operation:
            if message.operation == copy.operation and copy.answer != QUEUED:
                self.answer(copy, copy.answer)
            return
        error = EINVAL if illegal(message.range) else check_convert(copy.granted, message.mode, message.flags)
        if not error and copy.status != GRANTED:
            error = EBUSY
        if error:
            self._refuse(peer, message.lock, message.operation, error, copy.granted, copy.extent)
            return
        copy.operation = message.operation
        copy.requested = message.mode
        copy.wanted = message.range
        copy.flags = message.flags
        copy.result_flags = 0
        copy.use_block(message.flags, message.value, self._zeros)
        status = copy.resource.convert(copy, effects)
        copy.answer = status
        self._space.used(now, copy.resource)
        if status == QUEUED:
            self._space.queue_changed(now, copy.resource)
        else:
            self.answer(copy, status)

    def unlock(self, now: Instant, peer: MemberId, message: Unlock, effects: Effects) -> None:
        if not self._sane(message.lock, message.operation, message.value) or check_unlock(message.flags):
            self._space.counters.hostile += 1
            return
        copy = self._copy(peer, message.lock)
        if copy is None:  # the unlock was done in an earlier round, or the lock was never granted
            self._refuse(peer, message.lock, message.operation, EUNLOCK, IV)
            return
        if message.operation < copy.operation:
            self._space.counters.stale += 1
            return
        copy.operation = message.operation
        copy.use_block(message.flags, message.value, self._zeros)
        resource, queued = copy.resource, copy.status != GRANTED
        self.answer(copy, resource.unlock(copy, message.flags, effects))
        if queued:
            self._space.queue_changed(now, resource)
        self._space.drop_copy(now, copy)

    def repeat(self, peer: MemberId, message: Request | Convert | Unlock) -> None:
        """Answer an operation that is done. No other operation is begun, because this member leaves."""
        copy = self._copy(peer, message.lock)
        if copy is None:
            if isinstance(message, Unlock):
                self._refuse(peer, message.lock, message.operation, EUNLOCK, IV)
        elif copy.operation == message.operation and copy.answer != QUEUED:
            self.answer(copy, copy.answer)

    def cancel(self, now: Instant, peer: MemberId, message: Cancel, effects: Effects) -> None:
        copy = self._copy(peer, message.lock)
        if copy is None or message.operation != copy.operation:
            self._space.counters.stale += 1
            return
        if copy.answer != QUEUED:
            return  # its answer is already on the way
        status = copy.resource.cancel(copy, effects)
        assert status == ECANCEL, "DLM-3"
        self._space.queue_changed(now, copy.resource)
        self.answer(copy, status)
        if copy.granted == IV:
            self._space.drop_copy(now, copy)

    # --- answers ---------------------------------------------------------------------------------------------------

    def completed(self, copy: LockEntry, status: int) -> None:
        """An operation of `copy` that waited has been granted or has failed, as the effect of another one."""
        self.answer(copy, status)

    def answer(self, copy: LockEntry, status: int) -> None:
        assert copy.holder is not None, "DLM-3"
        copy.answer = status
        value = copy.value if copy.flags & VALBLK else None
        self._space.send.append(
            (
                copy.holder,
                Completed(
                    copy.id,
                    copy.operation,
                    status,
                    copy.result_flags,
                    copy.granted,
                    copy.token,
                    value,
                    copy.value_sequence,
                    copy.current,
                    copy.extent,
                ),
            )
        )

    def blocking(self, copy: LockEntry, mode: int) -> None:
        assert copy.holder is not None, "DLM-3"
        self._space.send.append((copy.holder, Blocking(copy.id, mode)))

    def adopt(self, copy: LockEntry) -> None:
        """Add a copy to the tables."""
        assert copy.holder is not None, "DLM-3"
        self._space.copies.setdefault(copy.holder, {})[copy.id] = copy
        copy.resource.copies += 1

    def _refuse(self, peer: MemberId, lock: int, operation: int, status: int, mode: int, extent: Extent = None) -> None:
        self._space.send.append((peer, Completed(lock, operation, status, 0, mode, 0, None, 0, False, extent)))

    # --- leaves ----------------------------------------------------------------------------------------------------

    def _copy(self, peer: MemberId, lock: int) -> LockEntry | None:
        copies = self._space.copies.get(peer)
        return None if copies is None else copies.get(lock)

    def _sane(self, lock: int, operation: int, value: bytes | None) -> bool:
        return (
            0 <= lock <= LOCK_ID_MAX
            and 0 < operation <= LOCK_ID_MAX
            and (value is None or len(value) == self._space.value_size)
        )


def purge(space: Space, peer: MemberId) -> list[Resource]:
    """Remove all locks of a member that is gone, without granting others. If it held a resource in PW or EX, it may
    have been about to write, so the value is not certain any more. Returns the affected resources. The round
    that begins removes the unused ones."""
    touched = []
    for _, copy in sorted(space.copies.get(peer, {}).items()):
        resource = copy.resource
        if copy.granted > PR:
            resource.value_valid = False
            space.counters.invalidated += 1
        resource.remove(copy)
        space.counters.purged += 1
        touched.append(resource)
        space.forget_copy(copy)
    return touched
