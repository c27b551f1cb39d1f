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
from pathlib import Path
from typing import Final

from corral.fuse.mounttable import devices_by_id

SEARCH_S: Final = 1.0
OPENERS_MAX: Final = 16  # of one file
_OPEN_FILE: Final = re.compile(rb"^mnt_id:\s*(\d+)\nino:\s*(\d+)", re.MULTILINE)


def openers(device: int, inodes: Sequence[int], limit_s: float = SEARCH_S) -> dict[int, list[int]]:
    """Returns the pids by inode. The result is empty if the search takes too long, and before Linux 5.14, which first
    shows the inode of a descriptor. It blocks, so call it in a thread."""
    found: dict[int, list[int]] = {inode: [] for inode in inodes}
    end = time.monotonic() + limit_s
    supported = False
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdecimal()):
        with suppress(OSError):  # the process has ended
            opened = set()
            for mount, inode in _open_files(pid):
                supported = True
                if time.monotonic() > end:
                    return {}
                if inode in found:
                    opened.add((mount, inode))
            devices = devices_by_id(f"/proc/{pid}/mountinfo") if opened else {}
            for inode in {inode for mount, inode in opened if devices.get(mount) == device}:
                found[inode].append(pid)
    return {inode: pids[:OPENERS_MAX] for inode, pids in found.items()} if supported else {}


def _open_files(pid: int) -> Iterator[tuple[int, int]]:
    """Yields the id of the mount and the inode of each descriptor."""
    for descriptor in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(OSError), descriptor.open("rb", buffering=0) as info:
            if found := _OPEN_FILE.search(info.read(256)):
                yield int(found[1]), int(found[2])
