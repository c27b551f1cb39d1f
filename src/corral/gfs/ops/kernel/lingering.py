"""Makes the kernel forget files that have no name any more, so that their space comes back (ops/references.py).

The kernel forgets a file that it has removed itself as soon as no process uses it. If another node has removed the
file, the kernel keeps the old name, and with it the file, until the name is looked up again or memory is short. Two
notifications end that, and neither disturbs a process that uses the file:

    PRUNE           drops every name of a file that is not in use (Linux 6.18). It is sent at once, and then again after
                    pauses that grow, because a process may have used the name.
    INVAL_ENTRY     drops one name, also of a directory with cached names below it, and also if it is in use. It would
                    do the same to a new file of this name, and unmount what is mounted there. So it is sent after a
                    pause, and only for a name that the kernel has not looked up since it found the removed file there.

A watch of inotify or fanotify holds a file without any name. The kernel ends the watch, and reports IN_DELETE_SELF,
when it drops a name of a file whose link count it knows to be 0. The notification DELETE would do that, but only while
the kernel still has the name. So the mount opens a file that still lingers by its handle, which gives it a name for a
moment, and asks for its attributes.

  GFS-98  A watch does not keep a file that another node has removed.
"""

from typing import Final, final

from corral.base.time import MILLISECOND, SECOND
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.view import Place
from corral.gfs.volume import Volume

PAUSE_MIN: Final = 200 * MILLISECOND
PAUSE_MAX: Final = 30 * SECOND
MISSED_MAX: Final = 1024  # further names stay in the kernel until it needs memory


@final
class Lingering:
    """The removed files that are in use on this node."""

    def __init__(self, volume: Volume) -> None:
        self._volume: Final = volume
        self._inodes: Final[dict[int, Inode]] = {}
        self._unpruned: list[int] = []  # files that other nodes have just removed
        self._unshown: list[Inode] = []  # The kernel may not know that these have no name.
        self._young: list[int] = []  # files that were added since the last pause began
        self._old: set[int] = set()  # files that were still in use after PAUSE_MIN
        self._missed: Final[dict[Place, None]] = {}  # names that were looked up in removed directories
        self._pruning = self._dropping = self._repeating = self._clearing = self._showing = False
        self._pause = PAUSE_MIN

    def add(self, inode: Inode, *, here: bool) -> None:
        """Adds a removed file that is still in use. `here`: a request of this kernel has removed the file."""
        world = self._volume.world
        if inode.number in self._inodes:
            return
        self._inodes[inode.number] = inode
        if self._volume.kernel.notifier is None:
            return
        self._young.append(inode.number)
        if not self._dropping:
            self._dropping = True
            world.spawn(self._drop_names(), "gfs: drop the names of removed files")
        if not here:
            self._unpruned.append(inode.number)
            if not self._pruning:
                self._pruning = True
                world.spawn(self._prune(), "gfs: ask the kernel to forget removed files")
            self._unshown.append(inode)
            if not self._showing:
                self._showing = True
                world.spawn(self._show_removals(), "gfs: end the watches of removed files")

    def discard(self, inode: Inode) -> bool:
        """The last reference has ended. Returns whether the file was lingering."""
        self._old.discard(inode.number)
        return self._inodes.pop(inode.number, None) is not None

    def files(self) -> list[Inode]:
        return [self._inodes[number] for number in sorted(self._inodes)]

    def missed(self, place: Place) -> None:
        """A process has looked a name up in a removed directory. The kernel caches that the name is missing, and keeps
        the directory for as long as it does."""
        if self._volume.kernel.notifier is None or len(self._missed) >= MISSED_MAX:
            return
        self._missed[place] = None
        if not self._clearing:
            self._clearing = True
            self._volume.world.spawn(self._drop_missed(), "gfs: drop the names in removed directories")

    async def _drop_missed(self) -> None:
        while self._missed:
            await self._volume.kernel.forget_name(self._missed.popitem()[0])
        self._clearing = False

    async def _prune(self) -> None:
        while self._unpruned:
            numbers, self._unpruned = self._unpruned, []
            await self._volume.kernel.forget_unused(numbers)
        self._pruning = False

    async def _show_removals(self) -> None:
        volume, world = self._volume, self._volume.world
        while self._unshown and not volume.refuses():
            unshown, self._unshown = self._unshown, []
            await world.sleep_until(world.now() + 2 * PAUSE_MIN)  # Most files are forgotten by then.
            for inode in unshown:
                if self._inodes.get(inode.number) is inode and not (volume.refuses() or volume.is_leaving):
                    await volume.kernel.show_removal(inode)
        self._showing = False

    async def _drop_names(self) -> None:
        volume, world = self._volume, self._volume.world
        while self._young and not volume.refuses():
            young = [self._inodes[number] for number in self._young if number in self._inodes]
            self._young = []
            await world.sleep_until(world.now() + PAUSE_MIN)
            for inode in young:
                if self._inodes.get(inode.number) is not inode:
                    continue
                self._repeat_for(inode.number)
                place = volume.inodes.take_name(inode)
                if place is not None:
                    await volume.kernel.forget_name(place)
        self._dropping = False

    def _repeat_for(self, number: int) -> None:
        self._old.add(number)
        self._pause = PAUSE_MIN
        if not self._repeating:
            self._repeating = True
            self._volume.world.spawn(self._prune_again(), "gfs: ask the kernel again to forget removed files")

    async def _prune_again(self) -> None:
        """Repeats PRUNE, for the other names of a file with hard links, and for names from which the file was moved."""
        volume, world = self._volume, self._volume.world
        while self._old and not volume.refuses():
            await volume.kernel.forget_unused(sorted(self._old))
            self._pause = min(2 * self._pause, PAUSE_MAX)
            await world.sleep_until(world.now() + self._pause)
        self._repeating = False
