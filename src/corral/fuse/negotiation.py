"""The reply to INIT, with which the kernel and corral agree on a protocol version and on flags."""

import os
import re
import sys
from typing import Final, NamedTuple

from corral.base.errors import ClusterError
from corral.fuse import protocol as p
from corral.fuse import replies

_WANTED: Final = (
    p.ASYNC_READ
    | p.POSIX_LOCKS
    | p.FLOCK_LOCKS
    | p.BIG_WRITES
    | p.DO_READDIRPLUS
    | p.READDIRPLUS_AUTO
    | p.ASYNC_DIO
    | p.PARALLEL_DIROPS
    | p.ABORT_ERROR
    | p.MAX_PAGES
    | p.EXPLICIT_INVAL_DATA
    | p.EXPORT_SUPPORT
)


class UnsupportedKernel(ClusterError):
    """The kernel's FUSE protocol is too old."""


class FuseLimits(NamedTuple):
    """The limits of a session. `max_background`: the most requests that read ahead, write back pages or belong to
    asynchronous I/O at the same time; window.py usually allows fewer. `minor_max` forces an older protocol, for
    tests."""

    max_write: int = 1 << 20
    max_background: int = 65535
    minor_max: int = p.MINOR


class Negotiated(NamedTuple):
    """The result of INIT. `minor`: the protocol version that both sides use from now on. 0: there is none yet, because
    the kernel sends INIT again with the major version in `payload`."""

    minor: int
    payload: bytes
    has_syncfs: bool = False


def negotiate(
    major: int, minor: int, max_readahead: int, offered: int, limits: FuseLimits, *, acls: bool = False
) -> Negotiated:
    """Chooses the protocol version and the flags. The first four arguments come from the kernel's INIT. `acls`: the
    filesystem has ACLs. Raises UnsupportedKernel."""
    if major > p.MAJOR:
        return Negotiated(0, replies.init_out(p.MINOR, flags=0, max_readahead=0, max_background=0, max_write=0))
    if major < p.MAJOR or minor < p.MINOR_OLDEST:
        raise unsupported(major, minor)
    minor = min(minor, limits.minor_max)
    wanted = _WANTED | (p.POSIX_ACL | p.DONT_MASK | p.SETXATTR_EXT if acls else 0)
    if minor >= p.SINCE_KILLPRIV_V2 and offered & p.HANDLE_KILLPRIV_V2:
        wanted |= p.HANDLE_KILLPRIV_V2  # otherwise the kernel clears setuid bits itself
    if minor >= p.SINCE_INIT_EXT:
        wanted |= p.INIT_EXT | p.DIRECT_IO_ALLOW_MMAP | p.HAS_SYNCFS
    payload = replies.init_out(
        minor,
        flags=offered & wanted,
        max_readahead=max_readahead,
        max_background=limits.max_background,
        max_write=limits.max_write,
    )
    return Negotiated(minor, payload, bool(offered & wanted & p.HAS_SYNCFS))


def minimal_init(max_write: int = 4096) -> bytes:
    """Returns the reply to INIT for a hidden file, which needs no feature."""
    return replies.init_out(p.MINOR_OLDEST, flags=0, max_readahead=0, max_background=1, max_write=max_write)


def offered_flags(low: int, rest: bytes) -> int:
    """Returns all flags of the kernel's INIT. `rest` follows their low word, and may begin with the high word."""
    return low | int.from_bytes(rest[:4], sys.byteorder) << 32 if low & p.INIT_EXT else low


def linux_version() -> tuple[int, int]:
    """Returns the version of Linux, for behaviour that the protocol's version does not show."""
    found = re.match(r"(\d+)\.(\d+)", os.uname().release)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def unsupported(major: int, minor: int) -> UnsupportedKernel:
    return UnsupportedKernel(
        f"the kernel speaks FUSE {major}.{minor}, corral needs {p.MAJOR}.{p.MINOR_OLDEST} (Linux 5.4) or newer"
    )
