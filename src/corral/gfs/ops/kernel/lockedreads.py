"""Corrects the kernel's size of a file before a process gets a lock on it, because the process must read the state that
the last holder of the lock left.

The kernel of this node may still have the size of an earlier state, and replies with such a size may be on their way.
The kernel reads up to its own size without a question. If that size is too large, the process reads zeros behind the
real end. If it is too small, sendfile() stops there, and a write behind it replaces cached bytes by zeros. So before
the lock is granted,
    all earlier replies are made void, whichever process asked for them
    if the file has grown on another node, the kernel's size is raised
    if it may have shrunk there, the kernel is made to learn its size (`Notifier.learn_size`)
"""

from contextlib import suppress
from typing import Any, Final, final

from corral.gfs.cache.inode import Inode
from corral.gfs.locking.glock import EX, SH
from corral.gfs.volume import Volume


@final
class LockedReads:
    def __init__(self, volume: Volume) -> None:
        self._volume: Final = volume

    async def prepare(self, inode: Inode) -> None:
        """Corrects the kernel's size of a file. The process already holds its lock, so interrupts are ignored until the
        size is correct."""
        volume = self._volume
        if volume.kernel.notifier is None or volume.locks.table.local or _is_known(inode):
            return
        turn = volume.world.future()

        def end(_task: Any) -> None:
            if not turn.done():
                turn.set_result(None)

        task = volume.world.spawn(self._prepare(inode), "gfs: prepare a locked file")
        task.add_done_callback(end)
        while not task.done():
            try:
                await turn
            except GeneratorExit:
                raise
            except BaseException:
                turn = volume.world.future()

    async def _prepare(self, inode: Inode) -> None:
        with suppress(OSError):
            if inode.view.earlier_replies:
                await self._volume.kernel.void_replies(inode, pages=True)
            await self._teach_size(inode)

    async def _teach_size(self, inode: Inode) -> None:
        """Raises or lowers the kernel's size. A node that changed the file in its last turn takes the glock in EX at
        once. If programs use nothing but the lock, their nodes take the glock in SH, and all of them keep it."""
        volume = self._volume
        state = await volume.hold_for_size(inode, EX if inode.wrote_last_time else SH)
        raising = learning = None
        if volume.kernel.size_too_small(inode):
            raising = volume.kernel.raise_size(inode)
        if inode.is_regular and inode.view.too_large(inode.size):
            learning = volume.kernel.learn_size(inode, volume.inodes.path_of(volume.kernel.ino_of(inode.number)))
        volume.drop(inode, state)
        if raising is not None:
            await raising
        if learning is not None:
            await learning


def _is_known(inode: Inode) -> bool:
    """Returns whether the kernel's size is already correct."""
    return inode.loaded and inode.view.is_exact(inode.size)
