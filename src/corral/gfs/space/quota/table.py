"""The quota table that all mounts share, and the tallies of the slots, under the glocks of their system files.

The glock of `quota` also protects the blocks of the table. A mount takes it before any tally of another slot, and it
holds two tallies only while it has the table in EX. A tally whose owner has failed or unmounted needs no special case,
because its glock is granted like that of any file.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from errno import EIO
from typing import Final, Protocol, final

from corral.gfs.cache.inode import Inode
from corral.gfs.cache.quota import (
    COUNT,
    DIRECTORY,
    ID_MASK,
    RECORDS_MAX,
    UNKNOWN,
    Entry,
    Head,
    QuotaBlock,
    Record,
    Tally,
    bucket_of,
    name_key,
)
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.locking.glock import EX, INODE, SH, TRY, TRY_CALLBACK
from corral.gfs.volume import Volume

BLOCKS_MAX: Final = 512  # A hold begins with at most so many unchanged blocks of the table in memory.


class Space(Protocol):
    """A resource group that is held for one step."""

    def allocate_block(self) -> int: ...
    def done(self) -> None: ...


@final
class Table:
    """Reads and changes records. Except for `hold` and `hold_tally`, the caller holds the table: in EX for a change.
    `space(need, goal, None)` holds a resource group. Every method raises EIO for damage."""

    def __init__(self, volume: Volume, space: Callable[[int, int, Inode | None], Awaitable[Space]]) -> None:
        self._volume: Final = volume
        self._space: Final = space
        self._head: Head | None = None
        self._blocks: dict[int, QuotaBlock] = {}
        self._tallies: Final[dict[int, Tally]] = {}

    # --- holding -----------------------------------------------------------------------------------------------------

    @property
    def head(self) -> Head:
        assert self._head is not None
        return self._head

    async def hold(self, state: int) -> Head:
        inode = await self._hold_file(b"quota", state)
        if self._head is None or self._head.payload is not inode.payload:
            try:
                self._head, self._blocks = Head(inode), {}
            except BlockDamaged as error:
                self._volume.drop(inode, state)
                raise self._damage(error) from None
        if len(self._blocks) > BLOCKS_MAX:
            self._blocks = {number: block for number, block in self._blocks.items() if block.dirty}
        return self.head

    def drop(self, state: int) -> None:
        self._volume.drop(self.head.inode, state)

    def blocks_of(self, inode: Inode) -> list[QuotaBlock]:
        """Returns the blocks of the table that are in memory, if this loaded inode is its system file."""
        return list(self._blocks.values()) if self._head is not None and self._head.payload is inode.payload else []

    async def hold_tally(self, slot: int, state: int) -> Tally:
        """Holds the tally of a slot. The caller drops its inode."""
        inode = await self._hold_file(b"quota_change%d" % slot, state)
        tally = self._tallies.get(slot)
        if tally is None or tally.payload is not inode.payload:
            try:
                tally = self._tallies[slot] = Tally(inode, slot)
            except BlockDamaged as error:
                self._volume.drop(inode, state)
                raise self._damage(error) from None
        return tally

    async def _hold_file(self, name: bytes, state: int) -> Inode:
        volume = self._volume
        try:
            if name not in volume.system:  # The slot was added after this mount had begun.
                await self._reread_master()
            return await volume.hold_system(name, state)
        except BlockDamaged as error:
            raise self._damage(error) from None

    async def _reread_master(self) -> None:
        """Reads the names of the system files. A read without a lock can fail while journals are added, so only a
        second read under the lock shows damage (GFS-91). It does not wait for that lock, against the lock order."""
        volume = self._volume
        await volume.reread_superblock()
        with suppress(BlockDamaged):
            await volume.read_system()
            return
        glock = volume.locks.table.get(INODE, volume.superblock.master)
        if not await volume.locks.hold(glock, SH, TRY | TRY_CALLBACK):
            raise OSError(EIO, "the system files cannot be read while journals are added: try again")
        try:
            await volume.reread_superblock()
            await volume.read_system()
        finally:
            volume.locks.drop(glock, SH)

    def _damage(self, error: BlockDamaged) -> OSError:
        damage = self._volume.damage(error, "quotas")
        return OSError(EIO, f"{damage.strerror}; unmount everywhere and run `corral gfs fsck --repair`")

    # --- records -----------------------------------------------------------------------------------------------------

    async def chain(self, bucket: int) -> list[QuotaBlock]:
        """Returns the blocks of a bucket."""
        volume, head = self._volume, self.head
        chain: dict[int, QuotaBlock] = {}
        number = head.buckets[bucket]
        try:
            while number:
                block = self._blocks.get(number)
                if block is None:
                    volume.rgrp_of(number)
                    block = QuotaBlock(number, head.inode.glock, bucket, head.epoch)
                    block.take(await volume.read_block(number))
                    self._blocks[number] = block
                if number in chain or block.bucket != bucket:
                    raise BlockDamaged(number, "is used twice by the quota table")
                block.enter_epoch(head.epoch)
                chain[number] = block
                number = block.next
        except BlockDamaged as error:
            raise self._damage(error) from None
        return list(chain.values())

    async def find(self, key: int) -> Record | None:
        for block in await self.chain(bucket_of(key)):
            if key in block.records:
                return block.records[key]
        return None

    async def ensure(self, key: int) -> Record:
        """Returns the record of a key, and adds one if there is none. Raises ENOSPC."""
        record = await self.find(key)
        if record is None:
            bucket = bucket_of(key)
            roomy = [block for block in await self.chain(bucket) if len(block.records) < RECORDS_MAX]
            block = roomy[0] if roomy else await self._grow(bucket)
            record = block.records[key] = Record(key, block)
            self.save(record)
        return record

    async def _grow(self, bucket: int) -> QuotaBlock:
        head = self.head
        space = await self._space(1, head.inode.number, None)
        try:
            block = QuotaBlock(space.allocate_block(), head.inode.glock, bucket, head.epoch)
            block.next, head.buckets[bucket] = head.buckets[bucket], block.number
            self._blocks[block.number] = block
            self._volume.journal.add(block)
            self.save_head()
        finally:
            space.done()
        return block

    def save(self, record: Record) -> None:
        self._volume.journal.add(record.block)

    def save_head(self) -> None:
        self.head.store()
        self._volume.touch(self.head.inode)

    def prune(self, record: Record) -> None:
        """Removes a record that has no use and no purpose. A directory counts for its own quota, so a quota without
        files has lost its directory, unless a walk has yet to reach it."""
        if record.files or record.blocks or record.slots:
            return
        if record.key >> 32 == DIRECTORY:
            is_needed = self.head.walk == COUNT or self.head.walk_directory == record.key & ID_MASK
        else:
            is_needed = record.limit_blocks > 0 or record.limit_files > 0
        if not is_needed:
            del record.block.records[record.key]
            self.save(record)

    # --- records and tallies together --------------------------------------------------------------------------------

    def promise(self, record: Record, tally: Tally, entry: Entry) -> None:
        """Adds an entry to a tally that is held in EX, and its room to the record, in one step (GFS-63)."""
        tally.add(entry)
        record.promised_blocks += entry.promised_blocks
        record.promised_files += entry.promised_files
        record.slots |= 1 << tally.slot
        self.save(record)
        self._volume.touch(tally.inode)

    async def merge(self, tally: Tally, key: int) -> None:
        """Moves the entry of a key from a tally that is held in EX into its record, in one step (GFS-62)."""
        await self._volume.journal.wait_for_room()
        record, entry = await self.find(key), tally.entries.get(key)
        if record is None or entry is None or not _is_promised(record, tally, entry):
            raise self._damage(BlockDamaged(tally.inode.number, f"does not match the quota of {name_key(key)}"))
        record.blocks += entry.blocks
        record.files += entry.files
        record.promised_blocks -= entry.promised_blocks
        record.promised_files -= entry.promised_files
        record.slots &= ~(1 << tally.slot)
        tally.remove(entry)
        self.save(record)
        self._volume.touch(tally.inode)
        self.prune(record)

    async def merge_all(self, tally: Tally) -> None:
        for key in list(tally.entries):
            await self.merge(tally, key)

    async def recall(self, record: Record) -> None:
        """Merges all entries of a key. The record is then exact until the table is dropped, but it may be pruned."""
        for slot in record.holders():
            tally = await self.hold_tally(slot, EX)
            try:
                await self.merge(tally, record.key)
            finally:
                self._volume.drop(tally.inode, EX)

    async def sweep(self, *, merge: bool = True) -> bool:
        """Empties all tallies, so that no mount takes a further step before it has read the head again (GFS-65).
        Returns whether a watched directory was moved since the last sweep."""
        volume, moved = self._volume, False
        await volume.reread_superblock()
        for slot in range(volume.superblock.journals):
            tally = await self.hold_tally(slot, EX)
            try:
                if merge:
                    await self.merge_all(tally)
                await volume.journal.wait_for_room()
                moved = moved or tally.moved
                if tally.state != UNKNOWN:
                    tally.reset()
                    volume.touch(tally.inode)
            finally:
                volume.drop(tally.inode, EX)
        return moved

    async def uses(self, records: list[Record]) -> list[tuple[int, int]]:
        """Returns the blocks and the files of each record, with the entries of all tallies. It changes nothing."""
        blocks, files = [record.blocks for record in records], [record.files for record in records]
        for slot in sorted({slot for record in records for slot in record.holders()}):
            tally = await self.hold_tally(slot, SH)
            for at, record in enumerate(records):
                entry = tally.entries.get(record.key)
                if entry is not None:
                    blocks[at] += entry.blocks
                    files[at] += entry.files
            self._volume.drop(tally.inode, SH)
        return [(max(0, blocks[at]), max(0, files[at])) for at in range(len(records))]


def _is_promised(record: Record, tally: Tally, entry: Entry) -> bool:
    covers = record.promised_blocks >= entry.promised_blocks and record.promised_files >= entry.promised_files
    return covers and bool(record.slots >> tally.slot & 1)
