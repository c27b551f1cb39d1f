"""The text of a trace shows the messages in its bytes, as in `make sim TRACE=file`."""

from io import StringIO

import pytest

import corral.api.dlm as locks
from corral.base.ids import NO_VIEW, MemberId, NodeIncarnation, ViewId
from corral.base.time import SECOND
from corral.cman import recovery_wire
from corral.cman import wire as cman
from corral.comm.seal import Sealer
from corral.dlm import wire as dlm
from corral.ipc import control as ipc_wire
from corral.wire import frame
from tests.simulator.messages import MESSAGES_MAX, messages
from tests.simulator.trace import DECODED_MAX, KEEP, Trace

LOCKSPACE = frame.GROUP_PORT_MIN + 3
BEAT = cman.Heartbeat(7, 1700, 6, 6, (1, 3), ViewId(4, 1), NO_VIEW, 0)
ASKED = dlm.Request(3 << 32 | 2, 1, b"orders", locks.PR, locks.NOQUEUE, 0, None, lookup=False)
GRANTED = dlm.Completed(3 << 32 | 2, 1, 0, 0, locks.PR, 9 << 32 | 5, bytes(8), 0, current=True)
REFUSED = dlm.Completed(3 << 32 | 2, 1, -11, 0, locks.IV, 0, None, 0, current=False)


def framed(port: int, body: bytes, kind: int = frame.DATA) -> bytes:
    return frame.pack_header(kind, port, 1, 1, 0, 1, len(body)) + body


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (framed(frame.PORT_CMAN, cman.MESSAGES.encode(cman.Accept(ViewId(4, 1)))), "Accept id=4.1"),
        (
            framed(
                frame.PORT_CMAN, cman.MESSAGES.encode(cman.Prepare(5, (NodeIncarnation(1, 7), NodeIncarnation(2, 8))))
            ),
            "Prepare epoch=5 members={1.7,2.8}",
        ),
        (
            framed(
                frame.PORT_RECOVERY,
                recovery_wire.CODEC.encode(recovery_wire.Evict(ViewId(4, 1), MemberId(2, 8, 3), "silent")),
            ),
            "Evict view=4.1 member=2.3 reason=silent",
        ),
        (
            framed(LOCKSPACE, dlm.BATCHES.encode([ASKED, GRANTED])[0]),
            "Request lock=3.2 operation=1 name=orders mode=PR flags=0x1; "
            "Completed lock=3.2 operation=1 status=granted mode=PR token=9.5 current=True",
        ),
        (framed(LOCKSPACE, dlm.BATCHES.encode([REFUSED])[0]), "Completed lock=3.2 operation=1 status=EAGAIN"),
        (framed(frame.PORT_CMAN, b"\xff"), f"a message for port {frame.PORT_CMAN}"),
        (framed(frame.PORT_EVENT, b"\xff"), f"a message for port {frame.PORT_EVENT}"),
        (framed(LOCKSPACE, b"\xff"), f"a message for port {LOCKSPACE}"),
        (framed(0, b"", frame.ACK), "ack"),
        (ipc_wire.TO_CORRALD.encode(ipc_wire.StartDone("dlm:orders", 7)), "StartDone group=dlm:orders round=7"),
        (
            Sealer(bytes(32), 1, 2, 0).seal(cman.HEARTBEATS.encode(BEAT)),
            "Heartbeat counter=7 to=1700 ack=6 echo=6 up={1,3} accepted=4.1 installed=0.0",
        ),
        (b"GET / HTTP/1.1", ""),
        (b"", ""),
    ],
)
def test_a_message_is_written_with_its_fields(payload: bytes, text: str) -> None:
    assert messages([payload]) == text


def test_an_entry_shows_the_first_messages_and_counts_the_others() -> None:
    acks = [framed(0, b"", frame.ACK)] * (MESSAGES_MAX + 2)
    assert messages(acks) == "; ".join(["ack"] * MESSAGES_MAX) + "; and 2 more"


def test_the_trace_names_sender_receiver_message_and_size() -> None:
    trace = Trace()
    trace.wire(2 * SECOND, "1>2", "", [framed(0, b"", frame.ACK)], 40)
    trace.wire(3 * SECOND, "n1/mount", "wrote shared+512", (bytes(512),), 512, decoded=False)
    trace.wire(4 * SECOND, "1>2", "", (bytes(DECODED_MAX + 1),), DECODED_MAX + 1)
    first, second, third = (line.rpartition(", ")[0].strip() for line in trace.lines())
    assert first == "2.000000000 1>2 ack (40 bytes"
    assert second == "3.000000000 n1/mount wrote shared+512 (512 bytes"
    assert third == f"4.000000000 1>2 ({DECODED_MAX + 1} bytes"


def test_a_file_gets_every_entry_though_few_are_kept() -> None:
    file = StringIO()
    trace = Trace(file)
    for number in range(KEEP + 5):
        trace.note(number * SECOND, "n1", f"event {number}")
    trace.flush()
    trace.flush()
    assert len(list(trace.lines())) == KEEP
    assert [line.split()[-1] for line in file.getvalue().splitlines()] == [str(number) for number in range(KEEP + 5)]
