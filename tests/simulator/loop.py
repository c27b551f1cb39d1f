"""asyncio in virtual time, without a selector: one `Scheduler`, and an event loop per simulated process on top of it.

Every simulated process has its own `SimLoop`. So ordinary asyncio code (tasks, futures, queues, timeouts) runs
unchanged, and each callback belongs to exactly one process. `hold` keeps back the events of a process, `die` drops
them. asyncio itself refuses a future that leaks from one process into another ("attached to a different loop").

The order of steps is total and depends only on the calls made. Ready callbacks run first, in the order in which they
became ready; then the timer with the smallest (virtual time, sequence number). Virtual time advances only when no
callback is ready, and then jumps to the next timer. A step takes no virtual time, so a program that never lets time
advance is detected by counting its steps (`LiveLock`).

Loop states: RUNNING -> HELD -> RUNNING (SIGSTOP, hypervisor pause; nested), any -> DEAD. The tasks of a dead loop are
kept until `unwind`, because dropping a suspended coroutine would run its `finally` blocks in a process that has ended.
"""

import asyncio
import gc
import math
import sys
import warnings
from asyncio import events
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextvars import Context, copy_context
from heapq import heapify, heappop, heappush
from typing import Any, Final, NoReturn

from corral.base.time import FOREVER, SECOND, Instant
from tests.simulator.clock import MILLION, Clock

RUNNING: Final = 0
HELD: Final = 1
DEAD: Final = 2

BURST_MAX: Final = 500_000  # more steps at one virtual instant count as a live-lock
STEPS_MAX: Final = 200_000_000
# Cyclic garbage is collected at fixed step counts, because allocation counts are not deterministic.
COLLECT_EVERY: Final = 1 << 18
CLOSE_TRIES: Final = 32  # how often a coroutine may await in its `finally` blocks while `unwind` closes it


class SimulationError(Exception):
    """A run that cannot continue. The message contains the reason, the place and the virtual time."""


class LiveLock(SimulationError):
    """The run takes steps without letting time advance, or more steps than allowed."""


class Stuck(SimulationError):
    """The run is not finished, but no callback is ready and no timer is set."""


class Escaped(SimulationError):
    """An exception left a callback or a task; it is the `__cause__`."""


class SimHandle(asyncio.TimerHandle):
    """A callback, ready or timed. `local` is its time on `clock`; without a clock it follows virtual time."""

    __slots__ = ("clock", "local")

    local: Instant
    _loop: SimLoop
    _context: Context

    def __init__(
        self, loop: SimLoop, callback: Callable[..., Any], args: tuple[Any, ...], context: Context | None
    ) -> None:
        # Do not call the base class: it stores more than is needed, and every step of a run creates a handle.
        self._loop = loop
        self._callback = callback
        self._args = args
        self._context = copy_context() if context is None else context
        self._cancelled = False
        self._scheduled = False
        self.clock: Clock | None = None

    def __repr__(self) -> str:
        return f"<SimHandle {self._callback} of {self._loop.name}>"

    def when(self) -> float:
        return self.local / SECOND

    def cancel(self) -> None:
        if not self._cancelled:
            self._cancelled = True
            self._callback = _nothing
            self._args = ()
            if self._scheduled:
                self._loop.scheduler.note_cancelled()


def _nothing() -> None:
    """The callback of a cancelled handle, so that the handle keeps no object alive."""


