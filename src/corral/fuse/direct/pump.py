"""The pump gives the direct loop its memory, its system calls, its threads and the event loop of a real process."""

import asyncio
import errno
import mmap
import os
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Final, NamedTuple, final

from corral.fuse import protocol as p
from corral.fuse.device import FuseDevice
from corral.fuse.direct import transfers
from corral.fuse.direct.loop import LARGE_SLOTS, SLOTS, SMALL, THREAD_SLOTS
from corral.fuse.direct.parts import Calls
from corral.fuse.direct.table import Results, Threads
from corral.fuse.direct.transfers import PAGE
from corral.fuse.restart.ledger import STAMP, Ledger
from corral.gfs.ops.copies import SPREAD_MAX
from corral.real.disk.aio import address_of
from corral.real.disk.device import RealDisk
from corral.real.polling import Polling
from corral.real.proc.resident import release_pages
from corral.real.workers import Workers

HUGE_PAGE: Final = 2 << 20
# This is MAP_NORESERVE. Most slots use only their first pages, so a small host need not promise all of them.
_NO_RESERVE: Final = 0x40 if os.uname().machine.startswith(("ppc", "sparc")) else 0x4000
NO_LEASE: Final = (memoryview(b""), 0)


class ThreadSetup(NamedTuple):
    """`make` is the class of the direct threads, and `lease` the result of `PageReader.lease_word`."""

    make: Callable[..., Threads]
    ledger: Ledger
    lease: Callable[[], tuple[memoryview, int]] | None


def compiled_threads() -> Callable[..., Threads] | None:
    """Returns the class of the direct threads, or None if this installation has no compiled modules."""
    make: Callable[..., Threads] | None = None
    with suppress(ModuleNotFoundError):
        make = import_module("corral.fuse.direct._threads").Threads
    return make


