"""Calls from finalizers (`__del__`, `weakref.finalize`, the closing of a dropped file) that cannot wait for a result.

Python runs a finalizer in whichever thread drops the object or collects its cycle, and that can be one of corral's own
threads. A call that waited there could wait for its own thread. So writes, releases and closes from such a finalizer
are deferred: one further thread makes them in their order, and logs their errors. Any other call is refused.

The thread runs only while there are deferred calls.
"""

import gc
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Final, final

from corral.real.threads import OwnThread

log = logging.getLogger("corral")

Call = Callable[[], object]
COLLECTION_SECONDS: Final = 0.002  # between two looks whether a collection has ended

# The collector calls each of `gc.callbacks` with its phase and a new dictionary. These two are written in C, because a
# function in Python would receive the KeyboardInterrupt of a signal during the collection, and Python would ignore it.
_last_phase: Final = Exception("stop", None)  # `args` come from the last call
_in_thread: Final = threading.local()  # `start` is the dictionary of the last collection in this thread
gc.callbacks.extend((_last_phase.__init__, _in_thread.__setattr__))  # type: ignore[misc]  # `__init__` sets `args`


def _collection() -> object:
    """An object that identifies the collection which runs in this thread; None if there is none."""
    phase, collection = _last_phase.args
    return collection if phase == "start" and collection is getattr(_in_thread, "start", None) else None


@final
class Deferred:
    """A finalizer can interrupt any method of this class, so none of them waits for a lock."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._calls: deque[Call] = deque()
        self._running = threading.Lock()  # held for the thread that makes the calls
        self._runner = 0  # that thread

    def needed(self) -> bool:
        """Returns whether the caller is a finalizer in one of corral's threads."""
        if not isinstance(threading.current_thread(), OwnThread):
            return False
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code.co_name != "__del__":
            frame = frame.f_back
        return frame is not None or _collection() is not None

    def add(self, call: Call) -> None:
        self._calls.append(call)
        self._start()

    def add_last(self, call: Call) -> None:
        """Defers the closing of a dropped object. Other finalizers of the same collection may still use the object."""
        collection = _collection()
        self.add(call if collection is None else partial(self._add_after, collection, call))

    def _add_after(self, collection: object, call: Call) -> None:
        """Adds a call when a garbage collection has ended. It lets other calls pass, because a finalizer of that
        collection may wait for them."""
        if _last_phase.args[1] is collection:
            time.sleep(COLLECTION_SECONDS)
            call = partial(self._add_after, collection, call)
        self.add(call)

    def wait(self) -> None:
        """Returns when the calls that were deferred until now have been made."""
        if self._runner != threading.get_ident() and (self._calls or self._running.locked()):
            done = threading.Event()
            self._calls.append(done.set)
            if not self._start() and self._running.acquire(blocking=False):
                self._run()
            done.wait()

    def _start(self) -> bool:
        """Returns False if Python starts no further thread, as at the end of a program. `wait` then makes the calls."""
        if self._running.acquire(blocking=False):
            try:
                OwnThread(target=self._run, name="corral finalizers", daemon=True).start()
            except RuntimeError:
                self._running.release()
                return False
        return True

    def _run(self) -> None:
        while True:
            self._runner = threading.get_ident()
            while self._calls:
                try:
                    self._calls.popleft()()
                except Exception as error:
                    log.error("a call from a finalizer has failed: %s", error)
            self._runner = 0
            self._running.release()
            if not self._calls or not self._running.acquire(blocking=False):
                return


deferred: Final = Deferred()
os.register_at_fork(after_in_child=deferred.reset)
