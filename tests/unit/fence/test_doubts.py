"""The doubts about aborts that members exchange, and their turns to reset a unit."""

from itertools import permutations

import msgspec
import pytest

from corral.base.errors import PeerError
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.time import FOREVER
from corral.fence.doubts import DOUBTS_MAX, ENDED_MAX, Doubt, Doubts, ResetTurns
from corral.node.fencing.keys.wire import CODEC, KeyAnswer, KeyQuestion

ONE, TWO = NodeIncarnation(1, 10), NodeIncarnation(2, 10)
KEY = 0xFEDCBA9876543210


def test_the_order_of_the_reports_does_not_matter():
    reports = [Doubt(ONE, KEY, 1), Doubt(ONE, KEY, 1, True), Doubt(TWO, KEY, 1, True), Doubt(TWO, KEY, 2)]
    for order in permutations(reports):
        doubts = Doubts()
        for report in order:
            doubts.learn([report])
        assert doubts.open() == [Doubt(TWO, KEY, 2)]


def test_a_late_reset_ends_no_doubt_about_a_later_abort():
    doubts = Doubts()
    doubts.begin(ONE, [KEY])
    before = doubts.open()
    doubts.begin(ONE, [KEY])
    doubts.end(before)
    assert doubts.open(), "FENCE-35"


def test_ended_doubts_displace_no_open_one_and_all_fit_into_a_message():
    doubts = Doubts()
    doubts.begin(ONE, [KEY])
    doubts.learn(Doubt(TWO, key, 1, True) for key in range(2 * DOUBTS_MAX))
    assert (doubts.open(), len(doubts.known)) == ([Doubt(ONE, KEY, 1)], 1 + ENDED_MAX)
    doubts.begin(ONE, range(DOUBTS_MAX - 1))
    assert len(doubts.open()) == len(doubts.known) == DOUBTS_MAX
    doubts.begin(TWO, [KEY])
    answer = KeyAnswer(1, True, False, doubts=doubts.known, reset_age_ns=FOREVER)
    assert CODEC.decode(CODEC.encode(answer)) == answer
    with pytest.raises(PeerError):
        CODEC.decode(CODEC.encode(KeyAnswer(1, True, False, doubts=(*doubts.known, Doubt(TWO, 1, 1)))))


def test_a_member_that_has_missed_the_end_of_an_old_doubt_gets_it():
    doubts, ended = Doubts(), [Doubt(ONE, key, 1, True) for key in range(2 * ENDED_MAX)]
    doubts.learn(ended)
    assert ended[0] not in doubts.known
    doubts.learn([Doubt(ONE, 0, 1)])
    assert ended[0] in doubts.known
    assert not doubts.open()


def test_the_messages_of_version_0_5_have_no_doubts():
    assert CODEC.decode(msgspec.msgpack.encode([1, 7, [3, 1], "lun", False])) == KeyQuestion(
        7, ViewId(3, 1), "lun", False
    )
    assert CODEC.decode(msgspec.msgpack.encode([2, 7, True, False, [KEY], []])) == KeyAnswer(7, True, False, (KEY,))


def test_the_members_reset_in_turn():
    turns, resets = {node: ResetTurns() for node in (1, 2, 3)}, []
    for now in range(1, 45):
        for node in (3, 2, 1):
            ages = {other: each.age(now) for other, each in turns.items() if other != node}
            resets += [(now, node)] * turns[node].take(now, node, ages, 10)
    assert resets == [(1, 1), (11, 2), (21, 3), (31, 1), (41, 2)], "FENCE-37"


def test_the_reset_of_a_member_that_has_failed_still_counts():
    turns = ResetTurns()
    assert [turns.take(5, 2, {1: 4}, 10), turns.take(10, 2, {}, 10), turns.take(11, 2, {}, 10)] == [False, False, True]
