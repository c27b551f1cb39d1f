"""Owns the free space of a receiver. All functions block, and raise OSError.

No point is ever deleted for space, because a sender could then push good ones out (REPL-2).
"""

import errno
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.snapshots.durable import sync_directory, write_whole
from corral.snapshots.manifest import Manifest, decode, encode
from corral.snapshots.replicas import points
from corral.snapshots.replicas.points import INCOMING, NOTE
from corral.snapshots.subject import try_lock

IDLE_S: Final = 7 * 86400  # A transfer that has not gone on for this time is abandoned.
RESERVE: Final = 0.02  # This share of the filesystem stays free, but at most RESERVE_MAX bytes.
RESERVE_MAX: Final = 1 << 30
DROPPED: Final = "dropped"
PAUSE_S: Final = 6 * 3600
MARGIN: Final = 1.1  # A filesystem needs up to this number of bytes for each one that is written.


class Dropped(msgspec.Struct, frozen=True):
    """A transfer of files with this `size` has not fitted at this time of day. It waits for more bytes than `free`."""

    size: int
    free: int
    at: float


@final
class Room:
    """The space for the transfer of one snapshot into the directory `subject`, whose lock the caller has. Within
    its block, a lack of space removes that transfer, because it would stop those of all other subjects.

    A large one would fill the filesystem at each retry. So after it was dropped, this refuses it for PAUSE_S, unless
    there is more room or the snapshot is smaller."""

    def __init__(self, subject: Path, manifest: Manifest) -> None:
        self._subject: Final = subject
        self._size: Final = sum(each.size for each in manifest.items)
        found = os.statvfs(subject)
        self._reserve: Final = int(min(RESERVE * found.f_blocks * found.f_frsize, RESERVE_MAX))
        self._credit = 0  # This number of bytes may be written before the next look at the free space.
        self.written = 0  # This includes the bytes of the earlier sessions of the transfer.

    def __enter__(self) -> Room:
        with suppress(FileNotFoundError, ClusterError):
            last = decode((path := self._subject / DROPPED).read_bytes(), Dropped)
            if self._size >= last.size and self._free() <= last.free and abs(time.time() - last.at) < PAUSE_S:
                text = f"it has not fitted; make more than {last.free >> 20:,} MiB free, or remove {path} to try now"
                raise OSError(errno.ENOSPC, text)
        (self._subject / DROPPED).unlink(missing_ok=True)
        with suppress(ClusterError, OSError):
            self.written = points.Point(self._subject / INCOMING).note.written
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Removes a transfer that has lacked space. The space that it needs is computed before the removal, because XFS
        and Btrfs give blocks back only later."""
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            with suppress(OSError):
                needed = self._free() + int(MARGIN * self.written) + self._reserve // 4
                _remove(self._subject / INCOMING)
                if self.written > self._reserve // 4:
                    write_whole(self._subject / DROPPED, encode(Dropped(self._size, needed, time.time())))

    def _free(self) -> int:
        return (found := os.statvfs(self._subject)).f_bavail * found.f_frsize

    def claim(self, count: int, *, is_whole: bool = True) -> None:
        """Raises OSError unless `count` bytes may be written. A file that `is_whole` shares nothing with a point. It
        must leave twice the reserve, so that the changes of other subjects still arrive."""
        self._credit -= count
        if count and self._credit < 0:
            if self._free() - count < (reserve := self._reserve * (2 if is_whole else 1)):
                raise OSError(errno.ENOSPC, f"it does not fit, because {reserve >> 20:,} MiB must stay free")
            self._credit = self._reserve // 16
        self.written += count


def _remove(incoming: Path) -> None:
    (incoming / NOTE).unlink(missing_ok=True)
    sync_directory(incoming)  # No later transfer may continue with a part of these files (REPL-1).
    shutil.rmtree(incoming)


def _is_abandoned(subject: Path, now: float) -> bool:
    """Each checkpoint of a transfer changes the time of its directory."""
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        return now - (subject / INCOMING).lstat().st_mtime > IDLE_S
    return False


def tidy(own: Path, now: float) -> None:
    """Removes the abandoned transfers of all subjects in a target. The caller has the lock of the subject `own`."""
    for subject in (each for each in points.subjects_at(own.parent) or () if _is_abandoned(each, now)):
        with (subject / "lock").open("ab") as lock:
            if (subject == own or try_lock(lock.fileno(), 0)) and _is_abandoned(subject, now):
                _remove(subject / INCOMING)


def bytes_in(incoming: Path) -> int:
    """Returns the space of a transfer, which may go on meanwhile. It includes the blocks that a point has too."""
    total = 0
    for path in (Path(directory, name) for directory, _, names in os.walk(incoming) for name in names):
        with suppress(FileNotFoundError):
            total += 512 * path.lstat().st_blocks
    return total
