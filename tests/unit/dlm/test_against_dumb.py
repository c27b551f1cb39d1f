"""Some of the stories of `make dlm-model`; and whether they find a wrong rule, with a short story."""

import pytest
from tests.unit.dlm.against_dumb import check, difference, shrunk, story

import corral.dlm.resource as resource
from corral.dlm.modes import COMPATIBLE
from corral.dlm.resource import Resource


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3])
def test_random_stories_have_the_same_outcome_in_the_simple_lockspace(members):
    for seed in range(60):
        check(seed, members)


def test_a_seed_is_one_story():
    assert story(5) == story(5)


def forget_noorder(patch):
    fits = Resource._fits

    def planted(self, lock, now, unordered):
        flags, lock.flags = lock.flags, lock.flags & ~0x2000
        try:
            return fits(self, lock, now, unordered)
        finally:
            lock.flags = flags

    patch.setattr(Resource, "_fits", planted)


def tell_twice(patch):
    patch.setattr(resource, "_needs_callback", lambda holder, high, _cw: not COMPATIBLE[high][holder.granted])


def write_from_a_reader(patch):
    unlock = Resource._value_from_unlock

    def planted(self, lock, flags, effects):
        if flags and lock.granted >= 3:
            unlock(self, lock, flags)
        return original(self, lock, flags, effects)

    original = Resource.unlock
    patch.setattr(Resource, "unlock", planted)


def forget_ranges(patch):
    patch.setattr(resource, "overlap", lambda one, other: True)


def overtake_overlapping_locks(patch):
    patch.setattr(Resource, "_is_behind", lambda self, lock, queue: not self.ranged)


def look_for_cycles_of_two(patch):
    """Checks as without ranges, where the order of the queue prevents longer cycles."""

    def planted(self, lock):
        self.ranged = False
        try:
            return Resource._closes_cycle(self, lock)
        finally:
            self.ranged = True

    patch.setattr(Resource, "_closes_long_cycle", planted)


PLANTS = [forget_noorder, tell_twice, write_from_a_reader]
PLANTS += [forget_ranges, overtake_overlapping_locks, look_for_cycles_of_two]


@pytest.mark.interpreted
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.__name__)
def test_a_wrong_rule_is_found_with_a_short_story(plant, monkeypatch):
    plant(monkeypatch)
    failing = next(seed for seed in range(200) if difference(story(seed), 1))
    needed = shrunk(story(failing), 1)
    assert len(needed) <= 8, needed
    assert difference(needed, 1)
