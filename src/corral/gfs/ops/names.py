"""Operations on names: lookup, create and its relatives, link, unlink. Renames and listings have their own files."""

from errno import (
    EEXIST,
    EINVAL,
    EISDIR,
    EMLINK,
    ENAMETOOLONG,
    ENOENT,
    ENOTDIR,
    ENOTEMPTY,
    EPERM,
    ESTALE,
)
from functools import partial
from typing import Any, Final, final

from corral.api.gfs import ROOT, Caller, Entry
from corral.base.time import MILLISECOND
from corral.gfs.cache.damage import Damaged, stand_in
from corral.gfs.cache.inode import KINDS, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, Inode
from corral.gfs.cache.kernel.keptnames import LATE
from corral.gfs.cache.kernel.view import Place
from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import Directory
from corral.gfs.disk.dirents import Found
from corral.gfs.disk.format import BlockDamaged, name_hash
from corral.gfs.disk.xattrs import LINK_REST
from corral.gfs.locking.glock import EX, INODE, SH, can_read
from corral.gfs.ops.kernel.retries import Retries
from corral.gfs.ops.prefetch import Prefetch
from corral.gfs.ops.protection import refuse_immutable, refuse_protected
from corral.gfs.ops.references import References
from corral.gfs.space.allocation import HeldGroups
from corral.gfs.space.creation import Creation, NewFile
from corral.gfs.space.shortage import with_room
from corral.gfs.space.xattrstore import load_xattrs

LINK_MAX: Final = (1 << 32) - 2
FORGET_MAX: Final = 10 * MILLISECOND  # how long a lookup waits until the kernel has forgotten an old name
MUCH_USED: Final = 4  # lookups in a directory, after which the kernel may keep its name


def check_name(name: bytes) -> None:
    if len(name) > fmt.NAME_MAX:
        raise OSError(ENAMETOOLONG, "file name too long")
    if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
        raise OSError(EINVAL, "not a file name")


