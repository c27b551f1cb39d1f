"""Recovery of journals: a node's own when it mounts, and the journals of failed nodes in a round
(docs/internals/design/recovery.md).

For each slot: hold the journal's glock in EX, scan the journal, replay it and write a clean header. A living owner
holds that glock, so it is granted only when the owner is gone. One member of a round does this, also if it is
read-only. The others rely on it, because a round finishes only when every member has ended its start.

After the gate has opened, the mounts that may write add the slot's statfs changes to the totals, whichever comes first.
The first of them frees the unlinked files that failed nodes had open. An unmount may interrupt that, and the others
cannot tell. So the next one looks for such files again when the first one has left.

  GFS-13   Until the gate is open, nothing but journals is locked. The changes that a failed node made under its locks
           are on the disk only after every journal has been replayed. A node that read earlier would work with the old
           state.
  GFS-178  When a round finishes, every journal without an owner is clean, and no write of a replay is under way.
  GFS-179  One survivor reads the journal of a failed mount, and a mount that may write tidies up after it.
  GFS-194  The mount that replays a journal releases the parked extents of the dinodes in it, unless it is read-only.

Every step may be repeated, so if the node that recovers a journal fails, another does so in the next round. If it
learns only that a newer round has begun, it goes on, and the newer round waits for it: its writes under way could
otherwise overwrite what other nodes write later.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, final

from corral.base.errors import ClusterError
from corral.base.ids import MemberId
from corral.base.view import Round, Slotted
from corral.gfs.admin.jadd import Journals
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.journal.replay import JournalDamaged, JournalState, replay_slot
from corral.gfs.locking.glock import EX, JOURNAL, NOEXP, SH, Glock
from corral.gfs.ops.references import References
from corral.gfs.space.totals import Totals
from corral.gfs.volume import Volume


def _survivors(round: Round) -> list[Slotted]:
    newcomers = set(round.joined)
    return [entry for entry in round.members if entry.member not in newcomers]


def _ahead_of(round: Round, slot: int) -> set[MemberId]:
    """Returns the members that do the work of a round rather than the one in `slot`: survivors before newcomers, and
    then the lower slot. Every member gets the same order, and the first one replays in every released version too."""
    order = sorted(round.members, key=lambda entry: (entry.member in round.joined, entry.slot))
    return {entry.member for entry in order[: [entry.slot for entry in order].index(slot)]}


@final
class JournalRecovery:
    """The part of `start` and `finish` of a filesystem that concerns journals."""

    def __init__(self, volume: Volume, journals: Journals, references: References, totals: Totals) -> None:
        self.volume: Final = volume
        self.journals: Final = journals
        self.references: Final = references
        self.totals: Final = totals
        self.started = -1
        self.replayed: list[int] = []  # slots, for the statistics
        self.found_open: dict[int, int] = {}  # By slot, this is the sequence of the last head that was replayed here.
        self.scan_wanted = False  # a failed node, or an earlier mount, may have left unlinked inodes
        self.unmerged: set[int] = set()  # recovered slots whose statfs changes may not be in the totals yet
        self.parking: set[tuple[int, int]] = set()  # These replayed files have parked extents: (number, formal).
        self.failed: dict[int, str] = {}  # slots whose replay failed: the gate stays closed
        self.damage = ""  # the reason why no node can replay a journal, until a round has replayed all
        self.replaying: int | None = None  # the slot whose journal is being replayed, or waited for
        self.permit: Callable[[], Awaitable[None]] | None = None  # as for `replay_slot`
        # Returns the mounts that may write, or raises ClusterError. None: all may.
        self.writers: Callable[[], Awaitable[set[MemberId]]] | None = None
        self._untidy: Round | None = None  # a round after which this mount tidies up, if it is the first writer
        self._relies_on_another = False  # It has not looked for unlinked files since the last failure of a mount.
        self._stopped = False
        self._clean: set[int] = set()  # Interrupted starts have replayed the journals of these slots.
        self._under_way: dict[int, list[Any]] = {}  # slot -> futures of the rounds that wait for its replay

    async def start(self, round: Round | None) -> None:
        """Replays the journals that this node must replay in a round. `round` is None if no other node can mount the
        filesystem. Raises JournalDamaged or BlockDamaged if no node can replay a journal, OSError if this node cannot
        do so now. May be called again."""
        identity = round.id if round is not None else 0
        self._forget_clean(round)
        self.started = -1
        self.failed.clear()
        self.replaying = self.volume.slot  # The status shows these reads as a replay too.
        try:
            if round is None or not _survivors(round):
                await self._count_journals()
            if round is not None:
                await self._learn_slots(round)
        finally:
            self.replaying = None
        for slot in [each for each in self._slots(round) if each not in self._clean]:
            self.replaying = slot
            try:
                await self._recover(slot)
            except (JournalDamaged, BlockDamaged) as error:
                if self.volume.options.journal_skipped is not None:
                    self.volume.options.journal_skipped(str(error))
                    continue
                self.failed[slot] = self.damage = str(error)
                raise
            except OSError as error:
                self.failed[slot] = error.strerror or str(error)
                raise
            finally:
                self.replaying = None
        self._note_work(round)
        self.started, self.damage = identity, ""

    def _forget_clean(self, round: Round | None) -> None:
        """Each mount that joins at the start of a cluster interrupts the round. The journals that this mount has
        replayed until then stay clean, because no gate opens before it has ended a start (GFS-178)."""
        if round is None or self.started != -1 or self.failed:
            self._clean.clear()
        else:
            self._clean -= {entry.slot for entry in (*round.members, *round.failed)}

    async def _count_journals(self) -> None:
        """Reads the superblock again, because other nodes may have added journals, and used them, since this node read
        it."""
        await self.volume.reread_superblock()

    async def _learn_slots(self, round: Round) -> None:
        """Reads the names of the system files if a member has a slot that is new to this mount. That member takes its
        files only after this round, so this mount knows them in time (GFS-177)."""
        if any(b"journal%d" % entry.slot not in self.volume.system for entry in (*round.members, *round.failed)):
            await self.volume.learn_slots()

    def _slots(self, round: Round | None) -> list[int]:
        """The journals for this node to replay. The first member replays those of the failed members, or all if there
        is no survivor. A mount that joins survivors in their recovery reads these journals too, so that it is refused
        if one is damaged, and does not wait for the repair. Journals with a living owner are left to it."""
        own = self.volume.slot
        if round is None:
            return [slot for slot in range(self.volume.superblock.journals) if slot != own]
        is_first = not _ahead_of(round, own)
        if not _survivors(round):
            return self._free_slots(round) if is_first else []
        return sorted(entry.slot for entry in round.failed) if is_first or self._is_newcomer(round) else []

    def _free_slots(self, round: Round) -> list[int]:
        return sorted(set(range(self.volume.superblock.journals)) - {entry.slot for entry in round.members})

    def _is_newcomer(self, round: Round) -> bool:
        return all(entry.slot != self.volume.slot for entry in _survivors(round))

    def _note_work(self, round: Round | None) -> None:
        """A scan is due also if all journals were clean, because a failed node may only have had a file open. Every
        mount tries to merge the changes of a failed slot, because that is cheap, and the first one may be ending."""
        if round is None:
            self.scan_wanted = True
        elif round.failed or self._is_newcomer(round) or (round.left and self._relies_on_another):
            self._relies_on_another |= bool(round.failed)
            self.unmerged.update(entry.slot for entry in round.failed)
            self._untidy = round

    def finish(self, round: Round | None) -> bool:
        """Returns whether the gate may open: not for a round other than the one last started, and not if a journal
        could not be replayed."""
        identity = round.id if round is not None else 0
        return identity == self.started and not self.failed

    async def stop(self) -> None:
        """Waits for the replays under way, and lets no other begin. A mount calls this before it leaves, because
        the next one then replays the same journal and opens the gate (GFS-178)."""
        self._stopped = True
        for slot in sorted(self._under_way):
            if slot in self._under_way:
                self._under_way[slot].append(ended := self.volume.world.future())
                await ended

    async def _recover(self, slot: int) -> None:
        volume = self.volume
        waiters = self._under_way.get(slot)
        if waiters is None:
            glock = volume.locks.table.get(JOURNAL, slot)
            await volume.locks.hold(glock, EX, NOEXP)
            if self._stopped:
                await volume.world.future()  # The departure of this mount ends the round.
            waiters = self._under_way[slot] = []
            volume.world.spawn(self._carry_out(slot, glock), f"gfs: replay journal {slot}")
        waiter = volume.world.future()
        waiters.append(waiter)
        error = await waiter
        if error is not None:
            raise error

    async def _carry_out(self, slot: int, glock: Glock) -> None:
        """Replays a journal in a task of its own, so that cancelling a round does not interrupt the writes."""
        failure: Exception | None = None
        try:
            await self._replay(slot)
        except (JournalDamaged, BlockDamaged, OSError, ClusterError) as error:
            failure = error
        finally:
            self.volume.locks.drop(glock, EX)
        if failure is None:
            self.volume.locks.give_up(glock)
        for waiter in self._under_way.pop(slot):
            if not waiter.done():
                waiter.set_result(failure)

    async def _replay(self, slot: int) -> None:
        volume = self.volume
        await volume.reread_superblock()  # the journal, or its images, may lie in an area that a grow has added
        ring = await self.journals.ring_of(slot)
        uuid, wall = volume.superblock.uuid, volume.world.wall_ns()
        state = await replay_slot(volume.device, ring, slot, uuid, wall, self._erase_freed, self.permit)
        if not state.clean:
            self.replayed.append(slot)
            self.found_open[slot] = state.head.sequence
            self.scan_wanted = True
        self.note_parking(state)
        self.unmerged.add(slot)
        self._clean.add(slot)

    def note_parking(self, state: JournalState) -> None:
        """Notes the files with parked extents in a replayed journal, because no program may ever open them again."""
        for number, image in state.images.items():
            if fmt.HEADER.unpack_from(image)[1] == fmt.DINODE:
                head = fmt.DINODE_HEAD.unpack_from(image, fmt.HEADER_SIZE)
                if head[12] & fmt.PARKS:
                    self.parking.add((number, head[0]))

    async def _erase_freed(self, state: JournalState) -> None:
        """Writes zeros over dinodes that the failed node had freed, because it may not have done so itself, and their
        blocks must not look like files. Only the groups in this journal count. If a header is not in it, its group had
        gone to another node, which may have failed too and may have a newer image."""
        volume, known = self.volume, dict(state.images)

        async def read(number: int) -> bytearray:
            if number not in known:
                known[number] = bytes(await volume.device.read_metadata(number, volume.fsid))
            return bytearray(known[number])

        freed: list[int] = []
        for number in sorted(state.revoked_numbers):
            try:
                rgrp = volume.rgrp_of(number)
                if rgrp.number not in state.images or number in state.images:
                    continue
                recorded = await rgrp.recorded_state(number, read)
            except BlockDamaged:
                continue
            if recorded == fmt.FREE:
                freed.append(number)
        await volume.device.write_runs((number, fmt.ZERO_BLOCK) for number in freed)

    # --- after the gate has opened -----------------------------------------------------------------------------------

    @property
    def leaves_work(self) -> bool:
        return self.scan_wanted or bool(self.unmerged or self.parking) or self._untidy is not None

    def give_up_work(self) -> None:
        self.scan_wanted = False
        self.unmerged.clear()
        self.parking.clear()
        self._untidy = None

    async def _is_first_writer(self, round: Round) -> bool:
        ahead = _ahead_of(round, self.volume.slot)
        if ahead and self.writers is not None:
            with suppress(ClusterError):  # The lockspace is lost, and this mount with it.
                return not ahead & await self.writers()
        return not ahead

    async def tidy_up(self) -> None:
        """Runs the steps that need ordinary locks (GFS-13). If this node fails before it has completed one of them, the
        next recovery repeats it. A freeze defers the steps that have not begun."""
        changes, round = self.volume.changes, self._untidy
        if round is not None:
            is_first = await self._is_first_writer(round)
            if round is self._untidy:  # Otherwise there is a newer round, or the mount is ending.
                self._untidy = None
                self.scan_wanted |= is_first
                self._relies_on_another &= not is_first
                if is_first and self._is_newcomer(round):  # Read-only mounts may have replayed any journal.
                    self.unmerged.update(self._free_slots(round))
        while self.unmerged and changes.enter_nowait():
            slot = min(self.unmerged)
            self.unmerged.discard(slot)
            with changes:
                await self.totals.publish_for(slot)
        while self.parking:  # The read of such a dinode begins its release (ops/releases.py).
            self.parking.discard(file := min(self.parking))
            with suppress(OSError):  # The file has been removed, or is damaged.
                self.volume.drop(await self.volume.hold_named(*file, SH), SH)
        if self.scan_wanted and changes.enter_nowait():
            self.scan_wanted = False
            with changes:
                await self.volume.learn_size()
                await self.journals.finish()
            await self.references.scan_unlinked()
