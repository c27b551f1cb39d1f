"""Translates decoded requests to calls of the Filesystem, and its results to payloads: one coroutine per opcode.

`table[opcode]` is called with (node id, header, body) and awaits only the filesystem, so it ends without suspending
when the filesystem does. An opcode without an entry is answered with ENOSYS; then the kernel stops sending it or does
the work itself. This module also counts the kernel's references: `known` has the number of the kernel's lookups for
every node id. `undo` returns those of a reply that the kernel did not accept (FUSE-4). The ledger gets each
reference before its reply (FUSE-13).
"""

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Sequence
from fcntl import F_RDLCK, F_UNLCK, F_WRLCK
from typing import Any, Final, final

from corral.api.differences import Comparing
from corral.api.gfs import (
    FALLOC_KEEP_SIZE,
    O_SYNC,
    ROOT,
    Caller,
    Changes,
    Cloning,
    Entry,
    ExtendedAttributes,
    Filesystem,
    LockRange,
    Opened,
    Syncing,
    TemporaryFiles,
    WholeCloning,
    is_direct,
)
from corral.api.mappings import Promising, Unpromised
from corral.base.world import Buffer
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.coherence.applied import SetattrReplies
from corral.fuse.ioctl import (
    acknowledging,
    alignment,
    cloning,
    differences,
    fileflags,
    freezing,
    growing,
    parking,
    quotas,
    scrubbing,
    trimming,
    zeros,
)
from corral.fuse.kernelusers import confirms_changes
from corral.fuse.mappers import is_mapped_by
from corral.fuse.restart.detours import Detours
from corral.fuse.restart.ledger import CLONING, DIRECTORY, FLAGS, Ledger
from corral.fuse.restart.losses import is_sync_by_open, refuse_second_open, remember_failed_open, report_loss
from corral.fuse.restart.stakes import HARMLESS, Durability, Stakes
from corral.fuse.xattrs import XattrOperations

type Payload = bytes | Sequence[Buffer]
type Body = tuple[Any, ...]
type Handler = Callable[[int, p.Head, Body], Any]

_ATIME: Final = p.FATTR_ATIME | p.FATTR_ATIME_NOW  # with NOW set, the time in the request has no meaning
_MTIME: Final = p.FATTR_MTIME | p.FATTR_MTIME_NOW
_COPY_MAX: Final = (1 << 32) - (1 << 20)  # The reply to COPY_FILE_RANGE has 32 bits for its count.
_MAKING_OPCODES: Final = frozenset({p.SYMLINK, p.MKNOD, p.MKDIR, p.CREATE, p.TMPFILE})
_ENTRY_OPCODES: Final = _MAKING_OPCODES | {p.LOOKUP, p.LINK}


def _caller(head: p.Head, umask: int = 0) -> Caller:
    return Caller(head[4], head[5], head[6], umask)


