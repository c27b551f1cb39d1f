"""Bugs planted into whole simulated nodes, each with the invariants that must name it (tests/plants.py runs them)."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from corral.api.gfs import O_ACCMODE, Entry
from corral.base.errors import Disconnected
from corral.base.time import SECOND
from corral.base.world import Completed
from corral.client.events import Channels
from corral.client.link import Link
from corral.client.resume import Place
from corral.cman import coordinator, quorum
from corral.cman.heartbeat import HeartbeatEngine
from corral.cman.recovery_events import LocalGone, LocalLeave
from corral.cman.secondvote import SecondVote
from corral.dlm.recovery import Recovery
from corral.gfs.cache.data import DataCache, FileData
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.caches import KernelCaches
from corral.gfs.cache.kernel.keptnames import KeptNames
from corral.gfs.cache.kernel.view import KernelView
from corral.gfs.demotion import Demotion
from corral.gfs.filelocks.flocks import Flocks
from corral.gfs.filelocks.recordlocks import RecordLocks
from corral.gfs.journal import replay
from corral.gfs.locking.glock import EX
from corral.gfs.locking.ranges import F_RDLCK, F_UNLCK
from corral.gfs.ops.content import Content
from corral.gfs.ops.handles import Handles
from corral.gfs.ops.kernel.lockedreads import LockedReads
from corral.gfs.ops.kernel.sizedreads import SizedReads
from corral.gfs.ops.names import Names
from corral.gfs.space.totals import Totals
from corral.gfs.volume import Volume
from corral.ipc.control import Deregister, StartRound
from corral.ipc.page import PageReader
from corral.locks.handles import HandleTable
from corral.locks.owners import Unaware
from corral.node.fencing.host import FencingHost
from corral.node.fencing.keys.service import KeyService
from corral.node.membership.roster import Roster
from corral.node.supervision.participants import Local
from corral.node.supervision.portcheck import PortTests
from corral.node.supervision.supervisor import Supervisor
from corral.participant.backend import NativeBackend
from corral.participant.participant import Participant
from corral.recipes import Counter, RateLimit
from corral.recipes.ledger import Ledger
from corral.recipes.replica import Replica
from tests.simulator.harness import Body
from tests.simulator.kernel import KernelInode, SimKernel
from tests.support.mounts import files, mounts, names, views
from tests.support.nodes import changes, clients, firewalls, nodes, pair, recipes, replicas


def tokens_begin_again(patch: pytest.MonkeyPatch) -> None:
    """The counter of a resource starts over with its new master."""
    right = Recovery.start

    def start(self: Recovery, *arguments: Any) -> None:
        right(self, *arguments)
        self._space.base_token = 0

    patch.setattr(Recovery, "start", start)


async def idle_switch(_self: nodes.Cluster, _world: Any, _argv: Any, stdin: bytes) -> Any:
    """Answers and switches nothing."""
    if b"action=metadata" in stdin:
        return Completed(0, nodes.METADATA, b"")
    return Completed(2 if b"action=status" in stdin else 0, b"", b"")  # 2: it is off


def fence_lies(patch: pytest.MonkeyPatch) -> None:
    """The power switch switches nothing, and leases last far longer than others wait for them."""
    patch.setattr(nodes.Cluster, "power_switch", idle_switch)
    right = HeartbeatEngine._lease

    def lease(self: HeartbeatEngine, now: int, until: int) -> None:
        right(self, now, until + 30 * SECOND)

    patch.setattr(HeartbeatEngine, "_lease", lease)


def holders_outlive_the_lease(patch: pytest.MonkeyPatch) -> None:
    """The power switch switches nothing, and participants go on for long when the lease of their node has ended."""
    patch.setattr(nodes.Cluster, "power_switch", idle_switch)
    right = PageReader.lease_until
    patch.setattr(PageReader, "lease_until", lambda self: right(self) + 30 * SECOND)


def evicted_but_alive(patch: pytest.MonkeyPatch) -> None:
    """Participants are evicted, and count as gone, although they were not killed."""

    def evict(self: Supervisor, local: Local, reason: str) -> None:
        if not local.dying:
            local.dying = True
            self._recovery(LocalGone(local.member))

    right = Supervisor._look

    def look(self: Supervisor) -> None:
        right(self)
        if self._me.node == 1 and self._world.now() > 12 * SECOND:
            for local in self.living():
                self.evict(local, "planted")

    patch.setattr(Supervisor, "evict", evict)
    patch.setattr(Supervisor, "_look", look)


def leavers_must_answer(patch: pytest.MonkeyPatch) -> None:
    """A participant that has asked to leave a group is still expected to start its rounds."""

    def deregister(self: Supervisor, local: Local, message: Deregister) -> None:
        if message.group in local.groups:
            self._recovery(LocalLeave(local.member, message.group))

    patch.setattr(Supervisor, "deregister", deregister)


def returns_are_not_reported(patch: pytest.MonkeyPatch) -> None:
    """A new round makes a participant forget which members it has reported as unreachable."""
    right = Participant._start

    def start(self: Participant, message: StartRound) -> None:
        if message.round.group in self._groups:
            self._groups[message.round.group].reported.clear()
        right(self, message)

    patch.setattr(Participant, "_start", start)


def joins_without_a_test(patch: pytest.MonkeyPatch) -> None:
    """A test of a port passes whether a connection can be made or not."""

    async def connect(*_arguments: Any) -> str:
        return ""

    patch.setattr(PortTests, "_connect", connect)


def admits_untested_joiners(patch: pytest.MonkeyPatch) -> None:
    """The coordinator does not compare the tested members with the group, which may have grown since the test."""
    patch.setattr(coordinator, "_untested", lambda _group, _join: ())


def callbacks_are_lost(patch: pytest.MonkeyPatch) -> None:
    """A client does not learn that another node waits for a lock that is cached here."""
    patch.setattr(NativeBackend, "_blocked", lambda self, client, handle, mode: None)


def keep_what_was_cached(patch: pytest.MonkeyPatch) -> None:
    """Another node had the lock in EX, and what was cached here before is believed still."""
    patch.setattr(Demotion, "_forget_cached", lambda self, glock: None)


def no_replay(patch: pytest.MonkeyPatch) -> None:
    """A dead node's journal is thrown away."""

    async def nothing(_device: Any, _state: Any) -> None:
        return

    patch.setattr(replay, "put_in_place", nothing)


