"""The parts of a running node, for the code that answers questions about it. node/node.py makes and connects them."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import Instant
from corral.base.view import View
from corral.base.world import World
from corral.cman.recovery import RecoveryEngine
from corral.cman.timing import Timing
from corral.config.names import NodeNames
from corral.config.schema import ClusterConfig
from corral.node.answers.condition import ConditionWatch
from corral.node.answers.metrics import Measuring, RecoveryTimes
from corral.node.answers.relay import Relay
from corral.node.answers.report import ReadRecords
from corral.node.control import ControlSocket
from corral.node.eventlog import EventLog
from corral.node.events.service import EventService
from corral.node.fencing.keys.service import KeyService
from corral.node.fencing.service import Fencing
from corral.node.groups.service import GroupService
from corral.node.membership.agreement import Agreement
from corral.node.membership.changes import Changes
from corral.node.membership.network import NodeNetwork
from corral.node.membership.roster import Roster
from corral.node.membership.voteclaim import VoteClaim
from corral.node.ports.node import NodePorts
from corral.node.supervision.portcheck import PortTests
from corral.node.supervision.supervisor import Supervisor
from corral.participant.comm import NativeComm


class Paths(NamedTuple):
    """The paths of a node's files. The World keeps the stores `cman` and `recovery` in the state directory."""

    socket: str
    lock_socket: str
    page: str
    participants: str
    certificates: str = ""
    group_socket: str = ""  # empty: programs cannot join groups
    event_socket: str = ""  # empty: programs can neither publish nor subscribe
    port_socket: str = ""  # empty: programs have neither ports nor services


class NodeCore(Protocol):
    """The state that the node keeps itself, and its commands."""

    view: View | None
    active: bool
    lapses: int
    views: int

    def lease_until(self) -> Instant: ...

    def fence(self, node: NodeId, reason: str) -> None: ...

    async def leave(self) -> None: ...


class NodeParts(NamedTuple):
    core: NodeCore
    world: World
    roster: Roster
    me: NodeIncarnation
    paths: Paths
    names: NodeNames
    timing: Timing
    event_log: EventLog
    comm: NativeComm
    network: NodeNetwork
    agreement: Agreement
    claim: VoteClaim
    recovery: RecoveryEngine
    recovery_times: RecoveryTimes
    fencing: Fencing
    keys: KeyService | None
    groups: GroupService
    events: EventService
    programs: NodePorts
    supervisor: Supervisor
    control: ControlSocket
    relay: Relay
    ports: PortTests
    changes: Changes
    measuring: Measuring
    condition: ConditionWatch | None
    records: ReadRecords | None
    loop_statistics: Callable[[], dict[str, int]]

    @property
    def config(self) -> ClusterConfig:
        return self.roster.config
