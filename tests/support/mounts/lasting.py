"""A simulated kernel whose connection outlives the process that serves it.

It exchanges the bytes of the FUSE protocol with the real session and the real stand-in, which keep a real ledger. A
request waits in the kernel until a process reads it, and then until any process answers it. Only the parts that need
/dev/fuse, /proc or threads are replaced here.
"""

import asyncio
import errno
import os
import struct
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from corral.api.gfs import INO_MASK, REPLY_HELD, Entry
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.coherence.barrier import FileBarrier
from corral.fuse.device import FuseDevice
from corral.fuse.negotiation import FuseLimits
from corral.fuse.requests import OpenRequests
from corral.fuse.restart.barred import Barred
from corral.fuse.restart.ledger import STAMP, Ledger
from corral.fuse.restart.standin import StandIn
from corral.fuse.restart.victims import Losses, Victims
from corral.fuse.session import Session
from tests.simulator.kernel import STALL, KernelInode, SimKernel, fail
from tests.simulator.openfiles import OpenFile
from tests.simulator.process import Process
from tests.simulator.syscalls import Syscalls, SystemCall
from tests.support.mounts.fusewire import Message, Wire
from tests.support.nodes.nodes import Violation

THREADS = 1 << 23  # This is added to the pid in a request, so that it names no process of the real machine.
LIMITS = FuseLimits(max_write=1 << 17)


class Pending(NamedTuple):
    name: str
    handler: Coroutine[Any, Any, Any]
    answer: asyncio.Future[Any]
    written: Callable[[Any], None] | None
    locked: Sequence[KernelInode]
    thread: int


