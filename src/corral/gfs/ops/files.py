"""Operations on one file or directory: open and close, attributes, fsync, fallocate."""

from collections.abc import Iterable
from errno import EEXIST, EFBIG, EINVAL, EISDIR, EOPNOTSUPP, ESTALE
from functools import partial
from typing import Final, final

from corral.api.dlm import EX as DLM_EX
from corral.api.gfs import (
    FALLOC_KEEP_SIZE,
    FALLOC_PUNCH_HOLE,
    FALLOC_ZERO_RANGE,
    O_ACCMODE,
    O_APPEND,
    O_DIRECT,
    O_EXCL,
    O_EXEC,
    O_NOATIME,
    O_RDONLY,
    O_TRUNC,
    O_WRONLY,
    Attributes,
    Caller,
    Changes,
    Entry,
    Opened,
    is_mappable,
)
from corral.base.time import FOREVER, MILLISECOND, SECOND, Instant
from corral.gfs.cache.damage import Damaged, stand_in_attributes
from corral.gfs.cache.inode import S_IFREG, S_ISGID, Inode
from corral.gfs.disk.directory import Directory
from corral.gfs.disk.format import CAPABLE
from corral.gfs.locking.changes import OPEN
from corral.gfs.locking.glock import EX, IO, RUNNING, SH, WRITING
from corral.gfs.ops.accesstimes import note_access
from corral.gfs.ops.content import SIZE_MAX, Content, clear_suidgid
from corral.gfs.ops.executables import EXECUTABLE, Executables
from corral.gfs.ops.handles import COPIES_UP
from corral.gfs.ops.holes import clear
from corral.gfs.ops.names import Names
from corral.gfs.ops.protection import check_owner, refuse_change, refuse_protected
from corral.gfs.ops.reading import is_awaited
from corral.gfs.ops.reserve import reserve
from corral.gfs.space.quota.errors import DirectoryFull
from corral.gfs.space.shortage import with_room
from corral.gfs.space.xattrstore import load_xattrs
from corral.gfs.volume import Volume

CREATE_TRIES: Final = 100  # other nodes may create the same name just before each try, and remove it just after
GIVE_UP_MAX: Final = SECOND  # An open during a freeze waits at most this long for the kernel to drop its pages.
GIVE_UP_PAUSE: Final = 2 * MILLISECOND
SPARSE: Final = b"trusted.corral.sparse"  # ZERO_RANGE allocates no block within a file with this attribute.
O_UNNAMED: Final = 0o20000000  # O_TMPFILE consists of this bit and O_DIRECTORY.
ID_MAX: Final = (1 << 32) - 1  # the greatest id of a user or group
TIME_MIN: Final = -(1 << 63)  # the earliest time that a dinode can hold, in ns since 1970: September 1677
TIME_MAX: Final = (1 << 63) - 1  # April 2262


