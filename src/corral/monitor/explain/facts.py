"""The answers of the nodes about their waits, joined, with one form for the waits for all kinds of locks.

A look-up of a fact that has not been requested yet returns "not known" and adds it to `wanted`. gathering.py then asks
for it, so only facts on the way to a cause cost a question.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple, final

from corral.api.cman import FILESYSTEM_PREFIX, LOCKSPACE_PREFIX
from corral.api.dlm import EX, PR, BlockerInfo, Cause, WaitInfo
from corral.api.gfs import FileWait
from corral.api.locknames import inode_of, parse
from corral.base.ids import MemberId, NodeId
from corral.base.world import ProcessState
from corral.gfs.locking.glock import FLOCK as FLOCK_KIND
from corral.ipc.answers import NO_ANSWER, MembershipState, ParticipantState, ServiceGroupState, ServiceWait
from corral.ipc.condition import MountCondition, lock_manager_in
from corral.ipc.freezes import Freeze
from corral.ipc.log import DatedEntry
from corral.ipc.waits import LISTED_MAX, FlockUse, MountWaits, NodeDetails, NodeWaits, ParticipantWaits, process_of
from corral.monitor.snapshot import NotKnown

# The kinds of waits.
LOCK: Final = "lock"  # for the lock of a program
GLOCK: Final = "glock"  # for a lock that a filesystem takes for itself
FLOCK: Final = "flock"
RECORD: Final = "record"  # for a record lock (fcntl)
REQUEST: Final = "request"  # for the mount, which has not asked the lock manager on behalf of this request

HANDLE: Final = (1 << 32) - 1  # the part of `WaitInfo.lock` that the client has chosen


class Wait(NamedTuple):
    """One wait of a process. `space` names the lockspace or the filesystem. `member` is the participant through which
    the process waits, and `lock` its number for the request to the lock manager."""

    kind: str
    space: str
    member: MemberId
    pid: int
    waited_ns: int
    resource: bytes = b""
    inode: int = 0
    mode: int = EX
    lock: int = -1
    operation: str = ""  # of a request to a mount

    @property
    def node(self) -> NodeId:
        return self.member.node

    @property
    def key(self) -> tuple[str, MemberId, int]:
        return self.space, self.member, self.lock


class Wanted(NamedTuple):
    """Facts that were looked up and have not been requested. The dictionaries are sets in the order of the look-ups."""

    blockers: dict[tuple[str, MemberId, int], None]
    records: dict[tuple[str, NodeId], None]
    processes: dict[tuple[NodeId, int], None]
    openers: dict[tuple[str, NodeId, int], None]


@final
class WaitFacts:
    """The arguments are the answers of the asked node."""

    def __init__(
        self, membership: MembershipState, groups: list[ServiceGroupState], own_participants: list[ParticipantState]
    ) -> None:
        self.own_participants: Final = own_participants
        self.asked: Final = membership.node
        self.memberships: Final = {membership.node: membership}
        self.groups: Final = {group.name: group for group in groups}
        self.not_known: Final[dict[NodeId, NotKnown]] = {}
        self.participants: Final[dict[MemberId, ParticipantWaits]] = {}
        self.conditions: Final[dict[NodeId, tuple[MountCondition, ...]]] = {}
        self.histories: Final[dict[NodeId, list[DatedEntry]]] = {}
        self.service_waits: Final[list[tuple[NodeId, ServiceWait]]] = []
        self.processes: Final[dict[tuple[NodeId, int], ProcessState]] = {}
        self.ended: Final[set[tuple[NodeId, int]]] = set()
        self.no_details: Final[dict[NodeId, NotKnown]] = {}
        self.locks: Final[dict[tuple[str, MemberId, int], WaitInfo]] = {}  # by `Wait.key`
        self.unanswered: Final[dict[tuple[str, MemberId, int], tuple[NodeId, NotKnown]]] = {}  # by `Wait.key`
        self.cut: Final[set[tuple[str, MemberId]]] = set()  # lists of waits, by service group, that may be incomplete
        self.wanted = Wanted({}, {}, {}, {})
        self.requested: Final[set[object]] = set()  # the keys of `wanted` for which a question was sent
        self._blockers: Final[dict[tuple[str, MemberId, int], list[BlockerInfo]]] = {}
        self._records: Final[dict[tuple[str, NodeId, int, int], FileWait]] = {}
        self._openers: Final[dict[tuple[str, NodeId, int], list[int]]] = {}
        self._paths: Final[dict[tuple[str, int], dict[NodeId, str]]] = {}

    # --- answers -----------------------------------------------------------------------------------------------------

    def add_node(self, node: NodeId, answer: NodeWaits) -> None:
        self.processes.update(((node, state.pid), state) for state in answer.processes)
        for participant in answer.participants:
            self.participants[participant.member] = participant
            for group, waits in participant.locks.items():
                self.add_locks(group.removeprefix(LOCKSPACE_PREFIX), waits)
                if participant.omitted and len(waits) >= LISTED_MAX:
                    self.cut.add((group, participant.member))
            for group, mount in participant.mounts.items():
                space = group.removeprefix(FILESYSTEM_PREFIX)
                self.add_records(space, node, mount.records)
                if max(len(mount.requests), len(mount.records), len(mount.flocks)) >= LISTED_MAX:
                    self.cut.add((group, participant.member))
                for inode, path in mount.paths.items():
                    self._paths.setdefault((space, inode), {})[node] = path

    def add_locks(self, space: str, waits: list[WaitInfo]) -> None:
        for wait in waits:
            self.locks.setdefault((space, wait.member, wait.lock), wait)

    def add_causes(self, space: str, causes: list[Cause]) -> None:
        self.add_locks(space, [cause.wait for cause in causes])
        self._blockers.update(((space, cause.wait.member, cause.wait.lock), cause.blockers) for cause in causes)

    def add_records(self, space: str, node: NodeId, waits: list[FileWait]) -> None:
        for wait in (each for first in waits for each in (first, *first.behind)):
            key = space, wait.node or node, wait.pid, wait.file
            known = self._records.setdefault(key, wait)
            known.holders, known.blocker = wait.holders or known.holders, wait.blocker or known.blocker
            if wait.holders:  # A mount that has asked no other one names each node that may have the lock.
                known.nodes = wait.nodes

    def add_details(self, node: NodeId, pids: list[int], answer: NodeDetails) -> None:
        self.processes.update(((node, state.pid), state) for state in answer.processes)
        self.ended.update((node, pid) for pid in set(pids) - {state.pid for state in answer.processes})
        for file in answer.files:
            space = file.group.removeprefix(FILESYSTEM_PREFIX)
            if file.path:
                self._paths.setdefault((space, file.file), {})[node] = file.path
            if file.openers is not None:
                self._openers.setdefault((space, node, file.file), []).extend(file.openers)

    # --- look-ups ----------------------------------------------------------------------------------------------------

    def blockers_of(self, wait: Wait) -> list[BlockerInfo]:
        if wait.key not in self._blockers and wait.key not in self.requested:
            self.wanted.blockers[wait.key] = None
        return self._blockers.get(wait.key, [])

    def record_of(self, wait: Wait) -> FileWait:
        record = self._records[wait.space, wait.node, wait.pid, wait.inode]
        answering = any(not self.stalled_mount(wait.space, node) for node in record.nodes)
        if not record.holders and answering and (wait.space, wait.node) not in self.requested:
            self.wanted.records[wait.space, wait.node] = None
        return record

    def process(self, node: NodeId, pid: int) -> ProcessState | None:
        if pid and (node, pid) not in self.processes and (node, pid) not in self.requested:
            self.wanted.processes[node, pid] = None
        return self.processes.get((node, pid))

    def openers_of(self, space: str, node: NodeId, inode: int) -> list[int]:
        if (space, node, inode) not in self.requested:
            self.wanted.openers[space, node, inode] = None
        return self._openers.get((space, node, inode), [])

    def path_of(self, space: str, inode: int, node: NodeId = 0) -> str:
        """The path below the mountpoint, or "". A whole path is preferred, and then the one that `node` knows."""
        paths = self._paths.get((space, inode), {})
        return min(paths.items(), key=lambda each: (each[1][:1] != "/", each[0] != node, each[0]), default=(0, ""))[1]

    def is_followed(self, wait: Wait) -> bool:
        """Returns whether a lock manager has answered which locks block this wait."""
        return wait.key in self._blockers

    def holder_count(self, wait: Wait) -> int:
        """The number of locks that block a wait, of which a chain follows only some."""
        return len(self.record_of(wait).holders if wait.kind == RECORD else self._blockers.get(wait.key, ()))

    def why_not_known(self, node: NodeId) -> NotKnown:
        failed = (why for asked, why in self.unanswered.values() if asked == node)
        return self.no_details.get(node) or next(failed, NotKnown(NO_ANSWER))

    def is_cut(self, node: NodeId) -> bool:
        """Returns whether a node has more waits than were read."""
        return any(member.node == node for _, member in self.cut)

    def is_filesystem(self, space: str) -> bool:
        return FILESYSTEM_PREFIX + space in self.groups

    def members_of(self, group: str) -> list[MemberId]:
        return sorted(member.id for member in self.groups[group].members) if group in self.groups else []

    def mounts_of(self, space: str) -> list[MemberId]:
        return self.members_of(FILESYSTEM_PREFIX + space)

    def pid_of(self, member: MemberId) -> int:
        """The process of a participant, or 0."""
        return next((each.pid for group in self.groups.values() for each in group.members if each.id == member), 0)

    def lock_manager_of(self, member: MemberId) -> str:
        """Returns the lock manager of a mount, or "" for corral's own."""
        mounts, pid = self.conditions.get(member.node, ()), self.pid_of(member)
        return next((lock_manager_in(mount.options) for mount in mounts if mount.pid == pid), "")

    def is_stalled(self, member: MemberId) -> bool:
        return member in self.participants and self.participants[member].silent

    def freeze_of(self, space: str) -> Freeze | None:
        return next(filter(None, (self.mount(space, member).freeze for member in self.mounts_of(space))), None)

    def is_background(self, wait: Wait) -> bool:
        """Returns whether a mount waits for a glock on its own behalf, as it does when it reads ahead."""
        mount = self.participants.get(wait.member)
        return wait.kind == GLOCK and mount is not None and bool(mount.mountpoint) and wait.pid == mount.pid

    def stalled_mount(self, space: str, node: NodeId) -> MemberId | None:
        return next(
            (member for member in self.mounts_of(space) if member.node == node and self.is_stalled(member)), None
        )

    def mount(self, space: str, member: MemberId) -> MountWaits:
        participant = self.participants.get(member)
        return (participant and participant.mounts.get(FILESYSTEM_PREFIX + space)) or MountWaits()

    def flock_of(self, space: str, member: MemberId, lock: int) -> FlockUse | None:
        return next((use for use in self.mount(space, member).flocks if use.handle == lock & HANDLE), None)

    # --- waits -------------------------------------------------------------------------------------------------------

    def waits(self) -> list[Wait]:
        """Every known wait, longest first."""
        found = [wait for (space, _, _), info in self.locks.items() for wait in self._lock_waits(space, info)]
        for (space, node, pid, inode), record in self._records.items():
            member = next((each for each in self.mounts_of(space) if each.node == node), MemberId(node, 0, 0))
            found.append(Wait(RECORD, space, member, pid, record.waited_ns, b"", inode, EX if record.exclusive else PR))
        covered = {(wait.space, wait.node, wait.pid, wait.resource if wait.kind == GLOCK else b"") for wait in found}
        for member, participant in self.participants.items():
            for group, mount in participant.mounts.items():
                space = group.removeprefix(FILESYSTEM_PREFIX)
                for each in mount.requests:
                    if (space, member.node, each.pid, each.glock) not in covered:
                        inode, pid = inode_of(each.glock) or each.file, each.pid
                        wait = Wait(REQUEST, space, member, pid, each.waited_ns, each.glock, inode)
                        found.append(wait._replace(operation=each.operation))
        return sorted(found, key=lambda wait: -wait.waited_ns)

    def _lock_waits(self, space: str, info: WaitInfo) -> Iterator[Wait]:
        """A mount requests locks on behalf of processes, and several of them may wait for one request."""
        pid = process_of(info.program)[0]
        wait = Wait(LOCK, space, info.member, pid, info.waited_ns, info.resource, 0, info.mode, info.lock)
        if not self.is_filesystem(space):
            yield wait
            return
        if info.intended:
            return  # a frozen mount waits for the thaw
        wait = wait._replace(kind=GLOCK, inode=inode_of(info.resource))
        if parse(info.resource)[0] == FLOCK_KIND:
            use = self.flock_of(space, info.member, info.lock)
            yield wait._replace(kind=FLOCK, pid=use.pid if use else pid)
            return
        requests = [each for each in self.mount(space, info.member).requests if each.glock == info.resource]
        longest = {each.pid or pid: each.waited_ns for each in reversed(requests)} or {pid: info.waited_ns}
        yield from (wait._replace(pid=pid, waited_ns=waited_ns) for pid, waited_ns in longest.items())
