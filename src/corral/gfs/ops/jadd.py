"""Journals that are added to a mounted filesystem, one after the other (`corral gfs jadd`).

    1 the four files of the slot are created without names; after a crash, the next recovery frees such files
    2 the master directory's block is copied to the place of the superblock's second copy, and flushed
    3 the names are added in one transaction, and everything is written to its place
    4 the superblock and its copies are written with the new number of journals, so that the slot can be used

Nodes read the master directory without its glock when they mount and when they replay a journal. A power failure in
step 3 can leave its block torn. Then they read the copy (`system.read_master`), which names all journals that can hold
the newest state. `finish` carries out step 4 for a node that failed before it. The master's glock is held in EX during
all steps, so only one node at a time adds journals.
"""

from errno import EINVAL, EIO, EMLINK, EROFS
from typing import Final, final

import msgspec

from corral.api.gfs import Caller
from corral.base.time import MILLISECOND
from corral.gfs.allocation import HeldGroups
from corral.gfs.disk import format as fmt
from corral.gfs.disk.dirents import dirent_length
from corral.gfs.disk.format import BLOCK, name_hash
from corral.gfs.disk.inode import S_IFREG, Inode
from corral.gfs.disk.superblock import MountRefused, Superblock
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.disk.system import read_master, ring_of
from corral.gfs.journal.replay import clean_header
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import EX, INODE, Glock
from corral.gfs.ops.content import Content
from corral.gfs.ops.names import Names
from corral.gfs.ops.reserve import reserve

JOURNALS_MAX: Final = 128
BUSY_PAUSE: Final = 10 * MILLISECOND  # the pause before another block is tried for a dinode
OWNER: Final = Caller(0, 0, 0)


