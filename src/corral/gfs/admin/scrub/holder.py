"""Checks parts under their glocks, and writes a bad block again if this mount has it in memory.

Invariants:
  GFS-120  A scrub calls a block bad only if it has read it under its glock, after the commit of all changes under that
           glock, and while no journal had a newer image of it.
  GFS-122  A scrub writes a block again only through the journal, under its glock in EX, and after it has read that the
           superblock is still that of this filesystem.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, final

from corral.gfs.admin.scrub.parts import FILE, GROUP, Outcome, Part, Walk, read_disk
from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.disk import label
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.meta import Meta
from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.disk.superblock import MountRefused, parse
from corral.gfs.locking.glock import EX, INODE, PATIENT, SH, TRY, UN, Glock
from corral.gfs.space.quota.table import Table
from corral.gfs.volume import Volume

REWRITES: Final = fmt.HEIGHT_MAX + 1  # A bad block hides the blocks below it, so each level needs a pass.


async def check_superblock(volume: Volume, number: int) -> None:
    """Raises BlockDamaged unless the disk has a superblock of this filesystem in this block."""
    try:
        found = parse(await read_disk(volume, number), number, 1 << 63, repair=True)
    except MountRefused as error:
        raise BlockDamaged(number, str(error)) from None
    if not found.is_of(volume.superblock):
        raise BlockDamaged(number, "belongs to another filesystem")


async def is_overwritten(volume: Volume) -> bool:
    """Returns whether another program has replaced the label, or has put a partition table over the last superblock."""
    with suppress(BlockDamaged):
        if label.is_replaced(await read_disk(volume, 0, label.FIRST_BLOCKS), volume.superblock):
            return True
    with suppress(BlockDamaged):
        return label.has_backup_table(await read_disk(volume, volume.superblock.copy_1))
    return False


async def may_rewrite(volume: Volume) -> bool:
    """Returns False if another program may have taken the disk, whose blocks a rewrite would destroy (GFS-122)."""
    try:
        await check_superblock(volume, fmt.SUPERBLOCK_AT)
    except BlockDamaged:
        return False
    return not volume.options.read_only and not await is_overwritten(volume)


async def confirm_locks(volume: Volume) -> None:
    """Waits for the lease, because a node without one may have lost its glocks. Raises EIO if it has."""
    while volume.device.guard is not None and (wait := volume.device.guard()) is not None:
        await wait


@final
class Holder:
    """The side of a scrub that each mount has, whichever node runs the scrub."""

    def __init__(self, volume: Volume, quotas: Table) -> None:
        self.volume: Final = volume
        self._quotas: Final = quotas

    async def check_held(self, parts: Sequence[Part], *, rewrite: bool) -> list[Outcome | None]:
        """Checks the parts whose glocks this mount has. The result is None for the others, and if the disk fails. A
        glock that leaves meanwhile is not called back, because its next holder may keep it until its unmount."""
        outcomes: list[Outcome | None] = [None] * len(parts)
        table = self.volume.locks.table
        with suppress(OSError):
            for at, part in enumerate(parts):
                glock = table.glocks.get(part.lock)
                if glock is not None and table.is_cached(glock, SH):
                    outcomes[at] = await self.check(part, TRY | PATIENT, rewrite=rewrite)
        return outcomes

    async def check(self, part: Part, flags: int, *, rewrite: bool) -> Outcome | None:
        """Checks a part under its glock, which it requests with `flags`. Returns None if it does not get the glock."""
        volume = self.volume
        volume.refuse()
        if part.lock == (INODE, volume.will_keep):
            return None  # A request would wait behind a hold that never ends.
        outcome, is_known = await volume.stalls.repeat(lambda: self._check_shared(part, flags))
        if is_known and rewrite and not volume.options.read_only:
            with await volume.changes.enter():
                return await self._rewrite(part) or outcome
        return outcome

    async def _check_shared(self, part: Part, flags: int) -> tuple[Outcome | None, bool]:
        """Returns the outcome, and whether this mount has one of the bad blocks in memory."""
        volume = self.volume
        glock = volume.locks.table.get(*part.lock)
        was_unused = glock.state == UN
        try:
            if not await self._hold(glock, SH, flags):
                return None, False
            try:
                outcome = await self._judge(part, glock)
                return outcome, bool(outcome.faults and outcome.faults.keys() & self._in_memory(glock).keys())
            finally:
                self._drop(glock, SH)
        finally:
            if was_unused and glock.cached is None and not (glock.forgotten or glock.dirty or glock.logged):
                volume.locks.discard_idle(glock)

    def _is_kept(self, glock: Glock) -> bool:
        """Returns whether the mount itself holds this glock in EX, until it ends."""
        return glock.cached in self.volume.kept

    async def _hold(self, glock: Glock, state: int, flags: int = 0) -> bool:
        """Takes the glock, but does not wait for a file that the mount of a slot never gives up (GFS-177)."""
        if not flags & TRY and glock.kind == INODE and glock.number in self.volume.slot_files:
            flags |= TRY | PATIENT
        return self._is_kept(glock) or await self.volume.locks.hold(glock, state, flags)

    def _drop(self, glock: Glock, state: int) -> None:
        if not self._is_kept(glock):
            self.volume.locks.drop(glock, state)

    async def _judge(self, part: Part, glock: Glock) -> Outcome:
        """Walks a part whose glock is held. The committed state may lack a new block or name a freed one, so a fault
        counts only in a second walk after a commit. That also excludes a single bad transfer."""
        volume = self.volume
        await volume.learn_size()
        if part.kind == GROUP and part.key >= len(volume.rgrps):
            return Outcome()
        if not (outcome := await self._walk(part, glock)).faults:
            return outcome
        await volume.journal.commit()
        outcome = await self._walk(part, glock)
        if outcome.faults and part.kind >= FILE and not await volume.is_dinode(part.number):
            return Outcome(outcome.blocks)  # The file was removed after the scrub had read the bitmap.
        await confirm_locks(volume)
        return outcome

    async def _walk(self, part: Part, glock: Glock) -> Outcome:
        in_memory = self._in_memory(glock)
        return await Walk(self.volume, part, lambda number: self._read(number, in_memory.get(number))).run()

    def _in_journal(self, number: int) -> bytes | None:
        """Returns the image of a block that the journal has yet to write to its place."""
        journal = self.volume.journal
        return journal.newest_image(number) if number in journal.in_flight or number in journal.pending else None

    async def _read(self, number: int, meta: Meta | None) -> bytearray:
        """Reads the disk unless the journal has the block. The times of a file change without a hold, so a block may be
        committed and written during the read."""
        while (image := self._in_journal(number)) is None:
            generation = 0 if meta is None else meta.generation
            block = await read_disk(self.volume, number)
            if meta is not None and meta.generation != generation:
                continue
            if meta is not None and fmt.check(block, meta.kind, number) < generation:
                raise BlockDamaged(number, "is an older version, so the disk has lost a write")
            return block
        return bytearray(image)

    def _in_memory(self, glock: Glock) -> dict[int, Meta]:
        """Returns the loaded blocks that a glock protects."""
        cached = glock.cached
        metas: list[Meta] = []
        if isinstance(cached, Family):
            metas += [cached, *(node for node in cached.counts.nodes() if node.is_loaded)]
        elif isinstance(cached, Rgrp) and cached.loaded:
            metas += [cached, *cached.stored_bitmaps()]
        elif isinstance(cached, Inode) and cached.loaded:
            metas += [cached, *self._quotas.blocks_of(cached)]
            if cached.xattrs is not None:
                metas += cached.xattrs.blocks
            if cached.extents is not None:
                metas += [node for node in cached.extents.nodes() if node.is_loaded]
            if cached.directory is not None:
                metas += [*cached.directory.leaves.values(), *(one for one in cached.directory.tables if one.pointers)]
        return {meta.number: meta for meta in metas if not meta.freed}

    async def _rewrite(self, part: Part) -> Outcome | None:
        """Writes the bad blocks that are in memory, and reads them again. The caller has passed the gate. Returns None
        if a new mount has taken the file of its slot meanwhile, which it never gives up."""
        volume = self.volume
        glock = volume.locks.table.get(*part.lock)
        written: dict[int, str] = {}
        if not await self._hold(glock, EX):
            return None
        try:
            outcome = await self._judge(part, glock)
            for _ in range(REWRITES):
                in_memory = self._in_memory(glock)
                bad = [number for number in outcome.faults if number in in_memory and number not in written]
                if not bad or not await may_rewrite(volume):
                    break
                for number in bad:
                    await volume.throttle()
                    self._add(in_memory[number])
                    written[number] = outcome.faults[number]
                await volume.journal.commit()
                await volume.journal.checkpoint()
                outcome = await self._judge(part, glock)
        finally:
            self._drop(glock, EX)
        outcome.rewritten = {number: reason for number, reason in written.items() if number not in outcome.faults}
        return outcome

    def _add(self, meta: Meta) -> None:
        volume = self.volume
        volume.refuse()
        assert meta.glock.state == EX, "GFS-122"
        volume.journal.running.is_read_without_lock = True  # An undo commit would copy the bad block into the journal.
        if isinstance(meta, Rgrp):
            volume.touch_group(meta)
        else:
            volume.journal.add(meta)
