"""Starts a process on the real World: uvloop, signals, stall measurement, and an orderly end even after a bug."""

import asyncio
import logging
import signal
from collections.abc import Callable, Coroutine
from typing import Any

import uvloop

from corral.real.pulse import Pulse
from corral.real.world import RealWorld
lazy from corral.real.pki.identity import NodeCertificate

log = logging.getLogger("corral.real")


class StoppedByBug(Exception):
    """A bug in corral stopped the process. The cause is chained, and has been logged."""


def shutdown_signals() -> tuple[signal.Signals, ...]:
    """Returns the signals that a shutdown sends, one directly after the other. Under nohup, SIGHUP stays ignored."""
    return (signal.SIGTERM,) if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN else (signal.SIGTERM, signal.SIGHUP)


def run[T](
    main: Callable[[RealWorld], Coroutine[Any, Any, T]],
    *,
    state_directory: str,
    certificate: NodeCertificate | None = None,
    signals: tuple[signal.Signals, ...] = (signal.SIGINT, signal.SIGTERM),
    once: tuple[signal.Signals, ...] = (),
) -> T:
    """Runs `main(world)` to its end, closes the world and returns what main returned.

    The signals cancel `main`. Then `run` raises asyncio.CancelledError, unless `main` returns normally. A bug anywhere
    (in a spawned coroutine, in a callback) cancels `main` too, and `run` raises StoppedByBug.

    Of the signals in `once`, only the first one that arrives cancels `main`, so the others cannot cut its end short.
    """
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_main(main, state_directory, certificate, signals, once))


async def _main[T](
    main: Callable[[RealWorld], Coroutine[Any, Any, T]],
    state_directory: str,
    certificate: NodeCertificate | None,
    signals: tuple[signal.Signals, ...],
    once: tuple[signal.Signals, ...],
) -> T:
    loop = asyncio.get_running_loop()
    bugs: list[tuple[BaseException, str]] = []
    task: asyncio.Task[T] | None = None

    def fatal(error: BaseException, where: str) -> None:
        log.critical("stopped by a bug in %s: %s", where, error, exc_info=error)
        bugs.append((error, where))
        if task is not None:
            task.cancel()

    world = RealWorld(state_directory, certificate, fatal=fatal)
    world.pulse = Pulse(loop)
    task = loop.create_task(main(world), name="main")
    ending: asyncio.Future[None] = loop.create_future()
    ending.add_done_callback(lambda _: task.cancel())
    for number in signals:
        loop.add_signal_handler(number, task.cancel)
    for number in once:
        loop.add_signal_handler(number, ending.cancel)
    try:
        return await task
    finally:
        world.pulse.stop()
        await world.close()
        for number in (*signals, *once):
            loop.remove_signal_handler(number)
        if bugs:
            error, where = bugs[0]
            raise StoppedByBug(f"a bug in {where}: {error}") from error