class LastingKernel(SimKernel):
    """The connection ends when `process` does. `server` identifies the process that serves it, or has done so last."""

    def __init__(self, process: Process, *, busy: float, waits_for_writes: bool = True) -> None:
        super().__init__(process, busy=busy, waits_for_writes=waits_for_writes)
        self.server: Any = None
        self.callers: dict[int, Calls] = {}  # These are by thread.
        self.threads: dict[Any, int] = {}  # These are by the task of their system call.
        self.queue: deque[bytes] = deque()
        self.pending: dict[int, Pending] = {}
        self.reader: tuple[Process, Callable[[], None]] | None = None
        self.is_unmounted = False
        self._read: set[int] = set()
        self._unique = 0
        process.resources[self] = None

    def close(self) -> None:
        self.withdraw()
        for unique in list(self.pending):
            self.answer(unique, errno.ENOTCONN, b"")

    def unmount(self) -> None:
        self.is_unmounted = True
        self.wake()

    def start(self, work: Coroutine[Any, Any, Any], thread: int = 0) -> asyncio.Task[Any]:
        return self._scheduler.kernel.create_task(self.as_thread(thread, work), name="kernel")

    async def as_thread(self, thread: int, work: Coroutine[Any, Any, Any]) -> Any:
        task = asyncio.current_task()
        self.threads[task] = thread
        try:
            return await work
        finally:
            del self.threads[task]

    # --- requests ---

    async def request(
        self,
        name: str,
        start: Callable[[Any], Coroutine[Any, Any, Any]],
        written: Callable[[Any], None] | None = None,
        *,
        locked: Sequence[KernelInode] = (),
    ) -> Any:
        handler, answer = start(Wire(fills_pages=name == "read")), asyncio.get_running_loop().create_future()
        message, thread = handler.send(None), self.threads.get(asyncio.current_task(), 0)
        if message.opcode == p.WRITE and not locked:
            thread = 0  # The kernel writes a page back.
        unique = self._submit(message, thread, self._trip())
        self.pending[unique] = Pending(name, handler, answer, written, locked, thread)
        if self.withdrawn:
            self.answer(unique, errno.ENOTCONN, b"")
        return await answer

    def _submit(self, message: Message, thread: int, delay: int) -> int:
        self._unique += 2
        self._scheduler.after(delay, self._arrive, message.encode(self._unique, thread, self.process.uid))
        return self._unique

    def _arrive(self, request: bytes) -> None:
        self.queue.append(request)
        self.wake()

    def wake(self) -> None:
        if self.reader is not None and self.reader[0].alive and (self.queue or self.is_unmounted):
            self.reader[0].loop.deliver(self._scheduler.now, self._readable, self.reader)

    def _readable(self, reader: tuple[Process, Callable[[], None]]) -> None:
        if self.reader is reader and (self.queue or self.is_unmounted):
            reader[1]()
            self.wake()

    def take(self) -> bytes:
        if self.is_unmounted:
            raise fail(errno.ENODEV)
        request = self.queue.popleft()
        if pending := self.pending.get(unique := p.HEADER.unpack_from(request)[2]):
            self._read.add(unique)
            for inode in pending.locked:
                inode.holder_asks(pending.name)
        return request

    def answer(self, unique: int, error: int, payload: bytes) -> None:
        if (pending := self.pending.pop(unique, None)) is None:
            raise fail(errno.ENOENT)
        for inode in pending.locked if unique in self._read else ():
            inode.holder_answered(pending.name)
        self._read.discard(unique)
        if calls := self.callers.get(pending.thread):
            calls.answered_at, calls.answered_by = self._scheduler.now, self.server
        result = None
        try:
            pending.handler.close() if error else pending.handler.send(payload)
        except StopIteration as end:
            result = end.value
        if pending.written is not None:
            pending.written(result)
        stall = self._rng.randrange(STALL) if self._rng.random() < self._busy else 0
        finish = pending.answer.set_exception if error else pending.answer.set_result
        self._scheduler.after(self._trip() + stall, finish, fail(error) if error else result)

    def _evict(self, inode: KernelInode) -> None:
        del self.inodes[inode.ino]
        self._submit(Message(p.FORGET, inode.ino, struct.pack("=Q", inode.lookups)), 0, 0)

    def adopt(self, entry: Entry, version: int = -1) -> KernelInode:
        known = self.inodes.get(entry.ino)
        if known is not None and known.lookups and known.generation != entry.generation:
            raise Violation(f"FUSE-14 node id {entry.ino} names a new file, and the kernel still knows the old one")
        return super().adopt(entry, version)

    async def _invalidate_inode(self, ino: int, offset: int, length: int) -> bool:
        """A page that cannot be written back is dropped, and the next sync of its file reports the error."""
        while True:
            inode = self.inodes.get(ino)
            try:
                return await super()._invalidate_inode(ino, offset, length)
            except OSError as error:
                assert inode is not None
                inode.write_error = error

    async def _learn_size(self, ino: int) -> None:
        await self.as_thread(os.getpid(), super()._learn_size(ino))  # The session recognises its own thread.


class Calls(Syscalls):
    """The system calls of one process. The last answer to it was written at `answered_at`, under that server."""

    def __init__(self, kernel: LastingKernel, process: Process) -> None:
        super().__init__(kernel, process)
        self.kernel, self.thread = kernel, THREADS + process.pid
        self.files: list[OpenFile] = []
        self.answered_at = 0
        self.answered_by: Any = None
        kernel.callers[self.thread] = self

    async def _call(self, work: Coroutine[Any, Any, Any]) -> Any:
        result = await super()._call(self.kernel.as_thread(self.thread, work))
        if isinstance(result, OpenFile):
            self.files.append(result)
        return result

    async def close(self, file: OpenFile) -> None:
        self.files.remove(file)
        await super().close(file)

    async def end(self) -> None:
        for file in list(self.files):
            with suppress(OSError):
                await self.close(file)
        del self.kernel.callers[self.thread]


