"""The ioctl FITRIM, by which fstrim(8) and `corral gfs trim` reach the process that serves a mount."""

import errno
import fcntl
import logging
import os
from pathlib import Path
from struct import Struct
from typing import Final

from corral.api.gfs import Trimming
from corral.base.errors import ClusterError

RANGE: Final = Struct("=QQQ")  # struct fstrim_range has the start, the length and the shortest run, in bytes.
COMMAND: Final = 3 << 30 | RANGE.size << 16 | ord("X") << 8 | 121  # _IOWR('X', 121, struct fstrim_range)
LONGEST: Final = (1 << 64) - 1

_SENTENCES: Final = {
    errno.ENOTTY: "an older corral has mounted it: mount it again, then repeat",
    errno.EPERM: "only root may do that; use sudo",
    errno.EROFS: "it is mounted read-only here: repeat this on a node that may write to it",
    errno.EOPNOTSUPP: "its device does not support discard. If it is a thin LUN, enable UNMAP for it on the array",
    errno.EBUSY: "another trim is under way on this mount: wait for its end. During a freeze it waits for the thaw; "
    "`corral explain` shows whether it waits",
    errno.EINVAL: "no free range can be as long as --minimum, because a range ends with its resource group: choose a "
    "smaller size. The log of the mount has that of the largest group",
    errno.EIO: "the disk has failed, a bitmap is damaged or the mount is ending; the log of the mount has the cause",
}

log = logging.getLogger("corral.fuse")


async def serve(filesystem: object, request: bytes) -> bytes:
    """Carries out a request in the mount. In the answer, the length is the number of discarded bytes."""
    if not isinstance(filesystem, Trimming):
        raise OSError(errno.ENOSYS, "this filesystem cannot be trimmed")
    if len(request) != RANGE.size:
        raise OSError(errno.EINVAL, "the request of a trim has another length")
    start, length, minimum = RANGE.unpack(request)
    try:
        discarded = await filesystem.trim(start, length, minimum)
    except OSError as error:
        log.warning("a trim has failed: %s", error.strerror or error)
        raise
    log.info("a trim has discarded %d MiB", discarded >> 20)
    return RANGE.pack(start, discarded, minimum)


def trim(path: Path, minimum: int) -> int:
    """Trims the corral filesystem that has the directory `path`, and returns the discarded bytes. Raises
    ClusterError."""
    buffer = bytearray(RANGE.pack(0, LONGEST, min(minimum, LONGEST)))
    try:
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if os.fstatvfs(directory).f_flag & os.ST_RDONLY:  # Only the kernel knows of `remount,ro`.
                raise OSError(errno.EROFS, "read-only")
            fcntl.ioctl(directory, COMMAND, buffer)
        finally:
            os.close(directory)
    except OSError as error:
        cause = _SENTENCES.get(error.errno or 0, error.strerror or str(error))
        raise ClusterError(f"{path} cannot be trimmed: {cause}") from None
    return int(RANGE.unpack(buffer)[1])
