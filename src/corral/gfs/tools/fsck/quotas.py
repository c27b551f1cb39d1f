"""Compares the quota table and the tallies with the inodes, and repairs them.

A repair keeps the limits in all sound blocks, cuts each chain before a damaged block, and begins a new epoch. A mount
then counts all files again, in the same way as when quotas are turned on.
"""

from collections import Counter
from typing import Final, Protocol, final

from corral.base.world import World
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import USED, BlockDamaged
from corral.gfs.disk.inode import Inode
from corral.gfs.disk.meta import Meta
from corral.gfs.disk.quota import (
    COUNT,
    DIRECTORY,
    ID_MASK,
    NO_WALK,
    OFF,
    ON,
    UNKNOWN,
    Entry,
    Head,
    QuotaBlock,
    Record,
    Tally,
    keys_of,
    name_key,
)
from corral.gfs.disk.superblock import Superblock
from corral.gfs.mount import mount
from corral.gfs.tools.fsck.bitmap import Bitmaps


class Check(Protocol):
    """The run of fsck of which this check is a part."""

    world: World
    device: Device
    repair: bool
    superblock: Superblock
    system: dict[bytes, tuple[int, int]]
    bitmaps: Bitmaps

    def found(self, code: str, block: int, message: str, *, repaired: bool = False) -> None: ...
    async def allow(self, feature: int, use: str) -> None: ...
    async def read_inode(self, number: int) -> Inode: ...
    async def write_meta(self, meta: Meta) -> None: ...


