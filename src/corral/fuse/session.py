"""Serves one mounted filesystem: reads requests, runs their handlers and replies, until the mount has ended.

The direct loop (direct/loop.py) serves the reads and writes that a grant covers. All other requests take the same way.
`send(None)` starts the coroutine of the handler. If it finishes, the reply is written at once; otherwise a task
continues the suspended coroutine and replies. A handler therefore starts outside any task: it may await futures, but
must not ask for the current task (asyncio.timeout does).

States: starting (before the reply to INIT) → serving → ended (unmounted or aborted), or serving → refusing (withdrawn,
or a bug in corral: every request gets EIO while the caches are dropped) → ended. `closed` completes after the
filesystem's `destroy` has returned. If the mount point stays, the session leaves the connection to the guardian, and
neither drops caches nor aborts (docs/internals/design/restart.md).

Invariants
    FUSE-1  Every request gets exactly one reply; FORGET, BATCH_FORGET and INTERRUPT get none.
    FUSE-2  The buffer with the data of a WRITE is not read into before its handler has ended.
    FUSE-3  No reply is sent while `may_reply` returns False, except EINTR, which reports no state of the filesystem,
            those of coherence/barrier.py and rootstat.py, ENOSYS, those to a release and of FUSE-42, and that to a
            SYNCFS with nothing to do. Held replies are sent in order, or become EIO by `withdraw` (see heldreplies.py).
    FUSE-4  Lookups and handles of a reply that the kernel did not accept are returned to the filesystem.
    FUSE-5  This thread never writes notifications (see coherence/notify.py).
    FUSE-6  The filesystem gives a file up to another node only when the kernel has applied every reply to SETATTR and
            LINK for it, or after a warning that names the file (see coherence/applied.py).

Requests that a signal may end: see interrupts.py. The bound of the reads and writes that wait: see window.py. Replies
that can wait for this mount: see readreplies.py. Requests that begin again after the disk has hung: see repeats.py.

Caches: the session requests neither the writeback cache nor AUTO_INVAL_DATA, so only notifications drop pages
(docs/internals/design/fuse.md).
"""

import asyncio
import contextlib
import errno
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from itertools import islice
from typing import Any, Final

from corral.api.gfs import O_DIRECT, ROOT, Filesystem
from corral.base.coroutines import resume
from corral.base.errors import ClusterError
from corral.base.hitters import HeavyHitters, Transfers
from corral.base.time import MILLISECOND, Nanoseconds
from corral.fuse import device as dev
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.coherence.barrier import OWN_HANDLE
from corral.fuse.coherence.notify import KernelNotifier
from corral.fuse.direct.loop import SMALL, DirectLoop
from corral.fuse.direct.table import Threads
from corral.fuse.direct.upkeep import Upkeep
from corral.fuse.errors import Withdrawn
from corral.fuse.heldreplies import HeldReplies, HeldReply, reports_state
from corral.fuse.intake import Intake
from corral.fuse.interrupts import READ_ONLY, Signalled, UnreportedSignals
from corral.fuse.ioctl.freezing import Freezes
from corral.fuse.negotiation import FuseLimits, UnsupportedKernel, linux_version, negotiate, offered_flags, unsupported
from corral.fuse.operations import FuseOperations, Payload
from corral.fuse.readreplies import ReadReplies, is_direct_read
from corral.fuse.repeats import Repeats
from corral.fuse.requests import Waiting
from corral.fuse.restart.barred import Barred
from corral.fuse.restart.ledger import MINOR, SENDS_SYNCFS, Ledger
from corral.fuse.rootstat import RootStats
from corral.fuse.statistics import Counts, FuseStatistics
from corral.real.polling import Polling

TURN_NS: Final = 2 * MILLISECOND  # the session's share of the 5 ms that one turn of the loop may take
LINGER_NS: Final = MILLISECOND // 2  # For so long, a turn also waits for requests that follow each other closely.
TURN_REQUESTS: Final = 64  # after so many requests, other work of the loop comes first
FORGETS_A_TURN: Final = 1000  # the rest of a BATCH_FORGET is handled in later turns
SUSPENDED_MAX: Final = 16384  # requests that wait, other than reads and writes; a further one is cancelled with EIO
CLOSE_GRACE_S: Final = 30.0  # the time at the end for requests that change something; then they are cancelled
ABORT_GRACE_S: Final = 0.2  # the time for cancelled requests after a withdrawal; then caches are dropped anyway
CACHE_DROP_S: Final = 1.0  # the time for dropping the kernel's caches; then the connection is aborted