class Device(FuseDevice):
    """The connection in one process. It takes over the `add_reader` and `run_in_executor` of that process's loop."""

    def __init__(self, kernel: LastingKernel, process: Process, stamps: memoryview | None = None) -> None:
        super().__init__(-1, LIMITS.max_write, stamps)
        self._kernel, self._process = kernel, process
        self._may_read = False
        loop = process.loop
        loop.add_reader, loop.remove_reader, loop.run_in_executor = self._add_reader, self._remove_reader, _at_once

    def _add_reader(self, _fd: int, callback: Callable[[], None]) -> None:
        def readable() -> None:
            self._may_read = True  # A turn gets one request, because the session ends a turn by the real clock.
            callback()

        self._kernel.reader = self._process, readable
        self._kernel.wake()

    def _remove_reader(self, _fd: int) -> None:
        if self._kernel.reader is not None and self._kernel.reader[0] is self._process:
            self._kernel.reader = None

    def receive(self) -> int:
        if not self._may_read:
            return 0
        self._may_read = False
        request = self._kernel.take()
        self.stamps[:STAMP] = request[:STAMP]
        self.take(memoryview(request))
        return len(request)

    def send(self, message: bytes) -> None:
        _, error, unique = replies.HEADER.unpack_from(message)
        self._kernel.answer(unique, -error, message[replies.HEADER_SIZE :])

    def send_gathered(self, buffers: Sequence[Any]) -> None:
        self.send(b"".join(buffers))

    def close(self) -> None:
        self.closed = True


async def _at_once(_executor: None, function: Callable[..., Any], *arguments: Any) -> Any:
    return function(*arguments)


class Ignoring:
    """Takes the reports of the session that the simulated kernel does not need."""

    def _ignore(self, *_: Any) -> None:
        """Does nothing."""

    arrived = named = made = renaming = forgotten = received = sent = _ignore
    is_polling = False


class Notifications:
    """Stands for the KernelNotifier of one process, which is not gone while one of its threads is in the kernel."""

    def __init__(self, kernel: LastingKernel, process: Process) -> None:
        self.setattrs: Any = Ignoring()
        self.barrier = FileBarrier()  # No thread enters it.
        self.requests = OpenRequests()
        self.waits_for_writes = self.drops_overwritten = False
        self.under_way: dict[asyncio.Future[Any], Any] = {}  # Each has its result after `detach`.
        self._kernel, self._process = kernel, process
        self._attached = False

    def attach(self, _fd: int) -> None:
        self._attached = True
        self.waits_for_writes, self.drops_overwritten = self._kernel.waits_for_writes, self._kernel.drops_overwritten

    def detach(self) -> None:
        self._attached = False
        for future, result in self.under_way.items():
            if not future.done():
                future.set_result(result)

    def join(self, _timeout_s: float) -> bool:
        return True

    def longest_wait_ns(self) -> int:
        return 0

    async def _send(self, work: Coroutine[Any, Any, Any], otherwise: Any = None) -> Any:
        if not self._attached:
            work.close()
            return otherwise
        future, call = self._process.loop.create_future(), SystemCall()
        self.under_way[future] = otherwise
        self._process.operations[call] = None

        def done(task: asyncio.Task[Any]) -> None:
            del self.under_way[future]
            self._process.operation_done(call)
            if not future.done():
                future.set_result(task.result())

        self._kernel.start(work).add_done_callback(done)
        return await future

    async def invalidate_inode(self, ino: int, offset: int = 0, length: int = 0) -> bool:
        return bool(await self._send(self._kernel.invalidate_inode(ino, offset, length), True))

    async def void_answers(self, ino: int) -> None:
        await self._send(self._kernel.void_answers(ino))

    async def invalidate_entry(self, parent: int, name: bytes) -> None:
        await self._send(self._kernel.invalidate_entry(parent, name))

    async def raise_size(self, ino: int, size: int) -> None:
        await self._send(self._kernel.raise_size(ino, size))

    async def learn_size(self, ino: int, generation: int, path: bytes) -> None:
        await self._send(self._kernel.learn_size(ino, generation, path))

    def size_learned(self, ino: int) -> int | None:
        return self._kernel.size_learned(ino)

    async def requests_received(self, ino: int = 0) -> None:
        await self._send(self._kernel.requests_received(ino))

    async def pages_written(self, ino: int) -> bool:
        return bool(await self._send(self._kernel.pages_written(ino), False))

    def release_lock(self, ino: int) -> None:
        self._kernel.release_lock(ino)

    def lock_passed(self, ino: int, *, keep: bool) -> asyncio.Future[None]:
        """The thread of the barrier stays in the kernel until it has had the lock, also if the wait has ended."""
        passed = self._kernel.lock_passed(ino, keep=False)
        if keep:
            self._kernel.keepers[ino] = lambda: self._attached and self._process.alive
        if not passed.done():
            self._process.spawn(self._send(self._kernel.pass_lock(self._kernel.inodes[ino])), "barrier")
        return passed

    def break_leases(self, _ino: int, **_: bool) -> None:
        """No program of these simulations takes a lease."""

    async def setattr_applied(self, ino: int) -> None:
        while self._attached and self.requests.holds_setattr(ino):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        if (inode := self._kernel.inodes.get(ino)) is not None and inode.resized:
            await self._send(self._kernel.setattr_applied(ino))

    async def runnable(self, threads: Sequence[int]) -> dict[int, int]:
        held = dict.fromkeys(self.requests.held_threads().intersection(threads), REPLY_HELD)
        found = await self._send(self._kernel.runnable([each - THREADS for each in threads]), {})
        return {pid + THREADS: used for pid, used in found.items()} | held

    async def forget_unused(self, _inos: Sequence[int]) -> bool:
        return False