def no_statfs_of_the_dead(patch: pytest.MonkeyPatch) -> None:
    """The blocks that a failed node had allocated and freed are never added to the totals."""

    async def forget(self: Totals, slot: int) -> None:
        change = await self.volume.hold_system(b"statfs_change%d" % slot, EX)
        change.payload[:] = bytes(len(change.payload))
        self.volume.touch(change)
        await self.volume.journal.commit()
        self.volume.drop(change, EX)
        self.volume.locks.give_up(change.glock)

    patch.setattr(Totals, "publish_for", forget)


def open_unknown_to_others(patch: pytest.MonkeyPatch) -> None:
    """No lock shows that a file is open after its glock was given up, so another node frees it with its last name."""

    async def publish_opens(self: Volume, inode: Inode) -> None:
        return

    patch.setattr(Volume, "show_use", publish_opens)


def flocks_are_shared(patch: pytest.MonkeyPatch) -> None:
    """An exclusive flock is taken as a shared one."""
    right = Flocks.set

    async def shared(self: Flocks, file: int, owner: int, opened: int, kind: int, **named: Any) -> None:
        await right(self, file, owner, opened, kind if kind == F_UNLCK else F_RDLCK, **named)

    patch.setattr(Flocks, "set", shared)


def record_locks_stay_at_home(patch: pytest.MonkeyPatch) -> None:
    """The record locks of other nodes, in the value block, are ignored."""
    patch.setattr(RecordLocks, "_alive", lambda _self, _others: {})


def appends_where_the_end_was(patch: pytest.MonkeyPatch) -> None:
    """An append looks up the end of the file before it has the lock."""
    right = Content.write

    async def write(self: Content, ino: int, handle: int, at: int, data: Any, *, append: bool, **how: Any) -> int:
        return await right(
            self, ino, handle, self.volume.inodes.known(ino).size if append else at, data, append=False, **how
        )

    patch.setattr(Content, "write", write)


