"""The direct threads between a socket that stands for /dev/fuse and a real file."""

import mmap
import os
import select
import socket
import struct
from array import array
from contextlib import contextmanager, suppress

import pytest

from corral.base.time import FOREVER
from corral.fuse import protocol as p
from corral.fuse.direct.table import MAY_FLUSH, MAY_WRITE
from corral.fuse.direct.transfers import PAGE, Transfers
from corral.fuse.restart.ledger import STAMP
from corral.gfs.disk.format import BLOCK
from corral.ipc.page import marked

FILE, HANDLE, MARK, BLOCKS = 7, 5, 3, 400
DATA = 128 << 10
SNDBUFFORCE = 32


class Rig:
    """Each sector of the disk begins with its own offset, and the writes keep it so."""

    def __init__(self, stack, make, path, slots, flags, parallel=4):
        with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.write(content(0, BLOCKS * BLOCK))
        self.kernel, fuse = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self.kernel.settimeout(60)
        fuse.setblocking(False)
        with suppress(PermissionError):  # Unlike /dev/fuse, a full socket refuses replies. Only root sends hundreds.
            fuse.setsockopt(socket.SOL_SOCKET, SNDBUFFORCE, 8 << 20)
        disk, self.requests, self.news = os.open(path, flags), *(os.eventfd(0, os.EFD_NONBLOCK) for _ in range(2))
        for fd in (disk, self.requests, self.news):
            stack.callback(os.close, fd)
        self.memory = memoryview(mmap.mmap(-1, slots * (PAGE + DATA), flags=mmap.MAP_PRIVATE))
        self.rows, self.lease = array("Q", [0, 0] * (slots + 1)), array("Q", [marked(FOREVER, MARK)])
        self.arguments = {
            "memory": self.memory, "first": 0, "large": 2, "stamp": bytearray(STAMP), "rows": self.rows,
            "lease": self.lease, "mark": MARK, "fuse": fuse.fileno(), "disk": disk, "requests": self.requests,
            "news": self.news, "parallel": parallel, "polls": True,
        }  # fmt: skip
        try:
            memory, stamp = memoryview(mmap.mmap(-1, 2 * PAGE)), memoryview(bytearray(STAMP))
            self.calls = self.arguments["calls"] = Transfers(memory, 1, -1, disk, self.news, stamp)
            stack.callback(self.calls.close)
            self.threads = make(**self.arguments)
        except OSError as error:
            pytest.skip(f"this kernel has no asynchronous I/O: {error}")
        stack.callback(self.threads.close)
        self.threads.start()

    def publish_all(self, file=FILE):
        """Gives a file all blocks of the disk but the first, each at its own place."""
        self.threads.permit(1, FOREVER, True, 512)
        self.threads.allow(file, HANDLE, MAY_WRITE | MAY_FLUSH)
        self.threads.publish(file, 0, BLOCKS, True, array("Q", [1]), array("Q", [1]), array("Q", [BLOCKS - 1]))

    def send(self, unique, opcode, offset=BLOCK, size=512, *, file=FILE, handle=HANDLE, flags=0, place=None):
        body = struct.pack("=QQIIQII", handle, offset, size, p.READ_LOCK_OWNER, 0, flags, 0)
        if opcode == p.FSYNC:
            body = struct.pack("=QII", handle, p.FSYNC_DATA_ONLY, 0)
        elif opcode == p.WRITE:
            body += content(offset if place is None else place, size)
        self.kernel.send(p.HEADER.pack(p.HEADER_SIZE + len(body), opcode, unique, file, 0, 0, 1, 0, 0) + body)

    def wait(self, *sources):
        ready = select.select(sources or [self.kernel, self.requests, self.news], [], [], 60)[0]
        assert ready, "the threads do nothing"
        return ready

    def reply(self):
        reply = self.kernel.recv(2 * DATA)
        length, error, unique = struct.unpack_from("=IiQ", reply)
        assert (length, error) == (len(reply), 0)
        return unique, reply[16:]

    def take(self):
        """Returns the number of the next queued request."""
        while (queued := self.threads.take()) is None:
            assert self.wait(self.requests, self.kernel) == [self.requests], "the threads have answered it"
        return self.give_back(queued[0])

    def give_back(self, index):
        unique = p.HEADER.unpack_from(self.memory, index * (PAGE + DATA) + PAGE - p.HEADER_BUFFER)[2]
        assert self.rows[2 * index] == unique, "FUSE-13"
        self.threads.give_back(index)
        assert self.rows[-2] == unique, "FUSE-13"
        return unique


@contextmanager
def locked_page():
    """Yields the first of the numbers of requests whose replies wait until the end of this block (locked_page.c)."""
    unlocked = os.eventfd(0)
    try:
        yield 0xB10C << 48 | unlocked << 32
    finally:
        os.eventfd_write(unlocked, 1)
        os.close(unlocked)


def content(offset, size):
    return b"".join((at % 2**64).to_bytes(512, "little") for at in range(offset, offset + size, 512))[:size]
