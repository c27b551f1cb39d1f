"""Which keys a keeper removes while its key rounds fail, as they do on a node that the others have just left out."""

import asyncio
from contextlib import suppress

import pytest

from corral.base.errors import FenceError
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.reservations import KeyList, Reservation
from corral.base.view import View
from corral.fence.keeper import Keeper, Standing
from corral.fence.key import Key

TAG = 7
ME, MEMBER = NodeIncarnation(1, 10), NodeIncarnation(2, 10)
FOREIGN = 0x1234


def key(node, incarnation=10, *, confirmed=True):
    return Key(TAG, node, incarnation, confirmed).number


class Unheard:
    """The disk and the site of a keeper with a lease. `answers`: the members report their aborts."""

    name = "lun"

    def __init__(self, *strangers, answers):
        self.keys, self.answers = {key(1), key(2), *strangers}, answers
        self.sweeps, self.epoch = True, 3
        self.keeper = Keeper(ME, TAG, self, self, 1)

    def look(self):
        with suppress(FenceError):
            asyncio.run(self.keeper.look())

    async def paths(self):
        return ("a",)

    async def read(self):
        return KeyList(tuple(sorted(self.keys)), Reservation.ALL_REGISTRANTS)

    async def replace(self, path, old, new):
        pass

    async def preempt(self, path, key, victim, reservation):
        self.keys.remove(victim)

    def now(self):
        return 0

    def standing(self):
        return Standing(View(ViewId(self.epoch, 1), (ME, MEMBER), True), 0, False, self.sweeps, [MEMBER])

    async def consult(self, view):
        raise FenceError("node 2 has not agreed")

    async def aborts(self, view):
        if not self.answers:
            raise FenceError("node 2 has not answered")
        return {}

    def report(self, change, key):
        pass


@pytest.mark.parametrize("is_secured", [True, False])
@pytest.mark.parametrize("late", [key(3), key(2, 11)], ids=["another node", "a restarted member"])
def test_a_key_that_may_belong_to_a_newer_view_stays(late, is_secured):
    unit = Unheard(answers=is_secured)
    unit.look()
    assert bool(unit.keeper.secured) == is_secured
    unit.keys.add(late)
    unit.look()
    assert late in unit.keys


@pytest.mark.parametrize("has_read_before", [True, False])
def test_such_a_key_also_stays_if_the_first_read_of_the_view_shows_it(has_read_before):
    unit = Unheard(answers=False)
    if has_read_before:
        unit.look()
    unit.epoch += 1
    unit.keys.add(key(3))
    unit.look()
    assert key(3) in unit.keys


def test_the_key_of_a_victim_goes_also_if_it_was_confirmed_meanwhile():
    unit = Unheard(key(3, confirmed=False), answers=True)
    unit.sweeps = False
    unit.look()
    unit.keys, unit.sweeps, unit.epoch = {key(1), key(2), key(3)}, True, 4
    unit.look()
    assert unit.keys == {key(1), key(2)}


def test_no_key_is_removed_before_the_members_know_of_it():
    unit = Unheard(key(3), answers=False)
    unit.sweeps = False
    unit.look()
    unit.sweeps, unit.epoch = True, 4
    unit.look()
    assert key(3) in unit.keys, "FENCE-36"


def test_a_foreign_key_does_not_hold_up_a_member_that_asks_to_be_cut_off():
    unit = Unheard(answers=True)
    unit.look()
    unit.keys.add(FOREIGN)
    unit.keeper.barred.append(MEMBER)
    unit.look()
    assert unit.keys == {key(1)}
