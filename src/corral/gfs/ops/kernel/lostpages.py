"""Records the pages that a mapping has changed and that the mount could not store.

The kernel sends no request when a program changes a mapped page, so an immutable flag or a damaged block shows only at
the write-back. promises.py prevents that for a lack of space. The kernel reports the error to the next msync, fsync or
close. Many programs make no such call or ignore its result, so the operator is notified too.

  GFS-95  A page that is written back is stored, or its loss is reported to the kernel, the log and health.
"""

from typing import Final, final

from corral.api.locknames import name_file
from corral.base.time import SECOND, Instant
from corral.gfs.cache.inode import Inode
from corral.gfs.volume import Volume

REMEMBERED: Final = 24 * 3600 * SECOND  # Health reports losses for this long after the last one.
FILES_MAX: Final = 1000  # So many files are counted, and named in the log.


@final
class LostPages:
    """The recent losses of one mount. `file` and `reason` describe the last one."""

    def __init__(self, volume: Volume) -> None:
        self._volume: Final = volume
        self._files: Final[set[int]] = set()  # their formal numbers
        self._until: Instant = 0
        self.file = ""
        self.reason = ""

    def count_files(self) -> int:
        """Returns how many files have lost pages lately."""
        if self._volume.world.now() >= self._until:
            self._files.clear()
        return len(self._files)

    def add(self, inode: Inode, error: OSError) -> None:
        volume = self._volume
        if volume.withdrawn is not None:
            return  # The failure of the whole mount is reported instead.
        ino = volume.kernel.ino_of(inode.number)
        named = name_file(inode.number, volume.inodes.path_of(ino).decode(errors="replace"), numbered=True)
        self.file = named if volume.inodes.has_public_path(ino) else name_file(inode.number)  # Health is not private.
        self.reason = error.strerror or str(error)
        is_new = self.count_files() < FILES_MAX and inode.formal not in self._files
        self._until = volume.world.now() + REMEMBERED
        if is_new:
            self._files.add(inode.formal)
            if volume.options.pages_lost is not None:
                volume.options.pages_lost(named, self.reason)