@final
class FuseOperations:
    """The handlers of all opcodes. INIT sets `dated_setattr` and `parallel_writes`, according to the kernel's
    version."""

    def __init__(self, filesystem: Filesystem, setattrs: SetattrReplies, ledger: Ledger) -> None:
        self.filesystem = filesystem
        self.stakes: Final = Stakes(ledger)
        self._ledger: Final = ledger
        self._detours: Detours | None = None
        self._setattrs = setattrs
        self.freezes: freezing.Freezes | None = None
        self.dated_setattr = False
        self.parallel_writes = False
        self.known: dict[int, int] = {}
        self.opened: dict[int, int] = {}  # handle -> its file or directory
        self.mappable: dict[int, int] = {}  # handle through which a program may change mapped pages -> its file
        self._direct: dict[int, int] = {}  # handle whose writes bypass the page cache -> its O_SYNC and O_DSYNC
        self.write_mapped: Callable[[], Awaitable[None]] | None = None  # This is for syncs of the whole mount.
        self.forgets_excessive = 0
        self._cloning: Final = filesystem if isinstance(filesystem, Cloning) else None
        self._whole: Final = filesystem if isinstance(filesystem, WholeCloning) else None
        self._differences: Final = differences.Server(filesystem) if isinstance(filesystem, Comparing) else None
        self._promising: Final = filesystem if isinstance(filesystem, Promising) else None
        self._asked_to_copy = False
        table: list[Handler | None] = [None] * p.OPCODES
        for opcode, name in p.OPCODE_NAMES.items():
            table[opcode] = getattr(self, name.lower(), None)
        for opcode, same in (
            (p.RENAME, self.rename),
            (p.RENAME2, self.rename),
            (p.SETLK, self.setlk),
            (p.SETLKW, self.setlk),
            (p.FORGET, None),
            (p.BATCH_FORGET, None),
        ):
            table[opcode] = same
        if isinstance(filesystem, ExtendedAttributes):
            for opcode, handler in XattrOperations(filesystem).handlers.items():
                table[opcode] = handler
        self._temporary: Final = filesystem if isinstance(filesystem, TemporaryFiles) else None
        self._syncing: Final = filesystem if isinstance(filesystem, Syncing) else None
        self._handlers: Final = list(table)
        for opcode in range(p.OPCODES):
            if table[opcode] is not None and opcode not in HARMLESS:
                table[opcode] = self._with_stake
        self.table: Final = table

    def watch(self, durability: Durability) -> None:
        """From now on, records what a crash would lose, and reports what earlier ones have lost."""
        self.stakes.watch(durability)
        self._detours = Detours(self._ledger, durability)

    async def _with_stake(self, node: int, head: p.Head, body: Body) -> Payload:
        """Serves a request that may change something, and records its stake before the reply (FUSE-16)."""
        handler = self._handlers[head[1]]
        assert handler is not None
        payload: Payload = await handler(node, head, body)
        self.stakes.note_request(head[1], head[6], body)
        if self._ledger.lost.at and self._detours is not None and head[1] in _MAKING_OPCODES:
            assert isinstance(payload, bytes)
            self._detours.note_new(replies.entry_node(payload))
        return payload

    def _synced(self, node: int, head: p.Head) -> bytes:
        """Returns the reply to a sync that has succeeded. Raises EIO if it has to report a loss (FUSE-17)."""
        self.stakes.note_sync(node)
        if self._ledger.lost.at or node == ROOT:
            has_detour = bool(self._ledger.lost.at) and self._detours is not None and self._detours.take(node)
            report_loss(self._ledger, node, head[4], head[6], is_syncfs=head[1] == p.SYNCFS, has_detour=has_detour)
        return b""

    async def _sync_by_open(self, node: int, head: p.Head, flags: int) -> None:
        """Treats an open by the command `sync` as an fsync, so that the command reports lost writes (FUSE-36)."""
        refuse_second_open(self._ledger, node, head[6], flags)
        try:
            await (self.fsync(node, head, (0, 0)) if head[1] == p.OPEN else self.fsyncdir(node, head, (0, 0)))
        except OSError:
            remember_failed_open(self._ledger, node, head[6])
            raise

    # --- the kernel's references ---------------------------------------------------------------------------------

    def _entry(self, entry: Entry) -> bytes:
        if entry.ino:
            self._count(entry)
        return replies.entry_out(entry)

    def _count(self, entry: Entry) -> None:
        lookups = self.known[entry.ino] = self.known.get(entry.ino, 0) + 1
        self._ledger.nodes.put(entry.ino, entry.generation, lookups)

    def inherit(self) -> None:
        """Takes over the references in the ledger, which an earlier process has given to the kernel."""
        self.stakes.inherit()
        self.known.update({node: lookups for node, _, lookups in self._ledger.nodes.rows()})
        for handle, node, flags in self._ledger.handles.rows():
            if flags & DIRECTORY:
                self.opened[handle] = node
            else:
                self._note_open(handle, node, flags & FLAGS, direct=is_direct(flags & FLAGS))

    def forget(self, node: int, lookups: int) -> None:
        """The kernel dropped lookups. It cannot drop more than it has, so a surplus is counted and ignored."""
        have = self.known.get(node, 0)
        if lookups > have:
            if node != ROOT:
                self.forgets_excessive += 1
            lookups = have
        if not lookups:
            return
        if lookups == have:
            del self.known[node]
            self._ledger.nodes.remove(node)
            self._setattrs.forgotten(node)
        else:
            self.known[node] = have - lookups
            self._ledger.nodes.set_second(node, have - lookups)
        self.filesystem.forget(node, lookups)

    def undo(self, opcode: int, node: int, payload: bytes) -> list[Awaitable[None]]:
        """Return the lookups and handles of a reply that the kernel did not accept. The caller awaits the result."""
        if opcode in _ENTRY_OPCODES:
            entry = replies.entry_node(payload)
            if entry:
                self.forget(entry, 1)
            if opcode in (p.CREATE, p.TMPFILE):
                return [self._release(entry, replies.open_handle(payload), None)]
        elif opcode == p.READDIRPLUS:
            for entry in replies.directory_nodes(payload):
                self.forget(entry, 1)
        elif opcode == p.OPEN:
            return [self._release(node, replies.open_handle(payload), None)]
        elif opcode == p.OPENDIR:
            return [self._releasedir(node, replies.open_handle(payload))]
        return []

    # --- names ---------------------------------------------------------------------------------------------------

    async def lookup(self, node: int, head: p.Head, body: Body) -> Payload:
        try:
            entry = await self.filesystem.lookup(node, body[0], _caller(head))
        except OSError:
            self._setattrs.named(head[6], 0, (node, body[0]))
            raise
        self._setattrs.named(head[6], entry.ino, (node, body[0]))
        if self._ledger.lost.at and self._detours is not None:
            try:
                await self._detours.follow(node, entry)
            except BaseException:
                self.filesystem.forget(entry.ino, 1)
                raise
        return self._entry(entry)

    async def mknod(self, node: int, head: p.Head, body: Body) -> Payload:
        mode, rdev, umask, _, name = body
        return self._entry(await self.filesystem.mknod(node, name, mode, rdev, _caller(head, umask)))

    async def mkdir(self, node: int, head: p.Head, body: Body) -> Payload:
        mode, umask, name = body
        return self._entry(await self.filesystem.mkdir(node, name, mode, _caller(head, umask)))

    async def symlink(self, node: int, head: p.Head, body: Body) -> Payload:
        name, target = body
        return self._entry(await self.filesystem.symlink(node, name, target, _caller(head)))

    async def link(self, node: int, head: p.Head, body: Body) -> Payload:
        old_node, name = body
        self._setattrs.named(head[6], old_node)
        entry = await self.filesystem.link(old_node, node, name, _caller(head))
        self._setattrs.made(old_node, head[6])
        return self._entry(entry)

    async def unlink(self, node: int, head: p.Head, body: Body) -> Payload:
        await self.filesystem.unlink(node, body[0], _caller(head))
        return b""

    async def rmdir(self, node: int, head: p.Head, body: Body) -> Payload:
        await self.filesystem.rmdir(node, body[0], _caller(head))
        return b""

    async def rename(self, node: int, head: p.Head, body: Body) -> Payload:
        """RENAME: (newdir, name, new name). RENAME2 has flags and padding after newdir."""
        flags = body[1] if head[1] == p.RENAME2 else 0
        self._setattrs.renaming(head[6], (node, body[-2]), (body[0], body[-1]))
        await self.filesystem.rename(node, body[-2], body[0], body[-1], flags, _caller(head))
        return b""

    async def readlink(self, node: int, head: p.Head, body: Body) -> Payload:
        return await self.filesystem.readlink(node)

    # --- attributes ----------------------------------------------------------------------------------------------

    async def getattr(self, node: int, head: p.Head, body: Body) -> Payload:
        flags, _, handle = body
        attributes, valid_ns = await self.filesystem.getattr(node, handle if flags & p.GETATTR_FH else None)
        return replies.attributes_out(attributes, valid_ns)

    async def setattr(self, node: int, head: p.Head, body: Body) -> Payload:
        handle = body[2] if body[0] & p.FATTR_FH else None
        attributes, valid_ns = await self.filesystem.setattr(node, _changes(body), handle, _caller(head))
        if stat.S_ISREG(attributes.mode):
            self._setattrs.made(node, head[6])
        # Older kernels use this reply even if a notification has dropped the attributes in the meantime.
        return replies.attributes_out(attributes, valid_ns if self.dated_setattr else 0)

    async def statfs(self, node: int, head: p.Head, body: Body) -> Payload:
        return replies.statfs_out(await self.filesystem.statfs(node))

    async def syncfs(self, node: int, head: p.Head, body: Body) -> Payload:
        """Serves sync(2) and syncfs(2). It has no time limit, because sync(2) discards errors."""
        if self._syncing is None:
            raise OSError(errno.ENOSYS, "this filesystem has no syncfs")
        if self.write_mapped is not None:
            await self.write_mapped()
        await self._syncing.syncfs()
        return self._synced(node, head)

    # --- files ---------------------------------------------------------------------------------------------------

    def _open_out(self, node: int, opened: Opened, asked: int) -> bytes:
        """Records an open file, and returns the reply to its OPEN. `asked`: the flags of open(2)."""
        flags = (p.FOPEN_KEEP_CACHE if opened.keep else 0) | (0 if opened.flush else p.FOPEN_NOFLUSH)
        if opened.direct:
            flags |= p.FOPEN_DIRECT_IO | (p.FOPEN_PARALLEL_DIRECT_WRITES if self.parallel_writes else 0)
        self._note_open(opened.handle, node, asked, direct=opened.direct)
        self._ledger.handles.put(opened.handle, node, asked)
        return replies.open_out(opened.handle, flags)

    def _note_open(self, handle: int, node: int, asked: int, *, direct: bool) -> None:
        if direct:
            self._direct[handle] = asked & O_SYNC
        if asked & os.O_ACCMODE == os.O_RDWR:  # Only the kernel knows whether a direct file is mapped.
            self.mappable[handle] = node
        self.opened[handle] = node

    def _release(self, node: int, handle: int, flock_owner: int | None) -> Awaitable[None]:
        self.stakes.note_release(node, handle)
        self.opened.pop(handle, None)
        self._ledger.handles.remove(handle)
        self._direct.pop(handle, None)
        self.mappable.pop(handle, None)
        return self.filesystem.release(node, handle, flock_owner)

    async def open(self, node: int, head: p.Head, body: Body) -> Payload:
        if is_sync_by_open(body[0], head[6]):
            await self._sync_by_open(node, head, body[0])
        return self._open_out(node, await self.filesystem.open(node, body[0], _caller(head)), body[0])

    async def create(self, node: int, head: p.Head, body: Body) -> Payload:
        flags, mode, umask, _, name = body
        try:
            entry, opened = await self.filesystem.create(node, name, mode, flags, _caller(head, umask))
        except FileExistsError:
            if flags & os.O_EXCL:
                raise
            # Another node has created the file first. ESTALE makes the kernel look up again and open that file, with
            # its permissions.
            raise OSError(errno.ESTALE, "another node has created the file in the meantime") from None
        return self._entry(entry) + self._open_out(entry.ino, opened, flags)

    async def tmpfile(self, node: int, head: p.Head, body: Body) -> Payload:
        flags, mode, umask, _, _ = body
        if self._temporary is None:
            raise OSError(errno.ENOSYS, "the filesystem has no O_TMPFILE")
        entry, opened = await self._temporary.tmpfile(node, mode, flags, _caller(head, umask))
        return self._entry(entry) + self._open_out(entry.ino, opened, flags)

    async def read(self, node: int, head: p.Head, body: Body) -> Payload:
        parts: Sequence[Buffer] | None
        try:
            if body[0] in self._direct and not body[3] & p.READ_LOCK_OWNER:
                # A private mapping or splice() reads through pages here too, and the kernel has locked them.
                parts = await self.filesystem.read(node, body[0], body[1], body[2], paged=True)
            else:
                parts = await self.filesystem.read(node, body[0], body[1], body[2])
        except Unpromised:
            parts = None
        if parts is None:
            assert self._promising is not None
            is_mapped = is_mapped_by(head[6], node)
            parts = await self._promising.read_unpromised(node, body[0], body[1], body[2], is_mapped=is_mapped)
        assert sum(map(len, parts)) <= body[2], "FUSE-1: more data than the request asked for"
        return parts

    async def write(self, node: int, head: p.Head, body: Body) -> Payload:
        handle, offset, _, write_flags, _, flags, _, data = body
        from_cache = bool(write_flags & p.WRITE_CACHE)
        written = await self.filesystem.write(
            node,
            handle,
            offset,
            data,
            append=bool(flags & os.O_APPEND) and not from_cache,
            from_cache=from_cache,
            kill_suidgid=bool(write_flags & p.WRITE_KILL_SUIDGID),
            thread=head[6],
        )
        synchronous = flags & O_SYNC
        if synchronous and synchronous & ~self._direct.get(handle, O_SYNC):
            # RWF_DSYNC or RWF_SYNC of this call, or the mount option `sync`. The filesystem knows only the flags of
            # open(2). After a write through the page cache the kernel sends an FSYNC.
            await self.filesystem.fsync(node, handle, data_only=synchronous != O_SYNC)
        return replies.write_out(written)

    async def flush(self, node: int, head: p.Head, body: Body) -> Payload:
        stakes = self.stakes
        stakes.note_close(node, body[0], head[6], is_mappable=body[0] in self.mappable)
        await self.filesystem.flush(node, body[0], body[3])
        if stakes.has_locks(node):
            stakes.check_locks(node)
        return b""

    async def release(self, node: int, head: p.Head, body: Body) -> Payload:
        handle, _, release_flags, owner = body
        await self._release(node, handle, owner if release_flags & p.RELEASE_FLOCK_UNLOCK else None)
        return b""

    async def fsync(self, node: int, head: p.Head, body: Body) -> Payload:
        await self.filesystem.fsync(node, body[0], data_only=bool(body[1] & p.FSYNC_DATA_ONLY))
        return self._synced(node, head)

    async def fallocate(self, node: int, head: p.Head, body: Body) -> Payload:
        handle, offset, length, mode, _ = body
        await self.filesystem.fallocate(node, handle, offset, length, mode)
        if mode & ~FALLOC_KEEP_SIZE:  # The kernel zeroes parts of its pages when it applies this reply.
            self._setattrs.made(node, head[6])
        # The server must clear the setuid bits. The request does not show privileges, so only root keeps them.
        if head[4]:
            await self.filesystem.setattr(node, Changes(kill_suidgid=True), handle, _caller(head))
        elif confirms_changes(head[6]):  # For any other user, the change of the bits has committed (FUSE-46).
            await self.filesystem.fsync(node, handle, data_only=False)
        return b""

    async def copy_file_range(self, node: int, head: p.Head, body: Body) -> Payload:
        return replies.write_out(await self._clone(head, body, min(body[5], _COPY_MAX)))

    async def copy_file_range_64(self, node: int, head: p.Head, body: Body) -> Payload:
        return replies.copy_out(await self._clone(head, body, body[5]))

    async def _clone(self, head: p.Head, body: Body, length: int) -> int:
        """Shares blocks. After EOPNOTSUPP the kernel copies the bytes itself. The count is 0 only for an empty
        target, because some kernels then drop all its pages, also changed ones."""
        source, source_offset, node, target, offset, _, _ = body
        if self._cloning is None:
            raise OSError(errno.ENOSYS, "this filesystem cannot share blocks")
        self._asked_to_copy = True
        is_user = bool(head[4])
        if self._whole is None or not self._ledger.has_mark(target, CLONING):
            shared = await self._cloning.clone(source, source_offset, target, offset, length, kill_suidgid=is_user)
        elif source_offset or offset:
            raise OSError(errno.EINVAL, "the clone of a whole file has no offsets")
        else:
            shared = await cloning.serve_copy(self._whole, self._ledger, source, target, kill_suidgid=is_user)
        self._setattrs.made(node, head[6])
        return shared

    async def lseek(self, node: int, head: p.Head, body: Body) -> Payload:
        handle, offset, whence, _ = body
        return replies.seek_out(await self.filesystem.seek(node, handle, offset, whence))

    async def ioctl(self, node: int, head: p.Head, body: Body) -> Payload:
        """Serves the commands of `fuse.ioctl`. Any other one gets ENOSYS, which the kernel changes to ENOTTY."""
        handle, _, command, argument, _, size, request = body
        if (short := command & 0xFFFF) in fileflags.COMMANDS:
            reply = await fileflags.serve(self.filesystem, node, short, request, size, _caller(head))
            return replies.ioctl_out(0) + reply
        if short == alignment.COMMAND:
            return replies.ioctl_out(0) + alignment.serve(size)
        if command == cloning.COMMAND and self._cloning is not None:
            return replies.ioctl_out(0) + await cloning.serve(self._cloning, kernel_asks=self._asked_to_copy)
        if command in (cloning.MARK, cloning.PREPARE) and self._whole is not None:
            return replies.ioctl_out(int(cloning.serve_mark(self._ledger, handle, command)))
        if command == cloning.EXCLUSIVE.command and self._whole is not None:
            return replies.ioctl_out(0) + await cloning.serve_exclusive(self._whole, handle, request)
        if command in differences.COMMANDS and self._differences is not None:
            return replies.ioctl_out(0) + await self._differences.serve(command, handle, request)
        if command == quotas.IOCTL.command:
            return replies.ioctl_out(0) + await quotas.serve(self.filesystem, node, _caller(head), request)
        if command == acknowledging.IOCTL.command:
            return replies.ioctl_out(0) + acknowledging.serve(self._ledger, head[4], request)
        if command not in (
            p.IOCTL_ADD_JOURNALS,
            growing.IOCTL.command,
            freezing.IOCTL.command,
            cloning.TOGETHER.command,
            parking.IOCTL.command,
            trimming.IOCTL.command,
            trimming.NIGHTLY.command,
            scrubbing.IOCTL.command,
            zeros.COMMAND,
        ):
            raise OSError(errno.ENOSYS, "no such ioctl")
        if head[4]:
            raise OSError(errno.EPERM, "only root may change the filesystem")
        if command == freezing.IOCTL.command:
            return replies.ioctl_out(0) + await freezing.serve(self.freezes, handle, request)
        if command == trimming.IOCTL.command:
            return replies.ioctl_out(0) + await trimming.serve(self.filesystem, request)
        if command == trimming.NIGHTLY.command:
            return replies.ioctl_out(0) + await trimming.serve_nightly(self.filesystem, request)
        if command == scrubbing.IOCTL.command:
            return replies.ioctl_out(0) + scrubbing.serve(self.filesystem, node, handle, request)
        if command == parking.IOCTL.command:
            return replies.ioctl_out(0) + await parking.serve(self.filesystem, request)
        if command == cloning.TOGETHER.command:
            return replies.ioctl_out(0) + await cloning.serve_together(self.filesystem, request)
        if command == zeros.COMMAND:
            zeros.serve(self.filesystem, handle)
            return replies.ioctl_out(0)
        if command == growing.IOCTL.command:
            return replies.ioctl_out(0) + await growing.serve(self.filesystem, request)
        return replies.ioctl_out(await self.filesystem.add_journals(argument))

    # --- directories ---------------------------------------------------------------------------------------------

    async def opendir(self, node: int, head: p.Head, body: Body) -> Payload:
        if is_sync_by_open(body[0], head[6]):
            await self._sync_by_open(node, head, body[0])
        opened = await self.filesystem.opendir(node, body[0], _caller(head))
        self.opened[opened.handle] = node
        self._ledger.handles.put(opened.handle, node, body[0] | DIRECTORY)
        return replies.open_out(opened.handle, p.FOPEN_CACHE_DIR | p.FOPEN_KEEP_CACHE if opened.keep else 0)

    async def readdir(self, node: int, head: p.Head, body: Body) -> Payload:
        entries = await self.filesystem.readdir(node, body[0], body[1], body[2], plus=False)
        return replies.directory(entries, body[2], plus=False)[0]

    async def readdirplus(self, node: int, head: p.Head, body: Body) -> Payload:
        entries = await self.filesystem.readdir(node, body[0], body[1], body[2], plus=True)
        payload, sent = replies.directory(entries, body[2], plus=True)
        for index, dirent in enumerate(entries):
            if dirent.entry is None or not dirent.entry.ino:
                continue
            if index < sent:
                self._count(dirent.entry)
            else:
                self.filesystem.forget(dirent.entry.ino, 1)
        return payload

    async def releasedir(self, node: int, head: p.Head, body: Body) -> Payload:
        await self._releasedir(node, body[0])
        return b""

    def _releasedir(self, node: int, handle: int) -> Awaitable[None]:
        self.opened.pop(handle, None)
        self._ledger.handles.remove(handle)
        if self.freezes is not None:
            self.freezes.closed(handle)
        return self.filesystem.releasedir(node, handle)

    async def fsyncdir(self, node: int, head: p.Head, body: Body) -> Payload:
        if node == ROOT and self.write_mapped is not None:
            await self.write_mapped()
        await self.filesystem.fsyncdir(node, body[0], data_only=bool(body[1] & p.FSYNC_DATA_ONLY))
        return self._synced(node, head)

    # --- locks ---------------------------------------------------------------------------------------------------

    async def getlk(self, node: int, head: p.Head, body: Body) -> Payload:
        handle, owner, start, end, type_, pid, _, _ = body
        return replies.lock_out(await self.filesystem.getlk(node, handle, owner, _lock_range(start, end, type_, pid)))

    async def setlk(self, node: int, head: p.Head, body: Body) -> Payload:
        handle, owner, start, end, type_, pid, lk_flags, _ = body
        lock, is_flock, is_held = _lock_range(start, end, type_, pid), bool(lk_flags & p.LK_FLOCK), False
        try:
            await self.filesystem.setlk(node, handle, owner, lock, wait=head[1] == p.SETLKW, flock=is_flock)
            is_held = type_ != F_UNLCK
        finally:
            if not is_flock and not is_held:
                self.stakes.check_locks(node)
        if is_flock:
            self.stakes.note_flock(handle, is_held=is_held)
        elif is_held:
            self.stakes.note_record_lock(node, handle)
        return b""


