"""One scheduled transfer. Its argument is a `Sending`, and its output a `Replica`, both as JSON.

It stops when its standard input is closed, and so also at the end of the service.
"""

import os
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from corral import ClusterError
from corral.snapshots.replicas.results import TEXT_MAX, Replica, Sending, sendable
from corral.snapshots.replicas.sender import Sender, Stopped
from corral.snapshots.subject import GUEST, Subject

HEALING: Final = "its last point has failed a check, and the transfer of a right one takes turns with others"


def run(order: Sending) -> Replica:
    def watch() -> None:
        os.read(0, 1)
        sender.should_stop = True

    subject = Subject(GUEST + order.uuid, order.mounts)
    sender = Sender(subject, order.target, lambda _: None, order.bandwidth, was_sent=order.was_sent)
    threading.Thread(target=watch, daemon=True).start()
    try:
        reason = sender.send().replica(order.target).error
    except Stopped:
        reason = HEALING if sender.is_healing else ""
    except (ClusterError, OSError) as error:
        reason = sendable(str(error))
    for remark in sender.sent.remarks:
        os.write(2, f"the guest {order.uuid} in {order.target!a}: {remark!a}\n".encode())
    return msgspec.structs.replace(sender.sent.replica(order.target), error=reason[:TEXT_MAX])


if __name__ == "__main__":
    os.nice(10)
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("0")  # Only the service needs its protection.
    with suppress(BrokenPipeError):  # The service may have ended.
        os.write(1, msgspec.json.encode(run(msgspec.json.decode(sys.argv[1], type=Sending))))
