"""GFS-29 and FUSE-10 on real mounts: a program with a very deep queue waits in the kernel, and others pass it."""

import ctypes
import mmap
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from corral.fuse.direct.upkeep import DEPTH_MIN
from corral.fuse.mounttable import mounted_at
from corral.fuse.window import WINDOW
from corral.mount import servers
from corral.real.disk import aio
from tests.support.real.directio import read_direct
from tests.support.real.stories import Mounted

pytestmark = [pytest.mark.fuse, pytest.mark.root]

MIB = 1 << 20
DEPTH = 400
libc = ctypes.CDLL(None, use_errno=True)


class Flood(threading.Thread):
    """Submits DEPTH writes of 1 MiB without waiting for any, and then waits for all."""

    def __init__(self, fd: int) -> None:
        super().__init__(daemon=True)
        self.fd = fd
        self.submitted = 0
        self.results: list[int] = []

    def run(self) -> None:
        setup, destroy, submit, events = aio._CALLS[os.uname().machine]
        context, data = ctypes.c_ulong(), mmap.mmap(-1, MIB)
        address = ctypes.addressof(ctypes.c_char.from_buffer(data))
        assert libc.syscall(setup, DEPTH, ctypes.byref(context)) == 0
        for _ in range(DEPTH):
            request = ctypes.create_string_buffer(aio._IOCB.pack(0, 0, 0, 1, 0, self.fd, address, MIB, 0, 0, 0, 0))
            self.submitted += libc.syscall(submit, context, 1, ctypes.byref(ctypes.pointer(request)))
        ended = ctypes.create_string_buffer(32 * DEPTH)
        libc.syscall(events, context, ctypes.c_long(DEPTH), ctypes.c_long(DEPTH), ended, None)
        self.results = [result for _, result in aio._EVENT.iter_unpack(ended)]
        libc.syscall(destroy, context)


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("has_guest", [False, True])
def test_a_deep_queue_waits_in_the_kernel_and_other_requests_pass_it(mounted: Mounted, has_guest: bool) -> None:
    """The writes wait for the mount of node 2, which has the file and is stopped. A guest makes the queue deeper."""
    one, two = mounted.mount(1), mounted.mount(2)
    (one / "own").mkdir(exist_ok=True)
    (one / "own/disk").write_bytes(bytes(MIB))
    disk = os.open(one / "own/disk", os.O_RDONLY | os.O_DIRECT * has_guest)
    for _ in range(3):
        read_direct(disk, 0, MIB)
    note = os.open(one / "own/note", os.O_WRONLY | os.O_CREAT)
    (one / "image").write_bytes(bytes(MIB))
    image = os.open(one / "image", os.O_WRONLY | os.O_DIRECT)
    with open(two / "image", "r+b") as there:
        there.write(b"x")
    flood = Flood(image)
    with stopped(servers.server_of(mounted_at(str(two))).pid):
        flood.start()
        while flood.submitted < WINDOW // MIB // 2:
            flood.join(0.01)
        flood.join(0.5)
        os.write(note, b"line")
        os.fsync(note)
        submitted = flood.submitted
    flood.join()
    os.close(image)
    os.close(note)
    os.close(disk)
    assert submitted <= (DEPTH_MIN if has_guest else WINDOW // MIB) + 8
    assert flood.results == [MIB] * DEPTH
