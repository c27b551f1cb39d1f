"""The bytes of version 1 of the messages between mounts, compared with the code."""

import msgspec
import pytest

from corral.base.ids import MemberId
from corral.gfs.admin.scrub.parts import Outcome, Part
from corral.gfs.cache.restartstate import KeptRange
from corral.gfs.filelocks import wire
from corral.participant.filesystem import wire as messages
from corral.participant.filesystem.wire import CODEC

ME = MemberId(1, 2, 3)
WAIT = wire.RecordWait(ME, 4, 5, 6, 7, 8, 9, 10, 1, 11, [ME])
WAIT_BYTES = "9b93010203 0405060708 090a010b 9193010203"
VERSION_1 = [
    (wire.FindHolders(1, WAIT), "9301 01" + WAIT_BYTES),
    (wire.Holders(1, [wire.RecordHolder(6, 7, 12, [WAIT])]), "9302 01919406070c91" + WAIT_BYTES),
    (messages.LookAtDevice(1, 2), "9303 0102"),
    (messages.DeviceSeen(1, 2, 3, "x"), "9504 010203 a178"),
    (messages.DirectWrites([1, 2], [3]), "9305 920102 9103"),
    (messages.Glimpse(1, 2, 3), "9406 010203"),
    (messages.Glimpsed(1, 2, 3, 4, 5, 6, 7, 8, 9, -1, [b"a"]), "9c07 0102030405 0607 0809ff 91c40161"),
    (messages.NotGlimpsed(1), "9208 01"),
    (messages.Keep(1, ME, 4, [KeptRange(5, True, 1, 0, 6)]), "9509 01 93010203 04 91 9505c3010006"),
    (messages.Kept(1), "920a 01"),
    (messages.Release(1), "920b 01"),
    (messages.AllKept(), "910c"),
    (messages.WantBlocks(2, 3), "930d 0203"),
    (messages.Blocks(2, 3, 4, [], [5], [bytes(4096)]), "970e 020304 90 9105 91c51000" + "00" * 4096),
    (messages.CheckHeld(1, [Part(2, 3, 4, 5)], True), "940f 01 91 9402030405 c3"),
    (messages.HeldChecked(1, [None, Outcome(2, 3, {4: "x"})]), "9310 01 92 c0 96 0203 8104a178 80 c0 c400"),
]


@pytest.mark.parametrize(("message", "golden"), VERSION_1, ids=lambda value: type(value).__name__)
def test_the_bytes_of_version_1(message: msgspec.Struct, golden: str) -> None:
    payload = bytes.fromhex(golden)
    assert CODEC.encode(message) == payload
    assert CODEC.decode(payload) == message


def test_every_message_has_golden_bytes() -> None:
    assert {type(message) for message, _ in VERSION_1} == set(CODEC.types)
