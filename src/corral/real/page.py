"""A small shared mapping (docs/internals/format/ipc.md, The shared page).

The creator always makes a new file and renames it into place, so a page of an earlier corrald never becomes current
again, even if a process still maps it. The file is fully allocated first, because an access to a missing block would
kill the process. Only the uid of corrald can write it. Every user may read it, because it holds instants and counters
and no secret. The mode of the sockets decides which programs may take locks.
"""

import errno
import mmap
import os
from contextlib import suppress

PAGE_MODE = 0o644


def map_page(path: str, size: int, *, create: bool) -> memoryview:
    """Maps the file: writable if its mode permits that, otherwise read-only. Raises OSError with a sentence."""
    if create:
        fd = _create(path, size)
        writable = True
    else:
        fd, writable = _open(path)
    try:
        found = os.fstat(fd).st_size
        if found < size:
            raise OSError(errno.EINVAL, f"{path} has {found} bytes where {size} are expected: is it a shared page?")
        protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        return memoryview(mmap.mmap(fd, size, mmap.MAP_SHARED, protection))
    finally:
        os.close(fd)


def _create(path: str, size: int) -> int:
    temporary = f"{path}.new"
    with suppress(FileNotFoundError):
        os.unlink(temporary)  # left by a crash; in a directory of other users it may also be a link to any file
    fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PAGE_MODE)
    try:
        os.fchmod(fd, PAGE_MODE)
        os.posix_fallocate(fd, 0, size)
        os.rename(temporary, path)
    except OSError as error:
        os.close(fd)
        os.unlink(temporary)
        raise OSError(error.errno, f"cannot make the shared page {path}: {error.strerror}") from None
    return fd


def _open(path: str) -> tuple[int, bool]:
    try:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC), True
    except PermissionError:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC), False
