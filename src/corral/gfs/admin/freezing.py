"""The part of a freeze that happens in each mount (docs/internals/design/freeze.md).
participant/filesystem/freezefollower.py calls it.

    drain   new changes wait and those under way end; the kernel writes back its changed pages
    settle  the last changes end; all mounts have drained before
    close   everything is written to its place, and the journal is marked clean
    thaw    the journal is opened, and the changes go on

`drain` and `settle` may be cancelled, and `thaw` follows then too.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, final

from corral.base.time import MILLISECOND
from corral.gfs.disk.format import FROZEN
from corral.gfs.locking.changes import CLOSED, DRAINING
from corral.gfs.ops.files import give_up_written
from corral.gfs.space.commits import PeriodicCommits
from corral.gfs.space.totals import Totals
from corral.gfs.volume import Volume

PAUSE: Final = 2 * MILLISECOND


@final
class Freezing:
    """The freeze state of one mount. A read-only mount has nothing to do.

    While `is_frozen` is set, the journal is clean, and this mount writes only to replay another journal. `resumed()`
    starts the background work that was deferred.
    """

    def __init__(self, volume: Volume, commits: PeriodicCommits, totals: Totals, resumed: Callable[[], None]) -> None:
        self.is_frozen = False
        self._volume: Final = volume
        self._gate: Final = volume.changes
        self._commits: Final = commits
        self._totals: Final = totals
        self._resumed: Final = resumed
        self._writing = False  # This is set while the journal is being closed or opened.
        self._stopped = False

    @property
    def is_over(self) -> bool:
        """Returns whether the mount is ending. It may then write until its locks are gone, unless it is frozen."""
        return self._stopped or self._volume.refuses()

    def begin_frozen(self) -> None:
        """Starts the mount in the frozen state, because a freeze is in force. Its journal is clean."""
        if not self._volume.options.read_only:
            self._gate.close(CLOSED)
            self.is_frozen = True

    async def drain(self) -> None:
        volume, gate = self._volume, self._gate
        if volume.options.read_only or gate.level == CLOSED:
            return
        gate.close(DRAINING)
        await gate.wait_idle()
        await volume.grants.withdraw_all()  # Writes under a grant do not pass the gate.
        # After an error, the changes stay in this slot's own file.
        with await gate.enter(urgent=True), suppress(OSError):
            await self._totals.publish()
        written = [inode for inode in volume.inodes.by_number.values() if inode.write_opens]
        for inode in written:
            if inode.may_be_mapped() and volume.locks.table.local:  # A local lock table never hands a file over.
                gate.invalidating(inode.number)
                await volume.kernel.take_mapped(inode, 0)
        await give_up_written(volume, written)
        if written and volume.kernel.notifier is not None:
            await volume.kernel.notifier.requests_received()
        await gate.wait_idle()

    async def settle(self) -> None:
        if not self._volume.options.read_only:
            self._gate.close(CLOSED)
            await self._gate.wait_idle()

    async def close(self) -> None:
        """Writes everything and marks the journal clean, after `settle`. The mount withdraws if a write fails."""
        volume = self._volume
        if volume.options.read_only or self.is_frozen or self.is_over:
            return
        self._commits.stop()
        self.is_frozen = await self._write(self._empty_journal, "frozen")

    async def _empty_journal(self) -> None:
        await self._volume.data.write_all()
        await self._volume.journal.close(FROZEN)

    async def thaw(self) -> None:
        if self.is_over:
            return
        if self.is_frozen:
            self.is_frozen = False
            if not await self._write(self._volume.journal.open, "thawed") or self.is_over:
                return
            self._commits.start()
        self.reopen()

    def reopen(self) -> None:
        """Lets the changes go on, and starts the background work that was deferred."""
        self._gate.open()
        self._resumed()

    async def _write(self, step: Callable[[], Awaitable[None]], aim: str) -> bool:
        self._writing = True
        try:
            await step()
        except OSError as error:
            self._volume.withdraw(f"cannot be {aim}: {error.strerror or error}")
        finally:
            self._writing = False
        return self._volume.withdrawn is None

    async def stop(self) -> None:
        """Prepares for an unmount. On return, `is_frozen` does not change any more."""
        self._stopped = True
        world = self._volume.world
        while self._writing and self._volume.withdrawn is None:
            await world.sleep_until(world.now() + PAUSE)
