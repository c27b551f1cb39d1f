"""The released numbers and bytes of the messages of membership, recovery and fencing."""

from typing import Any

import msgspec
import pytest

from corral.base.ids import MemberId, NodeIncarnation, ViewId
from corral.base.view import QuorumRecord, Round, Slotted, View
from corral.base.world import ProcessId
from corral.cman import recovery_wire, wire
from corral.fence import wire as fence
from corral.wire.codec import Codec


def test_flags_and_reasons_keep_their_released_numbers() -> None:
    flags = [wire.WILLING, wire.QUIET, wire.FORGOTTEN, wire.STATEFUL, wire.HANGING, wire.ANSWERS, wire.CHANGES]
    assert [*flags, wire.PATIENT, wire.EXPLAINS] == [1, 2, 4, 8, 16, 32, 64, 128, 256]
    reasons = [wire.PROMISED, wire.UNWILLING, wire.UNREACHABLE, wire.DISPLACING, wire.OUTDATED, wire.WAIT]
    assert reasons == [1, 2, 3, 4, 5, 6]


VIEW = View(ViewId(5, 1), (NodeIncarnation(1, 7), NodeIncarnation(2, 9)), quorate=True)
RECORD = QuorumRecord(ViewId(4, 1), ((1, 1), (2, 1)), 2, 256)
PROCESS = ProcessId(10, 11, "b")
ROUND = Round(6, "g", (Slotted(MemberId(1, 7, 2), 0),), (), (MemberId(1, 7, 2),), ())
VERSION_1 = [
    (
        wire.HEARTBEATS,
        wire.Heartbeat(3, 9, 2, 1, (1, 2), ViewId(5, 1), ViewId(4, 1), 1, 7),
        "9a01030902019201029205019204010107",
    ),
    (wire.NODE_STATES, wire.NodeState((1, 2), 1), "930192010201"),
    (wire.NODE_STATES, wire.Probe(), "9102"),
    (wire.NODE_STATES, wire.Alive(), "9103"),
    (
        wire.MESSAGES,
        wire.Status(ViewId(5, 1), ViewId(4, 1), VIEW, 9, 3),
        "96019205019204019392050192920107920209c30903",
    ),
    (wire.MESSAGES, wire.Prepare(5, VIEW.members), "93020592920107920209"),
    (
        wire.MESSAGES,
        wire.Promise(5, (VIEW,), (), ViewId(4, 1), ViewId(4, 1), RECORD, 1, b"a"),
        "990305919392050192920107920209c390920401920401959204019292010192020102cd01009001c40161",
    ),
    (
        wire.MESSAGES,
        wire.Propose(VIEW, RECORD, (wire.Carried(VIEW.members[0], 1, b"a"),), (), (), ViewId(4, 1)),
        "97059392050192920107920209c3959204019292010192020102cd010090919392010701c401619090920401",
    ),
    (wire.RECORDS, wire.AcceptedView(VIEW, (), ViewId(4, 1)), "94059392050192920107920209c390920401"),
    (
        recovery_wire.CODEC,
        recovery_wire.Begin(ViewId(5, 1), 0, ROUND, None, VIEW.members, True, (3,)),
        "9801920501009606a1679192930107020090919301070290c092920107920209c39103",
    ),
    (
        recovery_wire.CODEC,
        recovery_wire.Join(ViewId(5, 1), "g", 1, 8, MemberId(1, 7, 2), "a", b"t", PROCESS),
        "9904920501a167010893010702a161c40174930a0ba162",
    ),
    (
        recovery_wire.ATTACHMENT_CODEC,
        recovery_wire.Attachment(
            recovery_wire.RecoveryState(6, watchdogs=(recovery_wire.WatchdogLimit(2, 5, 60),)),
            *(PROCESS, ViewId(4, 1), 0, 63, b""),
            watchdog_ns=30,
        ),
        "9994069090919302053c930a0ba162920401003fc40000c4001e",
    ),
    (
        fence.CODEC,
        fence.VictimDone(6, NodeIncarnation(2, 9), 1, 1, "power", "fence_apc", 1, 5, "off", 1000),
        "9b01069202090101a5706f776572a966656e63655f6170630105a36f6666cd03e8",
    ),
]


def extends(new: Any, old: Any) -> bool:
    if isinstance(new, list) and isinstance(old, list):
        return len(new) >= len(old) and all(map(extends, new, old))
    return type(new) is type(old) and new == old


@pytest.mark.parametrize(("codec", "message", "written"), VERSION_1, ids=lambda value: type(value).__name__)
def test_released_bytes_decode(codec: Codec[Any], message: msgspec.Struct, written: str) -> None:
    """Existing lines never change. A message may have gained fields at the end of its arrays."""
    expected = bytes.fromhex(written)
    assert extends(msgspec.msgpack.decode(codec.encode(message)), msgspec.msgpack.decode(expected))
    assert codec.decode(expected) == message