def _lock_range(start: int, end: int, type_: int, pid: int) -> LockRange:
    if start > end or type_ not in (F_RDLCK, F_WRLCK, F_UNLCK):
        raise OSError(errno.EINVAL, "not a lock range")
    return LockRange(start, end, type_, pid)


def _changes(body: Body) -> Changes:
    valid, _, _, size, _, atime, mtime, ctime, atime_ns, mtime_ns, ctime_ns, mode, _, uid, gid, _ = body
    return Changes(
        mode=mode if valid & p.FATTR_MODE else None,
        uid=uid if valid & p.FATTR_UID else None,
        gid=gid if valid & p.FATTR_GID else None,
        size=size if valid & p.FATTR_SIZE else None,
        atime_ns=atime * 1_000_000_000 + atime_ns if valid & _ATIME == p.FATTR_ATIME else None,
        mtime_ns=mtime * 1_000_000_000 + mtime_ns if valid & _MTIME == p.FATTR_MTIME else None,
        ctime_ns=ctime * 1_000_000_000 + ctime_ns if valid & p.FATTR_CTIME else None,
        atime_now=bool(valid & p.FATTR_ATIME_NOW),
        mtime_now=bool(valid & p.FATTR_MTIME_NOW),
        kill_suidgid=bool(valid & p.FATTR_KILL_SUIDGID) or not valid,  # chown() that names neither owner nor group
    )
