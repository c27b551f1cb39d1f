"""The ioctl on the root directory by which `corral gfs scrub` reaches the process that serves a mount
(docs/internals/format/mounts.md)."""

import errno
import fcntl
import logging
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from corral.api.gfs import ROOT
from corral.api.scrubs import Progress, Scrubbing, ScrubOptions
from corral.base.errors import ClusterError

SIZE: Final = 16000  # The request and the reply each have this size.
COMMAND: Final = 3 << 30 | SIZE << 16 | ord("j") << 8 | 6  # _IOWR('j', 6, char[SIZE])
POLL_SECONDS: Final = 0.2

_SENTENCES: Final = {
    errno.ENOTTY: "an older corral has mounted it: mount it again, then repeat",
    errno.EPERM: "only root may do that; use sudo",
    errno.EINVAL: "it is not the root of its filesystem; name the mountpoint",
}

log = logging.getLogger("corral.fuse")


def serve(filesystem: object, node: int, handle: int, request: bytes) -> bytes:
    """Begins a scrub in the mount, or returns its progress. Raises OSError(EINVAL) for an invalid request."""
    if not isinstance(filesystem, Scrubbing):
        raise OSError(errno.ENOSYS, "this filesystem cannot be scrubbed")
    if node != ROOT:
        raise OSError(errno.EINVAL, "a scrub begins at the root")
    try:
        options = msgspec.json.decode(request, type=ScrubOptions)
    except (ValueError, msgspec.DecodeError) as error:
        raise OSError(errno.EINVAL, str(error)) from None
    progress = filesystem.scrub(handle, options)
    for finding in progress.findings:
        if finding.verdict == "rewritten":
            log.warning("a scrub has written block %d again from memory: %s", finding.block, finding.message)
    if progress.state == "finished":
        log.info("a scrub has finished: %s", msgspec.json.encode(progress.result).decode())
    return msgspec.json.encode(progress).ljust(SIZE)


def scrub(mountpoint: Path, options: ScrubOptions) -> Iterator[Progress]:
    """Scrubs a filesystem, and yields the progress until the end. Raises ClusterError."""
    try:
        directory = os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY)
        try:
            read_only = _is_read_only(directory)
            options = msgspec.structs.replace(options, read_only=read_only)
            while True:
                buffer = bytearray(msgspec.json.encode(options).ljust(SIZE))
                fcntl.ioctl(directory, COMMAND, buffer)
                progress = msgspec.json.decode(buffer, type=Progress)
                yield progress
                if progress.has_ended:
                    return
                if progress.blocks:  # If the mount restarts, the next request begins a scrub that must resume this one.
                    options = ScrubOptions(options.rate, read_only=read_only)
                if not progress.findings:
                    time.sleep(POLL_SECONDS)
        finally:
            os.close(directory)
    except OSError as error:
        cause = _SENTENCES.get(error.errno or 0, error.strerror or str(error))
        raise ClusterError(f"{mountpoint} cannot be scrubbed: {cause}") from None


def _is_read_only(directory: int) -> bool:
    """Only the kernel knows of `remount,ro`. A damaged system file can make the question fail."""
    try:
        return bool(os.fstatvfs(directory).f_flag & os.ST_RDONLY)
    except OSError:
        return True
