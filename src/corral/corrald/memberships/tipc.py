"""Reports the membership of a TIPC cluster to corrald: `[cman] provider = "tipc"`.

TIPC is a protocol of the Linux kernel that monitors its links and keeps a table of services. This program publishes one
service instance for its node and subscribes to the instances of all others. The kernel withdraws an instance when its
program ends or its node is lost. TIPC has no quorum, so this program counts the configured nodes (`is_quorate`).
"""

import socket
import struct
import zlib
from typing import Final

from corral.corrald.memberships.reporting import Reporter, fail, serve

# tipc.h: a subscription is a range of instances, a timeout, a filter and a handle; an event repeats its subscription.
SUBSCRIPTION: Final = struct.Struct("=IIIII8s")
EVENT: Final = struct.Struct("=IIIII")
NODE_MAX: Final = 4095
SERVICE_MIN: Final = 64  # lower types are TIPC's own


def service_type(cluster: str) -> int:
    """A number of its own for each cluster on the same network."""
    return max(SERVICE_MIN, zlib.crc32(b"corral:" + cluster.encode()))


def is_quorate(present: int, configured: int) -> bool:
    """A majority, or one of two nodes. corrald needs a majority of its own too: one of two nodes gets that only with
    `two_node`, after the other one was fenced or has left."""
    return 2 * present > configured or (present, configured) == (1, 2)


class Table:
    """The nodes in the name table of TIPC. `present`: the number of sockets that publish each node. A restarted program
    may overlap with its successor."""

    def __init__(self, kind: int) -> None:
        self.present: dict[int, int] = {}
        self.events = socket.socket(socket.AF_TIPC, socket.SOCK_SEQPACKET)
        self.events.connect((socket.TIPC_ADDR_NAME, socket.TIPC_TOP_SRV, socket.TIPC_TOP_SRV, 0))
        every = socket.TIPC_SUB_PORTS, b"corral"
        self.events.send(SUBSCRIPTION.pack(kind, 1, NODE_MAX, socket.TIPC_WAIT_FOREVER & 0xFFFFFFFF, *every))

    def read(self) -> None:
        event = self.events.recv(EVENT.size + SUBSCRIPTION.size)
        if len(event) < EVENT.size:
            fail("TIPC's topology service has closed the connection")
        kind, node = EVENT.unpack_from(event)[:2]
        if kind in (socket.TIPC_PUBLISHED, socket.TIPC_WITHDRAWN):
            change = 1 if kind == socket.TIPC_PUBLISHED else -1
            self.present[node] = self.present.get(node, 0) + change


def main() -> None:
    reporter = Reporter()
    kind = service_type(reporter.cluster)
    try:
        own = socket.socket(socket.AF_TIPC, socket.SOCK_RDM)
        own.bind((socket.TIPC_ADDR_NAMESEQ, kind, reporter.me, reporter.me, socket.TIPC_CLUSTER_SCOPE))
        table = Table(kind)
    except OSError as error:
        why = error.strerror or error
        fail(f"TIPC cannot be used ({why}): load the module tipc and enable a bearer, see tipc-bearer(8)")

    def changed() -> None:
        members = [node for node, sockets in table.present.items() if sockets > 0]
        reporter.report(members, is_quorate(len(members), reporter.size))

    serve({table.events.fileno(): table.read}, changed, "TIPC")


if __name__ == "__main__":
    main()