@final
class RealPump:
    """Implements `direct.Pump` between a connection and a disk."""

    def __init__(self, fuse: FuseDevice, disk: RealDisk, polling: Polling, setup: ThreadSetup | None = None) -> None:
        self.queue_fd = -1
        self._setup: ThreadSetup | str | None = setup  # A text says why the threads have no memory.
        self._threads: Threads | None = None
        self._fuse: Final = fuse
        self._disk: Final = disk
        self._polling: Final = polling
        self._loop: Final = asyncio.get_running_loop()
        self._thread: Final = Workers(self._loop, "aio", 1)
        self._room: Final = PAGE + len(fuse.data)
        self._mapping: mmap.mmap
        self._start = 0  # The slots begin at this offset of the mapping, on a huge page.
        self._memory: memoryview
        self._calls: Calls
        self._completed: Callable[[Results], None]
        self._wake = self._news = self._disk_fd = -1

    def open(self, completed: Callable[[Results], None]) -> Calls | str:
        if not self._disk.direct:
            return "its disk cannot be opened with O_DIRECT"
        try:
            self._map()
            self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        except OSError as error:
            return f"it has no memory or no descriptor for them ({error.strerror})"
        self._disk_fd, stamps = self._disk.lend(), self._fuse.stamps[STAMP : (1 + SLOTS) * STAMP]
        slots = len(self._memory) // self._room
        try:
            self._calls = transfers.Transfers(self._memory, slots, self._fuse.fd, self._disk_fd, self._wake, stamps)
        except OSError as error:
            os.close(self._wake)
            self._disk.take_back()
            return f"the kernel gives no asynchronous I/O ({error.strerror}); see the limit fs.aio-max-nr"
        self._completed = completed
        self._loop.add_reader(self._wake, self._woken)
        return self._calls

    def _map(self) -> None:
        if self._setup is not None:
            try:
                self._map_slots(SLOTS + THREAD_SLOTS)
                return
            except OSError as error:
                self._setup = f"it cannot reserve their address space ({error.strerror})"
        self._map_slots(SLOTS)

    def _map_slots(self, count: int) -> None:
        self._mapping = mapping = mmap.mmap(-1, HUGE_PAGE + count * self._room, flags=mmap.MAP_PRIVATE | _NO_RESERVE)
        self._start = -address_of(memoryview(mapping)) % HUGE_PAGE
        self._memory = memoryview(mapping)[self._start : self._start + count * self._room]
        mapping.madvise(mmap.MADV_DONTFORK)  # After a fork, a read under way could fill the child's copy of a page.
        with suppress(OSError):  # A kernel without huge pages refuses the advice.
            mapping.madvise(mmap.MADV_NOHUGEPAGE)
            # In a huge page, a long transfer is one segment for the device, and its pages are pinned at once.
            for first in [0] if count == SLOTS else [0, SLOTS * self._room]:
                large = first % HUGE_PAGE + LARGE_SLOTS * self._room
                mapping.madvise(mmap.MADV_HUGEPAGE, self._start + first - first % HUGE_PAGE, large + -large % HUGE_PAGE)

    def open_threads(self, has_news: Callable[[], None]) -> Threads | str | None:
        setup = self._setup
        if setup is None or isinstance(setup, str):
            return setup
        lease, mark = NO_LEASE if setup.lease is None else setup.lease()
        try:
            self.queue_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            self._news = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            threads = self._threads = setup.make(
                memory=self._memory[SLOTS * self._room :], first=SLOTS, large=LARGE_SLOTS,
                stamp=self._fuse.stamps[-STAMP:], rows=setup.ledger.requests.reserve(2 * THREAD_SLOTS + 2),
                lease=lease, mark=mark, fuse=self._fuse.fd, disk=self._disk_fd, requests=self.queue_fd, news=self._news,
                parallel=len(os.sched_getaffinity(0)) // 2, polls=self._polling.enabled, calls=self._calls,
                reads=self._disk.ring_of_reads,
            )  # fmt: skip
        except OSError as error:
            if error.errno == errno.EAGAIN:
                return f"the limit fs.aio-max-nr has no room for their {THREAD_SLOTS} transfers"
            return f"it has no memory or no descriptor for them ({error.strerror})"
        self._loop.add_reader(self._news, has_news)
        return threads

    def close(self) -> None:
        if self._threads is not None:
            self._loop.remove_reader(self._news)
            self._threads.close()
        for fd in (self.queue_fd, self._news):
            if fd >= 0:
                os.close(fd)
        self._loop.remove_reader(self._wake)
        self._thread.close()
        self._calls.close()
        os.close(self._wake)
        self._disk.take_back()

    def _woken(self) -> None:
        with suppress(BlockingIOError):
            os.eventfd_read(self._wake)
        if results := self._calls.collect():
            self._completed(results)
            self._polling.sent()

    def submit_in_thread(self, indexes: list[int]) -> None:
        try:
            self._thread.submit(self._calls.submit, indexes, True).add_done_callback(self._submitted)
        except OSError:
            self._loop.call_soon(self._completed, [(index, -errno.EAGAIN) for index in indexes])

    def _submitted(self, job: asyncio.Future[Results]) -> None:
        if job.result():
            self._completed(job.result())

    def take(self, index: int, length: int) -> None:
        start = index * self._room + PAGE - p.HEADER_BUFFER
        self._fuse.take(self._memory[start : start + length])

    def data(self, index: int) -> memoryview:
        start = index * self._room + PAGE
        return self._memory[start : start + SPREAD_MAX]

    def outcome(self, index: int, size: int) -> tuple[int, memoryview]:
        start = index * self._room + PAGE
        return p.HEADER.unpack_from(self._memory, start - p.HEADER_BUFFER)[2], self._memory[start : start + size]

    def shrink(self, index: int) -> None:
        kept = PAGE + SMALL
        release_pages(self._mapping, self._start + index * self._room + kept, self._room - kept)

    def linger(self, is_idle: bool) -> bool:
        return self._polling.give_way() if is_idle else self._polling.is_polling

    def rest(self) -> None:
        self._polling.close_window()
