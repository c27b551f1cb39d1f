"""Requests more journals from the process that serves a mount, by an ioctl on a directory in it (`corral gfs jadd`)."""

import errno
import fcntl
import os
from pathlib import Path
from typing import Final

from corral.base.errors import ClusterError
from corral.fuse.protocol import IOCTL_ADD_JOURNALS

_SENTENCES: Final = {
    errno.ENOTTY: "is not on a corral filesystem, or an older corral has mounted it: mount it again, then repeat",
    errno.ENOTDIR: "is not a directory: name one where the filesystem is mounted",
    errno.ENOSPC: "has no room for so many journals: add fewer, remove files, or grow the filesystem",
    errno.EMLINK: "can have at most 128 journals: add fewer",
    errno.EOPNOTSUPP: "gets more journals only when no earlier version of corral has it mounted: upgrade all nodes, "
    "and mount it again there; `corral gfs grow --dry-run` names them",
    errno.EROFS: "is mounted read-only here: repeat this on a node that may write to it",
    errno.EBUSY: "has restarted its mount during this command, which may have added some of the journals: repeat it "
    "if a further mount finds no journal",
    errno.EPERM: "belongs to root: only root may add journals; use sudo",
}


def add(path: Path, count: int) -> int:
    """Adds journals, and returns their new number. Raises ClusterError."""
    try:
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            return fcntl.ioctl(directory, IOCTL_ADD_JOURNALS, count)
        finally:
            os.close(directory)
    except OSError as error:
        sentence = _SENTENCES.get(error.errno or 0, f"gets no journals: {error.strerror or error}")
        raise ClusterError(f"{path} {sentence}") from None
