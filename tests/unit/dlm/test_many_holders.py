"""A resource with many holders: an operation does not examine them all, because all lockspaces share one loop."""

from random import Random
from unittest import mock

from corral.api.dlm import ALTCW, ALTPR, CONVDEADLK, CR, EX, NL, NOORDER, NOQUEUE, PR, QUECVT
from corral.dlm import resource as rules
from corral.dlm.resource import GRANTED, NEW, QUEUED, LockEntry, Resource

MANY = 300
ALL_MODES = 0x7F


def request(resource, mode, effects, flags=0):
    lock = LockEntry(0, resource, None, 0)
    lock.requested, lock.flags = mode, flags
    return lock, resource.request(lock, effects)


def test_readers_and_writers_cost_the_same_however_many_there_are():
    slot, reads = LockEntry.granted, 0

    def read(lock):
        nonlocal reads
        reads += 1
        return slot.__get__(lock)

    resource, effects = Resource(b"x", None), []
    with mock.patch.object(LockEntry, "granted", property(read, slot.__set__)):
        readers = [request(resource, PR, effects)[0] for _ in range(MANY)]
        first, outcome = request(resource, EX, effects)
        for reader in readers:
            resource.unlock(reader, 0, effects)
            request(resource, EX, effects)
    assert outcome == QUEUED
    assert effects[: MANY + 1] == [(reader, EX) for reader in readers] + [(first, 0)]
    assert reads < 30 * MANY


def history(seed, *, summaries):
    """The outcomes of random operations. Without `summaries`, every operation examines every lock."""
    random, resource, locks, outcomes = Random(seed), Resource(b"x", None), [], []
    for _ in range(400):
        if not summaries:
            resource.modes, resource.all_called = -1, False
            resource.converts_from = resource.converts_to = ALL_MODES
        resource.recover_grant = resource.recover_grant or random.random() < 0.02
        effects = []
        mode = random.choice((NL, CR, PR, EX, random.randint(NL, EX)))
        flags = random.choice((0, 0, 0, 0, NOQUEUE, NOORDER, ALTPR, ALTCW))
        lock = random.choice(locks) if locks else None
        action = random.random()
        if lock is None or (action < 0.3 and len(locks) < 8):
            lock, outcome = request(resource, mode, effects, flags)
            locks.append(lock)
        elif action < 0.35:
            outcome = resource.forget_callbacks()
        elif action < 0.6 or lock.status == NEW:
            outcome = resource.unlock(lock, 0, effects)
        elif lock.status == GRANTED:
            lock.requested, lock.flags = mode, flags or random.choice((0, CONVDEADLK, QUECVT))
            outcome = resource.convert(lock, effects)
        else:
            outcome = resource.cancel(lock, effects)
        outcomes.append((outcome, [(locks.index(other), code) for other, code in effects]))
        locks = [lock for lock in locks if lock.status != NEW]
    return outcomes


def test_the_summaries_of_the_queues_change_no_outcome():
    for seed in range(25):
        expected = history(seed, summaries=False)
        with mock.patch.object(rules, "CROWD", 0):
            assert history(seed, summaries=True) == expected, seed
