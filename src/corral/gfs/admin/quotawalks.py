"""Walks over a tree that count its inodes, while all nodes go on working.

A walk gives each inode the directory quota of its parent, in one transaction for each inode. The head of the table
records the walk until it is complete, so the next command repeats one that was interrupted.

A new file is counted from the start, and a rename or a link counts the file that it moves. But a rename can move a
whole tree to a place that the walk has passed. The tally of the renaming mount notes that, and the walk makes another
pass. The last pass holds the rename glock in EX.

  GFS-66  When a walk is complete, every inode with a name in its tree is counted.
"""

from contextlib import nullcontext
from errno import ESTALE
from typing import Final, final

from corral.gfs.cache.inode import Inode
from corral.gfs.cache.quota import ADD, BUCKETS, COUNT, DIRECTORY, NO_WALK, ON, REMOVE, key_of
from corral.gfs.disk import format as fmt
from corral.gfs.disk.dirents import Listed
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.locking.glock import EX, INODE, NONDISK, NONDISK_RENAME, SH
from corral.gfs.space.quota.admission import Admission, quota_in
from corral.gfs.volume import Volume

OPEN_PASSES: Final = 2  # So many passes let renames go on.
FIRST_COOKIE: Final = 3

Place = tuple[int, int]  # This is the block and the formal number of an inode.


