"""Admits the steps that change what a user, a group or a directory uses.

The table promises each slot a part of the room that is left below a limit. A step that fits into the room of its slot
needs only the slot's own tally, which it *pins*: it holds the glock locally in SH while the mount has it in EX. So
steps run side by side, and no other mount gets the tally in the middle of one. Any other step takes the table, and
recalls the promises of the other slots before it is refused.

Invariants:
  GFS-62  The use of a key, in its record and in all tallies together, is the sum of what its inodes are charged for.
  GFS-63  A step to which a limit applies never raises the use of all nodes together above that limit.
  GFS-64  A step is refused only if it would do so.
"""

from collections.abc import Mapping
from contextlib import suppress
from errno import EDQUOT, EXDEV
from typing import Final, final

from corral.api.gfs import Caller
from corral.gfs.cache.inode import S_ISGID, Inode
from corral.gfs.cache.quota import DIRECTORY, ENTRIES_MAX, OFF, ON, UNKNOWN, UNLIMITED, Entry, Record, Tally, name_key
from corral.gfs.disk import format as fmt
from corral.gfs.locking.glock import EX, SH
from corral.gfs.space.quota.errors import DirectoryFull
from corral.gfs.space.quota.table import Table
from corral.gfs.space.quota.tickets import Demand, Intent, Ticket
from corral.gfs.volume import Volume

OWING_MAX: Final = 4096  # So many inodes wait for a late charge. Any further one is charged with its next step.
NO_INTENTS: Final[list[Intent]] = []

Beside = Mapping[int, int] | None


