"""The open files and directories of a mount, by the number that the kernel received for each."""

from errno import EBADF
from typing import Final, final

from corral.api.gfs import O_ACCMODE, O_DIRECT, O_DSYNC, O_EXEC, O_RDONLY, O_RDWR, Opened, is_direct, is_mappable
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.inodetable import InodeTable
from corral.gfs.disk.format import LINKABLE
from corral.gfs.ops.preparation import Preparation

DROPS_ZEROS: Final = 1 << 30  # No flag of open(2) has this bit. A planned restart keeps it with the flags of a handle.
COPIES_UP: Final = 1 << 29  # The same holds for this bit, which marks the file into which overlayfs copies another one.


@final
class OpenHandle:
    """An open file or directory. `direct`: reads and writes bypass the kernel's page cache. `mappable`: a program may
    change the file through a mapping, which also needs the right to read. `sync`: each write must be durable when it
    returns. The server syncs only direct writes. After other writes, the kernel sends an FSYNC."""

    __slots__ = ("direct", "flags", "inode", "is_directory", "mappable", "preparation", "sync", "writable")

    def __init__(self, inode: Inode, flags: int, writable: bool, direct: bool = False) -> None:
        self.sync = direct and bool(flags & O_DSYNC)
        self.inode = inode
        self.is_directory = False
        self.flags = flags
        self.writable = writable
        self.direct = direct
        self.mappable = is_mappable(flags, direct=direct)
        self.preparation: Preparation | None = None  # This is set while the file is an unfinished clone.

    @property
    def may_become_mappable(self) -> bool:
        return not self.mappable and self.direct and self.flags & O_ACCMODE == O_RDWR

    def pages_read(self) -> None:
        """A read through this file fills pages. The kernel does not report mappings, so for a direct file this is the
        first sign of one. Most such files are never mapped, and keep the direct path."""
        if self.may_become_mappable:
            self.mappable = True
            self.inode.mappable += 1
            self.inode.direct_opens -= 1
            _refuse_direct(self.inode)


@final
class Handles:
    def __init__(self, inodes: InodeTable) -> None:
        self.by_number: Final[dict[int, OpenHandle]] = {}
        self._inodes: Final = inodes
        self.next_number = 1

    def add(self, inode: Inode, flags: int) -> Opened:
        """Makes a handle for a file whose `opens` has been counted."""
        writable = flags & O_ACCMODE != O_RDONLY
        if writable:
            inode.write_opens += 1
        elif flags & O_EXEC:
            inode.runs += 1
        direct = is_direct(flags)
        handle = OpenHandle(inode, flags, writable, direct)
        inode.mappable += handle.mappable
        inode.direct_opens += handle.may_become_mappable
        if handle.mappable:
            _refuse_direct(inode)
        if not flags & O_DIRECT:
            inode.paged_writers += writable
            inode.pages_used += 1
            if writable and inode.grant is not None:
                inode.grant.stop_writes()
        return Opened(self._number(handle), direct=direct, keep=not direct)

    def is_copied_up(self, inode: Inode) -> bool:
        """Returns whether overlayfs is making this file as a copy. It sets the owner and the size after the setuid bits
        and the capabilities, and the kernel sends these changes like those of a program (FUSE-47)."""
        handles = reversed(self.by_number.values())
        return bool(inode.flags & LINKABLE) and any(each.flags & COPIES_UP and each.inode is inode for each in handles)

    def add_directory(self, inode: Inode, flags: int) -> Opened:
        handle = OpenHandle(inode, flags, False)
        handle.is_directory = True
        return Opened(self._number(handle))

    def _number(self, handle: OpenHandle) -> int:
        number = self.next_number
        self.next_number += 1
        self.by_number[number] = handle
        return number

    def remove(self, number: int) -> Inode | None:
        """Ends a handle and returns its inode, or None if the handle is not open."""
        handle = self.by_number.pop(number, None)
        if handle is None:
            return None
        if handle.writable:
            if handle.preparation is not None:
                handle.preparation.end()
            handle.inode.paged_writers -= not handle.flags & O_DIRECT
            if handle.inode.zero_dropper == number:
                handle.inode.zero_dropper = 0
            handle.inode.write_opens -= 1
            handle.inode.mappable -= handle.mappable
            handle.inode.direct_opens -= handle.may_become_mappable
            if not handle.inode.may_be_mapped():
                handle.inode.filled = None  # the kernel releases a handle after the pages written back through it
            if not handle.inode.write_opens:
                handle.inode.view.writers_closed()
        elif handle.flags & O_EXEC and not handle.is_directory:
            handle.inode.runs -= 1
        return handle.inode

    def drop_zeros(self, number: int) -> None:
        """Implements `corral.api.gfs.DropsZeros`. Beside a writer without O_DIRECT, direct writes go through the cache
        too. So `Content.write_held` sees each write, and none fills a hole to the borders of its unit."""
        handle = self.get(number)
        if handle.is_directory:
            return
        if not handle.writable or handle.flags & O_DIRECT:
            raise OSError(EBADF, "not open for buffered writes")
        handle.flags |= DROPS_ZEROS
        handle.inode.zero_dropper = number

    def get(self, number: int) -> OpenHandle:
        found = self.by_number.get(number)
        if found is None:
            raise OSError(EBADF, "not an open handle")
        return found

    def inode_of(self, ino: int, number: int | None) -> Inode:
        """The inode of the open file if there is one, otherwise of the node id."""
        if number is not None:
            found = self.by_number.get(number)
            if found is not None:
                return found.inode
        return self._inodes.known(ino)


def _refuse_direct(inode: Inode) -> None:
    """Ends the use of a file's grant, because a mapping can now have newer bytes than the device."""
    if inode.grant is not None:
        inode.grant.refuse()
