"""Finds the processes that have files of a mount open.

An `flock` belongs to an open file. The process that took it may have passed the descriptor on and ended, as `flock 9`
in a shell script does, and the kernel does not tell the mount. The search reads /proc only, so it never waits for the
mount itself.
"""

import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from corral.fuse.mounttable import devices_by_id, read_table
from corral.real.proc import procfs

SEARCH_S: Final = 1.0
OPENERS_MAX: Final = 16  # of one file
_OPEN_FILE: Final = re.compile(rb"^mnt_id:\s*(\d+)\nino:\s*(\d+)", re.MULTILINE)


def openers(device: int, inodes: Sequence[int], limit_s: float = SEARCH_S) -> dict[int, list[int]]:
    """Returns the pids by inode. The result is empty if the search takes too long, and before Linux 5.14, which first
    shows the inode of a descriptor. It blocks, so call it in a thread."""
    found: dict[int, list[int]] = {inode: [] for inode in inodes}
    end = time.monotonic() + limit_s
    if not list(_open_files(os.getpid())):
        return {}
    views: dict[str, set[int]] = {}  # These are the ids of this filesystem's mounts, by the text of a mount table.
    for pid in procfs.pids():
        with suppress(OSError):  # the process has ended
            view = read_table(pid)
            if view not in views:
                views[view] = {mount for mount, each in devices_by_id(view).items() if each == device}
            for mount, inode in _open_files(pid) if views[view] else ():
                if time.monotonic() > end:
                    return {}
                if inode in found and mount in views[view] and pid not in found[inode][-1:]:
                    found[inode].append(pid)
        if time.monotonic() > end:
            return {}
    return {inode: pids[:OPENERS_MAX] for inode, pids in found.items()}


def _open_files(pid: int) -> Iterator[tuple[int, int]]:
    """Yields the id of the mount and the inode of each descriptor."""
    directory = os.open(f"/proc/{pid}/fdinfo", os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in os.listdir(directory):
            if found := _OPEN_FILE.search(_head(directory, name)):
                yield int(found[1]), int(found[2])
    finally:
        os.close(directory)


def _head(directory: int, name: str) -> bytes:
    """Reads the beginning of a file without a file object, because a host may have tens of thousands of descriptors."""
    try:
        info = os.open(name, os.O_RDONLY, dir_fd=directory)
        try:
            return os.read(info, 256)
        finally:
            os.close(info)
    except OSError:  # The descriptor has been closed.
        return b""