@final
class Admission:
    """Gives out the tickets of one mount. The caller has passed the gate for changes, holds the inodes of its step in
    EX, and holds no resource group and no other ticket."""

    def __init__(self, volume: Volume, table: Table) -> None:
        self.table: Final = table
        self._volume: Final = volume
        self._tally: Tally | None = None
        self._covered: Final[set[int]] = set()
        self._owing: Final[dict[int, Inode]] = {}
        self._ended_epoch = 0  # This mount knows that quotas were turned off in this epoch.
        volume.uncharged = self._note_uncharged

    # --- intents -----------------------------------------------------------------------------------------------------

    def linking(self, inode: Inode, target: Inode) -> list[Intent]:
        """Returns the intents of a step that gives a file a further name in `target`."""
        if not self._volume.has_quotas:
            return NO_INTENTS
        intent = Intent(inode, inode.uid, inode.gid, target.quota_directory)
        intent.is_inexact = inode.nlink > 0 and inode.quota_directory != target.quota_directory
        return [intent]

    def moving(self, inode: Inode, source: Inode, target: Inode) -> list[Intent]:
        """Returns the intents of a step that moves a name from `source` to `target`."""
        if not self._volume.has_quotas:
            return NO_INTENTS
        intent = Intent(inode, inode.uid, inode.gid, quota_in(target, inode))
        intent.is_forced = source.quota_directory == target.quota_directory
        if inode.directory is not None:
            intent.tree_target = target.quota_directory
        if not intent.is_forced and not inode.flags & fmt.QUOTA_TOP:
            has_names = inode.directory is not None and inode.directory.entries > 0
            has_links = inode.directory is None and inode.nlink > 1 and inode.quota_directory != intent.directory
            intent.is_inexact = has_names or has_links
        return [intent]

    # --- whole steps -------------------------------------------------------------------------------------------------

    async def change_owner(self, inode: Inode, uid: int | None, gid: int | None, caller: Caller) -> None:
        """Moves an inode with its use to other owners. It does not wait after the change, so the caller's step can go
        on. Raises EDQUOT."""
        uid, gid = inode.uid if uid is None else uid, inode.gid if gid is None else gid
        intent = Intent(inode, uid, gid, inode.quota_directory)
        if intent.uid != inode.uid or intent.gid != inode.gid:
            intent.by_root = not caller.uid
            ticket = await self.admit(None, 0, [intent])
            if ticket is not None:
                inode.uid, inode.gid = intent.uid, intent.gid
                ticket.end()

    async def count(self, inode: Inode, directory: int) -> None:
        """Charges an inode to its owners and to this directory quota, whatever their limits are. It does not wait after
        the change."""
        intent = Intent(inode, inode.uid, inode.gid, directory)
        intent.is_forced = True
        await self._volume.throttle()
        ticket = await self.admit(None, 0, [intent])
        if ticket is not None:
            inode.quota_directory = directory
            ticket.end()

    async def require(self, inode: Inode, blocks: int, beside: Beside = None) -> bool:
        """Raises EDQUOT unless the inode can get so many blocks now, `beside` so many others by key. Returns whether a
        limit applies."""
        ticket = await self.admit(inode, blocks, NO_INTENTS, beside)
        if ticket is None:
            return False
        is_limited = ticket.is_limited
        ticket.cancel()
        return is_limited

    # --- tickets -----------------------------------------------------------------------------------------------------

    async def admit(
        self, inode: Inode | None, need: int, intents: list[Intent], beside: Beside = None
    ) -> Ticket | None:
        """Admits a step with these intents that takes `need` blocks, of which a new inode gets its own and `inode`
        the others. Returns None if there is nothing to charge. Raises EDQUOT or EXDEV."""
        volume = self._volume
        if not intents and (inode is None or inode.quota_epoch <= self._ended_epoch):
            return None
        tally = self._pin_nowait() or await self._pin()
        if tally.state == ON and not _is_inexact(intents):
            ticket = Ticket(volume, tally, self._covered, inode, need, intents, beside)
            if not ticket.lacking():
                ticket.begin()
                return ticket
        volume.drop(tally.inode, SH)
        if tally.state == OFF:
            self._ended_epoch = tally.epoch
            return None
        return await self._admit_with_table(inode, need, intents, beside)

    def _pin_nowait(self) -> Tally | None:
        tally = self._tally
        if tally is None or tally.payload is not tally.inode.payload:
            return None
        glock = tally.inode.glock
        return tally if glock.state == EX and self._volume.locks.try_hold(glock, SH) else None

    async def _pin(self) -> Tally:
        volume, known = self._volume, self._tally
        if known is not None and known.inode.glock.state == EX:  # A request for EX would wait for all other pins.
            tally = self._tally = await self.table.hold_tally(volume.slot, SH)
            if tally.inode.glock.state == EX:
                return tally
            volume.drop(tally.inode, SH)
        tally = self._tally = await self.table.hold_tally(volume.slot, EX)
        volume.locks.share(tally.inode.glock)
        return tally

    async def _admit_with_table(
        self, inode: Inode | None, need: int, intents: list[Intent], beside: Beside
    ) -> Ticket | None:
        volume, table = self._volume, self.table
        head = await table.hold(EX)
        try:
            tally = self._tally = await table.hold_tally(volume.slot, EX)
            ticket = None
            try:
                if tally.state == UNKNOWN or head.state != ON:  # A command that turns quotas off may have failed.
                    tally.reset()
                    tally.learn(head)
                    volume.touch(tally.inode)
                if tally.state == ON:
                    ticket = await self._renew(tally, inode, need, intents, beside)
            finally:
                if ticket is None:
                    volume.drop(tally.inode, EX)
                else:
                    volume.locks.share(tally.inode.glock)
            return ticket
        finally:
            table.drop(EX)

    async def _renew(
        self, tally: Tally, inode: Inode | None, need: int, intents: list[Intent], beside: Beside
    ) -> Ticket:
        """Gets the room that the tally lacks for a step. The table and the tally are held in EX."""
        if _is_inexact(intents):
            raise OSError(EXDEV, "the two directories belong to different quotas")
        ticket = Ticket(self._volume, tally, self._covered, inode, need, intents, beside)
        if len(tally.entries) + len([key for key in ticket.demands if key not in tally.entries]) > ENTRIES_MAX:
            await self.table.merge_all(tally)
        for key in ticket.lacking():
            await self._get_room(tally, key, ticket.demands[key])
        ticket.begin()
        return ticket

    async def _get_room(self, tally: Tally, key: int, demand: Demand) -> None:
        table = self.table
        if key in tally.entries:
            await table.merge(tally, key)
        await self._volume.journal.wait_for_room()
        record = await table.ensure(key)
        if tally.slot in record.holders():
            await table.merge(tally, key)  # The record names an entry that is missing, so this reports the damage.
        if not _fits(record, demand):
            await table.recall(record)  # GFS-64
            record = await table.ensure(key)
            if demand.is_checked and not _fits(record, demand):
                reason = f"the quota of {name_key(key)} is used up"
                raise DirectoryFull(EDQUOT, reason) if key >> 32 == DIRECTORY else OSError(EDQUOT, reason)
        shares = 2 * (record.slots.bit_count() + 1)
        blocks = _room(record.limit_blocks, record.blocks + record.promised_blocks, demand.blocks, shares)
        files = _room(record.limit_files, record.files + record.promised_files, demand.files, shares)
        table.promise(record, tally, Entry(key, blocks, files))

    # --- changes without a ticket ------------------------------------------------------------------------------------

    def _note_uncharged(self, inode: Inode) -> None:
        """Schedules the charge for an inode whose blocks have changed in a step without a ticket."""
        owing = self._owing
        if inode.number in self._covered or inode.quota_epoch <= self._ended_epoch or len(owing) >= OWING_MAX:
            return
        is_idle = not owing
        owing[inode.number] = inode
        if is_idle:
            self._volume.world.spawn(self._charge_late(), "gfs: charge quotas")

    async def _charge_late(self) -> None:
        volume, owing = self._volume, self._owing
        while owing:
            number = next(iter(owing))
            # After an error the dinode still shows the difference, and its next step charges it.
            with suppress(OSError), await volume.changes.enter():
                inode = await volume.hold_named(number, owing[number].formal, EX)
                try:
                    await self.count(inode, inode.quota_directory)
                finally:
                    volume.drop(inode, EX)
            del owing[number]