def writes_only_the_first_run(patch: pytest.MonkeyPatch) -> None:
    """Writing back stops at the first gap between the blocks of a file."""
    right = DataCache._collect

    def collect(self: DataCache, data: FileData, runs: list[Any], chunks: list[Any]) -> None:
        before = len(runs)
        right(self, data, runs, chunks)
        del runs[before + 1 :]

    patch.setattr(DataCache, "_collect", collect)


def names_outlive_their_lock(patch: pytest.MonkeyPatch) -> None:
    """The kernel may keep names, although no notification drops them when a directory's lock is given up."""
    right = Names.entry

    def entry(self: Names, inode: Inode) -> Entry:
        found = right(self, inode)
        found.entry_valid_ns = found.attr_valid_ns
        return found

    patch.setattr(Names, "entry", entry)


def kept_names_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    """The kernel may use a directory that has come back from another node, whatever names it keeps of it."""
    patch.setattr(KeptNames, "in_doubt", lambda *_: False)


def pages_outlive_their_lock(patch: pytest.MonkeyPatch) -> None:
    """An inode is read again when its lock comes back, but the data cached of it is believed still."""
    right = Inode.forget_content

    def forget_content(self: Inode) -> None:
        data = self.data
        right(self)
        self.data = data

    patch.setattr(Inode, "forget_content", forget_content)
    patch.setattr(FileData, "drop_all", lambda self: None)


def opens_only_read(patch: pytest.MonkeyPatch) -> None:
    """Opens for writing are not counted, so pages of the file are cached under SH too, and may become dirty there."""
    right = Handles.add
    patch.setattr(Handles, "add", lambda self, inode, flags: right(self, inode, flags & ~O_ACCMODE))


def answers_are_enough(patch: pytest.MonkeyPatch) -> None:
    """The kernel learns the size of a file that grew elsewhere only from the size in an answer."""
    patch.setattr(KernelCaches, "size_too_small", lambda self, inode: False)


def short_replies_are_enough(patch: pytest.MonkeyPatch) -> None:
    """The kernel learns the size of a file that was cut elsewhere only from the length of an answer to a READ."""

    async def prepare(self: SizedReads, inode: Inode, state: int) -> int:
        return state

    patch.setattr(SizedReads, "prepare", prepare)


def truncations_are_like_other_changes(patch: pytest.MonkeyPatch) -> None:
    """Answers that lower the kernel's size of a file may be overtaken, by an invalidation or by earlier answers."""
    right = Inode.forget_content

    def forget_content(self: Inode) -> None:
        right(self)
        self.view.size_max = self.view.size_max_next = 0

    async def prepare(self: LockedReads, inode: Inode) -> None:
        pass

    patch.setattr(Inode, "forget_content", forget_content)
    patch.setattr(LockedReads, "prepare", prepare)


def give_up_before_replies_apply(patch: pytest.MonkeyPatch) -> None:
    """Another node gets a file although the kernel has still to apply a reply to SETATTR, with the size of before."""

    async def setattr_applied(self: SimKernel, ino: int) -> None:
        return

    patch.setattr(SimKernel, "setattr_applied", setattr_applied)


def a_notification_is_the_barrier(patch: pytest.MonkeyPatch) -> None:
    """INVAL_ENTRY is taken to wait for the lock of a file, which it does only on some kernels."""

    async def pass_lock(self: SimKernel, inode: KernelInode) -> None:
        await self._invalidate_entry(inode.ino, b"/")
        inode.confirm()
        inode.end_call()

    patch.setattr(SimKernel, "pass_lock", pass_lock)


def written_sizes_are_believed(patch: pytest.MonkeyPatch) -> None:
    """The kernel is taken to have the size after a write as soon as the reply is made."""
    right = KernelView.extension_sent

    def extension_sent(self: KernelView, before: int, size: int, end: int) -> None:
        right(self, before, size, end)
        self.size_min = self.size_enough = self.size_next

    patch.setattr(KernelView, "extension_sent", extension_sent)


def only_opens_keep_a_file(patch: pytest.MonkeyPatch) -> None:
    """A removed file is freed although the kernel of another node still knows it."""
    publish = Volume.show_use

    async def publish_use(self: Volume, inode: Inode) -> None:
        if inode.opens:
            await publish(self, inode)

    patch.setattr(Volume, "show_use", publish_use)