@final
class Walks:
    """Carries out the walk that the table records. The caller holds the glock of the quota commands."""

    def __init__(self, volume: Volume, admission: Admission) -> None:
        self._volume: Final = volume
        self._admission: Final = admission
        self._table: Final = admission.table
        self._rename_glock: Final = volume.locks.table.get(NONDISK, NONDISK_RENAME)

    async def complete(self) -> None:
        """Completes the recorded walk, if there is one."""
        for _ in range(OPEN_PASSES):
            if not await self._walk(exclusive=False):
                return
        await self._walk(exclusive=True)

    async def _walk(self, *, exclusive: bool) -> bool:
        """Makes one pass of the recorded walk, and returns whether another one is needed."""
        volume, table = self._volume, self._table
        head = await table.hold(SH)
        try:
            walk, quota = head.walk if head.state == ON else NO_WALK, head.walk_directory
            record = await table.find(key_of(DIRECTORY, quota)) if quota else None
        finally:
            table.drop(SH)
        if walk == NO_WALK:
            return False
        if walk != COUNT and record is None:
            raise volume.damage(BlockDamaged(head.inode.number, "records a walk without a quota"), "quotas")
        top = (volume.root, 0) if record is None else (record.top, record.top_formal)
        with await volume.changes.enter():
            await self._count_top(top, walk, quota)
        if not exclusive:
            await self._pass(top, walk, exclusive=False)
            with await volume.changes.enter():
                return not await self._finish(unless_moved=True)
        # A freeze waits for this whole pass, because renames that wait for the glock have passed the gate.
        with await volume.changes.enter():
            await volume.locks.hold(self._rename_glock, EX)
            try:
                await self._pass(top, walk, exclusive=True)
            finally:
                volume.locks.drop(self._rename_glock, EX)
            return not await self._finish(unless_moved=False)

    async def _finish(self, *, unless_moved: bool) -> bool:
        """Records the end of the walk. Returns False if it needs another pass."""
        table = self._table
        head = await table.hold(EX)
        try:
            if await table.sweep() and unless_moved:
                if head.walk != REMOVE:
                    return False
                record = await table.find(key_of(DIRECTORY, head.walk_directory))
                if record is not None and record.files:
                    # A part of the tree may have left it before it was reached, so only a walk from the root finds it.
                    head.walk, head.walk_directory = COUNT, 0
                    table.save_head()
                    return False
            head.walk, head.walk_directory = NO_WALK, 0
            table.save_head()
            for bucket in range(BUCKETS):
                for block in await table.chain(bucket):
                    await self._volume.journal.wait_for_room()
                    for record in list(block.records.values()):
                        table.prune(record)
        finally:
            table.drop(EX)
        return True

    # --- the top -----------------------------------------------------------------------------------------------------

    async def _count_top(self, top: Place, walk: int, quota: int) -> None:
        """Counts the directory at which the walk begins, and makes it the top of its quota or an ordinary directory."""
        volume = self._volume
        await volume.locks.hold(self._rename_glock, EX)  # The directory keeps its parent meanwhile.
        try:
            if walk == REMOVE:
                quota = await self._quota_above(top)
            inode = await self._hold(top, EX)
            if inode is None:
                return
            try:
                await self._admission.count(inode, quota)
                inode.flags = inode.flags | fmt.QUOTA_TOP if walk == ADD else inode.flags & ~fmt.QUOTA_TOP
                volume.touch(inode)
            finally:
                volume.drop(inode, EX)
        finally:
            volume.locks.drop(self._rename_glock, EX)

    async def _quota_above(self, place: Place) -> int:
        inode = await self._hold(place, SH)
        if inode is None:
            return 0
        place = inode.parent, inode.parent_formal
        self._volume.drop(inode, SH)
        parent = await self._hold(place, SH)
        if parent is None:
            return 0
        self._volume.drop(parent, SH)
        return parent.quota_directory

    async def _hold(self, place: Place, state: int) -> Inode | None:
        """Holds a directory. Returns None if it was freed."""
        try:
            return await self._volume.hold_named(place[0], place[1], state)
        except OSError as error:
            if error.errno != ESTALE:
                raise
            return None

    # --- a pass ------------------------------------------------------------------------------------------------------

    async def _pass(self, top: Place, walk: int, *, exclusive: bool) -> None:
        """Visits each directory leaf by leaf. The exclusive pass keeps a directory from its first leaf to its last,
        because a rename within one directory does not need the rename glock."""
        volume, waiting = self._volume, [top]
        while waiting:
            place, cookie = waiting.pop(), FIRST_COOKIE
            while cookie:
                with nullcontext() if exclusive else await volume.changes.enter():
                    parent = await self._hold(place, SH)
                    if parent is None:
                        break
                    try:
                        cookie = await self._count_leaf(parent, cookie, walk, waiting)
                        while exclusive and cookie:
                            cookie = await self._count_leaf(parent, cookie, walk, waiting)
                    finally:
                        volume.drop(parent, SH)

    async def _count_leaf(self, parent: Inode, cookie: int, walk: int, waiting: list[Place]) -> int:
        """Counts the entries of one leaf, and adds its subdirectories to `waiting`. Returns the next cookie, or 0."""
        volume = self._volume
        try:
            if parent.directory is None:
                raise BlockDamaged(parent.number, "is the top of a quota, but no directory")
            listing, following = await parent.directory.listing_at(cookie, volume.read_block)
            await self._fetch(listing)
            for entry in listing:
                await volume.yielder.step()
                if await self._count_entry(parent, entry, walk):
                    waiting.append((entry.number, entry.formal))
        except BlockDamaged as error:
            raise volume.damage(error, f"directory {parent.number}") from None
        return following

    async def _fetch(self, listing: list[Listed]) -> None:
        """Requests the glocks of these inodes together, so that another node gives them up with one commit."""
        locks = self._volume.locks
        if locks.table.local:
            return
        requested = [locks.fetch(locks.table.get(INODE, entry.number), EX) for entry in listing]
        locks.pump()
        for granted in requested:
            if granted is not None:
                await granted

    async def _count_entry(self, parent: Inode, entry: Listed, walk: int) -> bool:
        """Counts one inode, and returns whether the walk goes on below it. Raises BlockDamaged."""
        volume = self._volume
        if entry.number in (parent.number, volume.root):
            raise BlockDamaged(parent.number, "names a directory above it")
        inode = await volume.hold_named(entry.number, entry.formal, EX)
        try:
            if inode.is_directory and inode.parent != parent.number:
                raise BlockDamaged(inode.number, "is named by a directory that is not its parent")
            await self._admission.count(inode, quota_in(parent, inode))
            if not inode.flags & fmt.QUOTA_TOP:
                return inode.is_directory
            if walk == COUNT:
                await self._name_top(inode)
            return walk == COUNT
        finally:
            volume.drop(inode, EX)

    async def _name_top(self, inode: Inode) -> None:
        """Enters the directory into the record of its quota, which a repair may have lost."""
        table = self._table
        await table.hold(EX)
        try:
            record = await table.ensure(key_of(DIRECTORY, inode.quota_directory))
            if not record.top:
                record.top, record.top_formal = inode.number, inode.formal
                table.save(record)
        finally:
            table.drop(EX)
