"""Which class of corral implements which contract of `corral.api`. mypy checks that it does (`make types`)."""

from corral.api import cman, comm, dlm, event, fence, gfs, group, lockproto, port, service, transport
from corral.base.reservations import Unit, Units
from corral.client import events
from corral.client.groups import group as groups
from corral.client.ports.port import Port
from corral.client.ports.rounds import ServiceRound
from corral.client.ports.service import Service
from corral.cluster import Cluster, LocalCluster
from corral.corrald.presence import ProgramProvider
from corral.gfs.filesystem import GfsFilesystem
from corral.libdlm.provider import LockLibdlm
from corral.locks import local
from corral.locks import space as locks
from corral.node.fencing.agents.dummy import DummyAgent
from corral.node.fencing.agents.manual import ManualAgent
from corral.node.fencing.agents.pacemaker import PacemakerAgent
from corral.node.fencing.agents.process import ProcessAgent
from corral.node.fencing.agents.runner import ProgramAgent
from corral.node.fencing.service import Fencing
from corral.participant.comm import NativeComm
from corral.participant.filesystem.lockprotos import LockDlm, LockNolock
from corral.participant.participant import Participant
from corral.real.disk.reservations import RealUnit, RealUnits
from corral.real.net.transports.tcp import TcpTransport
from corral.real.net.transports.tipc import TipcTransport
from tests.conformance.small_membership import SmallMembership

COMM: type[comm.Comm] = NativeComm
TRANSPORTS: tuple[type[transport.Transport], ...] = (TcpTransport, TipcTransport)
MEMBERSHIPS: tuple[type[cman.Membership], ...] = (Participant, SmallMembership)
PRESENCE: type[cman.PresenceProvider] = ProgramProvider
FENCE: type[fence.Fence] = Fencing
AGENTS: tuple[type[fence.Agent], ...] = (ProcessAgent, ProgramAgent, PacemakerAgent, ManualAgent, DummyAgent)
LOCK_MANAGERS: tuple[type[dlm.LockManager], ...] = (Cluster, LocalCluster, local.LocalLocks)
LOCKPROTOS: tuple[type[lockproto.LockProto], ...] = (LockDlm, LockLibdlm, LockNolock)
LOCKSPACE: type[dlm.Lockspace] = locks.LockSpace
PENDING: type[dlm.Pending] = locks.PendingLock
LOCK: type[dlm.Lock] = locks.HeldLock
GROUP: type[group.Group] = groups.Group
CHANNEL: type[event.Channel] = events.Channel
FILESYSTEM: type[gfs.Filesystem] = GfsFilesystem
UNITS: type[Units] = RealUnits
UNIT: type[Unit] = RealUnit
PORT: type[port.Port] = Port
SERVICE: type[service.Service] = Service
ROUND: type[service.ServiceRound] = ServiceRound
