"""Both ends of `corral gfs clone` (docs/internals/format/mounts.md). CorralPlugin.pm uses MARK too.

Only copy_file_range(2) brings two open files to a mount, and the kernel cuts its length. So the ioctl MARK first marks
the target, and a copy of one byte then clones the whole source. The kernel copies that byte itself if the mount does
not know the mark, and reports no difference. So the same ioctl afterwards returns whether the mount has made a clone.
"""

import errno
import fcntl
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from corral.api.gfs import CLONE_MIN, Cloning, WholeCloning
from corral.base.capabilities import Capability
from corral.base.errors import ClusterError

SIZE: Final = 512
COMMAND: Final = 2 << 30 | SIZE << 16 | ord("j") << 8 | 5  # _IOR('j', 5, char[512])
MARK: Final = ord("j") << 8 | 7  # _IO('j', 7)
UNSHARED: Final = errno.EPROTO  # It stands for EOPNOTSUPP, after which the kernel would copy. COMMAND has the reason.
CHANGED: Final = (
    "a program has changed it meanwhile, and this mount cannot clone it at one moment; pause the program that `corral "
    f"gfs openers` names. If {Capability.WHOLE_CLONES.lacking} serves the mount, run `corral node restart`"
)
OLDER: Final = (
    f"{Capability.CLONES.lacking} has mounted the filesystem on this node; unmount it, mount it again, then repeat"
)


async def serve(filesystem: Cloning, *, kernel_asks: bool) -> bytes:
    """Answers COMMAND with the reason why no block would be shared, or with spaces. `kernel_asks`: a request to copy
    has reached this process. A kernel sends none any more after an earlier process has answered one with ENOSYS."""
    reason = "" if kernel_asks else OLDER
    try:
        if kernel_asks:
            await filesystem.enable_clones()
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        reason = error.strerror or str(error)
    return reason.encode()[:SIZE].ljust(SIZE)


async def serve_copy(filesystem: WholeCloning, source: int, target: int, *, kill_suidgid: bool) -> int:
    """Serves a copy into a marked file, and returns its count. The kernel refuses more than it has asked for."""
    try:
        return min(1, await filesystem.clone_whole(source, target, kill_suidgid=kill_suidgid))
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        raise OSError(UNSHARED, error.strerror) from None


def clone(source: Path, target: Path) -> int:
    """Makes the new file `target` with the permissions of `source` and its content of one moment, durably, and returns
    its size. Both lie on one mount of corral. Raises ClusterError, and then leaves no target."""
    try:
        reader = os.open(source, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return _clone_open(reader, target)
        finally:
            os.close(reader)
    except FileExistsError:
        raise ClusterError(f"{target} exists; remove it first, or choose another name") from None
    except OSError as error:
        raise ClusterError(f"{source} cannot be cloned to {target}: {error.strerror or error}") from None


def _clone_open(reader: int, target: Path) -> int:
    found = os.fstat(reader)
    if not stat.S_ISREG(found.st_mode):
        raise OSError(errno.EINVAL, "it is not a regular file; `cp -a` clones the files of a directory")
    writer = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, found.st_mode & 0o777)
    try:
        if found.st_size and not _clone_whole(reader, writer):  # The kernel sends no request for an empty file.
            os.ftruncate(writer, 0)
            _clone_in_ranges(reader, writer)
        os.fsync(writer)
        return os.fstat(writer).st_size
    except BaseException:
        with suppress(OSError):
            target.unlink()
        raise
    finally:
        os.close(writer)


def _mark(writer: int) -> bool:
    """Marks the target, and returns whether it is a clone by now."""
    try:
        return bool(fcntl.ioctl(writer, MARK))
    except OSError as error:
        if error.errno != errno.ENOTTY:
            raise
        return False


def _clone_whole(reader: int, writer: int) -> bool:
    """Returns False if the mount lacks Capability.WHOLE_CLONES, or if the kernel has not asked it. The copy of one byte
    also shows each mount whether the kernel sends such requests."""
    _mark(writer)
    try:
        count = os.copy_file_range(reader, writer, 1, 0, 0)
    except OSError as error:
        if error.errno == UNSHARED:
            _require_sharing(writer)
        raise
    if not count:
        raise OSError(errno.EAGAIN, "a program has emptied it meanwhile; repeat the command")
    return _mark(writer)


def _clone_in_ranges(reader: int, writer: int) -> None:
    """The result is right only if the source stays as it is. Each write that follows a `stat` changes the times."""
    before, done = os.fstat(reader), 0
    if before.st_size >= CLONE_MIN:
        _require_sharing(writer)
    while done < before.st_size and (count := os.copy_file_range(reader, writer, before.st_size - done, done, done)):
        done += count
    after = os.fstat(reader)
    if (done, after.st_size, after.st_ctime_ns) != (before.st_size, before.st_size, before.st_ctime_ns):
        raise OSError(errno.EBUSY, CHANGED)


def _require_sharing(writer: int) -> None:
    answer = bytearray(SIZE)
    try:
        fcntl.ioctl(writer, COMMAND, answer)
    except OSError as error:
        raise OSError(error.errno, OLDER if error.errno == errno.ENOTTY else error.strerror) from None
    if reason := answer.decode(errors="replace").strip():
        raise OSError(errno.EOPNOTSUPP, reason)