def creating(parent: Inode, caller: Caller, blocks: int) -> Intent:
    """Returns the intent of a step that creates an inode of so many blocks in this directory."""
    intent = Intent(None, caller.uid, group_in(parent, caller), parent.quota_directory)
    intent.by_root, intent.new_blocks = not caller.uid, blocks
    return intent


def quota_in(parent: Inode, inode: Inode) -> int:
    """Returns the directory quota that an inode has in this directory."""
    return inode.quota_directory if inode.flags & fmt.QUOTA_TOP else parent.quota_directory


def _is_inexact(intents: list[Intent]) -> bool:
    return any(intent.is_inexact for intent in intents)


def _fits(record: Record, demand: Demand) -> bool:
    """Returns whether the demand fits below the limits, even if all slots use what they were promised."""
    blocks = record.blocks + record.promised_blocks + demand.blocks
    files = record.files + record.promised_files + demand.files
    if demand.blocks > 0 and 0 < record.limit_blocks < blocks:
        return False
    return not (demand.files > 0 and 0 < record.limit_files < files)


def _room(limit: int, taken: int, demanded: int, shares: int) -> int:
    """Returns the room of a new entry: the demand, and one share of what is left then."""
    if not limit:
        return UNLIMITED
    left, demanded = limit - taken, max(0, demanded)
    return left if left <= demanded else demanded + (left - demanded) // shares


def group_in(parent: Inode, caller: Caller) -> int:
    """Returns the group of a file that `caller` creates in the directory `parent`."""
    return parent.gid if parent.mode & S_ISGID else caller.gid
