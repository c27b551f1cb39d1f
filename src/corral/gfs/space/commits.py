"""Commits without fsync: every change is durable after `VolumeOptions.commit_ns` at the latest.

A mount also commits when it has had no change for QUIET (GFS-92). No operation sets a timer for that: while a
transaction runs, one timer looks at a mark of the journal. Steady writes to open files therefore cause no further
commit.

Programs take a closed file or a changed name for done, and a mount with guests never pauses. So the second look that
finds such work begins a commit (GFS-157). Looks during the previous commit do not count, so that a slow disk has time
for other requests between two commits.

The periodic commit publishes this slot's changes of the totals when they are due, so that this needs no commit of
its own. While nothing changes, the journal still gets a header every SIGN_INTERVAL, which shows other machines that
the filesystem is mounted (tools/inuse.py). Such a header follows the images to their places. A busy journal gets one
too if it still has a commit of that age, because no glock of its blocks could be given up while the disk hangs.

Invariant GFS-212: a glock can be given up without a write, ten seconds after its last change was committed, unless the
journal is too busy for its slices.
"""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, final

from corral.base.time import MILLISECOND, SECOND, Instant
from corral.base.world import Timer
from corral.gfs.locking.changes import CLOSED
from corral.gfs.space.totals import Totals
from corral.gfs.volume import Volume

QUIET: Final = 50 * MILLISECOND
LOOK_INTERVAL: Final = QUIET // 2
PUBLISH_INTERVAL: Final = 30 * SECOND  # the greatest age of the totals that another node reports
SIGN_INTERVAL: Final = 5 * SECOND  # the longest time between two headers of a journal


def synced[**P, T](volume: Volume, change: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Returns a wrapper that makes the change durable before it returns, for the mount option `sync` (GFS-93)."""

    async def operation(*arguments: P.args, **named: P.kwargs) -> T:
        result = await change(*arguments, **named)
        await volume.sync()
        return result

    return operation


@final
class PeriodicCommits:
    """Timers of one mount. They do nothing after the mount has withdrawn or ended."""

    def __init__(self, volume: Volume, totals: Totals) -> None:
        self.volume: Final = volume
        self.totals: Final = totals
        self._commit_timer: Timer | None = None
        self._totals_timer: Timer | None = None  # for the totals alone, when nothing else is to be committed
        self._totals_due: Instant = volume.world.now() + PUBLISH_INTERVAL
        self._look_timer: Timer | None = None
        self._quiet_from: Instant = 0  # The last look that found work was at this time.
        self._finished_in = 0  # A look has found finished work in this transaction.
        self._sign_timer: Timer | None = None
        self._signed = 0  # the number of commits when the sign timer was set
        self._sequence = 0  # that of the next commit at the same time

    def start(self) -> None:
        """Sets the timer for the next header. It is first called when the mount begins to work."""
        volume = self.volume
        if self._sign_timer is not None:
            self._sign_timer.cancel()
        self._signed, self._sequence = volume.journal.counts["commits"], volume.journal.sequence
        self._sign_timer = volume.world.call_at(volume.world.now() + SIGN_INTERVAL, self._sign_due)

    def begun(self) -> None:
        """A transaction has begun, so a commit is due after `commit_ns`, or earlier by `_look`."""
        volume = self.volume
        assert volume.changes.level != CLOSED or volume.changes.under_way, "GFS-36"
        if self._commit_timer is None and volume.refusal is None:
            self._commit_timer = volume.world.call_at(volume.world.now() + volume.options.commit_ns, self._commit_due)
        if self._look_timer is None and volume.refusal is None and volume.options.idle_commit:
            self._look_timer = volume.world.call_at(volume.world.now() + LOOK_INTERVAL, self._look)

    def stop(self) -> None:
        for timer in (self._commit_timer, self._look_timer, self._totals_timer, self._sign_timer):
            if timer is not None:
                timer.cancel()
        self._commit_timer = self._look_timer = self._totals_timer = self._sign_timer = None

    def _look(self) -> None:
        volume, journal, now = self.volume, self.volume.journal, self.volume.world.now()
        self._look_timer = None
        if volume.refusal is not None or not journal.running:
            return
        if journal.is_changed or self._is_busy():
            journal.is_changed, self._quiet_from = False, now
        running = journal.running
        if now - self._quiet_from < QUIET and self._finished_in != running.number:
            if running.has_finished_work and journal.durable >= running.number - 1:
                self._finished_in = running.number
            self._look_timer = volume.world.call_at(now + LOOK_INTERVAL, self._look)
        else:
            volume.world.spawn(self._commit_early(), "gfs: early commit")

    def _is_busy(self) -> bool:
        """Returns whether work goes on that the journal does not see. Writers wait for the disk, or writes under a
        grant, which set the times of their file once a second, are all that there is to commit."""
        volume, journal = self.volume, self.volume.journal
        if volume.data.dirty_limit.waiting or journal.durable < journal.running.number - 1:
            return True
        return volume.grants.is_written and journal.running.times_only and not volume.data.dirty

    async def _commit_early(self) -> None:
        if self.volume.refusal is None:
            with suppress(OSError):  # the journal itself has reported it
                await self.volume.journal.commit()

    def _commit_due(self) -> None:
        volume = self.volume
        self._commit_timer = None
        changed = volume.journal.running or volume.data.dirty or self.totals.unpublished
        if volume.refusal is None and changed:
            volume.world.spawn(self._commit(), "gfs: periodic commit")

    def _publish_due(self) -> None:
        self._totals_timer = None
        if self.volume.refusal is None:
            self.volume.world.spawn(self._commit(), "gfs: publish the totals")

    def _sign_due(self) -> None:
        volume = self.volume
        if volume.refusal is not None:
            return
        commits = volume.journal.commits
        if volume.journal.counts["commits"] == self._signed or (commits and commits[0].sequence < self._sequence):
            volume.world.spawn(self._sign(), "gfs: show that the journal has an owner")
        else:
            self.start()

    async def _sign(self) -> None:
        if self._sign_timer is None:
            return
        with suppress(OSError):  # the journal itself has reported it
            await self.volume.journal.sign()
        if self._sign_timer is not None:  # otherwise the timers were stopped in the meantime
            self.start()

    async def _commit(self) -> None:
        volume = self.volume
        try:
            if volume.world.now() >= self._totals_due:
                self._totals_due = volume.world.now() + PUBLISH_INTERVAL
                if volume.changes.enter_nowait():
                    # After an error the changes stay in this slot's own file, so the mount can go on.
                    with volume.changes, suppress(OSError):
                        await self.totals.publish()
            if volume.journal.running:
                await volume.journal.commit()
            else:
                await volume.data.write_all()
        except OSError as error:
            if volume.refusal is None:
                volume.withdraw(str(error.strerror or error))
        if self.totals.unpublished and self._totals_timer is None and volume.refusal is None:
            # Other nodes must see the new totals even if nothing else is changed here.
            self._totals_timer = volume.world.call_at(self._totals_due, self._publish_due)