class Scheduler:
    """Virtual time and the order of all steps of all processes."""

    def __init__(self, *, burst_max: int = BURST_MAX, steps_max: int = STEPS_MAX) -> None:
        self.now: Instant = 0  # virtual nanoseconds since the run began
        self.steps = 0
        self.running = False
        self.current: SimLoop | None = None
        self._ready: deque[SimHandle] = deque()
        self._heap: list[tuple[Instant, int, SimHandle]] = []
        self._sequence = 0
        self._cancelled = 0
        self._failure: BaseException | None = None
        self._burst_max = burst_max
        self._steps_max = steps_max
        self._inspect_at = min(COLLECT_EVERY, steps_max + 1)
        self._generators: dict[int, SimLoop] = {}  # async generator -> the process that iterated it first
        self.kernel = SimLoop(self, "kernel")  # for events that do not depend on any process: links, disks, power

    # --- for loops and simulated hardware ---

    def soon(self, handle: SimHandle) -> None:
        self._ready.append(handle)

    def push(self, when: Instant, handle: SimHandle) -> None:
        """Schedules a callback. `when` is in virtual time. An instant in the past means now, after all events that are
        already due."""
        self._sequence += 1
        handle._scheduled = True
        heappush(self._heap, (when, self._sequence, handle))

    def after(self, delay: int, callback: Callable[..., Any], *args: Any) -> SimHandle:
        """A kernel event in `delay` virtual nanoseconds. It runs even if a process is paused or dies."""
        handle = SimHandle(self.kernel, callback, args, self.kernel.context)
        self.push(self.now + delay, handle)
        return handle

    def note_cancelled(self) -> None:
        self._cancelled += 1
        if self._cancelled > 1000 and self._cancelled * 2 > len(self._heap):
            self._heap[:] = [entry for entry in self._heap if not entry[2]._cancelled]
            heapify(self._heap)
            self._cancelled = 0

    def take_timers(self, clock: Clock) -> list[SimHandle]:
        """Removes the timers of this clock and returns them in firing order;
        `push` them again when its rate is known."""
        taken = sorted(
            entry for entry in self._heap if entry[2].clock is clock
        )  # (when, sequence) is unique, handles are never compared
        if taken:
            gone = {entry[1] for entry in taken}
            self._heap[:] = [entry for entry in self._heap if entry[1] not in gone]
            heapify(self._heap)
        for _, _, handle in taken:
            handle._scheduled = False
        return [handle for _, _, handle in taken if not handle._cancelled]

    def fail(self, error: BaseException) -> None:
        """Records the first failure, which ends the run after the present step."""
        if self._failure is None:
            self._failure = error

    # --- the run ---

    def run(self, until: SimLoop) -> None:
        """Runs steps until `until.stop()` is called."""
        assert not self.running
        self.running = True
        hooks = sys.get_asyncgen_hooks()
        collecting = gc.isenabled()
        gc.disable()  # automatic collections would call __del__ methods at moments that the seed does not determine
        sys.set_asyncgen_hooks(firstiter=self._generator_begins, finalizer=self._generator_dropped)
        try:
            self._run(until)
        finally:
            self.current = None
            events._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)
            if collecting:
                gc.enable()
            self.running = False

    def _run(self, until: SimLoop) -> None:
        ready, heap = self._ready, self._heap
        current: SimLoop | None = None
        burst = 0
        while not until._stopping:
            if ready:
                handle = ready.popleft()
                if handle._cancelled:
                    continue
            elif heap:
                when, _, handle = heappop(heap)
                handle._scheduled = False
                if handle._cancelled:
                    self._cancelled -= 1
                    continue
                if when > self.now:
                    self.now = when
                    burst = 0
            else:
                raise Stuck(f"nothing left to do at {self.now} ns, but {until.name} is not finished")
            loop = handle._loop
            if loop.state:
                loop.refuse(handle)
                continue
            if loop is not current:
                self.current = current = loop
                events._set_running_loop(loop)
            burst += 1
            self.steps += 1
            if burst > self._burst_max or self.steps >= self._inspect_at:
                self._inspect(burst, handle)
            try:
                handle._context.run(handle._callback, *handle._args)
            except KeyboardInterrupt:
                raise
            except SystemExit as error:
                if loop.on_exit is None:
                    raise
                loop.on_exit(error.code)
            except BaseException as error:
                self._escaped(loop, error)
            if self._failure is not None:
                raise self._failure

    def _inspect(self, burst: int, handle: SimHandle) -> None:
        if burst > self._burst_max:
            raise LiveLock(f"{burst} steps at {self.now} ns without letting time pass; next in {handle._loop.name}")
        if self.steps > self._steps_max:
            raise LiveLock(f"{self.steps} steps taken by {self.now} ns")
        self._inspect_at = min(self.steps + COLLECT_EVERY, self._steps_max + 1)
        gc.collect()

    def _escaped(self, loop: SimLoop, error: BaseException) -> None:
        if loop.state == DEAD:
            return  # a process that has killed itself cannot report an error any more
        failure = Escaped(f"{type(error).__name__} left a callback of {loop.name} at {self.now} ns: {error}")
        failure.__cause__ = error
        self.fail(failure)

    def _generator_begins(self, generator: AsyncGenerator[Any, Any]) -> None:
        if self.current is not None:
            self._generators[id(generator)] = self.current

    def _generator_dropped(self, generator: AsyncGenerator[Any, Any]) -> None:
        loop = self._generators.pop(id(generator), self.kernel)
        if loop.state == DEAD:
            loop.keep(generator)
        else:
            loop.create_task(generator.aclose())


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of one process: asyncio's interface over the scheduler and the machine's clock."""

    def __init__(self, scheduler: Scheduler | None = None, name: str = "loop", clock: Clock | None = None) -> None:
        self.scheduler = Scheduler() if scheduler is None else scheduler
        self.name = name
        self.clock = Clock() if clock is None else clock
        self.state = RUNNING
        self.context = copy_context()
        self.on_exit: Callable[[Any], None] | None = None  # receives the code of a SystemExit that reaches this loop
        self._holds = 0
        self._held: list[SimHandle] = []
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_prune_at = 64
        self._kept: list[AsyncGenerator[Any, Any]] = []
        super().__init__()

    # --- time and callbacks ---

    def now(self) -> Instant:
        """The time of this machine's clock in nanoseconds."""
        return self.clock.local(self.scheduler.now)

    def time(self) -> float:
        return self.clock.local(self.scheduler.now) / SECOND

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> SimHandle:
        handle = SimHandle(self, callback, args, context)
        self.scheduler._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # there is one thread

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> SimHandle:
        return self.call_at_ns(self.now() + math.ceil(delay * SECOND), callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> SimHandle:
        return self.call_at_ns(math.ceil(when * SECOND), callback, *args, context=context)

    def call_at_ns(
        self,
        when: Instant,
        callback: Callable[..., Any],
        *args: Any,
        context: Context | None = None,
        clock: Clock | None = None,
    ) -> SimHandle:
        """Calls at `when` on the clock (by default this loop's). FOREVER never fires."""
        handle = SimHandle(self, callback, args, context)
        if when < FOREVER:
            scheduler = self.scheduler
            handle.clock = clock = self.clock if clock is None else clock
            handle.local = when
            rate = clock.rate
            # As clock.virtual and self.push, but without their calls, because drivers set a timer after every step.
            if rate:
                at = clock.base_virtual - (clock.base_local - when) * MILLION // rate
                scheduler._sequence = sequence = scheduler._sequence + 1
                handle._scheduled = True
                heappush(scheduler._heap, (max(at, scheduler.now), sequence, handle))
            else:
                clock.waiting.append(handle)
        return handle

    def deliver(self, when: Instant, callback: Callable[..., Any], *args: Any) -> SimHandle:
        """An event from outside, at virtual time `when`.
        It waits while the process is held, and is lost if it is dead."""
        handle = SimHandle(self, callback, args, self.context)
        self.scheduler.push(when, handle)
        return handle

    # --- futures and tasks ---

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(  # type: ignore[override]
        self, coro: Coroutine[Any, Any, Any], *, name: object = None, context: Context | None = None
    ) -> asyncio.Task[Any]:
        if self.state == DEAD:
            coro.close()
            raise RuntimeError(f"{self.name} is dead")
        task: asyncio.Task[Any] = asyncio.Task(
            coro, loop=self, name=None if name is None else str(name), context=context
        )
        tasks = self._tasks
        tasks.append(task)
        if len(tasks) > self._tasks_prune_at:
            tasks[:] = [each for each in tasks if not each.done()]
            self._tasks_prune_at = max(64, 2 * len(tasks))
        return task

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> NoReturn:  # type: ignore[override]
        raise RuntimeError("the simulated world has no threads: run_in_executor is refused")

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Fails the run for errors that asyncio would only log, such as an exception that was never retrieved."""
        if self.state == DEAD or self._closed:
            return
        error = context.get("exception")
        message = f"{context.get('message', 'error')} in {self.name} at {self.scheduler.now} ns: {error!r}"
        if isinstance(context.get("task"), asyncio.Task):
            message += f" ({context['task'].get_name()})"
        failure = Escaped(message)
        failure.__cause__ = error
        self.scheduler.fail(failure)

    def unretrieved(self) -> BaseException | None:
        """The exception of a finished task that no other task has retrieved, if there is one."""
        for task in self._tasks:
            if task.done() and getattr(task, "_log_traceback", False):
                return task.exception()
        return None

    # --- process states ---

    def hold(self) -> None:
        """Makes the events of this loop wait. `hold` can be nested."""
        if self.state != DEAD:
            self._holds += 1
            self.state = HELD

    def release(self) -> None:
        if self.state != HELD:
            return
        self._holds -= 1
        if not self._holds:
            self.state = RUNNING
            held, self._held = self._held, []
            for handle in held:
                self.scheduler.soon(handle)

    def die(self) -> None:
        self.state = DEAD
        self._held.clear()

    def refuse(self, handle: SimHandle) -> None:
        if self.state == HELD:
            self._held.append(handle)

    def keep(self, generator: AsyncGenerator[Any, Any]) -> None:
        self._kept.append(generator)

    def unwind(self) -> None:
        """Ends every remaining coroutine after the run. Its `finally` blocks have no world to change any more."""
        self.die()
        self._closed = True
        tasks, self._tasks = self._tasks, []
        with warnings.catch_warnings():  # A handler may make a coroutine, which this closed loop cannot begin.
            warnings.filterwarnings("ignore", "coroutine .* was never awaited")
            for task in tasks:
                if not task.done():
                    task._log_destroy_pending = False  # type: ignore[attr-defined]
                    coroutine = task.get_coro()
                    if coroutine is not None:
                        _close(coroutine)  # type: ignore[arg-type]
        for generator in self._kept:
            _close(generator.aclose())

    # --- direct use (the loop of a test, or of the simulation's body) ---

    def run_forever(self) -> None:
        if self._closed:
            raise RuntimeError("the event loop is closed")
        if self.is_running():
            raise RuntimeError("the simulation is running already")
        if events._get_running_loop() is not None:
            raise RuntimeError("another event loop is running in this thread")
        self._stopping = False
        try:
            self.scheduler.run(self)
        finally:
            self._stopping = False

    def is_running(self) -> bool:
        return self.scheduler.running

    def set_debug(self, enabled: bool) -> None:
        """Does nothing, because there is no debug mode."""

    get_debug = bool  # type: ignore[assignment]  # It returns False without a call in Python, and each future asks.

    async def shutdown_asyncgens(self) -> None:
        """Does nothing, because `unwind` ends async generators."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Does nothing, because there is no executor."""

    def close(self) -> None:
        if self.is_running():
            raise RuntimeError("a running loop cannot be closed")
        if not self._closed:
            self.unwind()

    def __del__(self) -> None:
        """The base class warns about loops that were not closed, but a simulated process may simply be dropped."""


def _close(coroutine: Coroutine[Any, Any, Any]) -> None:
    for _ in range(CLOSE_TRIES):
        try:
            coroutine.close()
        except BaseException:  # an exception of a dead program during its unwinding has no effect
            continue
        return
