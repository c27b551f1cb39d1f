"""Clones the files of some directories at one moment, for a snapshot (docs/internals/design/clones.md).

The directories are held in the order of their paths, and then the files in the order of their numbers, as renames.py
requires. No hold ends before the last one has begun. Each file is released as soon as it is cloned.

Invariant GFS-205: clones that are made together have the contents of one moment, at which their directories had the
expected entries.
"""

from collections import Counter
from errno import EINVAL, ENOENT, ENOTDIR, ESTALE
from typing import Any, Final, final

from corral.api.moments import Moment, Together, digest_of
from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND
from corral.base.world import Timer
from corral.gfs.cache.inode import Inode
from corral.gfs.locking.glock import EX, NONDISK, NONDISK_RENAME, SH, UN
from corral.gfs.ops.clones import Clones
from corral.gfs.ops.handles import OpenHandle
from corral.gfs.ops.kernel.promises import Promises
from corral.gfs.ops.listing import Listing
from corral.gfs.ops.renames import Renames
from corral.gfs.space.shortage import lacks_room, with_room

LOOK: Final = 50 * MILLISECOND  # A hold looks so often whether it keeps a change waiting.
IDLE: Final = 60 * SECOND  # A file that has not changed for so long probably has no writer.
ALL: Final = 1 << 62  # This is the room for a listing.


class Late(Exception):
    """A hold has kept changes waiting for its limit, or has lost its caller."""


@final
class Moments:
    """Implements `corral.api.moments.CloningTogether`."""

    def __init__(self, clones: Clones, listing: Listing, renames: Renames, promises: Promises) -> None:
        self._clones: Final = clones
        self._listing: Final = listing
        self._renames: Final = renames
        self._promises: Final = promises

    async def clone_together(self, request: Together) -> Moment:
        pairs = [self._clones.open_whole(*pair) for pair in request.pairs]
        if not pairs or any(reader.is_directory for reader, _ in pairs):
            raise OSError(EINVAL, "no source, or a directory")
        hold = Hold(self._clones, self._listing, self._renames, self._promises, request, pairs)
        outcome: Any = self._listing.volume.world.future()

        async def work() -> None:
            result: Moment | Exception
            try:
                result = await with_room(self._listing.volume, hold.attempt)
                await hold.wait_shown()
            except (OSError, ClusterError) as error:
                result = error
            if not outcome.done():
                outcome.set_result(result)

        # The death of the caller cancels an ioctl at once, but the steps of a clone must not be cancelled.
        self._listing.volume.world.spawn(work(), "gfs: clone together")
        try:
            result: Moment | Exception = await outcome
        finally:
            hold.is_late = True
        if isinstance(result, Exception):
            raise result
        return result


