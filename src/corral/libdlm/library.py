"""The calls of Linux's DLM through libdlm_lt. One thread makes all calls for a lockspace, for three reasons:

- Each call blocks while the kernel recovers the lockspace, which may take any time.
- The kernel records the id of the calling thread in each lock, and a purge selects locks by that id.
- The kernel reuses the number of a lock as soon as its last result was read, also for another process. A thread that
  both reads and calls never uses such a number.

The results are read from libdlm's descriptor as `struct dlm_lock_result` of linux/dlm_device.h, because a blocking
callback of libdlm does not name the requested mode.
"""

import asyncio
import ctypes
import errno
import logging
import os
import select
import signal
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, final

from corral.api.dlm import CANCEL, CONVERT, EUNLOCK, FORCEUNLOCK
from corral.libdlm.device import VALUE_SIZE, Nodes, Owner, Result, Wanted

LIBRARY: Final = "libdlm_lt.so.3"
CLUSTER: Final = Path("/sys/kernel/config/dlm/cluster")  # dlm_controld keeps this directory.
FIRST_PID_NAMESPACE: Final = 0xEFFFFFFC  # The kernel gives this inode number to its initial namespace.
BATCH_MAX: Final = 256  # The thread alternates between so many calls and so many results.
# The kernel returns these in place of the addresses of two callbacks. No code calls them.
COMPLETION: Final = 1
BLOCKING: Final = 2
WATCH_SECONDS: Final = 2.0  # A call stands still if the thread has ended none between two looks.

log = logging.getLogger("corral.locks")


class Unavailable(Exception):
    """Linux's DLM cannot be used here. The message has the cause and the next step."""


class _StatusBlock(ctypes.Structure):
    _fields_ = (
        ("status", ctypes.c_int),
        ("id", ctypes.c_uint32),
        ("flags", ctypes.c_uint8),
        ("value", ctypes.c_void_p),
    )


class _LockResult(ctypes.Structure):
    _fields_ = (
        ("version", ctypes.c_uint32 * 3),
        ("length", ctypes.c_uint32),
        ("callback", ctypes.c_void_p),
        ("handle", ctypes.c_void_p),
        ("address", ctypes.c_void_p),
        ("block", _StatusBlock),
        ("wanted", ctypes.c_uint8),
        ("unused", ctypes.c_uint8 * 3),
        ("value_offset", ctypes.c_uint32),
    )


@cache
def _library() -> Any:
    try:
        library = ctypes.CDLL(LIBRARY, use_errno=True)
    except OSError:
        raise Unavailable(f"{LIBRARY} is not installed; install the package libdlm3") from None
    pointer, number, text, block = ctypes.c_void_p, ctypes.c_uint32, ctypes.c_char_p, ctypes.POINTER(_StatusBlock)
    library.dlm_create_lockspace.restype = pointer
    library.dlm_create_lockspace.argtypes = (text, number)
    library.dlm_release_lockspace.argtypes = (text, pointer, ctypes.c_int)
    library.dlm_close_lockspace.argtypes = library.dlm_ls_get_fd.argtypes = (pointer,)
    library.dlm_ls_lock.argtypes = (pointer, number, block, number, text, number, number, *[pointer] * 4)
    library.dlm_ls_unlock.argtypes = (pointer, number, number, block, pointer)
    library.dlm_ls_purge.argtypes = (pointer, ctypes.c_int, ctypes.c_int)
    return library


def _local_node() -> int:
    with suppress(OSError):
        for node in (CLUSTER / "comms").iterdir():
            if int((node / "local").read_text()):
                return int((node / "nodeid").read_text())
    raise Unavailable(f"{CLUSTER} does not name this node; start corosync and dlm_controld")


