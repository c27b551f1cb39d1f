"""Tests which of the barriers of FUSE-6 wait for a file's lock on this kernel.

A version number does not show that, because distributions take single changes. So the test mounts one empty file that
no other process can reach, lets a thread hold its lock, and watches whether each barrier waits. It takes some
milliseconds.

The holder's request stays in the kernel's queue during the test. A request that has been read could not be ended by
SIGKILL, and this process would never end.
"""

import asyncio
import errno
import os
import select
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from corral.api.gfs import ROOT
from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.coherence import barrier
from corral.fuse.mounting import MountError, mount_hidden_file
from corral.fuse.negotiation import minimal_init
from corral.real.proc import procfs

PATIENCE_S: Final = 10.0  # This is the time for each step of the kernel.
LOOK_S: Final = 0.001
LOOKS: Final = 3  # A thread waits for the lock if so many looks in a row find it in an uninterruptible sleep.
_BUFFER: Final = 1 << 16


class Barriers(NamedTuple):
    """`by_call`, `by_notification`: removexattr(2) and INVAL_ENTRY wait for the lock. `untested` says why that is not
    known, and `no_handles` why this process cannot open a file for the call."""

    by_call: bool
    by_notification: bool
    no_handles: str = ""
    untested: str = ""

    def lack(self, unreachable: str = "") -> str:
        """Returns what the mount lacks for FUSE-6, or "". `unreachable` says why the last call could not be made."""
        no_call = self.no_handles or unreachable
        cannot = f"the mount cannot open its files by handle ({no_call})"
        if self.untested:
            return f"{cannot}, and the kernel could not be tested ({self.untested})" if no_call else ""
        if not no_call:
            return "" if self.by_call else "removexattr does not wait for the lock of a file on this kernel"
        if self.by_notification:
            return ""
        return f"{cannot}, and the notifications of this kernel do not wait for the lock of a file"


async def probe() -> Barriers:
    return await asyncio.to_thread(_probe)


def _probe() -> Barriers:
    no_handles = ""
    try:
        no_handles = barrier.why_no_handles()
        device, file = mount_hidden_file()
        try:
            by_call, by_notification = _try_barriers(device, file)
        finally:
            os.close(device)
            os.close(file)
    except (OSError, MountError) as error:
        return Barriers(False, False, no_handles, str(error))
    return Barriers(by_call, by_notification, no_handles)


def _try_barriers(device: int, file: int) -> tuple[bool, bool]:
    _wait_for_request(device)
    os.write(device, replies.reply(_receive(device), minimal_init()))
    calls = [_Call(partial(barrier.pass_lock, file))]
    try:
        _wait_for_request(device)  # The first call has the lock now.
        calls.append(_Call(partial(barrier.pass_lock, file)))
        calls.append(_Call(partial(os.write, device, replies.inval_entry(ROOT, b"/"))))
        # A call that has not waited sleeps for its reply, which is an interruptible sleep.
        return calls[1].waits_for_lock(), calls[2].waits_for_lock()
    finally:
        end = time.monotonic() + PATIENCE_S
        while any(call.is_alive() for call in calls) and time.monotonic() < end:
            with suppress(BlockingIOError):
                os.write(device, replies.error(_receive(device), errno.ENODATA))
            time.sleep(LOOK_S / 10)


def _wait_for_request(device: int) -> None:
    queue = select.poll()
    queue.register(device, select.POLLIN)
    if not queue.poll(PATIENCE_S * 1000):
        raise TimeoutError("the kernel has sent no request")


def _receive(device: int) -> int:
    """Reads a request, and returns its number."""
    head: p.Head = p.HEADER.unpack_from(os.read(device, _BUFFER))
    return head[2]


class _Call(threading.Thread):
    """A thread that makes one system call, whose result does not matter."""

    def __init__(self, call: Callable[[], object]) -> None:
        super().__init__(name="fuse-probe", daemon=True)
        self._call = call
        self.start()

    def run(self) -> None:
        with suppress(OSError):
            self._call()

    def waits_for_lock(self) -> bool:
        looks, end = 0, time.monotonic() + PATIENCE_S
        while looks < LOOKS and self.is_alive() and time.monotonic() < end:
            time.sleep(LOOK_S)
            looks = looks + 1 if procfs.state_of(self.native_id or 0) == "D" else 0
        return looks == LOOKS