@final
class FileOperations:
    def __init__(self, names: Names, content: Content, executables: Executables) -> None:
        self.executables: Final = executables
        self.names: Final = names
        self.content: Final = content
        self.volume: Final = names.volume
        self.handles: Final = content.handles
        self.references: Final = names.references
        self.glimpses: Final = names.glimpses
        # Bound once, because every getattr uses them.
        self._kernel: Final = names.volume.kernel
        self._inode_of: Final = content.handles.inode_of

    # --- open and close ----------------------------------------------------------------------------------------------

    async def open(self, ino: int, flags: int, caller: Caller) -> Opened:
        inode = self.volume.inodes.known(ino)
        if self.volume.options.relatime and flags & O_ACCMODE != O_WRONLY and not flags & O_NOATIME:
            await note_access(self.volume, inode)
        await self._open(inode, flags)
        opened = self._add_handle(inode, flags)
        if flags & O_TRUNC:  # also with O_RDONLY: Linux has checked the permission to write
            try:
                with await self.volume.changes.enter():
                    await self.content.set_size(inode, 0)
            except BaseException as error:
                await self.release(opened.handle)  # the kernel does not receive this handle, so it will not release it
                raise error
        if inode.has_unpromised and is_mappable(flags, direct=opened.direct):
            try:
                await self.content.promises.opened(inode)
            except BaseException as error:
                await self.release(opened.handle)
                raise error
        if self.volume.changes.level != OPEN and inode.write_opens:
            await self._give_up(inode, opened.handle)
        return opened

    def _add_handle(self, inode: Inode, flags: int) -> Opened:
        opened = self.handles.add(inode, flags)
        self.glimpses.opened(self.handles.get(opened.handle))
        return opened

    async def _give_up(self, inode: Inode, handle: int) -> None:
        """Gives up a file that was opened for writing during a freeze, before its first write."""
        try:
            await give_up_written(self.volume, [inode], self.volume.world.now() + GIVE_UP_MAX)
        except BaseException as error:
            await self.release(handle)
            raise error

    async def _open(self, inode: Inode, flags: int) -> None:
        volume = self.volume
        writable = flags & O_ACCMODE != O_RDONLY
        state = EX if writable else SH
        await volume.hold(inode, state)
        if inode.mode & EXECUTABLE and (writable or flags & O_EXEC):
            await self.executables.exclude(inode, RUNNING if writable else WRITING, state)
        try:
            if inode.is_directory and writable:
                raise OSError(EISDIR, "is a directory")
            if writable:
                refuse_change(inode, adds=bool(flags & O_APPEND))
            if not inode.nlink and not inode.in_use():
                raise OSError(ESTALE, "the file was removed")
            if inode.view.glimpsed:
                await self._kernel.void_replies(inode)
            inode.opens += 1
        finally:
            volume.drop(inode, state)

    async def create(self, parent: int, name: bytes, mode: int, flags: int, caller: Caller) -> tuple[Entry, Opened]:
        names = self.names
        make = partial(names.make, parent, name, S_IFREG | mode & 0o7777, caller, opened=True)
        for _ in range(CREATE_TRIES):
            try:
                inode = await with_room(self.volume, make)
            except FileExistsError as exists:
                if flags & O_EXCL or await self._expect_retry(parent, name, caller.pid):
                    raise exists
            else:
                return names.entry(inode), self._add_handle(inode, flags)
        raise OSError(EEXIST, "file exists")

    async def tmpfile(self, parent: int, mode: int, flags: int, caller: Caller) -> tuple[Entry, Opened]:
        inode = await with_room(self.volume, partial(self.names.make_unnamed, parent, S_IFREG | mode & 0o7777, caller))
        entry = self.names.entry(inode)
        entry.entry_valid_ns = FOREVER  # The overlayfs of Linux 6.1 keeps this entry, and no lookup can renew it.
        # A program gets such a file only by O_TMPFILE. overlayfs makes its copies inside the kernel, without that flag.
        return entry, self._add_handle(inode, flags if flags & O_UNNAMED else flags | COPIES_UP)

    async def _expect_retry(self, parent: int, name: bytes, thread: int) -> bool:
        """Prepares for the kernel to look the name up again and open the file, as it does without O_EXCL. Returns False
        if the file has been removed again."""
        if not thread or self._kernel.notifier is None:
            return True
        try:
            inode = await self.names.hold_child(parent, name)
        except FileNotFoundError:
            return False
        if not inode.is_directory:
            self.names.retries.expect(thread, (parent, name), inode)
        self.volume.drop(inode, SH)
        return True

    async def release(self, handle: int) -> None:
        """Ends an open file or directory, and the grant that it has used, but not its locks."""
        grant = self.volume.grants.by_handle.get(handle)
        if grant is not None:
            await self.volume.grants.withdraw(grant.number)
        found = self.handles.by_number.get(handle)
        if found is not None:
            self.glimpses.closed(found)
        inode = self.handles.remove(handle)
        if inode is not None:
            if inode.promised is not None:
                self.content.promises.closed(inode)
            if inode.uses_shown:
                self.executables.closed(inode)
            if inode.glock.queue and not inode.write_opens:
                self.volume.locks.lower_reads(inode.glock)
            await self.references.close_one(inode)

    async def opendir(self, ino: int, flags: int, caller: Caller) -> Opened:
        if self.volume.options.relatime and not flags & O_NOATIME:
            await note_access(self.volume, self.volume.inodes.known(ino))
        inode, _ = await self.names.hold_directory(ino, SH)
        inode.opens += 1
        self.volume.drop(inode, SH)
        return self.handles.add_directory(inode, flags)

    async def releasedir(self, ino: int, handle: int) -> None:
        await self.release(handle)

    # --- attributes --------------------------------------------------------------------------------------------------

    async def getattr(self, ino: int, handle: int | None) -> tuple[Attributes, int]:
        kernel = self._kernel
        try:
            inode = self._inode_of(ino, handle)
        except Damaged:
            return stand_in_attributes(ino, self.volume.world.wall_ns()), 0
        if not inode.loaded:
            glimpsed = await self.glimpses.getattr(inode)
            if glimpsed is not None:
                return glimpsed, 0
        # The flag IO is needed, because lseek() holds the kernel's lock of the inode until this reply, and a demotion
        # may wait for that lock.
        state = await self.volume.hold_for_size(inode, SH, IO)
        while inode.directory is not None and kernel.names.in_doubt(inode.directory):
            await self._compare_kept_names(inode, inode.directory, state)
        raising = None
        try:
            if not inode.nlink and not inode.in_use() and inode.is_regular:
                raise OSError(ESTALE, "the file was removed")
            if kernel.size_too_small(inode):
                raising = kernel.raise_size(inode)
            reply = inode.attributes(kernel.ino_of(inode.number)), kernel.attributes_valid(inode)
        finally:
            self.volume.drop(inode, state)
        if raising is not None:
            await raising
        return reply

    async def _compare_kept_names(self, inode: Inode, directory: Directory, state: int) -> None:
        """Compares the names that the kernel keeps with the directory, because the kernel uses them as soon as it has
        the directory's attributes (GFS-20). `inode` is held before and after this call, but not during a pause, and not
        after an error."""
        volume, kept = self.volume, self._kernel.names
        try:
            again = await kept.compare(directory, volume.read_block)
        except BaseException:
            volume.drop(inode, state)
            raise
        if kept.in_doubt(directory):
            volume.drop(inode, state)
            await volume.world.sleep_until(again)
            await volume.hold(inode, state, IO)

    async def setattr(self, ino: int, changes: Changes, handle: int | None, caller: Caller) -> tuple[Attributes, int]:
        if not all(each is None or 0 <= each <= ID_MAX for each in (changes.uid, changes.gid)):
            raise OSError(EINVAL, "an owner or group is a number from 0 to 4294967295")
        inode = self._inode_of(ino, handle)
        if changes.size is None and changes.uid is None and changes.gid is None:  # These changes need no space.
            with await self.volume.changes.enter(inode.number):
                return await self._setattr(inode, changes, caller)
        paged = changes.size is not None
        return await with_room(self.volume, partial(self._setattr_once, inode, changes, caller, paged), paged=paged)

    async def _setattr_once(
        self, inode: Inode, changes: Changes, caller: Caller, paged: bool
    ) -> tuple[Attributes, int]:
        with await self.volume.changes.enter(inode.number, paged=paged, urgent=paged and is_awaited(inode)):
            return await self._setattr(inode, changes, caller)

    async def _setattr(self, inode: Inode, changes: Changes, caller: Caller) -> tuple[Attributes, int]:
        volume, kernel = self.volume, self._kernel
        if changes.size is not None:
            if not inode.write_opens:  # truncate(2) sends no OPEN.
                await volume.hold(inode, EX, IO)
                if inode.mode & EXECUTABLE:
                    await self.executables.exclude(inode, RUNNING, EX, IO)
                volume.drop(inode, EX)
            await self.content.set_size(inode, changes.size)
        await volume.throttle()
        # The flag IO is needed, because the kernel writes back no page of a file before it has the reply to a
        # truncation, and an invalidation waits for the page.
        await volume.hold(inode, EX, IO)
        size_sent = -1
        while kernel.raises_before_setattr(inode) and inode.size != size_sent:
            # Raise the kernel's size first. Otherwise the kernel overwrites appended bytes with zeros.
            size_sent = inode.size
            raising = kernel.raise_size(inode)
            volume.drop(inode, EX)
            await raising
            await volume.hold(inode, EX, IO)
        try:
            if changes.size is None:  # `set_size` has checked the flags.
                refuse_change(inode, adds=_is_touch(changes))
            keeps_setgid = _is_touch(changes) or await check_owner(inode, caller, changes, kernel)
            if volume.has_quotas:
                await self.names.allocation.quotas.change_owner(inode, changes.uid, changes.gid, caller)
            _apply(inode, changes, volume.world.wall_ns())
            self._drop_privileges(inode, changes)
            if changes.mode is not None and not keeps_setgid and not inode.is_directory:
                inode.mode &= ~S_ISGID
            volume.touch(inode)
            if volume.options.commits_for(caller):
                await volume.journal.commit()
            return inode.attributes(kernel.ino_of(inode.number)), kernel.attributes_valid(inode)
        finally:
            volume.drop(inode, EX)

    def _drop_privileges(self, inode: Inode, changes: Changes) -> None:
        is_chown = changes.uid is not None or changes.gid is not None
        if is_chown and self.handles.is_copied_up(inode):
            return
        if changes.kill_suidgid:
            clear_suidgid(inode)
        if is_chown and not inode.is_directory:
            inode.flags &= ~CAPABLE

    # --- durability --------------------------------------------------------------------------------------------------

    async def fsync(self, ino: int, handle: int, *, data_only: bool) -> None:
        found = self.handles.by_number.get(handle)
        if found is not None and not found.direct:  # the server also syncs a direct write, before its reply
            found.inode.view.lock_passed()
        inode = self._inode_of(ino, handle)
        if not inode.loaded:
            await self._take_over(inode)
        await self.volume.sync_inode(inode, data_only=data_only)

    async def fsyncdir(self, ino: int, handle: int, *, data_only: bool) -> None:
        volume, inode = self.volume, self._inode_of(ino, handle)
        if not inode.loaded:
            await self._take_over(inode)
        if inode.number == volume.root:
            await volume.sync()
        else:
            await volume.sync_inode(inode, data_only=False)

    async def _take_over(self, inode: Inode) -> None:
        """Takes the glock from the node that may have changed the file, which makes its changes durable (GFS-75). The
        flag IO is needed, because fsync(2) holds the kernel's lock of the inode."""
        await self.volume.hold(inode, SH, IO)
        self.volume.drop(inode, SH)

    # --- reserved blocks ---------------------------------------------------------------------------------------------

    async def fallocate(self, ino: int, handle: int, offset: int, length: int, mode: int) -> None:
        kind, keep_size = mode & ~FALLOC_KEEP_SIZE, bool(mode & FALLOC_KEEP_SIZE)
        if kind not in (0, FALLOC_ZERO_RANGE) and mode != FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE:
            raise OSError(EOPNOTSUPP, "fallocate mode not supported")
        if offset < 0 or length <= 0:
            raise OSError(EINVAL, "impossible range")
        found, end = self.handles.get(handle), offset + length
        try:
            await with_room(self.volume, partial(self._fallocate, found.inode, offset, end, kind, keep_size))
        except DirectoryFull as error:
            if kind == FALLOC_ZERO_RANGE and found.flags & O_DIRECT:  # QEMU begins a new cluster of qcow2 in this way.
                raise error.as_full_disk() from None
            raise

    async def _fallocate(self, inode: Inode, offset: int, end: int, kind: int, keep_size: bool) -> None:
        content = self.content
        if kind == FALLOC_PUNCH_HOLE:
            await clear(content, inode, offset, min(end, SIZE_MAX), punch=True)
            return
        if end > SIZE_MAX:
            raise OSError(EFBIG, "file too large")
        if kind == FALLOC_ZERO_RANGE and await self._zeroes_by_hole(inode, end):
            await clear(content, inode, offset, end, punch=True)
            return
        with await self.volume.changes.enter():
            await self.volume.throttle()
            unwritten = await content.thin.enable()
        if kind == FALLOC_ZERO_RANGE and not unwritten:
            raise OSError(EOPNOTSUPP, "another node is just mounting the filesystem; try again in a few seconds")
        await reserve(content, inode, offset, end, keep_size=keep_size, gated=True, unwritten=unwritten)
        if kind == FALLOC_ZERO_RANGE:
            await clear(content, inode, offset, end, punch=False)

    async def _zeroes_by_hole(self, inode: Inode, end: int) -> bool:
        """Returns whether ZERO_RANGE up to `end` should leave a hole. Raises OSError if the file is protected."""
        await self.volume.hold(inode, SH)
        try:
            refuse_protected(inode)  # The reservation alone would be allowed in an append-only file.
            if not inode.xattr or end > inode.size:
                return False
            return SPARSE in await load_xattrs(self.volume, inode)
        finally:
            self.volume.drop(inode, SH)