@final
class LibraryDevice:
    """Implements `device.Device` for the kernel's lockspace `name`."""

    def __init__(self, name: str) -> None:
        self.received: Callable[[Nodes, list[Result | Wanted]], None] = lambda _nodes, _events: None
        self.failed: Callable[[str], None] = lambda _reason: None
        self.owner = Owner(0, 0)
        self.waits_for = ""
        self._name: Final = name
        self._loop: Final = asyncio.get_running_loop()
        self._opened: Final[asyncio.Future[str]] = self._loop.create_future()
        self._ended: Final[asyncio.Future[str]] = self._loop.create_future()
        self._calls: Final[deque[Callable[[], None]]] = deque()  # Each lock has at most two calls here.
        self._wake = -1
        self._call: Callable[[], None] | None = None  # The thread is in this one.
        # Only the thread uses the rest.
        self._space: int | None = None
        self._ids: Final[dict[int, int]] = {}  # These are the kernel's numbers of the locks, by handle.
        self._new: Final[set[int]] = set()  # These locks end if their call fails.
        self._events: list[Result | Wanted] = []
        self._value: Final = ctypes.create_string_buffer(VALUE_SIZE)

    async def open(self) -> None:
        """Raises Unavailable. It waits for as long as the kernel's cluster has no quorum."""
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        threading.Thread(target=self._run, name="libdlm", daemon=True).start()
        try:
            failure = await asyncio.shield(self._opened)
        except asyncio.CancelledError:
            self._post(self._release)
            raise
        if failure:
            raise Unavailable(failure)
        self._watch(None)

    def lock(self, handle: int, name: bytes, mode: int, flags: int, value: bytes) -> None:
        self._post(partial(self._lock, handle, name, mode, flags, value))

    def unlock(self, handle: int) -> None:
        self._post(partial(self._unlock, handle, FORCEUNLOCK))  # The answer to a late cancel may still be under way.

    def cancel(self, handle: int) -> None:
        self._post(partial(self._unlock, handle, CANCEL))

    def purge(self, owner: Owner) -> None:
        assert owner.pid, "GFS-87: the kernel would end the orphans of all processes"
        assert owner != self.owner, "GFS-87: the kernel would end the locks of this process"
        self._post(lambda: _library().dlm_ls_purge(self._space, *owner))

    def abandon(self) -> None:
        self._post(self._abandon)

    async def close(self) -> None:
        self._post(self._release)
        await asyncio.shield(self._ended)

    def _post(self, call: Callable[[], None]) -> None:
        if not self._ended.done():
            self._calls.append(call)
            os.eventfd_write(self._wake, 1)

    def _watch(self, before: Callable[[], None] | None) -> None:
        """Reports a call that blocks. It never returns if dlm_controld has given the lockspace up."""
        if self._ended.done():
            return
        call = self._call
        if call is None or call is not before:
            self.waits_for = ""
        elif not (CLUSTER / "spaces" / self._name / "nodes" / str(self.owner.node)).exists():
            self.failed(f"corosync or dlm_controld has ended under the lockspace {self._name}; reboot this node")
            return
        elif not self.waits_for:
            self.waits_for = f"Linux's DLM, which has stopped the lockspace {self._name}"
            log.warning("this mount waits for %s; `dlm_tool ls` and `dlm_tool status` show why", self.waits_for)
        self._loop.call_later(WATCH_SECONDS, self._watch, call)

    def _end(self, failure: str) -> None:
        os.close(self._wake)
        self._ended.set_result(failure)
        if not self._opened.done():
            self._opened.set_result(failure)
        elif failure:
            self.failed(failure)

    # --- the thread --------------------------------------------------------------------------------------------------

    def _report(self, callback: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # The loop is closed, and the process ends.
            self._loop.call_soon_threadsafe(callback, *arguments)

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # A signal would interrupt a call.
        failure = ""
        try:
            self._create()
            self._report(self._opened.set_result, "")
            self._serve()
        except Unavailable as error:
            failure = str(error)
        except Exception as error:
            failure = f"the lockspace {self._name} of Linux's DLM does not work ({error}); see the log of dlm_controld"
        self._report(self._end, failure)
        self._abandon()

    def _create(self) -> None:
        library = _library()
        if Path("/proc/self/ns/pid").stat().st_ino != FIRST_PID_NAMESPACE:
            raise Unavailable("Linux's DLM knows processes by their ids on the host; mount outside this pid namespace")
        self.owner = Owner(_local_node(), threading.get_native_id())
        self._space = library.dlm_create_lockspace(self._name.encode(), 0o600)
        if self._space is None:
            raise Unavailable(
                f"Linux's DLM refuses the lockspace {self._name} ({os.strerror(ctypes.get_errno())}); mount as root, "
                "and check that dlm_controld and udev run"
            )

    def _serve(self) -> None:
        descriptor = _library().dlm_ls_get_fd(self._space)
        os.set_blocking(descriptor, False)
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        poll.register(self._wake, select.POLLIN)
        while True:
            if not self._calls and any(ready == self._wake for ready, _ in poll.poll()):
                os.eventfd_read(self._wake)
            for _ in range(min(len(self._calls), BATCH_MAX)):
                self._call = self._calls.popleft()
                self._call()
                self._call = None
                if self._space is None:
                    return
            self._read(descriptor)
            if self._events:
                events, self._events = self._events, []
                self._report(self._deliver, self._nodes(), events)

    def _deliver(self, nodes: Nodes, events: list[Result | Wanted]) -> None:
        self.received(nodes, events)

    def _read(self, descriptor: int) -> None:
        with suppress(BlockingIOError):
            for _ in range(BATCH_MAX):
                data = os.read(descriptor, ctypes.sizeof(_LockResult) + VALUE_SIZE)
                result = _LockResult.from_buffer_copy(data)
                if result.callback == BLOCKING:
                    self._events.append(Wanted(result.handle, result.wanted))
                else:
                    value = data[result.value_offset :] if result.value_offset else b""
                    self._complete(Result(result.handle, result.block.status, result.block.flags, value))

    def _nodes(self) -> Nodes:
        """Reads the kernel's nodes of this lockspace. dlm_controld removes a node from this directory before it lets
        the kernel drop the locks of that node."""
        with os.scandir(CLUSTER / "spaces" / self._name / "nodes") as found:
            nodes = frozenset((int(node.name), node.inode()) for node in found)
        if all(node != self.owner.node for node, _ in nodes):
            raise OSError("this node is no member of it")
        return nodes

    def _complete(self, result: Result) -> None:
        if result.status == EUNLOCK or (result.status and result.handle in self._new):
            self._ids.pop(result.handle, None)
        self._new.discard(result.handle)
        self._events.append(result)

    def _block(self, handle: int, value: bytes) -> _StatusBlock:
        """Returns the status block for one call. It need not outlive the call, because the kernel copies it, and only
        libdlm's dispatch would write to it later."""
        self._value.raw = value.ljust(VALUE_SIZE, b"\0")
        return _StatusBlock(0, self._ids.get(handle, 0), 0, ctypes.addressof(self._value))

    def _lock(self, handle: int, name: bytes, mode: int, flags: int, value: bytes) -> None:
        block = self._block(handle, value)
        if not flags & CONVERT:
            self._new.add(handle)
        if _library().dlm_ls_lock(
            self._space, mode, block, flags, name, len(name), 0, COMPLETION, handle, BLOCKING, None
        ):
            self._complete(Result(handle, -(ctypes.get_errno() or errno.EIO)))
        elif not flags & CONVERT:
            self._ids[handle] = block.id

    def _unlock(self, handle: int, flags: int) -> None:
        block = self._block(handle, b"")  # libdlm refuses the id 0 of a lock that has ended.
        if _library().dlm_ls_unlock(self._space, block.id, flags, block, handle) and not flags & CANCEL:
            self._complete(Result(handle, -(ctypes.get_errno() or errno.EIO)))

    def _abandon(self) -> None:
        if self._space is not None:
            _library().dlm_close_lockspace(self._space)
            self._space = None

    def _release(self) -> None:
        """Ends the locks of this process, and releases the lockspace. A purge with the id of the calling thread ends
        all locks of this descriptor in one system call. The kernel counts the creations of a lockspace, so it keeps one
        that has the orphans of a killed process."""
        library = _library()
        library.dlm_ls_purge(self._space, 0, self.owner.pid)
        library.dlm_release_lockspace(self._name.encode(), self._space, 1)
        self._space = None
