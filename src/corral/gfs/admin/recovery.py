"""Recovery of journals: a node's own when it mounts, and the journals of failed nodes in a round
(docs/internals/design/recovery.md).

For each slot: hold the journal's glock in EX, scan the journal, replay it and write a clean header. A living owner
holds that glock, so it is granted only when the owner is gone. After the gate has opened, this node adds the slot's
statfs changes to the totals, in one transaction of its own journal, and frees the unlinked files that failed nodes had
open.

  GFS-13  Until the gate is open, nothing but journals is locked. The changes that a failed node made under its locks
          are on the disk only after every journal has been replayed. A node that read earlier would work with the old
          state.

Every step may be repeated, so if the node that recovers a journal fails, another does so in the next round. If it
learns only that a newer round has begun, it goes on, and the newer round waits for it: its writes under way could
otherwise overwrite what other nodes write later.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final, final

from corral.base.errors import ClusterError
from corral.base.view import Round, Slotted
from corral.gfs.admin.jadd import Journals
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.journal.replay import JournalDamaged, JournalState, replay_slot
from corral.gfs.locking.glock import EX, JOURNAL, NOEXP, Glock
from corral.gfs.ops.references import References
from corral.gfs.space.totals import Totals
from corral.gfs.volume import Volume


def _survivors(round: Round) -> list[Slotted]:
    newcomers = set(round.joined)
    return [entry for entry in round.members if entry.member not in newcomers]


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
        self.unmerged: set[int] = set()  # slots recovered here whose statfs changes are not in the totals yet
        self.failed: dict[int, str] = {}  # slots whose replay failed: the gate stays closed
        self.damage = ""  # the reason why no node can replay a journal, until a round has replayed all
        self.replaying: int | None = None  # the slot whose journal is being replayed, or waited for
        self.permit: Callable[[], Awaitable[None]] | None = None  # as for `replay_slot`
        self._under_way: dict[int, list[Any]] = {}  # slot -> futures of the rounds that wait for its replay

    async def start(self, round: Round | None) -> None:
        """Replays the journals that this node must replay in a round. `round` is None if no other node can mount the
        filesystem. Raises JournalDamaged or BlockDamaged if no node can replay a journal, OSError if this node cannot
        do so now. May be called again."""
        identity = round.id if round is not None else 0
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
        for slot in self._slots(round):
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
        self.started, self.damage = identity, ""

    async def _count_journals(self) -> None:
        """Reads the superblock again, because other nodes may have added journals, and used them, since this node read
        it."""
        await self.volume.reread_superblock()

    async def _learn_slots(self, round: Round) -> None:
        """Reads the names of the system files if a member has a slot that is new to this mount. That member takes its
        files only after this round, so this mount knows them in time (GFS-177)."""
        if any(b"journal%d" % entry.slot not in self.volume.system for entry in round.members):
            await self.volume.learn_slots()

    def _slots(self, round: Round | None) -> list[int]:
        """The journals for this node to replay. A survivor replays the journals of the failed members. If there is no
        survivor, the members replay all. Journals with a living owner are left to it."""
        own = self.volume.slot
        every = range(self.volume.superblock.journals)
        if round is None:
            self.scan_wanted = True
            return [slot for slot in every if slot != own]
        alive = {entry.slot for entry in round.members}
        survivors = _survivors(round)
        if not survivors:
            self.scan_wanted = True
            return [slot for slot in every if slot not in alive]
        if round.failed and own == min(entry.slot for entry in survivors):
            self.scan_wanted = True  # also if all journals are clean: a failed node may only have had a file open
        return [slot for slot in sorted({entry.slot for entry in round.failed}) if slot not in alive]

    def finish(self, round: Round | None) -> bool:
        """Returns whether the gate may open: not for a round other than the one last started, and not if a journal
        could not be replayed."""
        identity = round.id if round is not None else 0
        return identity == self.started and not self.failed

    async def _recover(self, slot: int) -> None:
        volume = self.volume
        waiters = self._under_way.get(slot)
        if waiters is None:
            glock = volume.locks.table.get(JOURNAL, slot)
            await volume.locks.hold(glock, EX, NOEXP)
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
        self.unmerged.add(slot)

    async def _erase_freed(self, state: JournalState) -> None:
        """Writes zeros over dinodes that the failed node had freed, because it may not have done so itself, and their
        blocks must not look like files. Only the groups in this journal count. If a header is not in it, its group had
        gone to another node, which may have failed too and may have a newer image."""
        volume = self.volume

        async def read(number: int) -> bytearray:
            image = state.images.get(number)
            return await volume.device.read_metadata(number, volume.fsid) if image is None else bytearray(image)

        for number in sorted(state.revoked_numbers):
            try:
                rgrp = volume.rgrp_of(number)
                if rgrp.number not in state.images or number in state.images:
                    continue
                recorded = await rgrp.recorded_state(number, read)
            except BlockDamaged:
                continue
            if recorded == fmt.FREE:
                await volume.device.write(number, [fmt.ZERO_BLOCK])

    # --- after the gate has opened -----------------------------------------------------------------------------------

    @property
    def leaves_work(self) -> bool:
        return self.scan_wanted or bool(self.unmerged)

    def give_up_work(self) -> None:
        self.scan_wanted = False
        self.unmerged.clear()

    async def tidy_up(self) -> None:
        """Runs the steps that need ordinary locks (GFS-13). If this node fails before it has completed one of them, the
        next recovery repeats it. A freeze defers the steps that have not begun."""
        changes = self.volume.changes
        while self.unmerged and changes.enter_nowait():
            slot = min(self.unmerged)
            self.unmerged.discard(slot)
            with changes:
                await self.totals.publish_for(slot)
        if self.scan_wanted and changes.enter_nowait():
            self.scan_wanted = False
            with changes:
                await self.volume.learn_size()
                await self.journals.finish()
            await self.references.scan_unlinked()