def counts_in_two_steps(patch: pytest.MonkeyPatch) -> None:
    """A counter is read, and then set to one more."""

    async def add(self: Counter, number: int = 1, *, timeout: float | None = None) -> int:
        count = await self.read(timeout=timeout) + number
        await self.set(count, timeout=timeout)
        return count

    patch.setattr(Counter, "add", add)


def the_first_copy_continues(patch: pytest.MonkeyPatch) -> None:
    """A member that comes back waits for no other member."""
    patch.setattr(Ledger, "missing", lambda _self, _peers: set())


def losses_are_not_reported(patch: pytest.MonkeyPatch) -> None:
    """A program continues with other content in silence."""
    patch.setattr(Replica, "_report_loss", lambda _self: None)


def copies_never_age(patch: pytest.MonkeyPatch) -> None:
    """`get` returns the last value that the program has had."""
    patch.setattr(Replica, "current", lambda self: self._kept.content)


def members_do_not_return(patch: pytest.MonkeyPatch) -> None:
    """A program joins its group only once."""
    leave = Replica._leave
    patch.setattr(Replica, "_leave", lambda self, *arguments: (leave(self, *arguments), self._end("planted")))


def votes_are_free(patch: pytest.MonkeyPatch) -> None:
    """Each of two nodes uses the vote of the other without fencing it."""
    patch.setattr(SecondVote, "counted", lambda self, record, flags, leavers: self._lent(record))


def a_departure_counts_for_ever(patch: pytest.MonkeyPatch) -> None:
    """Of two nodes, one that has left and returned counts as away."""
    right = SecondVote.counted
    departed: set[SecondVote] = set()

    def counted(self: SecondVote, record: Any, flags: Any, leavers: Any) -> Any:
        if leavers:
            departed.add(self)
        return self._lent(record) if self in departed else right(self, record, flags, leavers)

    patch.setattr(SecondVote, "counted", counted)


def limits_count_time_twice(patch: pytest.MonkeyPatch) -> None:
    """All the time since the member began counts again for each use."""

    async def watch(self: RateLimit) -> None:
        version = 0
        while True:
            version = (await self._register.newer(version)).version
            self._seen = version, 0.0

    patch.setattr(RateLimit, "_watch", watch)


def changes_are_only_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """corrald acknowledges a change without proposing it."""

    async def change(self: Roster, *_: Any) -> None:
        pass

    patch.setattr(Roster, "change", change)


def removed_nodes_are_not_remembered(patch: pytest.MonkeyPatch) -> None:
    """The record forgets the ids of removed nodes, so an old configuration brings one back."""
    right = quorum.successor
    patch.setattr(quorum, "successor", lambda record, wanted: replace(right(record, wanted), retired=()))


def keys_of_removed_nodes_stay(patch: pytest.MonkeyPatch) -> None:
    """Only a fence removes keys, so that of a node that has left in good order stays."""
    right = KeyService.standing
    patch.setattr(KeyService, "standing", lambda self: right(self)._replace(sweeps=self._fences > 0))


def services_rest_during_a_change(patch: pytest.MonkeyPatch) -> None:
    """The first view of a change becomes active three seconds late."""
    right = FencingHost.round_done

    def fence_done(self: FencingHost, round_id: int) -> None:
        world = self._node.world
        world.call_at(world.now() + 3 * SECOND * bool(self._node.roster.coming), lambda: right(self, round_id))

    patch.setattr(FencingHost, "round_done", fence_done)


def requests_in_transit_are_repeated(patch: pytest.MonkeyPatch) -> None:
    right = Channels.ask

    async def ask(self: Channels, make: Any) -> Any:
        while True:
            with suppress(Disconnected):
                return await right(self, make)

    patch.setattr(Channels, "ask", ask)


def owners_are_not_told(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Unaware, "add", lambda *_: None)


def handles_begin_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HandleTable, "successor", lambda _self: HandleTable())


def resumes_after_the_last_event(patch: pytest.MonkeyPatch) -> None:
    """It ignores the position, so it leaves out older events of a lower priority, or repeats newer ones."""
    patch.setattr(Place, "resume", lambda self: (self._after, False))


def the_link_stays_down(patch: pytest.MonkeyPatch) -> None:
    async def attach_again(_self: Link) -> None: ...

    patch.setattr(Link, "_attach_again", attach_again)