def _is_touch(changes: Changes) -> bool:
    """Returns whether the changes are no more than those of a write."""
    return all(each is None for each in (changes.mode, changes.uid, changes.gid, changes.atime_ns, changes.mtime_ns))


def _apply(inode: Inode, changes: Changes, now: int) -> None:
    if changes.mode is not None:
        inode.mode = inode.mode & ~0o7777 | changes.mode & 0o7777
    if changes.uid is not None:
        inode.uid = changes.uid
    if changes.gid is not None:
        inode.gid = changes.gid
    if changes.atime_now:
        inode.atime_ns = now
    elif changes.atime_ns is not None:
        inode.atime_ns = nearest_time(changes.atime_ns)
    if changes.mtime_now:
        inode.mtime_ns = now
    elif changes.mtime_ns is not None:
        inode.mtime_ns = nearest_time(changes.mtime_ns)
    inode.ctime_ns = nearest_time(changes.ctime_ns) if changes.ctime_ns is not None else now


def nearest_time(ns: int) -> int:
    """The time that a dinode stores for any date that a program may copy. ext4 does the same for times outside its
    range."""
    return min(max(ns, TIME_MIN), TIME_MAX)


async def give_up_written(volume: Volume, inodes: Iterable[Inode], until: Instant = FOREVER) -> None:
    """Gives up the locks of files that are open for writing, as if another node had requested them. A write that waits
    for the thaw may keep a page locked, so the locks could not be given up for a reader later."""
    world, locks = volume.world, volume.locks
    if volume.kernel.notifier is None or locks.table.local:
        return
    glocks = [inode.glock for inode in inodes if inode.glock.state == EX]
    for glock in glocks:
        locks.table.blocking(world.now(), glock, DLM_EX)
    locks.pump()
    while glocks := [glock for glock in glocks if glock.demote != EX]:
        if world.now() >= until or volume.refuses():
            return
        await world.sleep_until(world.now() + GIVE_UP_PAUSE)
