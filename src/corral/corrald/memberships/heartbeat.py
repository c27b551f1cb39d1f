"""Reports the membership of a Heartbeat 3 cluster (Linux-HA) to corrald: `[cman] provider = "heartbeat"`.

Heartbeat's consensus membership (`ccm`) decides which nodes are present and whether they are the primary partition. Its
membership changes a moment after it has reported that this partition is not the primary one; each is reported at once.

It calls Heartbeat's own library through ctypes, in a process of its own, because the functions block for up to 0.4 s.
"""

import ctypes
import time
from ctypes import CFUNCTYPE, POINTER, byref, c_char_p, c_int, c_size_t, c_uint, c_uint32, c_void_p
from typing import Any, Final

from corral.corrald.memberships.reporting import Reporter, fail, serve

MEMBERSHIP: Final = 2  # the class of events, oc_event.h
EVENT_MASK: Final = 0x3FF
NEW_MEMBERSHIP: Final = 1
PRIMARY_RESTORED: Final = 3
EVICTED: Final = 4
PAUSE_SECONDS: Final = 0.2
WAIT_SECONDS: Final = 10.0


class CcmNode(ctypes.Structure):
    _fields_ = (("name", c_char_p), ("number", c_uint), ("born", c_uint))


class CcmMembership(ctypes.Structure):
    """The nodes follow this head; `members` of them begin at `members_at`."""

    _fields_ = (
        ("instance", c_uint),
        ("members", c_uint),
        ("members_at", c_uint),
        ("lost", c_uint),
        ("lost_at", c_uint),
        ("new", c_uint),
        ("new_at", c_uint),
    )


class WithNodes(ctypes.Structure):
    _fields_ = (("head", CcmMembership), ("nodes", CcmNode * 1))


Callback = CFUNCTYPE(None, c_uint32, c_void_p, c_size_t, c_void_p)


class CcmClient:
    """A connection to the membership service of Heartbeat. `members`: the names of the present nodes. `me`: the name of
    this node, once it is a member."""

    def __init__(self) -> None:
        self.members: dict[str, int] = {}
        self.me = ""
        self.primary = False
        try:
            self._library: Any = ctypes.CDLL("libccmclient.so.1")
        except OSError as error:
            fail(f"Heartbeat's library is missing ({error}): install the package heartbeat")
        self._token = c_void_p()
        self._callback = Callback(self._changed)  # kept, because the library has only its address
        self._library.oc_ev_register(byref(self._token))
        self._library.oc_ev_set_callback(self._token, MEMBERSHIP, self._callback, None)

    def connect(self) -> int:
        """The descriptor that becomes readable when something has changed."""
        descriptor = c_int(-1)
        until = time.monotonic() + WAIT_SECONDS
        while self._library.oc_ev_activate(self._token, byref(descriptor)) != 0:
            if time.monotonic() > until:
                fail("Heartbeat's membership service does not answer: ha.cf needs `respawn hacluster .../ccm`")
            time.sleep(PAUSE_SECONDS)
        return descriptor.value

    def read(self) -> None:
        if self._library.oc_ev_handle_event(self._token) != 0:
            fail("Heartbeat's membership service has ended")

    def _changed(self, event: int, cookie: int, _size: int, data: int | None) -> None:
        kind = event & EVENT_MASK
        self.primary = kind in (NEW_MEMBERSHIP, PRIMARY_RESTORED)
        if kind == EVICTED:
            self.members = {}
        elif data:
            head = ctypes.cast(data, POINTER(CcmMembership)).contents
            first = data + WithNodes.nodes.offset + head.members_at * ctypes.sizeof(CcmNode)
            nodes = ctypes.cast(first, POINTER(CcmNode))
            self.members = {self._named(nodes[index]): nodes[index].number for index in range(head.members)}
        self._library.oc_ev_callback_done(c_void_p(cookie))

    def _named(self, node: CcmNode) -> str:
        name = str(node.name.decode(errors="replace"))
        if self._library.oc_ev_is_my_nodeid(self._token, byref(node)) == 1:
            self.me = name
        return name


def main() -> None:
    reporter = Reporter()
    cluster = CcmClient()
    checked = False

    def changed() -> None:
        nonlocal checked
        if cluster.me and not checked:
            reporter.check_own(cluster.members[cluster.me], cluster.me, "Heartbeat")
            checked = True
        members = (reporter.node(number, name) for name, number in cluster.members.items())
        reporter.report(members, cluster.primary)

    serve({cluster.connect(): cluster.read}, changed, "Heartbeat")


if __name__ == "__main__":
    main()
