"""The own host as programs see it, and the status that they show to operators (docs/python/members.md)."""

from typing import Final, Literal, NamedTuple

from corral.base.ids import Incarnation, NodeId
from corral.base.time import Seconds

STATUS_MAX: Final = 60_000  # A status has at most so many bytes.
STATUSES_MAX: Final = 8  # A node keeps the statuses of so many names.
PERMANENT_STATUS_MAX: Final = 8000  # A permanent status has at most so many bytes.
PERMANENT_TOGETHER_MAX: Final = 600_000  # These bytes include the names, and about 30 more for each status.


class HostState(NamedTuple):
    """The standing of the local node in the cluster.

    `isolated` has the seconds since the node last had a lease, or last saw its key on all its shared disks. Until that
    moment, no other node can have recovered a filesystem without it. `proofs` has the proof of each of its fence
    methods, in their order."""

    has_lease: bool
    isolated: Seconds
    proofs: tuple[str, ...]
    standby: bool


class Mount(NamedTuple):
    """A mount of the local node. A `waiting` one starts, restarts or stalls, and has lost nothing so far."""

    filesystem: str
    path: str
    state: Literal["working", "waiting", "failed"]
    options: tuple[str, ...]


class Fenced(NamedTuple):
    """A completed fence. `incarnation` is 0 if the node was not a member when its fence was requested."""

    node: NodeId
    incarnation: Incarnation
    proof: str
    at: int


class ProgramStatus(NamedTuple):
    """The status that a program has set on a node. It is not fresh if the program has failed to renew it."""

    data: bytes
    is_fresh: bool
