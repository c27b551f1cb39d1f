"""The ioctl on a directory by which `corral gfs grow` reaches the process that serves a mount."""

import errno
import logging
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec

from corral.api.gfs import Growing, Growth
from corral.base.errors import ClusterError
from corral.fuse.ioctl.framing import Ioctl, opened, refusal_of

IOCTL: Final = Ioctl(16, 4096)  # The reply is a Growth, or the text of a refusal.
REQUEST: Final = Struct("<Q??")  # the size in bytes; whether it is given; whether this is a dry run
_CAUSES: Final = {errno.EBUSY: "its mount has restarted during this command; repeat it"}

log = logging.getLogger("corral.fuse")


async def serve(filesystem: object, request: bytes) -> bytes:
    """Carries out a request in the mount, and returns the answer."""
    if not isinstance(filesystem, Growing):
        raise OSError(errno.ENOSYS, "this filesystem cannot grow")
    if len(request) != IOCTL.size:
        raise OSError(errno.EINVAL, "the request of a grow has another length")
    size, has_size, dry_run = REQUEST.unpack_from(request)
    level = logging.DEBUG if dry_run else logging.INFO
    answer: Growth | str
    try:
        log.log(level, "a grow begins; it writes about 17,000 blocks for each TiB that it adds")
        answer = await filesystem.grow(size if has_size else None, dry_run=dry_run)
        log.log(level, "the grow has added %d MiB", answer.added_bytes >> 20)
    except OSError as error:
        answer = refusal_of(error)
        log.log(level, "the grow has failed: %s", answer)
    return IOCTL.pack(answer)


def grow(path: Path, size: int | None, *, dry_run: bool) -> Growth:
    """Grows the filesystem that has the directory `path`. Raises ClusterError."""
    request = REQUEST.pack(min(size or 0, (1 << 64) - 1), size is not None, dry_run)
    with opened(path, f"{path} cannot grow", _CAUSES) as directory:
        answer: Growth | str = msgspec.json.decode(IOCTL.call(directory, request), type=Growth | str)
    if isinstance(answer, str):
        raise ClusterError(f"{path} cannot grow: {answer}")
    return answer


def described(growth: Growth) -> str:
    """Returns the end of a sentence whose subject is the filesystem."""
    old, new = f"{growth.old_bytes >> 20:,} MiB", f"{growth.new_bytes >> 20:,} MiB"
    if not growth.added_groups:
        return (
            f"stays at {old}: its device has {growth.device_bytes >> 20:,} MiB, and the next larger size is "
            f"{-(-growth.least_bytes >> 20):,} MiB. Enlarge the disk, and let every node rescan it"
        )
    verb = "would grow" if growth.dry_run else "has grown"
    return f"{verb} from {old} to {new}: {growth.added_bytes >> 20:,} MiB more are free"
