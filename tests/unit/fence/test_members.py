"""The keepers of many members on one unit. Their key rounds arrive at once, and each look takes a second."""

import asyncio
import errno
from contextlib import suppress

import pytest

from corral.base.errors import FenceError
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.reservations import KeyList, Reservation
from corral.base.view import View
from corral.fence import race
from corral.fence.keeper import Aborts, Keeper, Standing
from corral.fence.key import Key

TAG = 7
RECOVER = 10


def key(node):
    return Key(TAG, node, 10, True).number


class Unit:
    """`aborts_fail`: an abort removes its key, and is then given up. `is_heard`: the key rounds get all answers."""

    def __init__(self, count, *strangers):
        self.view = View(ViewId(3, 1), tuple(NodeIncarnation(node, 10) for node in range(1, count + 1)), True)
        self.keys = set(map(key, (*self.view.nodes, *strangers)))
        self.members = [Member(self, each) for each in self.view.members]
        self.aborts_fail, self.is_heard = False, True
        self.now, self.resets, self.sweeps = 0, [], False
        self.look()  # So the keys of the strangers are older than the next view.
        self.view, self.sweeps = View(ViewId(4, 1), self.view.members, True), True
        self.now = 0

    def look(self, *, times=1):
        """Lets the members look at the same time. Returns whether all of them have secured the unit."""

        async def look(member):
            with suppress(FenceError, OSError):
                await member.keeper.look()

        async def rounds():
            for _ in range(times):
                self.now += 1
                await asyncio.gather(*map(look, self.members))

        asyncio.run(rounds())
        return all(each.keeper.secured and each.keeper.secured[0] == self.view.id for each in self.members)


class Member:
    """The disk and the site of one keeper."""

    name = "lun"

    def __init__(self, unit, me):
        self.unit, self.keeper = unit, Keeper(me, TAG, self, self, RECOVER)

    async def paths(self):
        return ("a",)

    async def read(self):
        await asyncio.sleep(0)
        return KeyList(tuple(sorted(self.unit.keys)), Reservation.ALL_REGISTRANTS)

    async def replace(self, path, old, new):
        pass

    async def preempt(self, path, key, victim, reservation):
        await asyncio.sleep(0)
        self.unit.keys.discard(victim)
        if self.unit.aborts_fail:
            raise OSError(errno.EIO, "the host has given the command up")

    async def reset(self, path, succeeded):
        self.unit.resets.append(self.unit.now)
        succeeded()

    def now(self):
        return self.unit.now

    def standing(self):
        return Standing(self.unit.view, 0, False, self.unit.sweeps, ())

    async def consult(self, view):
        await self.aborts(view)
        return frozenset()

    async def aborts(self, view):
        doubts, keepers = self.keeper.doubts, [each.keeper for each in self.unit.members if each is not self]
        question = doubts.known
        for keeper in keepers:
            keeper.doubts.learn(question)
        doubts.learn([doubt for keeper in keepers for doubt in keeper.doubts.known])
        if not self.unit.is_heard:
            raise FenceError("a member has not answered")
        return {keeper.me.node: Aborts(reset_age_ns=keeper.reset_age_ns) for keeper in keepers}

    def report(self, change, key):
        pass


def test_a_member_that_has_secured_the_unit_leaves_the_reset_to_one_that_waits():
    """The abort is that of a late key, and node 2 begins to use the unit after it."""
    unit = Unit(2)
    newcomer = unit.members.pop()
    assert unit.look()
    unit.keys.add(key(3))
    unit.aborts_fail = True
    assert unit.look(times=2)
    unit.members.append(newcomer)
    assert unit.look(times=2)
    assert len(unit.resets) == 1


def test_the_reset_of_a_member_that_has_secured_the_unit_delays_the_next_one():
    unit = Unit(2, 3)
    newcomer = unit.members.pop()
    unit.aborts_fail = True
    assert unit.look(times=2)
    unit.keys.add(key(4))
    unit.look()
    unit.members.append(newcomer)
    assert unit.look(times=RECOVER)
    assert unit.resets == [2, 2 + RECOVER], "FENCE-37"


@pytest.mark.parametrize("was_sent_before", [False, True])
def test_an_abort_that_was_only_announced_needs_no_reset(was_sent_before):
    """Node 3 joins again and replaces its key, before all members have answered."""
    unit = Unit(2, 3)
    if was_sent_before:  # The array carries that abort out only later.
        unit.aborts_fail = True
        unit.look()
        unit.keys.add(key(3))
    unit.is_heard = False
    unit.look()
    unit.keys.remove(key(3))
    unit.is_heard = True
    assert unit.look(times=2)
    assert len(unit.resets) == was_sent_before, "FENCE-35"


def test_a_race_that_ends_before_its_abort_leaves_no_doubt():
    keeper = Unit(2).members[0].keeper
    with pytest.raises(FenceError, match="members have changed"):
        asyncio.run(race.race(keeper, lambda: False, entitled=False))
    assert not keeper.doubts.open()


def test_one_reset_is_enough_for_many_members():
    """They have more doubts than the ended ones that a message holds."""
    unit = Unit(9, *range(10, 18))
    unit.aborts_fail = True
    assert unit.look(times=12)
    assert len(unit.resets) == 1