_UNANSWERED: Final = frozenset({p.FORGET, p.BATCH_FORGET, p.INTERRUPT})
# The kernel makes these requests and write-backs for other programs, but Linux 7.3 names the thread that sends them.
_ANONYMOUS: Final = _UNANSWERED | {p.RELEASE, p.RELEASEDIR}
_TRANSFERS: Final = frozenset({p.READ, p.WRITE})
# These requests are never refused for lack of room: the kernel does not repeat them, and the resources they release
# would leak.
_RELEASING: Final = frozenset({p.RELEASE, p.RELEASEDIR, p.FLUSH})


class Session:
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        filesystem: Filesystem,
        notifier: KernelNotifier,
        fd: int,
        limits: FuseLimits,
        *,
        may_reply: Callable[[], bool] | None = None,
        abort: Callable[[], object] | None = None,
        polling: Polling | None = None,
        max_background: int | None = None,
        ledger: Ledger | None = None,
    ) -> None:
        """Prepares the session of an open connection. `intake.start` or restart/takeover.py begins it."""
        self.filesystem = filesystem
        self.notifier = notifier
        self.ready: asyncio.Future[None] = loop.create_future()
        self.unmounted: asyncio.Future[None] = loop.create_future()  # completes long before `closed`, or never
        self.closed: asyncio.Future[None] = loop.create_future()
        self._loop = loop
        self._limits = limits
        self._abort = abort
        self._polling = polling or Polling(loop)
        self.ledger: Final = ledger or Ledger()
        self.barred: Barred | None = None  # This is set while it may refuse a request.
        self.leaves: Callable[[str], bool] = lambda _reason: False
        """Returns True if the guardian takes the connection after this failure. The ledger is then detached."""
        self.is_serving = True
        self.counts: Final = Counts()
        self.device: Final = dev.FuseDevice(fd, limits.max_write, self.ledger.stamps)
        self.operations: Final = FuseOperations(filesystem, notifier.setattrs, self.ledger)
        self.requests: Final = notifier.requests
        self.intake: Final = Intake(loop, fd, self._readable, notifier, self.counts, limits, max_background)
        notifier.intake, notifier.ledger = self.intake, self.ledger
        self._held: Final = None if may_reply is None else HeldReplies(loop, may_reply, self._send_held, self._give_up)
        self.requests.held = self._held
        self.read_replies: Final = ReadReplies(loop, self.device, self.ledger.requests.remove, self.intake.make_room)
        # These are bound once, because every request uses them.
        self._barrier_threads: Final = notifier.barrier.threads
        self._table: Final = self.operations.table
        self._deferred: Final = self.read_replies.expected
        self._waiting: Final = self.requests.waiting
        self._window: Final = self.intake.window
        self._repeats: Final = Repeats(filesystem, self._table, self._waiting, self._deferred)
        self._forgetting = 0
        self._minor = 0
        self._failure: BaseException | None = None
        self._signalled = Signalled(loop, self._killed)
        self._signalled.is_frozen = self.requests.is_frozen
        self._unreported: Final = UnreportedSignals(loop, self._deferred, self._interrupt)
        self.root_stats: Final = RootStats(loop, self._is_unanswered, self._answer_instead)
        self._direct: DirectLoop | None = None
        self._upkeep: Upkeep | None = None
        self._background: set[asyncio.Task[None]] = set()
        self._ending: asyncio.Task[None] | None = None

    # --- life ----------------------------------------------------------------------------------------------------

    @property
    def has_left(self) -> bool:
        """Returns whether the guardian or the next process has the connection."""
        return self.intake.has_left

    @property
    def is_busy(self) -> bool:
        """Returns whether the session has work besides its waiting requests."""
        is_holding = self._held is not None and bool(self._held.replies)
        is_transferring = self._direct is not None and self._direct.is_busy
        return bool(self._background or self._forgetting) or is_holding or is_transferring or self._is_replying

    @property
    def _is_replying(self) -> bool:
        return self.read_replies.is_busy or (self._direct is not None and self._direct.stalls()[0] > 0)

    def stalls(self) -> tuple[Nanoseconds, Nanoseconds]:
        """Returns for how long the oldest reply has been in the kernel, and for how long threads with further work
        have made no progress."""
        reply, still = self.read_replies.stalls()
        direct = (0, 0) if self._direct is None else self._direct.stalls()
        return max(reply, direct[0]), max(still, direct[1])

    def leave(self) -> None:
        """Ends the session for a restart, and keeps the connection."""
        self.is_serving, self.intake.has_left = False, True
        self.ledger.detach()
        self.notifier.detach()
        self.read_replies.close()
        if self._direct is not None:
            self._direct.close()
        self.closed.set_result(None)

    async def run(self) -> None:
        """Returns when the mount has ended and the filesystem is destroyed.
        Raises the cause, unless it was an unmount."""
        await asyncio.shield(self.closed)

    def serve_freezes(self, freezes: Freezes, waits_for_thaw: Callable[[object], bool]) -> None:
        """Connects the freeze service."""
        self.operations.freezes = freezes
        self.requests.waits_for_thaw = waits_for_thaw

    def serve_directly(self, direct: DirectLoop) -> None:
        """Connects the direct loop, which the session closes."""
        self._direct = self.counts.direct = direct
        direct.lost = self.ledger.lost.at
        self._upkeep = Upkeep(self._loop, direct, self._window)

    def read_from(self, threads: Threads | None, queue_fd: int) -> None:
        self.intake.read_from(threads, queue_fd)

    def stop_reading(self) -> None:
        """Leaves all further requests in the kernel. Those that the direct threads have read are served."""
        self.intake.stop()
        if self._direct is not None:
            self._direct.threads.stop()
            self._direct.threads.serve_queued()

    @property
    def hitters(self) -> HeavyHitters[int]:
        return self.counts.hitters

    def sample_use(self, file: int) -> None:
        self.counts.hitters.take(time.monotonic_ns(), file)

    def count_uses(self, file: int, count: int) -> Transfers:
        return self.counts.hitters.add(time.monotonic_ns(), file, count)

    def has_lease(self) -> bool:
        return self._held is None or self._held.may_reply()

    def may_reply(self) -> bool:
        held = self._held
        return self.is_serving and (held is None or (not held.replies and held.may_reply()))

    def reply_in_thread(self, unique: int, data: memoryview) -> bool:
        if not self.read_replies.has_room:
            return False
        self._defer(unique, 0, [data])
        return True

    async def write_back(self, files: Iterable[int]) -> None:
        """Drops the pages of these files, and returns when the filesystem has those that mappings have changed. Does
        nothing after a withdrawal."""
        if not self.is_serving:
            return
        await self.notifier.drop_pages(files, None)
        while not self.notifier.waits_for_writes:
            # The kernel may have begun to write pages back before it was asked to drop them. It does this by writes
            # without a thread, and sends more of them when it has received replies.
            await self.intake.all_received()
            waiting = [each for each in self._waiting.values() if each.opcode == p.WRITE and not each.pid]
            writes = [each.task for each in waiting if each.task is not None]
            if not writes:
                break
            await asyncio.wait(writes)

    def withdraw(self, reason: str) -> None:
        """Withdraws the mount. From now on every reply is EIO, also to held and waiting requests. The kernel's caches
        are dropped, which may take CACHE_DROP_S, and then the connection is aborted."""
        self._end(Withdrawn(reason))

    def statistics(self) -> FuseStatistics:
        held = 0 if self._held is None else len(self._held.replies)
        return self.counts.statistics(self.operations, len(self._waiting), held, self.notifier.sent, self._minor)

    # --- requests ------------------------------------------------------------------------------------------------

    def _readable(self) -> None:
        """Serves the queued requests, within this turn's share of the loop. The loop calls this again when there are
        more requests."""
        self._polling.received()
        now = time.monotonic_ns()
        until, lingers_until = now + TURN_NS, now + LINGER_NS
        counts = self.counts
        suspended = counts.suspended
        for _ in range(TURN_REQUESTS):
            if not self.intake.is_reading or self.intake.is_paused or not self._receive(counts.suspended == suspended):
                break
            now = counts.took(now)
            if now > until:
                break
            if self._polling.is_polling and (self._direct is None or not self._direct.is_wanted):
                if not self._polling.linger(
                    self.device.has_request, lingers_until if counts.suspended == suspended else 0
                ):
                    break
                now = time.monotonic_ns()
        is_flushing = self._direct is not None and self._direct.flushing > 0
        if counts.suspended == suspended and not is_flushing:  # otherwise the reply is still to come
            self._polling.sent()

    def _receive(self, may_linger: bool) -> bool:
        direct = self._direct
        try:
            if direct is not None and self.is_serving and direct.is_wanted:
                if self._upkeep is not None and not self._upkeep.is_running:
                    self._upkeep.run()
                received = direct.receive(may_linger and not self._window.transfers)
            else:
                received = self.device.receive()
        except OSError as error:
            self._lost(error)
            return False
        if received:
            self.serve(received)
        return received > 0

    def serve(self, received: int) -> None:
        """Serves the request in the buffers of `device`."""
        device = self.device
        head: p.Head = p.HEADER.unpack_from(device.header)
        length, opcode, unique, node = head[0], head[1], head[2], head[3]
        if received < p.HEADER_SIZE or length != received or unique == 0:
            self.counts.malformed += 1
            return
        is_deferred = opcode == p.READ and is_direct_read(device.header)
        if is_deferred:
            self._deferred[unique] = 0
            if not self._unreported.is_watching:
                self._unreported.watch()
        if not self.is_serving:
            if opcode not in _UNANSWERED:
                self.refuse(unique)
            return
        if opcode >= p.OPCODES:
            self.counts.unsupported += 1
            self._answer(unique, opcode, node, errno.ENOSYS, b"")
            return
        counts = self.counts
        counts.requests[opcode] += 1
        body = p.decode(opcode, length - 8 * head[7], device.header, device.data)
        if body is None:
            self._undecodable(opcode, unique, node)
            return
        pid = 0 if opcode in _ANONYMOUS or (opcode == p.WRITE and body[3] & p.WRITE_CACHE) else head[6]
        if pid in self._barrier_threads:
            self._serve_own(unique, opcode, node, pid)
            return
        if opcode == p.RELEASE and body[0] == OWN_HANDLE:
            self.send(unique, opcode, node, 0, b"")
            return
        handler = self._table[opcode]
        if handler is None or not self._minor:
            self._control(opcode, unique, node, body)
            return
        if self.barred is not None and self.barred.refuses(opcode, pid, body):
            self._answer(unique, opcode, node, errno.EIO, b"")
            return
        counts.use(node)
        node = body[2] if opcode in p.COPIES else node  # A copy has locked its target in the kernel.
        size = body[2] if opcode in _TRANSFERS else 0
        if opcode == p.WRITE and (device.crowded or (body[5] & O_DIRECT and size <= SMALL)):
            # There is no mapping left in case this request has to wait, or a copy costs less than a new mapping.
            copy = (*body[:-1], bytes(body[-1]))
            self._drive(handler(node, head, copy), unique, opcode, node, pid, size, length, copy[-1])
        elif is_deferred:
            self._drive(self._read_in_turn(unique, node, head, body), unique, opcode, node, pid, size, length, None)
        elif opcode == p.FLUSH and self._held is not None and not self.operations.stakes.is_locking(node, body[0]):
            self._drive(handler(node, head, body), unique, opcode, node, pid, size, length, None)
            if self._held.replies and not self.operations.stakes.is_unsynced(body[0]):
                self._held.let_pass(unique)  # FUSE-42. A process that exits by itself gets no signal.
        else:
            self._drive(handler(node, head, body), unique, opcode, node, pid, size, length, None)

    def _serve_own(self, unique: int, opcode: int, node: int, thread: int) -> None:
        """Answers a thread of this process without the filesystem (FUSE-18)."""
        reply = self.notifier.barrier.reply(opcode, node, thread)
        voided = self.notifier.before_own_reply(opcode, node, thread)
        if voided is None:
            self.send(unique, opcode, node, *reply)
            return

        async def send() -> None:
            await asyncio.wait([voided])
            self.send(unique, opcode, node, *((errno.EIO, b"") if voided.exception() else reply))

        self.ledger.requests.add(unique)
        self._spawn(send())

    async def _read_in_turn(self, unique: int, node: int, head: p.Head, body: tuple[Any, ...]) -> Payload:
        await self.read_replies.reserve(unique, body[2])
        return await self.operations.read(node, head, body)

    def _undecodable(self, opcode: int, unique: int, node: int) -> None:
        if p.LAYOUTS[opcode] is None:
            self.counts.unsupported += 1
            self._answer(unique, opcode, node, errno.ENOSYS, b"")
            return
        self.counts.malformed += 1
        if opcode not in _UNANSWERED:
            self._answer(unique, opcode, node, errno.EINVAL, b"")

    def _drive(
        self,
        coroutine: Coroutine[Any, Any, Payload],
        unique: int,
        opcode: int,
        node: int,
        pid: int,
        size: int,
        length: int,
        copy: bytes | None,
    ) -> None:
        try:
            first = coroutine.send(None)
        except StopIteration as end:
            self.counts.inline += 1
            if size:
                self.counts.transferred(node, opcode, size, end.value, 0)
            if opcode == p.SYNCFS:  # Nothing was unsynced, and that is true without a lease too.
                self.send(unique, opcode, node, 0, end.value)
            else:
                self._answer(unique, opcode, node, 0, end.value, pid)
        except OSError as error:
            self.counts.inline += 1
            self._answer(unique, opcode, node, error.errno or errno.EIO, b"", pid)
        except Exception as bug:
            self._answer(unique, opcode, node, errno.EIO, b"")
            self._end(bug)
        else:
            waiting = Waiting(unique, opcode, node, pid, size)
            waiting.head = self.device.request(p.HEADER_BUFFER if opcode == p.WRITE else length)
            if opcode == p.WRITE:
                waiting.rest = self.device.data[:size] if copy is None else copy
            self._suspend(coroutine, first, waiting, copy is not None)

    def _suspend(self, coroutine: Coroutine[Any, Any, Payload], first: Any, waiting: Waiting, copied: bool) -> None:
        self.counts.suspended += 1
        if waiting.opcode == p.WRITE and not copied:
            waiting.mapping = self.device.detach()
            assert waiting.mapping is not None, "FUSE-2"
        assert waiting.unique not in self._waiting, "FUSE-1"
        self._waiting[waiting.unique] = waiting
        self.ledger.requests.add(waiting.unique)
        self.counts.wait(waiting.node, 1)
        self.notifier.setattrs.arrived(waiting.opcode, waiting.node, waiting.pid)
        waiting.task = self._loop.create_task(self._finish(coroutine, first, waiting))
        if waiting.opcode in _TRANSFERS:
            self._window.enter(waiting.since, waiting.unique, waiting.size, write=waiting.opcode == p.WRITE)
            self.intake.adjust()
        elif len(self._waiting) - len(self._window.transfers) > SUSPENDED_MAX and waiting.opcode not in _RELEASING:
            self.counts.refused += 1
            self.cancel(waiting)
        elif waiting.opcode == p.GETATTR and waiting.node == ROOT:
            self.root_stats.watch(waiting.unique, waiting.pid)

    async def _finish(self, coroutine: Coroutine[Any, Any, Payload], first: Any, waiting: Waiting) -> None:
        error = 0
        payload: Payload = b""
        bug: BaseException | None = None
        attempt: Awaitable[Payload] | None = resume(coroutine, first)
        while attempt is not None:
            running, attempt = attempt, None
            try:
                payload = await running
            except asyncio.CancelledError:
                attempt = self._repeats.again(waiting)
                if attempt is None:
                    error = errno.EINTR if waiting.interrupted else errno.EIO
            except OSError as failure:
                error = failure.errno or errno.EIO
            except Exception as failure:
                error, bug = errno.EIO, failure
        del self._waiting[waiting.unique]
        self.counts.wait(waiting.node, -1)
        if waiting.opcode in _TRANSFERS:
            if not error:
                took_ns = time.monotonic_ns() - waiting.since
                self.counts.transferred(waiting.node, waiting.opcode, waiting.size, payload, took_ns)
            self._window.leave(waiting.unique)
            self.intake.adjust()
        if waiting.signalled:
            self._signalled.remove(waiting.unique)
        if waiting.mapping is not None:
            self.device.attach(waiting.mapping)
        if error == errno.EINTR and waiting.interrupted:
            self.send(waiting.unique, waiting.opcode, waiting.node, 0 if waiting.instead else error, waiting.instead)
        else:
            self._answer(
                waiting.unique, waiting.opcode, waiting.node, error, payload, waiting.pid,
                signalled=waiting.signalled,
            )  # fmt: skip
        self._polling.sent()
        if bug is not None:
            self._end(bug)

    def cancel(self, waiting: Waiting) -> None:
        """Cancel after the task's first step, so that the cancellation always reaches the handler at its wait."""
        assert waiting.task is not None
        self._loop.call_soon(waiting.task.cancel)

    # --- requests to the session itself --------------------------------------------------------------------------

    def _control(self, opcode: int, unique: int, node: int, body: tuple[Any, ...]) -> None:
        if opcode == p.FORGET:
            self.operations.forget(node, body[0])
        elif opcode == p.BATCH_FORGET:
            self._forget(iter(body))
        elif opcode == p.INTERRUPT:
            self._interrupt(body[0])
        elif opcode == p.INIT:
            self._init(unique, body)
        elif opcode == p.DESTROY:  # An unmount waits for this reply, which needs no lease.
            self.send(unique, opcode, node, 0, b"")
        elif self._minor:  # The filesystem lacks this feature.
            self.counts.unsupported += 1
            self._answer(unique, opcode, node, errno.ENOSYS, b"")
        else:  # a request before INIT
            self.counts.malformed += 1
            self._answer(unique, opcode, node, errno.EIO, b"")

    def _forget(self, batch: Iterator[tuple[int, int]], is_rest: bool = False) -> None:
        """A batch may fill the buffer with 65,000 nodes. The rest of a long batch is handled in the next turn of the
        loop. Counts stay right, because a lookup in between adds to the remaining ones."""
        self._forgetting -= is_rest
        for node, lookups in islice(batch, FORGETS_A_TURN):
            self.operations.forget(node, lookups)
        if self.is_serving and batch.__length_hint__():  # type: ignore[attr-defined]
            self._forgetting += 1
            self._loop.call_soon(self._forget, batch, True)

    def _init(self, unique: int, body: tuple[Any, ...]) -> None:
        major, minor, max_readahead, offered, rest = body
        try:
            if self._minor:  # a kernel sends no second INIT after the agreement
                raise unsupported(major, minor)
            offered, acls = offered_flags(offered, bytes(rest)), self._table[p.GETXATTR] is not None
            agreed = negotiate(major, minor, max_readahead, offered, self._limits, acls=acls)
        except UnsupportedKernel as error:
            self._answer(unique, p.INIT, 0, errno.EPROTO, b"")
            self._end(error)
            return
        self._minor = self.ledger.words[MINOR] = agreed.minor
        self.ledger.words[SENDS_SYNCFS] = int(agreed.has_syncfs)
        self._answer(unique, p.INIT, 0, 0, agreed.payload)
        if self._minor:
            self.begin(self._minor)

    def begin(self, minor: int) -> None:
        """Begins to serve with the version of the protocol on which the kernel and corral have agreed."""
        self._minor = minor
        self.operations.dated_setattr = self._minor >= p.SINCE_DATED_SETATTR
        self.operations.parallel_writes = self._minor >= p.SINCE_PARALLEL_DIRECT_WRITES
        self.notifier.skips_flush = self._minor >= p.SINCE_NOFLUSH
        self.notifier.can_prune = self._minor >= p.SINCE_PRUNE
        self.notifier.waits_for_writes = self._minor >= p.SINCE_WAITING_FOR_WRITES
        self.notifier.drops_overwritten = linux_version() >= (7, 2)
        self.notifier.attach(self.device.fd)
        self._window.adjust()
        if not self.ready.done():
            self.ready.set_result(None)

    def _interrupt(self, unique: int) -> None:
        """The caller of this request has received a signal. If there is no such request, its reply was sent before."""
        waiting = self._waiting.get(unique)
        if waiting is None:
            held = self._held.find(unique) if self._held is not None else None
            if held is not None:
                self._signalled.add(unique, held.opcode, held.pid, is_held=True)
        elif not waiting.signalled:
            waiting.signalled = True
            if waiting.opcode == p.SETLKW:
                self._end_wait(waiting)
            else:
                self._signalled.add(unique, waiting.opcode, waiting.pid)

    def _killed(self, unique: int) -> None:
        waiting = self._waiting.get(unique)
        if waiting is not None:
            self._end_wait(waiting)
        elif self._held is not None and (held := self._held.find(unique)) is not None:
            self._held.end(held)

    def _end_wait(self, waiting: Waiting) -> None:
        waiting.interrupted = True
        self.counts.interrupted += 1
        self.cancel(waiting)

    def _is_unanswered(self, unique: int) -> bool:
        return self.is_serving and (
            unique in self._waiting or (self._held is not None and self._held.find(unique) is not None)
        )

    def _answer_instead(self, unique: int, payload: bytes) -> None:
        """Ends a GETATTR of the root with this reply (FUSE-32)."""
        waiting = self._waiting.get(unique)
        if waiting is not None:
            waiting.interrupted, waiting.instead = True, payload
            self.cancel(waiting)
        elif self._held is not None and (held := self._held.find(unique)) is not None:
            self._held.replies.remove(held)
            self._signalled.remove(unique)
            self.send(unique, p.GETATTR, ROOT, 0, payload)

    # --- replies -------------------------------------------------------------------------------------------------

    def _answer(
        self,
        unique: int,
        opcode: int,
        node: int,
        error: int,
        payload: Payload,
        pid: int = 0,
        *,
        signalled: bool = False,
    ) -> None:
        held = self._held
        if (
            held is not None
            and self.is_serving
            and (held.replies or not held.may_reply())
            and reports_state(opcode, error)
        ):
            self.ledger.requests.add(unique)
            held.hold(HeldReply(unique, opcode, node, pid, error, payload))
            if signalled:
                self._signalled.add(unique, opcode, pid, is_held=True)
            if opcode == p.GETATTR and node == ROOT:
                self.root_stats.watch(unique, pid)
        else:
            self.send(unique, opcode, node, error, payload)

    def send(self, unique: int, opcode: int, node: int, error: int, payload: Payload) -> None:
        if not self.is_serving:  # the mount was withdrawn while this request waited
            self.refuse(unique)
            return
        if unique in self._deferred:
            self._defer(unique, error, payload)
            return
        try:
            if error:
                self.device.send(replies.error(unique, error))
            elif isinstance(payload, bytes):
                self.device.send(replies.reply(unique, payload))
            else:
                size = replies.HEADER_SIZE + sum(map(len, payload))
                self.device.send_gathered([replies.HEADER.pack(size, 0, unique), *payload])
        except OSError as failure:
            self._not_accepted(failure, opcode, node, error, payload)
        self.ledger.requests.remove(unique)

    def _defer(self, unique: int, error: int, payload: Payload) -> None:
        self.ledger.requests.add(unique)
        data = payload if isinstance(payload, bytes) else b"".join(payload)
        self.read_replies.send(unique, replies.error(unique, error) if error else replies.reply(unique, data))

    def _not_accepted(self, failure: OSError, opcode: int, node: int, error: int, payload: Payload) -> None:
        """The kernel refused a reply: the connection has ended, the caller has, or the reply is invalid."""
        self.counts.undone += 1
        if not error and isinstance(payload, bytes):
            self._take_back(opcode, node, payload)
        if failure.errno in dev.CONNECTION_ENDED:
            self._lost(failure)
        elif failure.errno != errno.ENOENT:
            name = p.OPCODE_NAMES.get(opcode, str(opcode))
            self._end(AssertionError(f"FUSE-1: the kernel refused the reply to {name}: {failure}"))

    def _send_held(self, held: HeldReply) -> None:
        self._signalled.remove(held.unique)
        self.send(held.unique, held.opcode, held.node, held.error, held.payload)

    def _give_up(self, held: HeldReply) -> None:
        self.counts.interrupted += 1
        if not held.error:
            self._take_back(held.opcode, held.node, held.payload)
        self.send(held.unique, held.opcode, held.node, errno.EINTR, b"")

    def _take_back(self, opcode: int, node: int, payload: bytes) -> None:
        for cleanup in self.operations.undo(opcode, node, payload):
            self._spawn(_quietly(cleanup))

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    # --- the end -------------------------------------------------------------------------------------------------

    def _lost(self, error: OSError) -> None:
        if error.errno in (errno.ENODEV, errno.EBADF):
            if not self.unmounted.done():
                self.unmounted.set_result(None)
            self._end(None)
        else:
            self.leaves = lambda _reason: False  # No guardian can keep this connection.
            self.intake.stop()
            self._end(Withdrawn(f"the kernel's connection was aborted ({error.strerror})"))
        self.intake.stop()

    def _end(self, failure: BaseException | None) -> None:
        if not self.is_serving:
            return
        self.is_serving = False
        self._failure = failure
        if self._direct is not None:
            self._direct.threads.stop()
        if failure is not None and self.leaves(str(failure) or repr(failure)):
            self.intake.has_left = True
            self.intake.stop()
        else:
            self._window.lift()  # every request is refused from here on
            self.intake.adjust()
        if failure is not None and not isinstance(failure, ClusterError):
            # Do this first: the operation may be half done, and must not be committed in that state.
            self.filesystem.withdraw(f"a bug in corral: {failure!r}")
        if self._held is not None:
            for unique in self._held.close():
                self._signalled.remove(unique)
                self.refuse(unique)
        if self._direct is not None:
            self._direct.threads.serve_queued()
        self._ending = self._loop.create_task(self._close())

    def refuse(self, unique: int) -> None:
        if self.has_left:
            return  # The guardian or the next process answers it.
        if unique in self._deferred:
            self._defer(unique, errno.EIO, b"")
            return
        try:
            self.device.send(replies.error(unique, errno.EIO))
        except OSError:
            self.counts.undone += 1

    async def _close(self) -> None:
        """Cancel requests that change nothing and let the others end;
        then the filesystem commits and releases its locks."""
        tasks = [waiting.task for waiting in self._waiting.values() if waiting.task is not None]
        for waiting in list(self._waiting.values()):
            harmless = (
                waiting.opcode in READ_ONLY or waiting.opcode == p.SETLKW or self.requests.is_frozen(waiting.unique)
            )
            if harmless or self._failure is not None:
                self.cancel(waiting)
        if self._failure is not None and not self.has_left:
            await self._drop_caches(tasks)
        self.intake.stop()
        self.notifier.detach()
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=CLOSE_GRACE_S)
            for task in late:
                task.cancel()
        try:
            if self._background:
                await asyncio.wait(self._background, timeout=CLOSE_GRACE_S)
            await self.filesystem.destroy()
        except Exception as failure:
            self._failure = self._failure or failure
        if self._direct is not None:
            self._direct.close()
        # A thread in the kernel still uses the descriptor, until the connection has ended.
        self.read_replies.close()
        if await self._loop.run_in_executor(None, self.notifier.join, 1.0) and not self._is_replying:
            self.device.close()
        self.ledger.close()
        self.intake.close()
        for future in (self.ready, self.closed):
            if not future.done():
                if self._failure is None:
                    future.set_result(None)
                else:
                    future.set_exception(self._failure)
                    future.exception()  # marks it as retrieved, because run() may never be called

    async def _drop_caches(self, tasks: list[asyncio.Task[None]]) -> None:
        """Drops the kernel's caches while every request gets EIO, because open files would still be read from them.
        Then aborts the connection, after which requests get no reply, and only what is in use can be reached."""
        if tasks:
            await asyncio.wait(tasks, timeout=ABORT_GRACE_S)
        if self.intake.is_reading:
            # Open files come first, because the time may not suffice for all. The other files can be working
            # directories.
            opened = dict.fromkeys(self.operations.opened.values())
            await self.notifier.drop_pages([*opened, *self.operations.known], CACHE_DROP_S)
            await self.read_replies.wait_written(CACHE_DROP_S)  # Otherwise the abort could wait for their pages.
        if self._abort is not None:
            await self._loop.run_in_executor(None, self._abort)


async def _quietly(cleanup: Any) -> None:
    with contextlib.suppress(OSError):  # the caller of the request has ended, so no one needs the error
        await cleanup
