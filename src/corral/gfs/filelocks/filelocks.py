"""Locks that applications take on files: record locks (`fcntl`), flock(2), and their end with the open file."""

from collections.abc import Callable
from errno import ENOLCK
from typing import Final, final

from corral.api.gfs import O_TRUNC, LockRange
from corral.gfs.cache.restartstate import HeldLock
from corral.gfs.filelocks.flocks import Flocks
from corral.gfs.filelocks.recordlocks import RecordLocks
from corral.gfs.locking.glock import FLOCK, PLOCK
from corral.gfs.locking.ranges import F_UNLCK
from corral.gfs.ops.files import FileOperations
from corral.gfs.ops.kernel.lockedreads import LockedReads
from corral.gfs.volume import Volume


@final
class FileLocks:
    """Serves the lock requests of programs. `flocks` serves flock(2) if other nodes can mount the filesystem; otherwise
    `records` does. `no_records` is the reason why the lock manager cannot carry record locks, or empty.
    `tell` gets it at each refusal."""

    def __init__(self, volume: Volume, files: FileOperations, records: RecordLocks, flocks: Flocks) -> None:
        self.volume: Final = volume
        self.handles: Final = files.handles
        self._files: Final = files
        self.records: Final = records
        self.flocks: Final = flocks
        self.reads: Final = LockedReads(volume)
        self.no_records = ""
        self.tell: Callable[[str], None] = lambda _sentence: None

    def _refusal(self) -> OSError:
        self.tell(f"a program has got ENOLCK, because {self.no_records}")
        return OSError(ENOLCK, self.no_records)

    async def getlk(self, ino: int, handle: int, owner: int, lock: LockRange) -> LockRange:
        self.volume.refuse()
        if self.no_records:
            raise self._refusal()
        conflict = await self.records.conflict(PLOCK, self.handles.inode_of(ino, handle).number, owner, lock)
        return conflict or LockRange(lock.start, lock.end, F_UNLCK)

    async def setlk(self, ino: int, handle: int, owner: int, lock: LockRange, *, wait: bool, flock: bool) -> None:
        volume = self.volume
        volume.refuse()
        inode = self.handles.inode_of(ino, handle)
        if not flock and self.no_records:
            if lock.type != F_UNLCK:
                raise self._refusal()
        elif not flock:
            await self.records.set(PLOCK, inode.number, owner, handle, lock, wait=wait)
        elif volume.locks.table.local:
            await self.records.set_whole(FLOCK, inode.number, owner, handle, lock, wait=wait)
        else:
            await self.flocks.set(inode.number, owner, handle, lock.type, wait=wait, pid=lock.pid)
        if lock.type != F_UNLCK:
            await self.reads.prepare(inode)

    def held(self) -> list[HeldLock]:
        """Returns the locks of this node, for a restart. No request for a lock may go on after this call."""
        return self.flocks.held() + self.records.held()

    async def take_again(self, held: HeldLock) -> None:
        """Takes a lock that the process before this one had. The lock manager can have granted it to another mount,
        until that mount has seen that it keeps it for this one. Raises OSError."""
        kept = held.range
        if kept.is_flock:
            await self.flocks.set(kept.file, held.owner, held.handle, kept.type, wait=True, pid=held.pid)
        else:
            lock = LockRange(kept.start, kept.end, kept.type, held.pid)
            await self.records.set(PLOCK, kept.file, held.owner, held.handle, lock, wait=False, is_patient=True)

    def _note_close(self, handle: int) -> None:
        """Has the changes of a file committed soon when a writer closes it (GFS-157)."""
        found, running = self.handles.by_number.get(handle), self.volume.journal.running
        if found is not None and (found.writable or found.flags & O_TRUNC):
            running.has_finished_work |= found.inode.transaction == running.number

    async def flush(self, ino: int, handle: int, lock_owner: int) -> None:
        self._note_close(handle)
        await self.records.drop_owner(PLOCK, self.handles.inode_of(ino, handle).number, lock_owner)

    async def release(self, ino: int, handle: int, flock_owner: int | None) -> None:
        """Ends an open file and its locks. Linux gives `flock_owner` only if flock was used, and does not report the
        end of locks that F_OFD_SETLK took."""
        found = self.handles.by_number.get(handle)
        if found is None:
            return
        self._note_close(handle)
        number = found.inode.number
        try:
            await self.records.drop_handle(PLOCK, number, handle)
            if flock_owner is not None:
                await self.records.drop_handle(FLOCK, number, handle)
                await self.flocks.drop_handle(number, flock_owner, handle)
        except BaseException as error:  # A compiled `finally` must not wait (corral_build.py).
            await self._files.release(handle)
            raise error
        await self._files.release(handle)
