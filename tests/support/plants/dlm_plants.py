"""Bugs planted into the lock engine, each with the invariants that may name it."""

import corral.dlm.deadlocks as deadlocks
import corral.dlm.recovery as recovery
from corral.dlm.deadlocks import Deadlocks
from corral.dlm.departure import Departure
from corral.dlm.engine import LockspaceEngine
from corral.dlm.master import Mastering
from corral.dlm.operations import Operations
from corral.dlm.orphans import Orphans
from corral.dlm.queries import Queries
from corral.dlm.resource import Resource
from corral.dlm.space import Space
from tests.support.engines import dlm_deadlocks, dlm_departures, dlm_values
from tests.support.engines.dlm_cluster import run


def overtake_conversions(patch):
    """The grant rules forget that a converting lock still holds its old mode."""
    fits = Resource._fits

    def planted(self, lock, now, unordered):
        converting, self.converting = self.converting, [lock] if lock in self.converting else []
        try:
            return fits(self, lock, now, unordered)
        finally:
            self.converting = converting

    patch.setattr(Resource, "_fits", planted)


def believe_old_modes(patch):
    """Recovery reports the mode held before a conversion that the lost master may have done."""
    patch.setattr(recovery, "least", lambda granted, asked, flags: granted)
    patch.setattr(recovery, "_lower", lambda lock: None)


def forget_the_floor(patch):
    """A new mastery starts its tokens from zero."""

    def planted(self, resource, floor):
        resource.master = self.me
        resource.complete = resource.confirmed = True

    patch.setattr(Space, "become_master", planted)
    start = LockspaceEngine._finish

    def finish(self, now, round_id):
        self.space.base_token = 0
        start(self, now, round_id)

    patch.setattr(LockspaceEngine, "_finish", finish)


def trust_any_value(patch):
    """A new master takes the value of any lock for the resource's."""

    def planted(resource, space):
        for lock in (*resource.granted, *resource.converting):
            if lock.value is not None:
                resource.value = lock.value
                resource.value_sequence = lock.value_sequence

    patch.setattr(recovery, "_recover_value", planted)


def grant_without_lease(patch):
    """Completions leave although the lease has lapsed."""
    patch.setattr(Operations, "give", lambda self, now, event: self.emit.append(event))


def ask_only_once(patch):
    """Requests that a master did not answer are not repeated in the next round."""
    finish = LockspaceEngine._finish

    def planted(self, now, round_id):
        for lock in self.space.locks.in_order():
            if lock.sent:
                lock.pending, kept = 0, lock.pending
                lock.answer = -kept
        finish(self, now, round_id)
        for lock in self.space.locks.in_order():
            if lock.answer < 0 and lock.sent and not lock.pending:
                lock.pending = -lock.answer

    patch.setattr(LockspaceEngine, "_finish", planted)


def keep_the_dead(patch):
    """Locks of departed members are not purged."""
    patch.setattr(recovery, "purge", lambda space, peer: None)


def trust_unfinished_masters(patch):
    """A master chosen in a round that was abandoned is believed in the next one."""
    mastered = recovery.Recovery._mastered

    def planted(self, name, master):
        mastered(self, name, master)
        self._space.resources.get(name).confirmed = True

    patch.setattr(recovery.Recovery, "_mastered", planted)


def forget_adopted_locks(patch):
    """A master's message about an adopted lock does not find the lock."""

    def planted(self, lock_id):
        lock = self.locks.get(lock_id)
        return lock if lock is not None and lock.id == lock_id else None

    patch.setattr(Space, "find", planted)


def unlock_orphans(patch):
    """A client's death takes its persistent locks along."""
    patch.setattr(Operations, "orphan", lambda self, lock: self.end(0, lock, 0, None, 0))


def purge_only_once(patch):
    """A purge that a round interrupts is not asked again."""
    patch.setattr(Orphans, "new_round", lambda self: None)


def query_only_once(patch):
    """A query that a round interrupts is not asked again."""
    patch.setattr(Queries, "new_round", lambda self: None)


def believe_the_spoiled(patch):
    """A new master takes the newest block for valid although no holder of it excluded writers."""
    recover = recovery._recover_value

    def planted(resource, space):
        recover(resource, space)
        resource.value_valid = True

    patch.setattr(recovery, "_recover_value", planted)


def forget_a_write_of_the_dead(patch):
    """Where no lock has a block, a new master takes the value for one that was never written."""
    recover = recovery._recover_value

    def planted(resource, space):
        if any(lock.value is not None for lock in (*resource.granted, *resource.converting)):
            recover(resource, space)

    patch.setattr(recovery, "_recover_value", planted)


def leave_without_the_values(patch):
    """A master that leaves in good order hands nothing over."""
    patch.setattr(Departure, "hand_over", lambda self, *_: setattr(self, "begun", True))


def leave_without_the_answers(patch):
    """A master that hands over does not repeat answers that a round has swallowed."""
    patch.setattr(Mastering, "repeat", lambda self, peer, message: None)


def believe_old_answers(patch):
    """A cycle is reported although its locks may have been unlocked during the search."""

    def planted(self, now, check, question, message):
        check.missing -= 1
        if not check.missing:
            self._found(now, [wait for wait, _ in check.links])

    patch.setattr(Deadlocks, "_confirm", planted)
    patch.setattr(deadlocks, "_is_held", lambda lock: True)


def search_only_once(patch):
    """A search that a round interrupts, or that ran before the last grant of a cycle, is not repeated."""
    patch.setattr(Deadlocks, "_repeat", lambda self, now, kind, interval: None)
    patch.setattr(Deadlocks, "new_round", lambda self: (self._searches.clear(), self._questions.clear()))


def report_each_time(patch):
    """A cycle that several members find, or one member again, is reported again."""
    judge = Deadlocks._judge

    def planted(self, now, waits):
        self._known.clear()
        judge(self, now, waits)

    patch.setattr(Deadlocks, "_judge", planted)


PLANTS = {
    overtake_conversions: ("DLM-1",),
    believe_old_modes: ("DLM-1", "DLM-4", "DLM-5"),
    forget_the_floor: ("DLM-2",),
    trust_any_value: ("DLM-4",),
    grant_without_lease: ("DLM-6",),
    ask_only_once: ("DLM-3", "DLM-7", "DLM-8"),
    keep_the_dead: ("DLM-3", "DLM-7"),
    forget_adopted_locks: ("DLM-1", "DLM-3", "DLM-7", "DLM-8"),
    unlock_orphans: ("DLM-1", "DLM-8"),
    purge_only_once: ("DLM-7", "DLM-8"),
    query_only_once: ("DLM-7",),
    believe_the_spoiled: ("DLM-4",),
    trust_unfinished_masters: ("DLM-1", "DLM-2", "DLM-3", "DLM-4", "DLM-5", "DLM-7"),
}


# Found by `dlm_values`, `dlm_departures` and `dlm_deadlocks`.
VALUE_PLANTS = {forget_a_write_of_the_dead: ("DLM-4",)}
DEPARTURE_PLANTS = {leave_without_the_values: ("DLM-9",), leave_without_the_answers: ("DLM-9",)}
DEADLOCK_PLANTS = {
    believe_old_answers: ("DLM-10",),
    search_only_once: ("DLM-10",),
    report_each_time: ("DLM-10",),
}
FOUND_BY = (
    (PLANTS, run),
    (VALUE_PLANTS, dlm_values.run),
    (DEPARTURE_PLANTS, dlm_departures.run),
    (DEADLOCK_PLANTS, dlm_deadlocks.run),
)