@final
class Names:
    """Reads and changes directories."""

    def __init__(self, creation: Creation, references: References, prefetch: Prefetch) -> None:
        volume = creation.volume
        self.volume: Final = volume
        self.allocation: Final = creation.allocation
        self.creation: Final = creation
        self.references: Final = references
        self.prefetch: Final = prefetch
        self.glimpses: Final = prefetch.glimpses
        self.retries: Final = Retries(volume, references)
        # Bound once, because every lookup uses them.
        self._by_number: Final = volume.inodes.by_number
        self._number_of: Final = volume.kernel.number_of
        self._ino_of: Final = volume.kernel.ino_of
        self._attributes_valid: Final = volume.kernel.attributes_valid
        self._local: Final = volume.locks.table.local
        self._kept: Final = volume.kernel.names

    # --- replies -----------------------------------------------------------------------------------------------------

    def entry(self, inode: Inode) -> Entry:
        """The reply to LOOKUP and its relatives, which counts as one lookup. The inode's glock is held.

        If other nodes can mount the filesystem, the kernel may not keep the name, because nothing makes it forget a
        name without side effects (fuse/coherence/notify.py). `_lease` makes the exception for directories."""
        inode.view.entry_sent(inode.size)
        inode.recent = True
        ino = self._ino_of(inode.number)
        valid = self._attributes_valid(inode)
        # The kernel knows the root by generation 0.
        generation = 0 if ino == ROOT else inode.formal
        return Entry(ino, generation, inode.attributes(ino), valid if self._local else 0, valid)

    # --- finding -----------------------------------------------------------------------------------------------------

    async def hold_directory(self, ino: int, state: int) -> tuple[Inode, Directory]:
        """A directory, held and loaded. The caller drops it."""
        volume = self.volume
        inode = volume.inodes.known(ino)
        try:
            await volume.hold(inode, state)
        except OSError as error:
            raise removed(error) from None
        directory = inode.directory
        if directory is None:
            volume.drop(inode, state)
            raise OSError(ENOTDIR, "not a directory")
        return inode, directory

    async def prepare(self, directory: Directory, hashed: int) -> None:
        """Reads the blocks in which a name with this hash is found or added."""
        try:
            await directory.prepare(hashed, self.volume.reader(directory.glock))
        except BlockDamaged as error:
            raise self.volume.damage(error, f"directory {directory.number}") from None

    async def growth(self, directory: Directory, name: bytes, hashed: int) -> int:
        """Returns the number of blocks that a new name will take, and loads everything that adding it needs. It is
        called after `find_in`."""
        blocks = directory.growth(name, hashed)
        if blocks:
            try:
                await directory.prepare_growth(name, hashed, self.volume.reader(directory.glock))
            except BlockDamaged as error:
                raise self.volume.damage(error, f"directory {directory.number}") from None
        return blocks

    async def find_in(self, directory: Directory, name: bytes, hashed: int) -> Found | None:
        """The entry of a name. Afterwards, the blocks are loaded that a change of this name needs."""
        if not directory.ready(hashed):
            await self.prepare(directory, hashed)
        return directory.find(name, hashed)

    async def _find(self, parent: int, name: bytes) -> Found:
        inode, directory = await self.hold_directory(parent, SH)
        try:
            hashed = name_hash(name)
            if not directory.ready(hashed):
                await self.prepare(directory, hashed)
            found = directory.find(name, hashed)
            if not inode.nlink:
                self.references.lingering.missed((parent, name))
            if found is not None and not self._local:
                self._kept.found(directory, name, found.formal)
                if found.number not in self._by_number:
                    self.prefetch.after_first_lookup(directory, hashed, found.number)
        finally:
            self.volume.drop(inode, SH)
        if found is None:
            raise OSError(ENOENT, "no such file or directory")
        directory.remember(name, found)
        return found

    def _known(self, parent: int, name: bytes, thread: int) -> Entry | None:
        """The fast path of `lookup`, without waiting. None: use the slow path. The kernel asks for the name of a file
        each time, so this is the request that a mount serves most."""
        by_number = self._by_number
        above = by_number.get(self._number_of(parent))
        if above is None or not above.loaded or above.directory is None or not can_read(above.glock):
            return None
        directory = above.directory
        directory.searches += 1
        found = directory.seen.get(name) or self._find_file(above, directory, (parent, name))
        if found is None:
            return None
        inode = by_number.get(found.number)
        if inode is None or not inode.loaded or inode.formal != found.formal or not can_read(inode.glock):
            return None
        if not inode.nlink or self.volume.refusal is not None:
            return None
        last_name = inode.view.last_name
        if last_name is None or last_name[0] != parent or last_name[1] != name:
            if inode.directory is not None:
                return None
            self.volume.inodes.name(inode, (parent, name))
        entry = self.entry(inode)
        if inode.directory is not None and not self._local:
            entry.entry_valid_ns = self._lease(directory, name, inode, inode.directory.searches, thread)
        return entry

    def _find_file(self, above: Inode, directory: Directory, place: Place) -> Found | None:
        """Does what `_find` does, if that needs no wait and the name is missing or that of a file in memory. Otherwise
        it returns None."""
        name = place[1]
        if len(name) > fmt.NAME_MAX or name in (b".", b"..") or not above.nlink or self.volume.refusal is not None:
            return None
        hashed = name_hash(name)
        if not directory.ready(hashed):
            return None
        found = directory.find(name, hashed)
        if found is None:
            self.volume.inodes.name_asked(place)
            raise FileNotFoundError(ENOENT, "no such file or directory")
        if found.type == S_IFDIR >> 12 or found.number not in self._by_number:
            return None
        if not self._local:
            self._kept.found(directory, name, found.formal)
        directory.remember(name, found)
        return found

    def _lease(self, directory: Directory, name: bytes, inode: Inode, searches: int, thread: int) -> int:
        """Returns how long the kernel may keep the name of a subdirectory, in the reply that has just been counted."""
        volume = self.volume
        self._kept.found(directory, name, inode.formal)
        if searches < MUCH_USED or volume.kernel.notifier is None or volume.world.now() < inode.view.lease_from:
            return 0
        if not volume.options.keep_names:
            return 0
        if not thread:
            return 0  # it is in a pid namespace that this process cannot see
        if inode.view.lookups == 1:
            return 0  # the kernel makes a new inode, so the thread may sleep for memory before it applies the reply
        if not volume.device.may_write():
            return 0  # replies are held back, for any length of time
        return self._kept.grant(directory, name, inode.formal, thread)

    async def lookup(self, parent: int, name: bytes, caller: Caller) -> Entry:
        self._kept.thread_ran(caller.pid)
        if self.retries.expected:
            return await self._look_up_again(parent, name, caller)
        return self._known(parent, name, caller.pid) or await self._look_up(parent, name, caller)

    async def _look_up_again(self, parent: int, name: bytes, caller: Caller) -> Entry:
        """The thread may repeat an open() that has met a file of this name (ops/kernel/retries.py)."""
        met = self.retries.take(caller.pid, (parent, name))
        try:
            return self._known(parent, name, caller.pid) or await self._look_up(parent, name, caller)
        except FileNotFoundError:
            if met is None:
                raise
            await self.volume.hold(met, SH)
            entry = self.entry(met)
            self.volume.drop(met, SH)
            return entry
        finally:
            if met is not None:
                self.retries.release(met)

    async def _look_up_handle(self, ino: int, name: bytes) -> Entry:
        """The kernel asks for "." of a file of which it has nothing but a file handle (open_by_handle_at, NFS), and for
        ".." of such a directory."""
        inode = await self._hold_by_handle(ino)
        try:
            # The former parent of a removed directory may be gone. With any other one, the kernel asks for the
            # directory's attributes before it finds the handle stale (GFS-98).
            parent, formal = (inode.parent, inode.parent_formal) if inode.nlink else (self.volume.root, 0)
            if name == b".":
                return self.entry(inode)
        finally:
            self.volume.drop(inode, SH)
        above = await self.volume.hold_named(parent, formal, SH)
        try:
            return self.entry(above)
        finally:
            self.volume.drop(above, SH)

    async def _hold_by_handle(self, ino: int) -> Inode:
        """Holds the inode of a file handle. A handle may be forged, so its block must be in use for an inode that can
        have a name."""
        volume = self.volume
        while True:
            inode = volume.inodes.known(ino)
            if inode.number in volume.slot_files:
                raise OSError(ESTALE, "stale file handle")  # GFS-177
            await volume.locks.hold(volume.glock_of(inode), SH)  # the inode cannot be freed now
            if inode.loaded:
                break
            try:
                await self._check_state(inode.number)
            except BaseException:
                volume.drop(inode, SH)
                raise
            try:
                await volume.load_held(inode, SH)
                break
            except OSError as error:
                current = volume.inodes.by_number.get(inode.number)
                if error.errno != ESTALE or current is None or current is inode:
                    raise
                # Another operation has read the same file in the meantime: use the object in the table.
        if inode.flags & fmt.SYSTEM or not (inode.nlink or inode.in_use()):
            volume.drop(inode, SH)
            raise OSError(ESTALE, "stale file handle")
        return inode

    async def _check_state(self, number: int) -> None:
        try:
            rgrp = self.volume.rgrp_of(number)
        except BlockDamaged:
            raise OSError(ESTALE, "stale file handle") from None
        await self.allocation.hold_rgrp(rgrp, SH)
        state = rgrp.state(number)
        self.volume.locks.drop(rgrp.glock, SH)
        if state not in (fmt.DINODE_STATE, fmt.UNLINKED):
            raise OSError(ESTALE, "stale file handle")

    async def _look_up(self, parent: int, name: bytes, caller: Caller) -> Entry:
        if name in (b".", b".."):
            return await self._look_up_handle(parent, name)
        if len(name) > fmt.NAME_MAX:
            raise OSError(ENAMETOOLONG, "file name too long")
        volume = self.volume
        volume.inodes.name_asked((parent, name))
        forgotten = False
        while True:
            found = await self._find(parent, name)
            if self.glimpses.is_written_elsewhere(found.number):
                entry = await self.glimpses.lookup(found, (parent, name))
                if entry is not None:
                    return entry
            try:
                inode = await self._hold_found(parent, name, found)
            except Damaged:
                if caller.uid:
                    raise
                return stand_in(found, volume.world.wall_ns())
            try:
                moved = self._moved_from(inode, parent, name)
                if moved is None or forgotten:
                    return self.entry(inode)
            finally:
                volume.drop(inode, SH)
            await self._forget_last_name(moved)
            forgotten = True

    async def hold_child(self, parent: int, name: bytes) -> Inode:
        """Returns the file of this name, held in SH."""
        return await self._hold_found(parent, name, await self._find(parent, name))

    async def _hold_found(self, parent: int, name: bytes, first: Found) -> Inode:
        """Holds the file that `_find` has returned. At first the directory is not held while this waits for the file,
        so that other nodes can change it. If one of them removes the name in that time, the lookup is repeated with the
        directory held."""
        volume = self.volume
        inode = await self._hold_linked(first)
        if inode is not None:
            return inode
        above, directory = await self.hold_directory(parent, SH)
        try:
            found = await self.find_in(directory, name, name_hash(name))
            if found is None:
                raise OSError(ENOENT, "no such file or directory")
            self._kept.found(directory, name, found.formal)
            inode = None if found.number == above.number else await self._hold_linked(found)
        finally:
            volume.drop(above, SH)
        if inode is None:
            raise self.wrong_entry(name, found)
        return inode

    def wrong_entry(self, name: bytes, found: Found) -> OSError:
        damage = BlockDamaged(found.number, f"is not the file that {name!r} names")
        return self.volume.damage(damage, "directory entry")

    async def hold_entry(self, name: bytes, found: Found, held: list[Inode]) -> Inode:
        """Holds the file of an entry in EX. The caller holds the inodes `held`, among them the entry's directory, so a
        file that does not match the entry is damage."""
        volume = self.volume
        for each in held:
            if each.number == found.number:
                raise self.wrong_entry(name, found)
        try:
            inode = await volume.hold_named(found.number, found.formal, EX)
        except OSError as error:
            if error.errno == ESTALE:
                raise self.wrong_entry(name, found) from None
            raise
        if not inode.nlink or inode.flags & fmt.SYSTEM or inode.mode >> 12 != found.type:
            volume.drop(inode, EX)
            raise self.wrong_entry(name, found)
        return inode

    async def _hold_linked(self, found: Found) -> Inode | None:
        """Holds the file of a directory entry in SH. Returns None if the file has no name any more."""
        try:
            inode = await self.volume.hold_named(found.number, found.formal, SH)
        except OSError as error:
            if error.errno == ESTALE:
                return None
            raise
        if inode.nlink:
            return inode
        self.volume.drop(inode, SH)
        return None

    def _moved_from(self, inode: Inode, parent: int, name: bytes) -> Place | None:
        """The place where the kernel still knows a directory that another node has since moved to this parent."""
        before = inode.view.last_name
        self.volume.inodes.name(inode, (parent, name))
        if not inode.is_directory or before is None or before == (parent, name) or self.volume.kernel.notifier is None:
            return None
        inode.view.found_elsewhere(self.volume.world.now() + LATE)
        return before if before[0] != parent else None

    async def _forget_last_name(self, place: Place) -> None:
        """Invalidates the old name of a directory that another node has moved. The kernel keeps one name for a
        directory. While a rename is under way, it does not replace a name that lies in another parent, and the lookup
        would fail with ESTALE. So the old name is invalidated first. The kernel may hold the lock of the old parent
        until this very lookup ends, so the wait is short. The kernel sends the lookup a second time before it fails."""
        world = self.volume.world
        forgotten = world.future()

        def end(_task: Any = None) -> None:
            if not forgotten.done():
                forgotten.set_result(None)

        world.spawn(self.volume.kernel.forget_name(place), "gfs: forget an old name").add_done_callback(end)
        timer = world.call_at(world.now() + FORGET_MAX, end)
        await forgotten
        timer.cancel()

    # --- creating ----------------------------------------------------------------------------------------------------

    async def make(
        self,
        parent: int,
        name: bytes,
        mode: int,
        caller: Caller,
        *,
        rdev: int = 0,
        target: bytes = b"",
        opened: bool = False,
    ) -> Inode:
        """Creates an inode with a name. With `opened` it counts as open before any other operation can find it. This
        is one attempt of `with_room`."""
        check_name(name)
        volume = self.volume
        with await volume.changes.enter():
            await volume.throttle()
            new = NewFile(await self.creation.new_formal(), mode, caller, rdev, target)
            inode, directory = await self.hold_directory(parent, EX)
            try:
                hashed = name_hash(name)
                if await self.find_in(directory, name, hashed) is not None:
                    raise OSError(EEXIST, "file exists")
                _refuse_new_name(inode)
                if mode & S_IFMT == S_IFDIR and inode.nlink >= LINK_MAX:
                    raise OSError(EMLINK, "too many links")
                await self.creation.hold_block(new, inode, await self.growth(directory, name, hashed))
                try:  # Nothing waits here: one step, one transaction.
                    directory.add(new.space, name, hashed, new.formal, new.glock.number, mode >> 12)
                    made = self.creation.enter(new, inode)
                    made.opens = int(opened)
                    if mode & S_IFMT == S_IFDIR:
                        inode.nlink += 1
                    self.directory_changed(inode, directory)
                finally:
                    self.creation.done(new)
                volume.inodes.name(made, (parent, name))
                if volume.options.commits_for(caller):
                    await volume.hold(made, SH)
                    try:
                        await volume.journal.commit()
                    finally:
                        volume.drop(made, SH)
                return made
            finally:
                volume.drop(inode, EX)

    async def make_unnamed(self, parent: int, mode: int, caller: Caller) -> Inode:
        """Creates an open file for O_TMPFILE. It is freed like a removed file, unless `link` names it. This is one
        attempt of `with_room`."""
        volume = self.volume
        with await volume.changes.enter():
            await volume.throttle()
            new = NewFile(await self.creation.new_formal(), mode, caller, 0, b"")
            inode, _ = await self.hold_directory(parent, EX)
            try:
                _refuse_new_name(inode)
                await self.creation.hold_block(new, inode, 0)
                try:
                    made = self.creation.enter(new, inode)
                    made.opens = 1
                    made.flags |= fmt.LINKABLE
                    self.count_removed_name(made, new.space)
                    self.references.lingering.add(made, here=True)
                    return made
                finally:
                    self.creation.done(new)
            finally:
                volume.drop(inode, EX)

    def directory_changed(self, inode: Inode, directory: Directory) -> None:
        """Brings the directory's inode up to date, in the step that has changed its entries."""
        if directory.area is None:
            if inode.flags & fmt.STUFFED:
                inode.flags = inode.flags & ~fmt.STUFFED | fmt.EXHASH
            inode.size = directory.leaf_count * fmt.BLOCK
        inode.mtime_ns = inode.ctime_ns = self.volume.world.wall_ns()
        self.volume.touch(inode)

    async def mknod(self, parent: int, name: bytes, mode: int, rdev: int, caller: Caller) -> Entry:
        if mode & S_IFMT == S_IFDIR:
            raise OSError(EPERM, "mknod makes no directories")
        if not mode & S_IFMT:
            mode |= S_IFREG
        if mode & S_IFMT not in KINDS or mode >> 16 or not 0 <= rdev < 1 << 32:
            raise OSError(EINVAL, "no such kind of file or device")
        return self.entry(await with_room(self.volume, partial(self.make, parent, name, mode, caller, rdev=rdev)))

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Entry:
        make = partial(self.make, parent, name, S_IFDIR | mode & 0o7777, caller)
        return self.entry(await with_room(self.volume, make))

    async def symlink(self, parent: int, name: bytes, target: bytes, caller: Caller) -> Entry:
        if not target:
            raise OSError(ENOENT, "an empty link target")
        if len(target) > fmt.PAYLOAD:
            with await self.volume.changes.enter():
                if len(target) > fmt.TARGET_MAX or not await self.creation.xattrs.turn_on():
                    raise OSError(ENAMETOOLONG, "link target too long")
        make = partial(self.make, parent, name, S_IFLNK | 0o777, caller, target=target)
        return self.entry(await with_room(self.volume, make))

    async def readlink(self, ino: int) -> bytes:
        inode = self.volume.inodes.known(ino)
        await self.volume.hold(inode, SH)
        try:
            if inode.mode & S_IFMT != S_IFLNK:
                raise OSError(EINVAL, "not a symbolic link")
            rest = (await load_xattrs(self.volume, inode)).get(LINK_REST, b"") if inode.is_long_link else b""
            return bytes(inode.payload[: inode.size]) + rest
        finally:
            self.volume.drop(inode, SH)

    async def link(self, ino: int, parent: int, name: bytes, caller: Caller) -> Entry:
        return await with_room(self.volume, partial(self._link_once, ino, parent, name, caller))

    async def _link_once(self, ino: int, parent: int, name: bytes, caller: Caller) -> Entry:
        with await self.volume.changes.enter():
            return await self._add_name(ino, parent, name, caller)

    async def _add_name(self, ino: int, parent: int, name: bytes, caller: Caller) -> Entry:
        check_name(name)
        volume = self.volume
        await volume.throttle()
        inode = volume.inodes.known(ino)
        target, directory = await self.hold_directory(parent, EX)
        try:
            hashed = name_hash(name)
            if await self.find_in(directory, name, hashed) is not None:
                raise OSError(EEXIST, "file exists")
            _refuse_new_name(target)
            if inode is target:
                raise OSError(EPERM, "directories have one name")
            await volume.hold(inode, EX)
            try:
                await self._link(inode, target, directory, name, hashed)
                if volume.options.commits_for(caller):
                    await volume.journal.commit()
                entry = self.entry(inode)
                if not self._local:
                    # The kernel uses the attributes in a LINK reply even if they were invalidated in the meantime.
                    entry.attr_valid_ns = 0
                return entry
            finally:
                volume.drop(inode, EX)
        finally:
            volume.drop(target, EX)

    async def _link(self, inode: Inode, target: Inode, directory: Directory, name: bytes, hashed: int) -> None:
        if inode.is_directory:
            raise OSError(EPERM, "directories have one name")
        if inode.nlink >= LINK_MAX:
            raise OSError(EMLINK, "too many links")
        if not inode.nlink and not inode.flags & fmt.LINKABLE:
            raise OSError(ENOENT, "the file was removed")
        refuse_protected(inode)
        growth = await self.growth(directory, name, hashed)
        unnamed, intents = 0 if inode.nlink else inode.number, self.allocation.quotas.linking(inode, target)
        space = await self.allocation.space_with(growth, target.number, target, unnamed, intents)
        try:
            directory.add(space, name, hashed, inode.formal, inode.number, inode.mode >> 12)
            if not inode.nlink:
                self._count_first_name(inode)
            inode.nlink += 1
            inode.quota_directory = target.quota_directory
            inode.ctime_ns = self.volume.world.wall_ns()
            self.volume.touch(inode)
            self.directory_changed(target, directory)
        finally:
            space.done()

    def _count_first_name(self, inode: Inode) -> None:
        """Reverses `count_removed_name` for a file of O_TMPFILE. The caller holds the resource group of its dinode."""
        rgrp = self.volume.rgrp_of(inode.number)
        rgrp.link_dinode(inode.number)
        self.volume.touch_group(rgrp)
        self.allocation.totals.count(0, 1)
        self.references.lingering.discard(inode)
        inode.flags &= ~fmt.LINKABLE

    # --- removing ----------------------------------------------------------------------------------------------------

    async def unlink(self, parent: int, name: bytes, caller: Caller) -> None:
        with await self.volume.changes.enter():
            await self._remove(parent, name, caller, directory_wanted=False)

    async def rmdir(self, parent: int, name: bytes, caller: Caller) -> None:
        with await self.volume.changes.enter():
            await self._remove(parent, name, caller, directory_wanted=True)

    async def _remove(self, parent: int, name: bytes, caller: Caller, *, directory_wanted: bool) -> None:
        check_name(name)
        volume = self.volume
        await volume.throttle()
        inode, directory = await self.hold_directory(parent, EX)
        child: Inode | None = None
        try:
            hashed = name_hash(name)
            found = await self.find_in(directory, name, hashed)
            if found is None:
                raise OSError(ENOENT, "no such file or directory")
            if not self._local and not volume.locks.table.is_cached(volume.locks.table.get(INODE, found.number), EX):
                self.prefetch.before_removal(directory, hashed, found.number)
            refuse_protected(inode)
            try:
                child = await self.hold_entry(name, found, [inode])
                try:
                    await self._remove_name(inode, name, hashed, child, directory_wanted)
                    if volume.options.commits_for(caller):
                        await volume.journal.commit()
                finally:
                    volume.drop(child, EX)
            except Damaged:
                if caller.uid:
                    raise
                child = None
            if child is None:
                await self._remove_damaged(inode, name, found, directory_wanted)
                if volume.options.commits_for(caller):
                    await volume.journal.commit()
        finally:
            volume.drop(inode, EX)
        if child is not None and not child.nlink:
            await self.references.end(child)

    async def _remove_name(self, parent: Inode, name: bytes, hashed: int, child: Inode, directory_wanted: bool) -> None:
        directory = parent.directory
        assert directory is not None
        refuse_protected(child)
        if directory_wanted or child.directory is not None:
            await self.check_kind(child, directory_wanted)
        space = await self.allocation.space_of([child.number], None)
        try:
            self.check_allocated(child)
            directory.remove(space, name, hashed)
            if directory_wanted:
                count_subdirectory(parent, -1)
            self.directory_changed(parent, directory)
            self.count_removed_name(child, space)
        finally:
            space.done()

    async def _remove_damaged(self, parent: Inode, name: bytes, found: Found, directory_wanted: bool) -> None:
        """Removes only the entry of a damaged file. Its blocks stay in use until a repair (GFS-111)."""
        directory = parent.directory
        assert directory is not None
        check_entry(found, directory_wanted)
        space = await self.allocation.space(0, parent.number, None)
        try:
            directory.remove(space, name, name_hash(name))
            if directory_wanted:
                count_subdirectory(parent, -1)
            self.directory_changed(parent, directory)
        finally:
            space.done()

    async def check_kind(self, child: Inode, directory_wanted: bool) -> None:
        """Raises the error for a file that `rmdir` or `unlink` cannot remove. A directory is damaged if it counts
        names, but none of them can be read."""
        directory = child.directory
        check_entry(Found(child.formal, child.number, child.mode >> 12), directory_wanted)
        if directory is None or not directory.entries:
            return
        if directory.area is not None or await directory.has_readable_name(self.volume.reader(child.glock)):
            raise OSError(ENOTEMPTY, "directory not empty")
        raise self.volume.damage(BlockDamaged(child.number, "counts names that cannot be read"), "directory")

    def check_allocated(self, child: Inode) -> None:
        """Raises EIO unless the bitmap shows the dinode of a file that will lose a name. Its group is held."""
        if self.volume.rgrp_of(child.number).state(child.number) != fmt.DINODE_STATE:
            raise self.volume.damage(BlockDamaged(child.number, "is no dinode in its bitmap"), "inode")

    def count_removed_name(self, child: Inode, space: HeldGroups) -> None:
        """An inode has lost a name. `space` holds the resource group of its dinode."""
        volume = self.volume
        child.ctime_ns = volume.world.wall_ns()
        child.nlink = 0 if child.is_directory else child.nlink - 1
        if not child.nlink:
            volume.inodes.name(child, None)
            rgrp = volume.rgrp_of(child.number)
            assert rgrp in space.rgrps
            rgrp.unlink_dinode(child.number)
            volume.touch_group(rgrp)
            self.allocation.totals.count(0, -1)
        volume.touch(child)


def _refuse_new_name(directory: Inode) -> None:
    if not directory.nlink:
        raise OSError(ENOENT, "the directory was removed")
    refuse_immutable(directory)


def removed(error: OSError) -> OSError:
    """The error to raise when a parent directory cannot be held. A directory that another node has removed and freed
    gives the same error as one that still exists without a name."""
    return OSError(ENOENT, "the directory was removed") if error.errno == ESTALE else error


def check_entry(found: Found, directory_wanted: bool) -> None:
    if directory_wanted != (found.type == S_IFDIR >> 12):
        raise OSError(ENOTDIR, "not a directory") if directory_wanted else OSError(EISDIR, "is a directory")


def count_subdirectory(parent: Inode, change: int) -> None:
    """Changes the number of links. A wrong number must not make the directory look removed, or overflow."""
    parent.nlink = min(max(parent.nlink + change, 2), LINK_MAX)
