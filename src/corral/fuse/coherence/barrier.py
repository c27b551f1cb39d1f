"""Passes the kernel's lock of a file (`i_rwsem`) by a system call, for FUSE-6.

The VFS takes this lock for removexattr(2), whatever the filesystem and the name of the attribute
(Documentation/filesystems/locking.rst). So a thread of the mount's process opens the file on its own mount, by its
handle, and removes an attribute that does not exist.

FUSE-18 The requests of such a thread are answered at once: without a cluster lock, and also while the filesystem is
        frozen or this node may not act. Their replies show nothing of the filesystem, and the kernel keeps none of
        them. Otherwise the barrier could wait for the node that waits for the barrier.

The thread enters the root directory, because a handle needs a place in the mount. For that the kernel checks the
permissions of the root, which can cause the first two of these requests:

    GETATTR      The reply repeats the attributes that the kernel has, as not valid.
    GETXATTR     It asks for the ACL. After EAGAIN the kernel uses the mode, and caches nothing.
    LOOKUP       The kernel has forgotten the file, and the reply is ESTALE.
    REMOVEXATTR  The thread has the lock, and the reply is ENODATA.

A handle needs CAP_DAC_READ_SEARCH, and the mount must still be at its place. A path is no substitute: its lookup waits
for the kernel's lock of a directory, whose holder may wait for another node. notify.py has the barriers for these
cases.
"""

import ctypes
import errno
import os
import struct
import threading
from typing import Final, final

from corral.api.gfs import Attributes
from corral.base.time import SECOND
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.coherence import sizes
from corral.fuse.servername import named_as_barrier

_NO_SUCH_ATTRIBUTE: Final = "system.corral-barrier"  # The VFS checks no permission for names of this class.
_ERRORS: Final = {p.GETXATTR: errno.EAGAIN, p.REMOVEXATTR: errno.ENODATA}
_CLONE_FS: Final = 0x200
_AT_FDCWD: Final = -100
# blksize, nlink, uid, gid, mode, ino, size, blocks, atime, ctime, mtime, dev_major and dev_minor of struct statx
_STATX: Final = struct.Struct("=4xI8xIIIH2xQQQ8xqI4x16xqI4xqI4x8xII")

_libc: Final = ctypes.CDLL(None, use_errno=True)


@final
class FileBarrier:
    """The barriers of one mount. `threads` has the threads that are in `run`, each with the kernel's attributes of the
    root. `failure` says why the last file could not be reached, and is empty if it could."""

    def __init__(self) -> None:
        self.threads: Final[dict[int, Attributes]] = {}
        self.failure = ""

    def run(self, place: sizes.Place, node: int, generation: int) -> None:
        """Blocks until this thread has had the lock of a file. Raises FileNotFoundError if it cannot reach the file.
        The thread gets a working directory of its own."""
        thread = threading.get_native_id()
        try:
            file = self._open(thread, place, node, generation)
            try:
                with named_as_barrier():  # If this process dies meanwhile, its guardian must free the thread.
                    pass_lock(file)
            finally:
                os.close(file)
            self.failure = ""
        except OSError as error:
            if error.errno != errno.ESTALE:
                self.failure = error.strerror or str(error)
            raise FileNotFoundError(errno.ENOENT, "the file cannot be reached") from error
        finally:
            self.threads.pop(thread, None)

    def _open(self, thread: int, place: sizes.Place, node: int, generation: int) -> int:
        mountpoint, device = place
        root = os.open(mountpoint, os.O_PATH | os.O_CLOEXEC)
        try:
            self.threads[thread] = _cached_attributes(root, device)
            if _libc.unshare(_CLONE_FS) != 0:
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            os.fchdir(root)
        finally:
            os.close(root)
        try:
            return sizes.open_by_handle(_AT_FDCWD, node, generation)
        finally:
            os.chdir("/")  # Otherwise the mount would stay in use.

    def reply(self, opcode: int, thread: int) -> tuple[int, bytes]:
        """Returns the errno and the payload for a request of one of `threads`."""
        root = self.threads.get(thread)
        if opcode == p.GETATTR and root is not None:
            return 0, replies.attributes_out(root, 0)
        return _ERRORS.get(opcode, errno.ESTALE), b""


def pass_lock(file: int) -> None:
    """Takes and releases the lock of the file that a descriptor of the kind O_PATH names. Raises OSError."""
    try:
        os.removexattr(f"/proc/thread-self/fd/{file}", _NO_SUCH_ATTRIBUTE)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):  # Only these two are certain to arise under the lock.
            raise


def why_no_handles() -> str:
    """Returns why this process cannot open files by their handles, or "" if it can."""
    directory = os.open("/proc", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.close(sizes.open_by_handle(directory, 1, 0))
    except OSError as error:
        if error.errno in (errno.EPERM, errno.ENOSYS):  # The kernel checks the rest of the call later.
            return os.strerror(error.errno)
    finally:
        os.close(directory)
    return ""


def _cached_attributes(root: int, device: int) -> Attributes:
    """Returns the kernel's attributes of a directory of the mount with this device number, without a request."""
    blksize, nlink, uid, gid, mode, ino, size, blocks, *times, major, minor = _STATX.unpack_from(sizes.statx(root))
    if (major, minor) != (0, device):
        raise OSError(errno.EXDEV, "the mount has been detached, moved or covered")
    atime, ctime, mtime = (times[at] * SECOND + times[at + 1] for at in (0, 2, 4))
    return Attributes(ino, mode, nlink, uid, gid, 0, size, blocks, atime, mtime, ctime, blksize)
