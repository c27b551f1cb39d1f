"""Notifications to the kernel's caches (implements `corral.api.gfs.Notifier`).

Each is a write to /dev/fuse that the kernel carries out before `write` returns. For that it takes locks, which a
request may hold until this server replies. Measured on Linux 6.18, a notification before the reply deadlocks for:

    INVAL_INODE (pages) of the inode of an unanswered READ or WRITE: it waits for the locked page
    INVAL_ENTRY on the directory of an unanswered LOOKUP, CREATE or UNLINK: it waits for the directory's lock
    dirty mapped pages: INVAL_INODE first writes them back, by WRITE requests that the server must answer in that time

Hence FUSE-5: the thread that answers requests never writes a notification. Other threads do it and complete a future. A
handler may await that future before its own reply only if none of the three cases above applies. The order is: finish
the request, then invalidate, and keep the cluster lock until no READ was served during an invalidation. Otherwise
repeat it, because that READ may have cached the dropped data again.

INVAL_INODE of an inode that the kernel does not have yet has no effect. The reply to LOOKUP, CREATE or READDIRPLUS
becomes an inode only when its caller runs again, and then the kernel uses the attributes in it, regardless of
notifications in between. So the caller of `invalidate_inode` learns that the inode was unknown, and calls it again.

A written reply has no effect yet: it takes effect when its caller runs again, and not at all if the kernel has learned
anything newer about the inode since the request was sent, by an INVAL_INODE or an older reply (the rules are in
tests/simulator/kernel.py). Then the caller of a read() continues with the size that the kernel had before, and stops
too early if another node has extended the file. Only STORE raises the size within the write to /dev/fuse, before it
stores anything. `raise_size` sends a STORE with a byte that cannot be read: the size rises, and EFAULT ends the
notification before a page changes. A real byte could replace a newer one that a program has just put into the page, and
whose WRITE is on its way. STORE waits for the last page, as INVAL_INODE does. Only a reply lowers the size (sizes.py).

A thread that waits for one inode must not delay the others, so another thread is started when all are busy, up to
`THREADS_MAX`. A notification may wait for a request that waits for another node, and that node may wait for an
INVAL_INODE of this node, before a lock is demoted here. So each kind of notification has threads of its own. The
filesystem bounds the number of notifications, because one that was refused here would end the mount.

A barrier waits for the kernel's lock of a file (FUSE-6). It is a system call on the file (barrier.py). If the file
cannot be reached for that, INVAL_ENTRY with the file as its directory waits for the lock, and ends with ENOTDIR. Some
kernels from 6.19 to 7.1.3 end it before they take the lock (probe.py). There the scheduler must show that the thread of
the reply has run, which is an argument about time and no guarantee, so `corral health` reports it.

PRUNE (protocol 7.45, Linux 6.18) drops the names of unused files. INVAL_ENTRY is no substitute on older kernels,
because it also unmounts what a container has mounted on a file.

INC_EPOCH (protocol 7.44), which drops all names at once without any lock, is not used, because it also drops
directories in use. Until a program has looked them up again, getcwd() fails in them; and everything mounted on them is
unmounted.
"""

import asyncio
import errno
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from mmap import mmap
from typing import Final, Protocol, final

from corral.api.gfs import INO_MASK, QUEUED_UNSEEN, REPLY_HELD, ROOT, Caller, Privileges
from corral.base.time import MILLISECOND
from corral.base.world import Buffer
from corral.fuse import callers, device, replies
from corral.fuse import protocol as p
from corral.fuse.coherence import opens, sizes
from corral.fuse.coherence.applied import SetattrReplies
from corral.fuse.coherence.barrier import FileBarrier, Target
from corral.fuse.requests import OpenRequests
from corral.fuse.restart.ledger import Ledger
from corral.real.proc.runnable import time_if_runnable

THREADS_MAX: Final = 8  # for each kind of notification
LOCK_THREADS_MAX: Final = 256  # for each kind that can wait for a file's lock until its hand-over has ended
MEMORY_S: Final = 1.0  # the wait for the memory of a process
DROPS_AT_ONCE: Final = 256  # files whose caches the kernel is asked to drop at a time
LOOK_S: Final = 0.002  # the time between two looks at a thread that has not applied its reply
PROGRESS_NS: Final = 10 * MILLISECOND  # processor time in which a thread has certainly applied it

# The kernel does not have the entry that it was asked to drop.
_UNKNOWN: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENOTEMPTY, errno.EBUSY})

