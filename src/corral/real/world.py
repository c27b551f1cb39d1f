"""The World on a running asyncio loop, usually uvloop (contract: base/world.py; `run.run` starts a process on it).

The time is CLOCK_BOOTTIME, which goes on while the machine sleeps. The timers of the loop are monotonic and stop during
that time. So a timer compares the clock when it fires, and it never sleeps longer than a second at once: after a
suspend, an expired deadline is noticed within a second. A timer never fires early.

An exception that escapes to the loop is a bug in corral. A node with a wrong state may corrupt data, while a stopped
one is fenced. So `fatal` is called, once; by default it ends the process at once.
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Coroutine
from functools import partial
from random import Random
from typing import Any, Final, final

from corral.base.time import Instant
from corral.real.disk.device import THREADS, RealDisk, open_disk
from corral.real.disk.opendisks import OpenDisks
from corral.real.net.local import RealLocal
from corral.real.net.network import RealNetwork
from corral.real.page import map_page
from corral.real.proc.process import RealProcesses
from corral.real.pulse import Pulse
from corral.real.store import RealStore, store_path
from corral.real.turn import Turn
from corral.real.workers import Workers
lazy from corral.real.pki.identity import NodeCertificate

STATUS_FATAL: Final = 70  # exit status after a bug in corral (EX_SOFTWARE)
STRETCH_SECONDS: Final = 1.0  # the longest time for which a timer relies on the monotonic clock
CLOSE_SECONDS: Final = 3.0  # how long `close` waits for connections to send their queued data

log = logging.getLogger("corral.real")


boottime: Final[Callable[[], Instant]] = partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME)


def end_process(error: BaseException, where: str) -> None:
    """The default `fatal`."""
    log.critical("stopped by a bug in %s: %s", where, error, exc_info=error)
    logging.shutdown()
    os._exit(STATUS_FATAL)


@final
class RealTimer:
    """Fires once, at or after `when`."""

    __slots__ = ("_fatal", "_fn", "_handle", "_loop", "_when")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        when: Instant,
        fn: Callable[[], None],
        fatal: Callable[[BaseException, str], None],
    ) -> None:
        self._loop = loop
        self._when = when
        self._fn: Callable[[], None] | None = fn
        self._fatal = fatal
        self._handle: asyncio.Handle = self._arm(when - boottime())

    def cancel(self) -> None:
        self._fn = None
        self._handle.cancel()

    def _arm(self, left: int) -> asyncio.Handle:
        if left <= 0:
            return self._loop.call_soon(self._fire)
        # Round up to the next millisecond, the resolution of uvloop: rounding down would only wake the loop twice.
        return self._loop.call_later(min(-(-left // 1_000_000) / 1000, STRETCH_SECONDS), self._fire)

    def _fire(self) -> None:
        if self._fn is None:
            return
        left = self._when - boottime()
        if left > 0:
            self._handle = self._arm(left)
            return
        fn, self._fn = self._fn, None
        try:
            fn()
        except Exception as error:
            self._fatal(error, "a timer")


@final
class _LastingTask(asyncio.Task[Any]):
    """A task that the end of `asyncio.run` waits for. That function cancels all tasks while the loop is stopped."""

    def __init__(
        self, loop_ends: Callable[[], None], coroutine: Coroutine[Any, Any, Any], *, name: str | None = None
    ) -> None:
        super().__init__(coroutine, name=name)
        self._loop_ends = loop_ends

    def cancel(self, msg: Any | None = None) -> bool:
        if self.get_loop().is_running():
            return super().cancel(msg)
        self._loop_ends()
        return False


@final
class _Bugs:
    """Reports the first bug. The parts of a world refer to this object, so that they form no cycle with the world."""

    def __init__(self, on_fatal: Callable[[BaseException, str], None]) -> None:
        self._on_fatal = on_fatal
        self.found = False

    def report(self, error: BaseException, where: str) -> None:
        if not self.found:
            self.found = True
            self._on_fatal(error, where)


@final
class RealWorld:
    """Must be created while the loop runs. `guest`: the loop belongs to an application. `loop_ends`: the end
    of `asyncio.run` calls it instead of cancelling a task of `spawn`, and it must lead to `close`. `certificate` (of
    `load_certificate`) is needed for network connections only."""

    def __init__(
        self,
        state_directory: str,
        certificate: NodeCertificate | None = None,
        *,
        fatal: Callable[[BaseException, str], None] = end_process,
        guest: bool = False,
        loop_ends: Callable[[], None] | None = None,
    ) -> None:
        self.pulse: Pulse | None = None  # set by run.run
        self._loop = asyncio.get_running_loop()
        self._bugs = _Bugs(fatal)
        self._new_task = self._loop.create_task if loop_ends is None else partial(_LastingTask, loop_ends)
        self._state_directory = state_directory
        self._tasks: set[asyncio.Task[Any]] = set()
        self._stores: dict[str, RealStore] = {}
        self._disks = OpenDisks()
        self._turn = Turn(self._loop)
        self.polling: Final = self._turn.polling
        self._store_workers = {vital: Workers(self._loop, "store", 1) for vital in (True, False)}
        self._disk_workers = Workers(self._loop, "disk", THREADS, self.polling)
        self._process_workers = Workers(self._loop, "process", 2)
        self._rng = Random(os.urandom(16))
        self.at_turn_end: Final = self._turn.at_end
        self.future: Final[Callable[[], asyncio.Future[Any]]] = self._loop.create_future
        self._network = RealNetwork(self._turn, certificate, boottime, self._bugs.report)
        self._local = RealLocal(self._turn, self._bugs.report)
        self._process = RealProcesses(self._loop, self._process_workers, self._disks)
        if not guest:  # an application handles the exceptions of its loop itself
            self._loop.set_exception_handler(self._escaped)

    # --- the contract -----------------------------------------------------------------------------------------------

    @property
    def rng(self) -> Random:
        return self._rng

    @property
    def network(self) -> RealNetwork:
        return self._network

    @property
    def local(self) -> RealLocal:
        return self._local

    @property
    def process(self) -> RealProcesses:
        return self._process

    now = staticmethod(boottime)  # the clock function itself, because every step of every engine reads it
    wall_ns = staticmethod(time.time_ns)

    def wall_seconds(self) -> int:
        return int(time.time())

    def call_at(self, when: Instant, fn: Callable[[], None]) -> RealTimer:
        return RealTimer(self._loop, when, fn, self.fatal)

    def spawn(self, coroutine: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        task = self._new_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    async def sleep_until(self, when: Instant) -> None:
        future: asyncio.Future[None] = self._loop.create_future()
        timer = self.call_at(when, lambda: None if future.done() else future.set_result(None))
        try:
            await future
        finally:
            timer.cancel()

    def random_bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def store(self, name: str, *, vital: bool = True) -> RealStore:
        store = self._stores.get(name)
        if store is None:
            store = self._stores[name] = RealStore(self._store_workers[vital], self._state_directory, name, vital=vital)
        return store

    def has_store(self, name: str) -> bool:
        return os.path.exists(store_path(self._state_directory, name))

    async def disk(self, name: str, *, shared: bool = False, alone: bool = False, read_only: bool = False) -> RealDisk:
        """Opens a disk. `shared`, `alone` and `read_only` have the same meaning as in `open_disk`."""
        disk = await open_disk(self._disk_workers, name, shared=shared, alone=alone, read_only=read_only)
        self._disks.add(disk)
        return disk

    def page(self, path: str, size: int, *, create: bool) -> memoryview:
        return map_page(path, size, create=create)

    # --- bugs in corral ---------------------------------------------------------------------------------------------

    @property
    def has_failed(self) -> bool:
        """A bug was detected, so data in memory may be wrong:
        code that shuts down in order must not write it any more."""
        return self._bugs.found

    def fatal(self, error: BaseException, where: str) -> None:
        self._bugs.report(error, where)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fatal(error, task.get_name())

    def _escaped(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Exceptions of callbacks and of futures that no task awaits.
        An OSError is not a bug, because networks fail."""
        error = context.get("exception")
        message = str(context.get("message", ""))
        if isinstance(error, Exception) and not isinstance(error, OSError):
            self.fatal(error, message or "a callback")
        else:
            log.warning("%s%s", message, f": {error}" if error is not None else "")

    # --- end --------------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """An orderly end: cancels tasks, closes connections after they have sent what is possible, and finishes I/O."""
        me = asyncio.current_task()
        tasks = [task for task in self._tasks if task is not me]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=CLOSE_SECONDS)
        self._network.close()
        self._local.close()
        await self._streams_ended()
        if not self._network.open_streams and not self._local.open_streams:
            self._turn.close()
        self._disks.close()
        reminder = self._loop.call_later(CLOSE_SECONDS, self._log_transfers)
        for workers in (*self._store_workers.values(), self._disk_workers, self._process_workers):
            await workers.wait_idle()
            workers.close()
        reminder.cancel()
        for store in self._stores.values():
            store.close()

    async def sent(self) -> None:
        """Returns when the local connections have passed their queued data to the kernel, or after `CLOSE_SECONDS`."""
        for _ in range(round(CLOSE_SECONDS / 0.005)):
            await asyncio.sleep(0.005)
            if not any(stream.pending for stream in self._local.open_streams):
                return

    def _log_transfers(self) -> None:
        if names := self._disks.names():
            log.warning("waiting for reads or writes of %s that are under way; only the storage can end them", names)

    def loop_figures(self) -> dict[str, int]:
        """The delays of the event loop, and whether it may poll. Empty if an application runs it."""
        return {} if self.pulse is None else {**self.pulse.statistics()._asdict(), "may_poll": self.polling.enabled}

    async def _streams_ended(self) -> None:
        """Waits for the streams to end, and aborts the remaining ones. An abort takes a loop turn or two."""
        for _ in range(round(CLOSE_SECONDS / 0.005)):
            if not self._network.open_streams and not self._local.open_streams:
                break
            await asyncio.sleep(0.005)
        self._network.open_streams.drop()
        self._local.open_streams.drop()
        await asyncio.sleep(0.005 if self._network.open_streams or self._local.open_streams else 0)