@final
class Hold:
    """One call of `clone_together`. `shown` has the results of `Clones.show`. With `is_late`, it ends early."""

    def __init__(
        self, clones: Clones, listing: Listing, renames: Renames, promises: Promises, request: Together,
        pairs: list[tuple[OpenHandle, OpenHandle]],
    ) -> None:  # fmt: skip
        self.shown: Final[list[Any]] = []
        self.is_late = False
        self._clones: Final = clones
        self._listing: Final = listing
        self._renames: Final = renames
        self._promises: Final = promises
        self._volume: Final = listing.volume
        self._request: Final = request
        self._pairs: Final = pairs
        self._cloned: Final[list[Inode]] = []  # This attempt has finished these targets.
        self._is_repeated = False
        self._held: Final[dict[Inode, int]] = {}  # Each inode has the state of its hold.
        self._busy: tuple[Inode, ...] = ()  # The present step needs these holds.
        self._present = pairs[0][0].inode  # This file is being taken or cloned.
        self._waited = 0  # Changes have waited for so many nanoseconds.
        self._timer: Timer

    async def attempt(self) -> Moment:
        """The next attempt has another moment, so one that lacks space empties the clones that it has finished. They
        are prepared again, because the hold would otherwise be too long."""
        for pair in self._pairs if self._is_repeated else ():
            while not self.is_late and not await self._clones.prepare_once(*pair):
                pass
        self._is_repeated = True
        try:
            return await self._promises.cloning([reader.inode for reader, _ in self._pairs], self._run)
        except OSError as error:
            if lacks_room(error):
                await self.wait_shown()
                while self._cloned:
                    await self._clones.undo(self._cloned.pop())
            raise

    async def wait_shown(self) -> None:
        while self.shown:
            if (shown := self.shown.pop()) is not None:
                await shown

    async def _run(self) -> Moment:
        with await self._volume.changes.enter():
            self._watch()
            try:
                return Moment(await self._work())
            except Late:
                for preparation in filter(None, (writer.preparation for _, writer in self._pairs)):
                    preparation.end()  # Its handle may be closed already.
                return Moment([], next(at for at, pair in enumerate(self._pairs) if self._present in _inodes(pair)))
            finally:
                self._timer.cancel()
                self._drop(*self._held)

    def _watch(self) -> None:
        """Ends the holds at the limit, also while the work waits for a lock."""
        self._waited += LOOK if any(map(self._keeps_writer_waiting, self._held)) else 0
        self.is_late |= 0 < self._request.limit_ns < self._waited
        if self.is_late:
            self._drop(*(each for each in self._held if each not in self._busy))
        self._timer = self._volume.world.call_at(self._volume.world.now() + LOOK, self._watch)

    def _keeps_writer_waiting(self, inode: Inode) -> bool:
        """A writer may wait in SH, to look its file up. But a look at the image of a stopped guest must not count."""
        if inode.write_opens or self._volume.world.wall_ns() < inode.ctime_ns + IDLE:
            return _is_awaited(inode)
        return inode.glock.demote == UN or any(holder.state == EX for holder in inode.glock.queue)

    def _step(self, *busy: Inode) -> None:
        if self.is_late:
            raise Late
        self._busy = busy

    async def _work(self) -> list[tuple[int, int]]:
        for _, writer in self._pairs:
            self._step()
            await self._clones.empty_if_lost(writer)
        while await self._hold_all():
            if not any(self._clones.lacks_feature(reader.inode) for reader, _ in self._pairs):
                return await self._clone_all()
            self._drop(*self._held)  # The switch allows no hold.
            await self._clones.turn_on()
        return []

    async def _hold_all(self) -> bool:
        """Holds all files and returns True. Returns False if the directories do not have the expected entries."""
        volume = self._volume
        await volume.throttle()
        try:
            if await self._hold_directories() != self._request.digest:
                return False
        except OSError as error:
            if error.errno not in (ENOENT, ENOTDIR, ESTALE):
                raise
            return False
        directories = list(self._held)
        for file in sorted({each for pair in self._pairs for each in _inodes(pair)}, key=lambda each: each.number):
            self._step()
            self._present = file
            await volume.hold(file, EX)
            self._held[file] = EX
            await volume.grants.withdraw(file.number)  # Writes under a grant take no glock.
        self._step()
        self._drop(*directories)
        return True

    async def _hold_directories(self) -> str:
        """Holds the directories of the request, and returns the digest of their entries."""
        volume, entries = self._volume, list[tuple[int, bytes, int]]()
        renames = volume.locks.table.get(NONDISK, NONDISK_RENAME)
        await volume.locks.hold(renames, SH)  # The paths stay valid meanwhile.
        try:
            nodes = {number: volume.kernel.ino_of(number) for number in self._request.directories}
            paths = {number: await self._renames.path(volume.inodes.known(node)) for number, node in nodes.items()}
            for number in sorted(paths, key=paths.__getitem__):
                inode, directory = await self._listing.names.hold_directory(nodes[number], SH)
                if inode in self._held:
                    volume.drop(inode, SH)
                    raise OSError(EINVAL, "a directory has two numbers")
                self._held[inode] = SH
                self._step(inode)
                listed = await self._listing.list_held(directory, 2, ALL, False)
                entries += ((number, each.name, each.number) for each in listed)
                self._step()
        finally:
            volume.locks.drop(renames, SH)
        return digest_of(entries)

    async def _clone_all(self) -> list[tuple[int, int]]:
        """Clones and releases the files: first those for which a program waits, then those open for writing."""
        files = [(reader.inode.size, reader.inode.mtime_ns) for reader, _ in self._pairs]
        left = sorted(self._pairs, key=lambda pair: not pair[0].inode.write_opens)
        uses = Counter(each for pair in left for each in _inodes(pair))
        while left:
            reader, writer = pair = next((each for each in left if _is_awaited(each[0].inode)), left[0])
            self._step(*_inodes(pair))
            self._present = reader.inode
            await self._volume.throttle()
            if await self._clones.advance(reader.inode, writer):
                await self._clones.fill(reader.inode, writer, kill_suidgid=False)
                self.shown.append(self._clones.show(writer.inode, 0))
                self._cloned.append(writer.inode)
                left.remove(pair)
                uses.subtract(_inodes(pair))
                self._drop(*(each for each in _inodes(pair) if not uses[each]))
        return files

    def _drop(self, *inodes: Inode) -> None:
        for inode in inodes:
            self._volume.drop(inode, self._held.pop(inode))


def _inodes(pair: tuple[OpenHandle, OpenHandle]) -> tuple[Inode, Inode]:
    return pair[0].inode, pair[1].inode


def _is_awaited(inode: Inode) -> bool:
    return inode.glock.demote != EX or bool(inode.glock.queue)
