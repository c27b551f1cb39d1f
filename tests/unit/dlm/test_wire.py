"""The bytes of the messages of version 1, compared with the code."""

import pytest

from corral.api.dlm import LockInfo, ResourceInfo, ResourceUse, WaitInfo
from corral.base.ids import MemberId
from corral.dlm import wire

RECORD = wire.RecoverLock(b"n", 5, 5, 3, -1, 8, 2, 9, b"v" * 8, 4, True, (0, 9))
INFO = LockInfo(MemberId(1, 2, 3), 4, 5, 5, 32, 3, -1, 7, None, (1, 2))
LEFT = wire.ResourceValue(b"n", b"v", 4, True, (MemberId(1, 2, 3),))
REPORT = ResourceInfo(b"n", MemberId(1, 2, 3), 1, 0, 0, b"v", True, 4, [INFO])
BLOCKER = wire.Blocker(MemberId(1, 2, 3), 5, 5, 7, (MemberId(1, 2, 3), 9))
WAIT = WaitInfo(MemberId(1, 2, 3), 5, 2, b"n", 5, None, 9, True, "7 a")
USE = ResourceUse(b"n", 7, 8, 9, 1, 5, [3])
VERSION_1 = [
    (wire.Request(1, 1, b"n", 5, 8, 1, None, True), "9a01 0101c4016e050801c0c3c0"),
    (wire.Request(1, 1, b"n", 5, 8, 1, None, True, (0, 255)), "9a01 0101c4016e050801c0c39200ccff"),
    (wire.Convert(1, 2, 3, 8, b"v"), "9702 010203 08c40176c0"),
    (wire.Unlock(1, 3, 8, None), "9503 010308c0"),
    (wire.Cancel(1, 3), "9304 0103"),
    (
        wire.Completed(1, 3, 0, 2, 5, 1 << 32, b"v", 7, True),
        "9b05 0103000205cf0000000100000000c4017607c3c0",
    ),
    (wire.Blocking(1, 5), "9306 0105"),
    (wire.Master(b"n", MemberId(1, 2, 3), 4), "9407 c4016e9301020304"),
    (wire.NotMaster(1, 1), "9308 0101"),
    (wire.Remove(b"n", 4), "9309 c4016e04"),
    (wire.Names([b"n"]), "920a 91c4016e"),
    (wire.Claim([b"n"]), "920b 91c4016e"),
    (wire.Masters([b"n"], [MemberId(1, 2, 3)]), "930c 91c4016e9193010203"),
    (wire.RecoverLocks([RECORD]), "930d 919fc4016e050503ff080209c408767676767676767604c3920009c0c0c390"),
    (wire.Reached(3, 32), "980e 0320c2c2c2c2c2"),
    (wire.Purge(1, 7), "940f 0107ff"),
    (wire.Purged(1), "9310 01c2"),
    (wire.Query(1, b"n", 0x638, -1, 9), "9711 01c4016ecd0638ff09c0"),
    (
        wire.Queried(1, 0, REPORT, None),
        "9512 010099c4016e93010203010000c40176c304919b93010203040505 2003ff07 c0920102c3 c0",
    ),
    (wire.HandOver([LEFT], True), "9313 9195c4016ec4017604c39193010203 c3"),
    (wire.TakenOver(), "9114"),
    (wire.FindBlockers(1, b"n", MemberId(1, 2, 3), 5, 2), "9615 01c4016e9301020305 02"),
    (wire.Blockers(1, [BLOCKER]), "9316 01919593010203050507 9293010203 09"),
    (wire.FindWaits(1, [5]), "9517 019105ff00"),
    (
        wire.Waits(1, [wire.Holder(5, 8, "7 a", [WAIT])]),
        "9318 0191940508a3372061 919a93010203 0502c4016e05c009c3a3372061c2",
    ),
    (wire.Cycle([WAIT], -2), "9319 919a93010203 0502c4016e05c009c3a3372061c2 fe"),
    (wire.FindUses(1, 9), "931a 0109"),
    (wire.Uses(1, [USE]), "931b 019197c4016e070809010591 03"),
]


@pytest.mark.parametrize(("message", "golden"), VERSION_1, ids=lambda value: type(value).__name__)
def test_the_bytes_of_version_1(message, golden):
    payload = bytes.fromhex(golden)
    assert wire.CODEC.encode(message) == payload
    assert wire.CODEC.decode(payload) == message


def test_messages_without_ranges_are_about_the_whole_resource():
    assert wire.CODEC.decode(bytes.fromhex("9901 0101c4016e050801c0c3")).range is None
    assert wire.CODEC.decode(bytes.fromhex("9602 010203 08c40176")).range is None


def test_messages_of_members_that_cannot_take_over_values_are_understood():
    record = wire.CODEC.decode(bytes.fromhex("920d 919dc4016e050503ff080209c408767676767676767604c3920009c0"))
    assert record == wire.RecoverLocks([RECORD])
    assert wire.CODEC.decode(bytes.fromhex("930e 0320")) == wire.Reached(3, 32, takes_over=False)


def test_a_member_that_does_not_count_uses_is_understood():
    assert wire.CODEC.decode(bytes.fromhex("950e 0320c2c2")) == wire.Reached(3, 32, counts=False)


def test_an_earlier_member_knows_no_unprivileged_users() -> None:
    assert wire.CODEC.decode(bytes.fromhex("960e 0320c2c2c2")) == wire.Reached(3, 32, files=False, unprivileged=False)
    assert wire.CODEC.decode(bytes.fromhex("930f 0107")) == wire.Purge(1, 7, unprivileged=-1)
    assert wire.CODEC.decode(bytes.fromhex("9210 01")) == wire.Purged(1, spared=False)


def test_a_lock_of_a_member_that_does_not_know_the_word_counts_as_informed():
    old = "920d 919dc4016e050503ff080209c408767676767676767604c3920009c0"
    assert wire.CODEC.decode(bytes.fromhex(old)).locks[0].informed
    old = "9512 010099c4016e93010203010000c40176c304919a93010203040505 2003ff07 c0920102 c0"
    assert wire.CODEC.decode(bytes.fromhex(old)).report.locks[0].informed


def test_every_message_has_golden_bytes():
    assert {type(message) for message, _ in VERSION_1} == set(wire.CODEC.types)
