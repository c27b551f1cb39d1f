"""The mount option `relatime`. An open for reading counts as the access, because the kernel reports no read of cached
pages. A new access time needs the glock in EX, so it is set only once after each change, and then once a day."""

from contextlib import suppress
from typing import Final

from corral.base.time import SECOND
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.format import NOATIME, PROTECTED
from corral.gfs.locking.glock import EX, SH
from corral.gfs.volume import Volume

DAY: Final = 86400 * SECOND


async def note_access(volume: Volume, inode: Inode) -> None:
    """Sets the access time if that is due and possible. The caller holds no glock, and finds errors by itself."""
    with suppress(OSError):
        await volume.hold(inode, SH)
        is_due = _is_due(inode, volume.world.wall_ns())
        volume.drop(inode, SH)
        if is_due and not volume.options.read_only and volume.changes.enter_nowait():
            with volume.changes:
                await _set_time(volume, inode)
            await volume.kernel.void_replies(inode)


async def _set_time(volume: Volume, inode: Inode) -> None:
    await volume.throttle()
    await volume.hold(inode, EX)
    if _is_due(inode, now := volume.world.wall_ns()):
        inode.atime_ns = now
        volume.touch(inode, times_only=True)
    volume.drop(inode, EX)


def _is_due(inode: Inode, now: int) -> bool:
    if inode.flags & (NOATIME | PROTECTED):
        return False
    # A modification time in the future must not make every open a change.
    changed = max(time for time in (inode.mtime_ns, inode.ctime_ns, 0) if time <= now)
    return inode.atime_ns <= changed or inode.atime_ns + DAY <= now