@final
class QuotaCheck:
    """`add` gets every inode. `compare` follows when all other blocks are claimed, and `recount` after all repairs."""

    def __init__(self, check: Check) -> None:
        self._check: Final = check
        self._blocks: Final[Counter[tuple[int, int]]] = Counter()  # These two sums are stored by epoch and key.
        self._files: Final[Counter[tuple[int, int]]] = Counter()
        self._named: Final[Counter[int]] = Counter()  # This counts the inodes with a name, by their epoch.
        self._last_directory = 0
        self._has_lag = False  # An inode has other blocks than it is charged for. That is no damage.
        self._is_wrong = False
        self._must_count = False

    def add(self, inode: Inode) -> None:
        if inode.flags & fmt.SYSTEM:
            return
        self._named[inode.quota_epoch] += inode.nlink > 0
        self._last_directory = max(self._last_directory, inode.quota_directory)
        if inode.quota_epoch:
            self._has_lag = self._has_lag or inode.quota_blocks != inode.blocks
            for key in keys_of(inode.uid, inode.gid, inode.quota_directory):
                self._blocks[inode.quota_epoch, key] += inode.quota_blocks
                self._files[inode.quota_epoch, key] += 1

    def _found(self, block: int, message: str) -> None:
        self._is_wrong = True
        self._check.found("quota", block, message, repaired=self._check.repair)

    async def compare(self, *, has_orphans: bool) -> None:
        """Claims the blocks of the table, and reports every difference. Orphans may get another directory quota."""
        check = self._check
        head = await self._read_head()
        if head is None:
            return
        newest = max(self._named, default=0)
        if head.epoch < newest or head.last_directory < self._last_directory:
            self._found(head.inode.number, "the quota table is lost, or older than the inodes: check all limits")
            head.state = ON
        if head.state != UNKNOWN:
            await check.allow(fmt.QUOTAS, "the filesystem has quotas")
        records = await self._read_table(head)
        tallies = await self._read_tallies(head)
        if head.state == ON and not self._is_wrong:
            self._compare_use(head, records, tallies)
        if check.repair and (self._is_wrong or (head.state == ON and (self._has_lag or has_orphans))):
            directories = [key & ID_MASK for key in records if key >> 32 == DIRECTORY]
            head.last_directory = max(head.last_directory, self._last_directory, *directories)
            await self._begin_epoch(head, max(head.epoch, newest, *(each.block.epoch for each in records.values())))
            for tally in tallies:
                tally.reset()
                await check.write_meta(tally.inode)

    async def _begin_epoch(self, head: Head, last: int) -> None:
        self._must_count = head.state == ON
        head.epoch, head.walk, head.walk_directory = last + 1, COUNT if self._must_count else NO_WALK, 0
        head.state = ON if self._must_count else OFF
        if not self._check.superblock.incompatible & fmt.QUOTAS:
            head.state, head.epoch = UNKNOWN, 0
        head.store()
        await self._check.write_meta(head.inode)

    # --- reading -----------------------------------------------------------------------------------------------------

    async def _read_file(self, name: bytes) -> Inode | None:
        """Returns None for a damaged file, which the check of the system files has reported."""
        try:
            inode = await self._check.read_inode(self._check.system[name][1])
        except (BlockDamaged, KeyError):
            return None
        if len(inode.payload) != fmt.PAYLOAD:
            self._found(inode.number, f"{name.decode()} is not stuffed")
            inode.flags, inode.extents, inode.directory = fmt.STUFFED | fmt.SYSTEM, None, None
            inode.payload = bytearray(fmt.PAYLOAD)
        return inode

    async def _read_head(self) -> Head | None:
        inode = await self._read_file(b"quota")
        if inode is None:
            return None
        try:
            return Head(inode)
        except BlockDamaged as error:
            self._found(inode.number, f"all limits are lost: {error}")
            inode.payload = bytearray(fmt.PAYLOAD)
            return Head(inode)

    async def _read_tallies(self, head: Head) -> list[Tally]:
        tallies = []
        for slot in range(self._check.superblock.journals):
            inode = await self._read_file(b"quota_change%d" % slot)
            if inode is None:
                continue
            try:
                tally = Tally(inode, slot)
                if head.state == ON and tally.state != UNKNOWN and (tally.state, tally.epoch) != (ON, head.epoch):
                    raise BlockDamaged(inode.number, "belongs to another state of the quota table")
            except BlockDamaged as error:
                self._found(inode.number, f"quota_change{slot} cannot be used: {error}")
                inode.payload = bytearray(fmt.PAYLOAD)
                tally = Tally(inode, slot)
            tallies.append(tally)
        return tallies

    async def _read_table(self, head: Head) -> dict[int, Record]:
        """Returns all records. A repair unlinks each damaged block, with the rest of its chain."""
        records: dict[int, Record] = {}
        for bucket, first in enumerate(head.buckets):
            number, before = first, None
            while number:
                try:
                    block = await self._read_block(head, bucket, number, records)
                except BlockDamaged as error:
                    self._found(number, f"some limits are lost: {error}; compare `corral gfs quota list` with yours")
                    if before is None:
                        head.buckets[bucket] = 0
                    elif self._check.repair:
                        before.next = 0
                        await self._check.write_meta(before)
                    break
                records.update(block.records)
                number, before = block.next, block
        return records

    async def _read_block(self, head: Head, bucket: int, number: int, records: dict[int, Record]) -> QuotaBlock:
        check = self._check
        if not check.bitmaps.covers(number):
            raise BlockDamaged(number, "lies in no resource group")
        block = QuotaBlock(number, head.inode.glock, bucket, head.epoch)
        block.take(await check.device.read(number))
        if not records.keys().isdisjoint(block.records) or check.bitmaps.claim(number, 1, USED):
            raise BlockDamaged(number, "or one of its quotas is used twice")
        if block.epoch > head.epoch:
            self._found(number, "is newer than the head of the quota table")
        return block

    # --- sums --------------------------------------------------------------------------------------------------------

    def _compare_use(self, head: Head, records: dict[int, Record], tallies: list[Tally]) -> None:
        """Checks GFS-62 and GFS-66, and that each record has promised what the tallies have."""
        uncounted = sum(count for epoch, count in self._named.items() if epoch != head.epoch)
        if uncounted and head.walk != COUNT:
            self._found(head.inode.number, f"{uncounted} inodes are not counted for quotas")
        entries: dict[int, dict[int, Entry]] = {}
        for tally in tallies:
            for key, entry in tally.entries.items():
                entries.setdefault(key, {})[tally.slot] = entry
        for key in sorted({*records, *entries, *(key for epoch, key in self._files if epoch == head.epoch)}):
            record, unmerged = records.get(key), entries.get(key, {})
            if record is None:
                self._found(head.inode.number, f"the quota of {name_key(key)} has no record")
                continue
            record.block.enter_epoch(head.epoch)
            blocks = record.blocks + sum(entry.blocks for entry in unmerged.values())
            files = record.files + sum(entry.files for entry in unmerged.values())
            real = self._blocks[head.epoch, key], self._files[head.epoch, key]
            if (blocks, files) != real:
                self._found(record.block.number, f"blocks and files of {name_key(key)} say {blocks, files}, are {real}")
            elif (record.holders(), record.promised_blocks, record.promised_files) != (
                sorted(unmerged),
                sum(entry.promised_blocks for entry in unmerged.values()),
                sum(entry.promised_files for entry in unmerged.values()),
            ):
                self._found(record.block.number, f"the quota of {name_key(key)} differs from the tallies of the slots")

    async def recount(self) -> None:
        """Counts all files in the new epoch. The bitmaps must be right and the journals clean."""
        if not self._must_count:
            return
        check = self._check
        filesystem = await mount(check.world, check.device.disk, None, slot=0, repair=True)
        await filesystem.start(None)
        filesystem.recovery.give_up_work()
        await filesystem.go_live()
        try:
            await filesystem.switch_quotas(on=True)
        except OSError as error:
            advice = "mount it, and run `corral gfs quota on`"
            check.found("quota", check.system[b"quota"][1], f"the count has failed: {error.strerror}; {advice}")
        await filesystem.destroy()