class BarredCalls(Barred):
    """Each simulated process has one thread and no children."""

    def __init__(self, ledger: Ledger, kernel: LastingKernel) -> None:
        super().__init__(ledger, kills=False)
        self._kernel = kernel

    def pids(self) -> list[int]:
        for thread in [each for each in self._ledger.barred.at if each not in self._kernel.callers]:
            self._ledger.barred.remove(thread)
        return sorted(self._ledger.barred.at)

    def bar_victims(self, holders: set[int], _processes: Any, _since: int) -> None:
        for thread in [*self._ledger.writers.at, *sorted(holders)]:
            self.bar_holder(thread)

    def bar_holder(self, thread: int) -> None:
        if thread in self._kernel.callers:
            self._ledger.barred.put(thread, 0, 0)

    def _is_barred(self, thread: int) -> bool:
        return thread in self._ledger.barred.at


def write_at_once(replies: Any, device: Device) -> None:
    """The simulator has no threads, and no reply waits in its kernel."""

    def send(unique: int, reply: bytes) -> None:
        with suppress(OSError):
            device.send(reply)
        replies._done.append(unique)
        replies._take_done()

    replies.send = send


class SimSession(Session):
    def __init__(self, kernel: LastingKernel, process: Process, *arguments: Any, ledger: Ledger, **named: Any) -> None:
        super().__init__(process.loop, *arguments, -1, LIMITS, polling=Ignoring(), ledger=ledger, **named)
        self.device = Device(kernel, process, ledger.stamps)
        write_at_once(self.read_replies, self.device)


class SimStandIn(StandIn):
    def __init__(self, kernel: LastingKernel, ledger: Ledger) -> None:
        super().__init__(-1, 0, ledger, kills=False)
        self.barred = BarredCalls(ledger, kernel)
        self._device = Device(kernel, kernel.process)
        write_at_once(self.read_replies, self._device)
        self._kernel = kernel

    async def _find_victims(self, losses: Losses) -> Victims:
        await asyncio.sleep(self._kernel.process.rng.random() / 50)
        holders = {
            thread
            for thread, calls in self._kernel.callers.items()
            for file in calls.files
            if file.inode.ino & INO_MASK in (losses.locked | losses.written if file.writable else losses.locked)
        }
        return Victims(holders, set(), {})

    def _drop(self, offset: int, nodes: Iterable[int]) -> Callable[[], bool]:
        async def drop() -> None:
            for node in nodes:
                await self._kernel.invalidate_inode(node, offset)

        task = self._kernel.start(drop())
        return lambda: not task.done()