@final
class Journals:
    """The journals of all slots: how many there are, where they lie, and how more are added."""

    def __init__(self, names: Names, content: Content) -> None:
        self.names: Final = names
        self.content: Final = content
        self.volume: Final = names.volume

    # --- journals that other nodes may have added --------------------------------------------------------------------

    async def ring_of(self, slot: int) -> Ring:
        volume = self.volume
        if b"journal%d" % slot not in volume.system:  # added since this node has mounted
            volume.system = await read_master(volume.device, volume.superblock)
        return await ring_of(volume.device, volume.superblock, volume.system, slot)

    async def reread_superblock(self) -> None:
        try:
            repair = self.volume.superblock.is_under_repair
            self.volume.superblock, _ = await read_superblock(self.volume.device, repair=repair)
        except MountRefused as error:
            raise OSError(EIO, str(error)) from None

    # --- adding ------------------------------------------------------------------------------------------------------

    async def add(self, count: int) -> int:
        """Adds journals, and returns their new number. Raises OSError: ENOSPC, or EMLINK if no more can be named. If
        the caller is interrupted, the work continues to its end."""
        volume = self.volume
        if volume.options.read_only:
            raise OSError(EROFS, "mounted read-only")
        volume.refuse()
        ended = volume.world.future()

        async def work() -> None:
            result: int | OSError
            try:
                result = await self._add(count)
            except OSError as error:
                result = error
            if not ended.done():
                ended.set_result(result)

        volume.world.spawn(work(), "gfs: add journals")
        result = await ended
        if isinstance(result, OSError):
            raise result
        return int(result)

    async def _add(self, count: int) -> int:
        if not 0 < count <= JOURNALS_MAX:
            raise OSError(EINVAL, f"1 to {JOURNALS_MAX} journals can be added")
        volume = self.volume
        for _ in range(count):
            master = await volume.hold_named(volume.superblock.master, 0, EX)
            try:
                await self._finish(master)
                await self._add_one(master)
            finally:
                volume.drop(master, EX)
        return volume.superblock.journals

    async def finish(self) -> None:
        """Completes step 4 for a node that failed while it added a journal. Each recovery calls this."""
        volume = self.volume
        named = b"journal%d" % volume.superblock.journals in volume.system
        if not named and await self._is_copied():
            return
        master = await volume.hold_named(volume.superblock.master, 0, EX)
        try:
            await self._finish(master)
        finally:
            volume.drop(master, EX)

    async def _finish(self, master: Inode) -> None:
        await self.reread_superblock()
        if self._count(master) != self.volume.superblock.journals or not await self._is_copied():
            await self._publish(master)

    async def _is_copied(self) -> bool:
        """Returns whether step 4 was completed: the superblock's second copy is written last."""
        superblock = self.volume.superblock
        return bytes(await self.volume.device.read(superblock.copy_2)) == superblock.image(superblock.copy_2)

    def _count(self, master: Inode) -> int:
        """The journals that the master directory names."""
        assert master.directory is not None
        if master.directory.area is None:
            # All journals are from mkfs, because a directory that has outgrown its block is never changed.
            return self.volume.superblock.journals
        journals = 0
        while master.directory.find(name := b"journal%d" % journals, name_hash(name)) is not None:
            journals += 1
        return journals

    async def _add_one(self, master: Inode) -> None:
        slot = self.volume.superblock.journals
        names = [b"journal%d" % slot, b"statfs_change%d" % slot, b"inum_range%d" % slot, b"quota_change%d" % slot]
        directory = master.directory
        assert directory is not None
        room = directory.area is not None and directory.area.has_room(sum(map(dirent_length, names)))
        if slot >= JOURNALS_MAX or not room:
            raise OSError(EMLINK, "the directory of system files has no room for more journals")
        files: list[Inode] = []
        failure: OSError | None = None
        try:
            await self._make_slot(master, slot, names, files)
        except OSError as error:
            failure = error
        for inode in files:
            await self.names.references.close_one(inode)  # frees the file if it has no name
            self.volume.locks.give_up_idle(INODE, inode.number)
        if failure is not None:
            raise failure

    async def _make_slot(self, master: Inode, slot: int, names: list[bytes], files: list[Inode]) -> None:
        """Carries out the steps that the head of this module lists. The caller closes the inodes that are in `files`
        afterwards."""
        journal = self.volume.journal
        for content in (b"", bytes(fmt.STATFS.size), bytes(fmt.INUM_RANGE.size), b""):
            files.append(await self._make(master, content))
        await self._make_ring(files[0], slot)
        await journal.commit()
        await self._save(master)
        try:
            await self._name(master, dict(zip(names, files, strict=True)))
        except OSError:
            await self._publish(master)  # nothing was changed: this only restores the superblock's second copy
            raise
        await journal.commit()
        await journal.checkpoint()
        await self._publish(master)

    async def _make(self, master: Inode, content: bytes) -> Inode:
        """Creates an open file without a name."""
        volume, creation = self.volume, self.names.creation
        await volume.throttle()
        formal = await creation.new_formal()
        while True:
            space = await self.names.allocation.space(1, master.number, None)
            try:
                glock = await creation.find_free(space.rgrp, master.number)
                if glock is not None:
                    try:
                        return self._enter(master, content, formal, glock.number, space)
                    finally:
                        volume.locks.drop(glock, EX)
            finally:
                space.done()
            await volume.world.sleep_until(volume.world.now() + BUSY_PAUSE)

    def _enter(self, master: Inode, content: bytes, formal: int, number: int, space: HeldGroups) -> Inode:
        """Creates the inode in block `number`. Nothing waits here: one step, one transaction."""
        volume, creation = self.volume, self.names.creation
        creation.save_range()
        inode = volume.inodes.add_new(number, formal)
        space.rgrp.take_dinode(number)
        space.rgrp.unlink_dinode(number)
        space.add(space.rgrp)
        self.names.allocation.totals.count(-1, 0)
        creation.fill(inode, master, S_IFREG | 0o600, OWNER, 0, content)
        inode.nlink, inode.opens = 0, 1
        volume.touch(inode)
        return inode

    async def _make_ring(self, inode: Inode, slot: int) -> None:
        """Makes the file as long as the first journal, with the header of a clean journal."""
        volume = self.volume
        blocks = (await self.ring_of(0)).blocks
        await reserve(self.content, inode, 0, blocks * BLOCK, keep_size=False)
        await volume.hold(inode, EX)
        try:
            assert inode.extents is not None
            await volume.load_extents(inode.extents, 0, blocks)
            ring = Ring(inode.extents.extents())
            header = clean_header(ring, slot, volume.superblock.uuid, 0, 1, volume.world.wall_ns())
            await self.content.write_held(inode, 0, header)
            volume.touch(inode)
        finally:
            volume.drop(inode, EX)

    async def _name(self, master: Inode, files: dict[bytes, Inode]) -> None:
        volume = self.volume
        held: list[Glock] = []
        directory = master.directory
        assert directory is not None
        try:
            for inode in sorted(files.values(), key=lambda inode: inode.number):
                await volume.hold(inode, EX)
                held.append(inode.glock)
            space = await self.names.allocation.space_of([inode.number for inode in files.values()], None)
            try:
                # From here on nothing waits: one step, one transaction.
                for name, inode in files.items():
                    directory.add(space, name, name_hash(name), inode.formal, inode.number, inode.mode >> 12)
                    rgrp = volume.rgrp_of(inode.number)
                    rgrp.link_dinode(inode.number)
                    space.add(rgrp)
                    inode.nlink = 1
                    inode.flags |= fmt.SYSTEM
                    volume.touch(inode)
                    volume.system[name] = (inode.formal, inode.number)
                self.names.allocation.totals.count(0, len(files))
                self.names.directory_changed(master, directory)
            finally:
                space.done()
        finally:
            for glock in held:
                volume.locks.drop(glock, EX)

    async def _save(self, master: Inode) -> None:
        volume = self.volume
        image = await volume.read_block(master.number)
        await volume.device.write(volume.superblock.copy_2, [image])
        await volume.device.flush()

    async def _publish(self, master: Inode) -> None:
        """Writes the superblock and its copies with the new number of journals. Each is durable before the next is
        written. The second copy comes last, because until then its place holds the saved block of the master
        directory."""
        volume = self.volume
        superblock: Superblock = msgspec.structs.replace(volume.superblock, journals=self._count(master))
        for number in (superblock.copy_1, fmt.SUPERBLOCK_AT, superblock.copy_2):
            await volume.device.write(number, [superblock.image(number)])
            await volume.device.flush()
        volume.superblock = superblock
