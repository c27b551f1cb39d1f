"""Begins and ends the scrubs of a mount. A scrub is a task that lasts as long as a directory handle of its command.

Invariant:
  GFS-123  One scrub of a filesystem runs at a time. An interrupted one reports the same damage when it is resumed.
"""

from collections import deque
from contextlib import suppress
from typing import Final, final

import msgspec

from corral.api.scrubs import Finding, LastScrub, Progress, ScrubOptions
from corral.base.errors import ClusterError
from corral.gfs.admin.scrub import record
from corral.gfs.admin.scrub.holder import Holder
from corral.gfs.admin.scrub.record import Position
from corral.gfs.admin.scrub.run import Run
from corral.gfs.admin.scrub.survey import POLL, Peers, Survey
from corral.gfs.locking.glock import EX, NONDISK, NONDISK_SCRUB, TRY
from corral.gfs.ops.handles import Handles
from corral.gfs.space.quota.table import Table
from corral.gfs.space.superblocks import Superblocks
from corral.gfs.space.totals import Totals

LOCK_ATTEMPTS: Final = 10  # The scrub of a command that was just killed needs a moment to end.
REPLY_BYTES: Final = 4096  # A reply ends with the finding that exceeds this size.
FINDING_BYTES: Final = 128  # A finding counts as so many bytes, beside its texts.


@final
class _Command:
    def __init__(self, options: ScrubOptions) -> None:
        self.options: Final = options
        self.progress: Final = Progress()
        self.run: Run | None = None
        self.is_gone = False


@final
class Scrubs:
    """Implements `corral.api.scrubs.Scrubbing`. The owner of the mount sets `peers` if there may be other mounts."""

    def __init__(self, superblocks: Superblocks, handles: Handles, totals: Totals, quotas: Table) -> None:
        self.holder: Final = Holder(superblocks.volume, quotas)
        self.peers: Peers | None = None
        self._volume: Final = superblocks.volume
        self._superblocks: Final = superblocks
        self._handles: Final = handles
        self._totals: Final = totals
        self._commands: Final[dict[int, _Command]] = {}  # by handle

    def scrub(self, handle: int, options: ScrubOptions) -> Progress:
        self._volume.refuse()
        command = self._commands.get(handle)
        if command is None:
            command = self._commands[handle] = _Command(options)
            self._volume.world.spawn(self._serve(command), "gfs: scrub")
            self._watch(handle)
        findings: list[Finding] = []
        outbox, size = deque() if command.run is None else command.run.outbox, 0
        while outbox and size < REPLY_BYTES:
            findings.append(outbox.popleft())
            size += FINDING_BYTES + len(findings[-1].message) + len(findings[-1].path or b"")
        state = "naming" if outbox else command.progress.state
        return msgspec.structs.replace(command.progress, state=state, findings=findings)

    async def last(self) -> LastScrub:
        """Returns the result of the last complete scrub by any node. Raises OSError."""
        return (await record.load(self._volume))[0]

    def _watch(self, handle: int) -> None:
        world = self._volume.world
        if handle in self._handles.by_number and not self._volume.refuses():
            world.call_at(world.now() + POLL, lambda: self._watch(handle))
        else:
            self._commands.pop(handle).is_gone = True

    async def _serve(self, command: _Command) -> None:
        world, locks, progress = self._volume.world, self._volume.locks, command.progress
        try:
            for _ in range(LOCK_ATTEMPTS):
                glock = locks.table.get(NONDISK, NONDISK_SCRUB)
                if await locks.hold(glock, EX, TRY):
                    break
                await world.sleep_until(world.now() + POLL)
            else:
                progress.state = "busy"
                return
            try:
                await self._run(command)
            except OSError:
                if command.run is not None:
                    await command.run.save()
                raise
            finally:
                locks.drop(glock, EX)
                locks.discard_idle(glock)
        except (OSError, ClusterError) as error:
            progress.state, progress.error = "failed", getattr(error, "strerror", None) or str(error)

    async def _run(self, command: _Command) -> None:
        volume, options, progress = self._volume, command.options, command.progress
        last, position, dinodes = LastScrub(), Position(), 0
        with suppress(OSError):  # The scrub will report that `statfs` is damaged.
            last, position = await record.load(volume)
            usage = await self._totals.usage()
            dinodes = usage.inodes - usage.inodes_free
        if options.restart:
            position = Position()
        if not position.block and 0 <= volume.world.wall_ns() - last.finished_ns < options.unless_within_ns:
            progress.state, progress.result = "recent", last
            return
        progress.resumed = position.block > 0
        writes = not (options.read_only or volume.options.read_only)
        survey = Survey(self.holder, self.peers, progress, options.rate, lambda: command.is_gone, rewrite=writes)
        command.run = Run(survey, self._superblocks, progress, position)
        progress.result = await command.run.complete(dinodes)
        if writes:
            progress.waits_for = "the thaw, to store its result" * volume.changes.is_busy
            with await volume.changes.enter(), suppress(OSError):
                await record.store(volume, Position(), progress.result)
                await volume.journal.commit()
                progress.recorded = True
        progress.state, progress.waits_for = "finished", ""
