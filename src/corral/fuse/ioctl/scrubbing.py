"""The ioctl on the root directory by which `corral gfs scrub` reaches the process that serves a mount
(docs/internals/format/mounts.md)."""

import errno
import logging
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from corral.api.gfs import ROOT
from corral.api.scrubs import Progress, Scrubbing, ScrubOptions
from corral.fuse.ioctl.framing import Ioctl, opened, unpack

IOCTL: Final = Ioctl(6, 16000)
POLL_SECONDS: Final = 0.2
_CAUSES: Final = {errno.EINVAL: "it is not the root of its filesystem; name the mountpoint"}

log = logging.getLogger("corral.fuse")


def serve(filesystem: object, node: int, handle: int, request: bytes) -> bytes:
    """Begins a scrub in the mount, or returns its progress. Raises OSError(EINVAL) for an invalid request."""
    if not isinstance(filesystem, Scrubbing):
        raise OSError(errno.ENOSYS, "this filesystem cannot be scrubbed")
    if node != ROOT:
        raise OSError(errno.EINVAL, "a scrub begins at the root")
    progress = filesystem.scrub(handle, unpack(request, ScrubOptions))
    for finding in progress.findings:
        if finding.verdict == "rewritten":
            log.warning("a scrub has written block %d again from memory: %s", finding.block, finding.message)
    if progress.state == "finished":
        log.info("a scrub has finished: %s", msgspec.json.encode(progress.result).decode())
    return IOCTL.pack(progress)


def scrub(mountpoint: Path, options: ScrubOptions) -> Iterator[Progress]:
    """Scrubs a filesystem, and yields the progress until the end. Raises ClusterError."""
    with opened(mountpoint, f"{mountpoint} cannot be scrubbed", _CAUSES) as directory:
        read_only = _is_read_only(directory)
        options = msgspec.structs.replace(options, read_only=read_only)
        while True:
            progress = msgspec.json.decode(IOCTL.call(directory, IOCTL.pack(options)), type=Progress)
            yield progress
            if progress.has_ended:
                return
            if progress.blocks:  # If the mount restarts, the next request begins a scrub that must resume this one.
                options = ScrubOptions(options.rate, read_only=read_only)
            if not progress.findings:
                time.sleep(POLL_SECONDS)


def _is_read_only(directory: int) -> bool:
    """Only the kernel knows of `remount,ro`. A damaged system file can make the question fail."""
    try:
        return bool(os.fstatvfs(directory).f_flag & os.ST_RDONLY)
    except OSError:
        return True
