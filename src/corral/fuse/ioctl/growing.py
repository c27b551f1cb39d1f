"""The ioctl on a directory by which `corral gfs grow` reaches the process that serves a mount."""

import errno
import fcntl
import logging
import os
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec

from corral.api.gfs import Growing, Growth
from corral.base.errors import ClusterError
from corral.base.text import shortened

# The request and the answer each have this size. The answer is a Growth or a refusal in JSON, padded with spaces.
BUFFER: Final = 4096
REQUEST: Final = Struct("<Q??")  # the size in bytes; whether it is given; whether this is a dry run
COMMAND: Final = 3 << 30 | BUFFER << 16 | ord("j") << 8 | 16  # _IOWR('j', 16, char[BUFFER])
REFUSAL_MAX: Final = 2000  # characters

_SENTENCES: Final = {
    errno.ENOTTY: "it is not on a corral filesystem, or an older corral has mounted it: mount it again, then repeat",
    errno.EBUSY: "its mount has restarted during this command; repeat it",
    errno.EPERM: "only root may do that; use sudo",
}

log = logging.getLogger("corral.fuse")


async def serve(filesystem: object, request: bytes) -> bytes:
    """Carries out a request in the mount, and returns the answer."""
    if not isinstance(filesystem, Growing):
        raise OSError(errno.ENOSYS, "this filesystem cannot grow")
    if len(request) != BUFFER:
        raise OSError(errno.EINVAL, "the request of a grow has another length")
    size, has_size, dry_run = REQUEST.unpack_from(request)
    level = logging.DEBUG if dry_run else logging.INFO
    answer: Growth | str
    try:
        log.log(level, "a grow begins; it writes about 17,000 blocks for each TiB that it adds")
        answer = await filesystem.grow(size if has_size else None, dry_run=dry_run)
        log.log(level, "the grow has added %d MiB", answer.added_bytes >> 20)
    except OSError as error:
        answer = shortened(ascii(error.strerror or str(error))[1:-1], REFUSAL_MAX)
        log.log(level, "the grow has failed: %s", answer)
    return msgspec.json.encode(answer).ljust(BUFFER)


def grow(path: Path, size: int | None, *, dry_run: bool) -> Growth:
    """Grows the filesystem that has the directory `path`. Raises ClusterError."""
    buffer = bytearray(BUFFER)
    REQUEST.pack_into(buffer, 0, min(size or 0, (1 << 64) - 1), size is not None, dry_run)
    answer: Growth | str
    try:
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(directory, COMMAND, buffer)
        finally:
            os.close(directory)
        answer = msgspec.json.decode(buffer, type=Growth | str)
    except OSError as error:
        answer = _SENTENCES.get(error.errno or 0, error.strerror or str(error))
    except msgspec.DecodeError:  # the filesystem of another program has answered
        answer = _SENTENCES[errno.ENOTTY]
    if isinstance(answer, str):
        raise ClusterError(f"{path} cannot grow: {answer}")
    return answer
