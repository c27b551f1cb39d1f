"""open() with O_CREAT of a name that other nodes create and remove again and again.

The kernel looks the name up, and then creates the file. If another node creates it between these two requests, the
second one gets ESTALE, because only the kernel can check the permissions of that file. The kernel sends both once more.
If the same happened again, the process would get "Stale file handle", which a local filesystem never returns. So the
file that the first attempt has met is kept, and the second LOOKUP finds it even if it has lost its name since.
"""

from typing import Final, final

from corral.base.time import SECOND, Instant
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.view import Place
from corral.gfs.ops.references import References
from corral.gfs.volume import Volume

RETRY_MAX: Final = SECOND  # the longest wait for the kernel to send the LOOKUP again


@final
class Retries:
    def __init__(self, volume: Volume, references: References) -> None:
        self._volume: Final = volume
        self._references: Final = references
        self.expected: Final[dict[int, tuple[Place, Inode, Instant]]] = {}  # by thread: the file met, and until when

    def expect(self, thread: int, place: Place, inode: Inode) -> None:
        """Keeps the file that a thread has met, for its second LOOKUP. `inode` is held, and counts as open until
        `release`."""
        world = self._volume.world
        before = self.expected.get(thread)
        if before is not None:
            self.release(before[1])
        inode.opens += 1
        until = world.now() + RETRY_MAX
        self.expected[thread] = place, inode, until
        world.call_at(until, lambda: self._expire(thread, until))

    def _expire(self, thread: int, until: Instant) -> None:
        met = self.expected.get(thread)
        if met is not None and met[2] == until:
            del self.expected[thread]
            self.release(met[1])

    def take(self, thread: int, place: Place) -> Inode | None:
        """The file that this thread has just met by this name. The caller releases it."""
        met = self.expected.get(thread)
        if met is None or met[0] != place:
            return None
        del self.expected[thread]
        return met[1]

    def release(self, inode: Inode) -> None:
        inode.opens -= 1
        self._references.dropped(inode)
