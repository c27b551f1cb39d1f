"""The wait of an operation that lacks space, while deletions may still free some.

It fails only in an attempt that began after it had found no deletion, because one may end between a search for blocks
and the question. At a full quota, it hurries and awaits only the files that were removed on its own mount.

Invariants:
  GFS-186  A change of a file or of a name that lacks space hurries the deletions and the releases of parked extents on
           all mounts, and gets the space that they free within PATIENCE.
  GFS-187  It waits only while a deletion is pending, for at most PATIENCE, and without glocks. Only an append and the
           write of a mapped page keep the glock of their file, because nothing may overtake them.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from errno import EDQUOT, ENOSPC
from typing import Final, final

from corral.base.time import MILLISECOND, SECOND, Instant
from corral.gfs.locking.changes import OPEN
from corral.gfs.volume import Volume

NO_ROOM: Final = (ENOSPC, EDQUOT)  # A step that needs blocks fails with one of these errors.
PATIENCE: Final = 5 * SECOND
PAUSE_MIN: Final = 10 * MILLISECOND
PAUSE_MAX: Final = 200 * MILLISECOND  # Each attempt takes groups and the family from the mount that deletes.


class TooLarge(OSError):
    """The ENOSPC of a limit that no free space would lift."""


@final
class Shortage:
    """The attempts of one operation, whose patience has begun at `since`. It is `paged` if the kernel keeps pages of
    the file busy until the reply. A freeze or a restart may wait for those, so it ends the attempts."""

    def __init__(self, volume: Volume, since: Instant, *, paged: bool) -> None:
        self.is_pending = False  # Space may still come, so the caller pauses before its next attempt.
        self._volume: Final = volume
        self._end: Final = since + PATIENCE
        self._paged: Final = paged
        self._pause = PAUSE_MIN
        self._is_over = False

    async def hurry(self, error: OSError) -> bool:
        """Follows an attempt that has failed with this error, and returns whether the caller makes another one."""
        volume = self._volume
        is_awaited = self._paged and volume.changes.level != OPEN
        if not lacks_room(error) or self._is_over or volume.world.now() >= self._end or is_awaited:
            return False
        if error.errno == EDQUOT:
            volume.deletions.hurry_own()
            self.is_pending = volume.expects_space
        else:
            self.is_pending = await volume.deletions.hurry(self._end) or volume.expects_space
        self._is_over = not self.is_pending
        return True

    async def goes_on_held(self, error: OSError, release: Callable[[], Awaitable[None]] | None) -> bool:
        """Follows the failed attempt of a write that holds its file, and returns whether it makes the next one in the
        same hold. Otherwise it fails, unless `is_pending` is set: it then drops the glock, pauses, and begins again.

        A write that nothing may overtake passes `release`, and pauses here. That function releases the parked extents
        of its file, because the task that would do so waits for the glock. A freeze waits for such a write too."""
        if (release is not None and self._volume.changes.level != OPEN) or not await self.hurry(error):
            return False
        if self.is_pending and release is not None:
            with suppress(OSError):
                await release()
            await self.pause()
        return not self.is_pending

    async def pause(self) -> None:
        world, self.is_pending = self._volume.world, False
        await world.sleep_until(min(self._end, world.now() + self._pause))
        self._pause = min(2 * self._pause, PAUSE_MAX)
        self._volume.refuse()


def lacks_room(error: OSError) -> bool:
    return error.errno in NO_ROOM and not isinstance(error, TooLarge)


async def with_room[T](volume: Volume, attempt: Callable[[], Awaitable[T]], *, paged: bool = False) -> T:
    """Repeats an operation while it lacks space that may still come. The caller is outside the gate, and holds no
    glock. An attempt that lacks space leaves nothing that the next one would do twice. `Shortage` describes `paged`."""
    shortage: Shortage | None = None
    while True:
        try:
            return await attempt()
        except OSError as error:
            failure = error
        shortage = shortage or Shortage(volume, volume.world.now(), paged=paged)
        if not await shortage.hurry(failure):
            raise failure
        if shortage.is_pending:
            await shortage.pause()
