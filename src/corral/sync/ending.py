"""The end of a program that has not closed its connections and filesystems.

One step runs after all threads that are no daemons and after all handlers of `atexit`, whenever they were registered.
It finishes the owners of open files, and closes the filesystems. A connection only sends what it has queued: its locks
end with the process, because a daemon thread may work under one until then.
"""

import atexit
import os
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, Protocol, final
from weakref import WeakSet

from corral.real.threads import OwnThread
from corral.sync.finalizers import deferred
from corral.sync.owners import Owners, finish

AFTER_OTHERS: Final = -1000  # a priority for the finalizers of multiprocessing


class Open(Protocol):
    """A connection or a filesystem."""

    has_files: bool

    def end_of_program(self) -> None: ...


@final
class Ending:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._open: WeakSet[Open] = WeakSet()
        self._registered = False

    def add(self, opened: Open) -> None:
        self._open.add(opened)
        if not self._registered:
            self._registered = True
            atexit.register(id, _WhenReleased(self._run))
            if _ends_without_atexit():
                from multiprocessing.util import Finalize

                Finalize(None, self._run_after_threads, exitpriority=AFTER_OTHERS)

    def discard(self, opened: Open) -> None:
        self._open.discard(opened)

    def _run_after_threads(self) -> None:
        """multiprocessing runs its finalizers before it waits for the threads of the program."""

        def run() -> None:
            while threads := [thread for thread in _other_threads() if not thread.daemon]:
                threads[0].join()
            self._run()

        if all(thread.daemon for thread in _other_threads()):
            self._run()
        else:
            threading.Thread(target=run, name="corral ending").start()

    def _run(self) -> None:
        self._registered = False
        deferred.wait()
        with ExitStack() as stack:  # raises the last error after all steps
            stack.callback(self._end_all)
            if any(opened.has_files for opened in list(self._open)):
                # Python is about to stop the daemon threads in silence. Their files are closed a moment earlier.
                threading.excepthook = lambda _: None
                finish(self._owners_of_files())

    def _owners_of_files(self) -> list[object]:
        everything = list(self._open)
        owners = Owners(everything)
        # A finalizer may release a lock, under which a daemon thread may still work.
        with_locks = owners.of(opened for opened in everything if not opened.has_files) if _other_threads() else []
        spared = set(map(id, with_locks))
        return [one for one in owners.of(opened for opened in everything if opened.has_files) if id(one) not in spared]

    def _end_all(self) -> None:
        deferred.wait()
        with ExitStack() as stack:
            for opened in list(self._open):
                stack.callback(opened.end_of_program)


@final
class _WhenReleased:
    """An argument for a handler of `atexit`. That module releases the arguments after its last handler, also the
    arguments of a handler that was registered too late to run. Threads still run at that time."""

    def __init__(self, step: Callable[[], None]) -> None:
        self._step = step
        self._pid = os.getpid()

    def __del__(self) -> None:
        if self._pid == os.getpid():
            self._step()


def _other_threads() -> list[threading.Thread]:
    """The threads of the program that run beside the caller."""
    me = threading.current_thread()
    return [one for one in threading.enumerate() if one is not me and one.is_alive() and not isinstance(one, OwnThread)]


def _ends_without_atexit() -> bool:
    """Returns whether this process is a forked child of multiprocessing, which ends with `os._exit`."""
    module = sys.modules.get("multiprocessing")
    return module is not None and module.parent_process() is not None and module.get_start_method() != "spawn"


ending: Final = Ending()
os.register_at_fork(after_in_child=ending.reset)
