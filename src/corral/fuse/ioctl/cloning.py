"""Both ends of `corral gfs clone`, which copies with copy_file_range(2).

The kernel copies the bytes itself whenever the mount does not share them, and reports no difference. So the command
first asks the mount by an ioctl on the target. The answer is the reason why no block would be shared, or spaces.
"""

import errno
import fcntl
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from corral.api.gfs import CLONE_MIN, Cloning
from corral.base.capabilities import Capability
from corral.base.errors import ClusterError

SIZE: Final = 512
COMMAND: Final = 2 << 30 | SIZE << 16 | ord("j") << 8 | 5  # _IOR('j', 5, char[512])
OLDER: Final = (
    f"{Capability.CLONES.lacking} has mounted the filesystem on this node; unmount it, mount it again, then repeat"
)


async def serve(filesystem: Cloning, *, kernel_asks: bool) -> bytes:
    """Answers the ioctl. `kernel_asks`: a request to copy has reached this process. A kernel sends none any more after
    the process before a restart has answered one with ENOSYS."""
    reason = "" if kernel_asks else OLDER
    try:
        if kernel_asks:
            await filesystem.enable_clones()
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        reason = error.strerror or str(error)
    return reason.encode()[:SIZE].ljust(SIZE)


def clone(source: Path, target: Path) -> int:
    """Makes the new file `target` with the content and the permissions of `source`, durably, and returns its size.
    Both lie on one mount of corral. Raises ClusterError, and then leaves no target."""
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
        if found.st_size >= CLONE_MIN:
            _require_sharing(reader, writer)
        done = 0
        while done < found.st_size and (count := os.copy_file_range(reader, writer, found.st_size - done, done, done)):
            done += count
        os.fsync(writer)
    except BaseException:
        with suppress(OSError):
            target.unlink()
        raise
    finally:
        os.close(writer)
    return done


def _require_sharing(reader: int, writer: int) -> None:
    os.copy_file_range(reader, writer, 1, 0, 0)  # This shows the mount whether the kernel sends such requests.
    os.ftruncate(writer, 0)
    answer = bytearray(SIZE)
    try:
        fcntl.ioctl(writer, COMMAND, answer)
    except OSError as error:
        raise OSError(error.errno, OLDER if error.errno == errno.ENOTTY else error.strerror) from None
    if reason := answer.decode(errors="replace").strip():
        raise OSError(errno.EOPNOTSUPP, reason)