class Plant(NamedTuple):
    """`seed`: the first that showed it, tried before the others."""

    plant: Callable[[pytest.MonkeyPatch], None]
    caught_by: tuple[str, ...]
    body: Body
    seed: int = 0


PLANTS = (
    Plant(tokens_begin_again, ("SIM-1",), nodes.locks),
    Plant(fence_lies, ("SIM-2",), nodes.locks, 6),
    Plant(holders_outlive_the_lease, ("SIM-3",), nodes.locks, 33),
    Plant(evicted_but_alive, ("SIM-3",), files.calm, 1),
    Plant(callbacks_are_lost, ("SIM-4",), files.calm),
    Plant(keep_what_was_cached, ("SIM-5", "SIM-7", "SIM-10"), files.calm, 3),
    Plant(no_replay, ("SIM-5", "SIM-6", "SIM-7"), files.shared, 1),
    Plant(no_statfs_of_the_dead, ("SIM-8",), files.calm),
    Plant(open_unknown_to_others, ("SIM-11",), files.calm),
    Plant(flocks_are_shared, ("SIM-5",), files.calm),
    Plant(record_locks_stay_at_home, ("SIM-5",), mounts.calm_records),
    Plant(appends_where_the_end_was, ("SIM-6",), files.calm),
    Plant(writes_only_the_first_run, ("SIM-7",), files.calm, 3),
    Plant(names_outlive_their_lock, ("SIM-9",), mounts.calm),
    Plant(kept_names_are_not_compared, ("GFS-20",), names.calm_names, 3),
    Plant(pages_outlive_their_lock, ("SIM-10",), files.calm),
    Plant(answers_are_enough, ("SIM-13",), mounts.calm_lines, 2),
    Plant(truncations_are_like_other_changes, ("SIM-13",), mounts.calm_lines, 1),
    Plant(short_replies_are_enough, ("SIM-16",), mounts.calm_polls, 2),
    Plant(a_notification_is_the_barrier, ("SIM-13",), mounts.calm_lines, 3),
    Plant(give_up_before_replies_apply, ("SIM-13",), mounts.calm_lines, 3),
    Plant(written_sizes_are_believed, ("GFS-26",), views.calm_stripes),
    Plant(only_opens_keep_a_file, ("GFS-27",), views.calm_trees),
    Plant(opens_only_read, ("SIM-4",), mounts.calm, 2),
    Plant(counts_in_two_steps, ("SIM-12",), recipes.shared),
    Plant(the_first_copy_continues, ("REPLICA-1", "REPLICA-3", "REPLICA-5"), replicas.restarts),
    Plant(losses_are_not_reported, ("REPLICA-2",), replicas.faults),
    Plant(copies_never_age, ("REPLICA-3",), replicas.restarts),
    Plant(members_do_not_return, ("REPLICA-4",), replicas.restarts),
    Plant(limits_count_time_twice, ("SIM-15",), recipes.shared),
    Plant(leavers_must_answer, ("SIM-14",), nodes.visits, 1),
    Plant(returns_are_not_reported, ("SIM-14",), nodes.stalls, 2),
    Plant(joins_without_a_test, ("RECOVERY-12",), firewalls.closed, 1),
    Plant(admits_untested_joiners, ("RECOVERY-12",), firewalls.closed, 2),
    Plant(votes_are_free, ("SIM-1",), pair.locks, 5),
    Plant(a_departure_counts_for_ever, ("CMAN-14",), pair.cut_after_a_restart),
    Plant(changes_are_only_acknowledged, ("SIM-17",), changes.old_node_returns),
    Plant(removed_nodes_are_not_remembered, ("SIM-18",), changes.old_node_returns),
    Plant(keys_of_removed_nodes_stay, ("SIM-20",), changes.node_with_a_key_is_removed),
    Plant(requests_in_transit_are_repeated, ("CLIENT-1",), clients.restarts),
    Plant(owners_are_not_told, ("CLIENT-2",), clients.restarts),
    Plant(handles_begin_again, ("CLIENT-2",), clients.restarts),
    Plant(resumes_after_the_last_event, ("CLIENT-3",), clients.restarts),
    Plant(the_link_stays_down, ("CLIENT-4",), clients.restarts),
    Plant(services_rest_during_a_change, ("SIM-19",), changes.calm),
)