_EXPECTED: Final = _UNKNOWN | device.CONNECTION_ENDED | {errno.EFAULT}  # only `raise_size` causes EFAULT

_UNREADABLE: Final = memoryview(mmap(-1, 1, prot=0))

type Message = bytes | tuple[Buffer, ...]
type Job = Message | Callable[[], None]  # a function makes system calls on the mount


class Receiving(Protocol):
    async def all_received(self) -> None: ...


@final
class KernelNotifier:
    """Sends the notifications of one mount. Before `attach` and after `detach` the kernel has no cache of this mount,
    so every call completes at once."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._invalidations = _Writers(loop)
        self._attributes = _Writers(loop)
        self._names = _Writers(loop)
        self._sizes = _Writers(loop)
        self._voiding = _Writers(loop)
        self._barriers = _Writers(loop, LOCK_THREADS_MAX)
        self._opening = _Writers(loop, LOCK_THREADS_MAX)
        self._syncing = _Writers(loop)
        self._learning = _Writers(loop)
        self._looking = _Writers(loop)
        self._examining = _Writers(loop)
        self._peeking = _Writers(loop)
        self._nudging = _Writers(loop)
        self._learned: list[sizes.Learning] = []  # calls of `learn_size` under way
        self._device_writers = (
            self._invalidations,
            self._attributes,
            self._names,
            self._sizes,
            self._voiding,
            self._barriers,
            self._syncing,
            self._opening,
        )
        others = self._learning, self._looking, self._examining, self._peeking, self._nudging
        self._all_writers = (*self._device_writers, *others)
        self.requests: Final = OpenRequests()
        self.setattrs = SetattrReplies(self._pass_lock, self.requests)
        self.barrier: Final = FileBarrier()
        self._opens: Final = opens.OwnOpens(self.barrier, self._opening.write)
        self.entry_waits = False  # A probe has shown that INVAL_ENTRY waits for the lock of a file.
        self._attached = False
        # The session sets these two.
        self.intake: Receiving
        self.ledger: Ledger
        self.place: sizes.Place | None = None  # set when it is known
        # Set by INIT, according to the kernel's version.
        self.can_prune = False
        self.skips_flush = False
        self.waits_for_writes = False
        self.drops_overwritten = False

    @property
    def sent(self) -> int:
        return sum(writers.sent for writers in self._device_writers)

    @property
    def failed(self) -> int:
        return sum(writers.failed for writers in self._device_writers)

    def longest_wait_ns(self) -> int:
        """The age of the oldest notification that the kernel has not carried out; 0 if there is none."""
        now = time.monotonic_ns()
        return max(now - next(iter(each.since.values()), now) for each in (*self._device_writers, self._learning))

    def nudge(self) -> asyncio.Future[bool] | None:
        """Makes the kernel send the background requests that a raised `max_background` allows. It does that only when
        such a request begins or ends, so a thread opens and closes the root directory. Returns the future of that, or
        None if the last nudge has not ended."""
        if not self._attached or self.place is None or self._nudging.since:
            return None
        return self._nudging.write(partial(_open_and_close, self.place[0]))

    def attach(self, fd: int) -> None:
        self._attached = True
        for writers in self._all_writers:
            writers.open(fd)

    async def invalidate_inode(self, ino: int, offset: int = 0, length: int = 0) -> bool:
        writers = self._invalidations if offset >= 0 else self._attributes
        return not self._attached or await writers.write(replies.inval_inode(ino, offset, length))

    async def drop_pages(self, nodes: Iterable[int], timeout_s: float | None) -> bool:
        """Drops the cached pages of these files, in their order. The kernel writes changed pages back before it drops
        them. Returns False if the time was too short."""
        left = iter(nodes)

        async def drop() -> None:
            for node in left:
                await self.invalidate_inode(node)

        tasks = [asyncio.create_task(drop()) for _ in range(DROPS_AT_ONCE)]
        ended, late = await asyncio.wait(tasks, timeout=timeout_s)
        for task in late:
            task.cancel()
        return not late and not [task for task in ended if task.exception() is not None]

    async def invalidate_entry(self, parent: int, name: bytes) -> None:
        if self._attached:
            await self._names.write(replies.inval_entry(parent, name))

    async def void_answers(self, ino: int) -> None:
        if self._attached:
            await self._voiding.write(replies.inval_inode(ino, 0, 0))

    async def requests_received(self, ino: int = 0) -> None:
        if self._attached and ino:
            # The kernel holds pages back only while a thread has the lock of their file.
            await self.setattrs.lock_passed(ino, partial(self._pass_lock, ino, 0, self._syncing))
        if self._attached:
            await self.intake.all_received()

    async def pages_written(self, ino: int) -> bool:
        target = self._target(ino)
        # The close of a file with a FLUSH always waits for the file's lock.
        return target is not None and self.skips_flush and await self._opens.wait_for_copies(target)

    async def write_pages(self, ino: int) -> bool:
        """Has the kernel write the changed pages of a file back, and keep them. Returns False if it cannot."""
        return (target := self._target(ino)) is not None and await self._opens.write_pages(target)

    def lock_passed(self, ino: int, *, keep: bool) -> asyncio.Future[None]:
        return self.setattrs.call_ended(ino, keep=keep)

    def release_lock(self, ino: int) -> None:
        self.setattrs.release(ino)

    def break_leases(self, ino: int, *, for_writer: bool) -> asyncio.Future[bool] | None:
        target = self._target(ino)
        return (
            None if target is None else asyncio.ensure_future(self._opens.break_leases(target, for_writer=for_writer))
        )

    def _target(self, ino: int) -> Target | None:
        if not self._attached or self.place is None or not (known := self.ledger.nodes.get(ino)):
            return None
        return Target(self.place, ino, known[0])

    def before_own_reply(self, opcode: int, node: int, thread: int) -> asyncio.Future[bool] | None:
        """Notes a request of a thread of `barrier`. Returns a future for which its reply must wait, or None."""
        self.setattrs.arrived(opcode, node, thread)
        if opcode == p.GETATTR and node != ROOT:
            return self._attributes.write(replies.inval_inode(node, -1, 0))
        return self.setattrs.barrier_arrived(node) if opcode == p.REMOVEXATTR else None

    async def raise_size(self, ino: int, size: int) -> None:
        if self._attached:
            await self._sizes.write((replies.store(ino, size - 1, 1), _UNREADABLE))

    async def learn_size(self, ino: int, generation: int, path: bytes) -> None:
        if not self._attached or self.place is None:
            return
        learning = sizes.Learning(self.place, ino, generation, path)
        self._learned.append(learning)
        try:
            await self._learning.write(learning.run)
        finally:
            self._learned.remove(learning)

    def size_learned(self, ino: int) -> int | None:
        for learning in self._learned:
            if learning.ino == ino and (size := learning.size()) is not None:
                return size
        return None

    async def setattr_applied(self, ino: int) -> None:
        if self._attached:
            await self.setattrs.applied(ino)

    def _pass_lock(self, ino: int, thread: int = 0, writers: _Writers | None = None) -> asyncio.Future[bool]:
        """Completes when the kernel's lock of a regular file has been free, which `thread` may hold now. It has no
        other effect."""
        return asyncio.ensure_future(self._pass(ino, thread, writers or self._barriers))

    async def _pass(self, ino: int, thread: int, writers: _Writers) -> bool:
        target = self._target(ino)
        if target is not None and await writers.write(partial(self.barrier.run, target)):
            return True
        if self._attached:
            await writers.write(replies.inval_entry(ino, b"/"))
        if thread and not self.entry_waits:
            await self._has_run(thread)
        return True

    async def _has_run(self, thread: int) -> None:
        """Waits until a thread that has got a reply sleeps again, has ended, or has used processor time."""
        first = 0
        while (used := (await self.runnable([thread])).get(thread)) is not None:
            if first <= 0:
                first = used
            elif used - first >= PROGRESS_NS:
                return
            await asyncio.sleep(LOOK_S)

    async def runnable(self, threads: Sequence[int]) -> dict[int, int]:
        held = self.requests.held_threads()
        found: dict[int, int] = {}

        def look() -> None:
            for thread in threads:
                used = REPLY_HELD if thread in held else time_if_runnable(thread)
                if used is not None:
                    found[thread] = used

        if self._attached:
            await self._looking.write(look)
        return dict(found)

    async def write_flags(self, thread: int, ino: int, offset: int = 0) -> int:
        found: list[int | Callable[[], int]] = [0]
        if self._attached:
            await self._examining.write(lambda: found.append(callers.write_flags(thread, ino & INO_MASK, offset)))
        result, read = found[-1], [QUEUED_UNSEEN]
        if isinstance(result, int):
            return result
        if self._attached:
            await asyncio.wait([self._peeking.write(lambda: read.append(result()))], timeout=MEMORY_S)
        return read[-1]

    async def privileges(self, caller: Caller, owner: int, group: int) -> Privileges:
        found: list[Privileges] = []
        if self._attached:
            await self._examining.write(lambda: found.append(callers.privileges(caller.pid, caller.uid, owner, group)))
        return found[0] if found else Privileges()

    async def forget_unused(self, inos: Sequence[int]) -> bool:
        """Sends PRUNE if the kernel has it. This takes no lock of an inode, so it may be awaited anywhere."""
        if self._attached and self.can_prune:
            await self._invalidations.write(replies.prune(inos))
        return self.can_prune

    def detach(self) -> None:
        """The mount has ended, but its file must still be open. Waiting calls complete, and the threads end."""
        self._attached = False
        for writers in self._all_writers:
            writers.close()
        self.setattrs.close()

    def join(self, timeout_s: float) -> bool:
        """Waits for the threads to end. Call this outside the loop, after `detach`. Returns False if a thread still
        uses the device."""
        return all(writers.join(timeout_s) for writers in self._device_writers)


def _open_and_close(directory: str) -> None:
    with suppress(OSError):
        os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))


@final
class _Writers:
    """Threads that write to /dev/fuse, each message as one notification."""

    def __init__(self, loop: asyncio.AbstractEventLoop, threads_max: int = THREADS_MAX) -> None:
        self._threads_max = threads_max
        self.sent = 0
        self.failed = 0
        self.since: dict[asyncio.Future[bool], int] = {}  # when each unfinished job was requested, the oldest first
        self._loop = loop
        self._fd = -1
        self._lock = threading.Condition()
        self._queue: deque[tuple[Job, asyncio.Future[bool]]] = deque()
        self._done: list[tuple[asyncio.Future[bool], int]] = []
        self._threads: list[threading.Thread] = []
        self._idle = 0

    def open(self, fd: int) -> None:
        self._fd = fd

    def close(self) -> None:
        with self._lock:
            self._fd = -1
            waiting, self._queue = self._queue, deque()
            self._lock.notify_all()
        for _, future in waiting:
            del self.since[future]
            if not future.done():
                future.set_result(True)

    def join(self, timeout_s: float) -> bool:
        for thread in self._threads:
            thread.join(timeout_s)
        return not any(thread.is_alive() for thread in self._threads)

    # --- loop side -----------------------------------------------------------------------------------------------

    def write(self, job: Job) -> asyncio.Future[bool]:
        """Queues a job for a thread. The result is False if the kernel did not have the inode or name of the
        message."""
        future: asyncio.Future[bool] = self._loop.create_future()
        with self._lock:
            self._queue.append((job, future))
            self.since[future] = time.monotonic_ns()
            if self._idle >= len(self._queue):
                self._lock.notify()
            elif len(self._threads) < self._threads_max or self._has_lost_threads():
                thread = threading.Thread(target=self._run, name="fuse-notify", daemon=True)
                self._threads.append(thread)
                thread.start()
        return future

    def _has_lost_threads(self) -> bool:
        """Returns whether another thread may start in place of one whose caller has given up. The page for which that
        one waits may stay locked for as long as the disk hangs."""
        count = len(self._threads)
        lost = sum(future.cancelled() for future in islice(self.since, count))
        return count < min(self._threads_max + lost, LOCK_THREADS_MAX)

    def _complete(self) -> None:
        with self._lock:
            done, self._done = self._done, []
        for future, error in done:
            self.sent += 1
            del self.since[future]
            if error and error not in _EXPECTED:
                self.failed += 1
                if not future.done():
                    future.set_exception(OSError(error, os.strerror(error)))
            elif not future.done():
                future.set_result(error not in _UNKNOWN)

    # --- thread side ---------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            with self._lock:
                self._idle += 1
                while not self._queue and self._fd >= 0:
                    self._lock.wait()
                self._idle -= 1
                if not self._queue:
                    return
                job, future = self._queue.popleft()
                fd = self._fd
            error = 0
            try:
                if isinstance(job, bytes):
                    os.write(fd, job)
                elif isinstance(job, tuple):
                    os.writev(fd, job)
                else:
                    job()
            except OSError as failure:
                error = failure.errno or errno.EIO
            with self._lock:
                first = not self._done
                self._done.append((future, error))
            if first:
                try:
                    self._loop.call_soon_threadsafe(self._complete)
                except RuntimeError:  # the loop is closed, so no task waits any more
                    return
