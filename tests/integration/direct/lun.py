"""A LUN with a latency and a volatile cache, which records its writes and flushes.

It is a loop device over a file of a FUSE server: python -m tests.integration.direct.lun DIRECTORY
After SIGUSR1, the next write stores only its first half, and fails.
"""

import asyncio
import errno
import os
import random
import signal
import struct
import subprocess
import sys
import time
from contextlib import contextmanager
from itertools import dropwhile
from pathlib import Path

import uvloop

from corral.api.gfs import ROOT, Caller
from corral.fuse.mount import mount
from corral.fuse.mounting import unmount
from corral.gfs.disk import format as fmt
from corral.mount import images
from tests.integration.fuse_support import ROOT_DIRECTORY
from tests.integration.localdisk import loop_device
from tests.support.engines.gfs.crash import crash_image
from tests.support.models.memfs import MemoryFilesystem
from tests.support.real.directio import MIB, PUNCH_HOLE, fallocate

SIZE = 64 << 20
# An entry has its time, an offset and a length. A flush has no length, and as its offset the entries that it covers.
ENTRY = struct.Struct("=QQQ")
LATENCIES_S = (0, 0, 0, 0.001, 0.004)


class Array(MemoryFilesystem):
    """Each request takes effect after a random delay, so later ones overtake it."""

    def __init__(self, log):
        super().__init__()
        self.direct = True
        self.log, self.entries, self.must_fail = log, 0, False

    def record(self, offset, data):
        os.writev(self.log, [ENTRY.pack(time.monotonic_ns(), offset, len(data)), data])
        self.entries += 1

    async def read(self, *arguments, **_):
        await asyncio.sleep(random.choice(LATENCIES_S))
        return await super().read(*arguments)

    async def write(self, ino, handle, offset, data, **options):
        fails, self.must_fail = self.must_fail, False
        data = bytes(data[: -(-len(data) // 1024) * 512] if fails else data)
        await asyncio.sleep(random.choice(LATENCIES_S))
        self.record(offset, data)
        await super().write(ino, handle, offset, data, **options)
        if fails:
            raise OSError(errno.EIO, "the path has failed")
        return len(data)

    async def fsync(self, *_, **__):
        covered = self.entries
        await asyncio.sleep(random.choice(LATENCIES_S))
        self.record(covered, b"")

    async def fallocate(self, *_):
        raise OSError(errno.EOPNOTSUPP, "this LUN has no discard")


async def serve(directory, content):
    array = Array(os.open(directory / "log", os.O_WRONLY))
    entry = await array.mknod(ROOT, b"lun", 0o100600, 0, Caller(0, 0, 0))
    array.nodes[entry.ino].data[:] = content
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, setattr, array, "must_fail", True)
    mounted = await mount(lambda _: array, str(directory / "array"))
    print("mounted", flush=True)
    await mounted.run()


def is_commit(data):
    return fmt.HEADER.unpack_from(data)[:2] == (fmt.MAGIC, fmt.LOG_HEADER)


def is_metadata(data):
    return fmt.HEADER.unpack_from(data)[0] == fmt.MAGIC


class Lun:
    """Follows the record of the array. `durable` is the content without the writes in `cached`."""

    def __init__(self, device, server, log, content):
        self.device, self.server, self.log = device, server, log
        self.durable, self.cached = bytearray(content), {}
        self.entries = self.position = 0

    def fail_a_write(self):
        self.server.send_signal(signal.SIGUSR1)

    def follow(self, until):
        """Goes through the record up to a time. It yields the time of each flush, while that has no effect yet."""
        while len(head := os.pread(self.log, ENTRY.size, self.position)) == ENTRY.size:
            at, offset, length = ENTRY.unpack(head)
            data = os.pread(self.log, length, self.position + ENTRY.size)
            if at > until or len(data) < length:
                break
            if data:
                self.cached[self.entries] = ("write", offset, data)
            else:
                yield at
                for _, start, written in [self.cached.pop(each) for each in list(self.cached) if each < offset]:
                    self.durable[start : start + len(written)] = written
            self.entries, self.position = self.entries + 1, self.position + ENTRY.size + length
        fallocate(self.log, PUNCH_HOLE, 0, self.position)

    @property
    def has_commit_behind_data(self):
        """Returns whether a commit could overtake data that the array has received before it."""
        writes = [data for _, _, data in self.cached.values()]
        return any(map(is_commit, dropwhile(is_metadata, writes)))

    def without_cached_data(self):
        """Returns the content after a loss of power that spares only the metadata in the cache."""
        image = bytearray(self.durable)
        for _, offset, data in self.cached.values():
            if is_metadata(data):
                image[offset : offset + len(data)] = data
        return image

    def after_power_loss(self, rng):
        return crash_image(self.durable, list(self.cached.values()), len(self.cached), rng)


@contextmanager
def recording_lun(directory):
    """Yields a LUN with an empty filesystem. Its free blocks have other bytes than zeros."""
    image = directory / "formatted.img"
    image.write_bytes(bytes(MIB).ljust(SIZE - MIB, b"\xff") + bytes(MIB))
    images.mkfs(image, SIZE, cluster="local", name="home", journals=2, tell=print)
    content = image.read_bytes()
    assert content.count(b"\xff" * MIB) > 16
    (directory / "array").mkdir()
    command = [sys.executable, "-m", __name__, directory]
    with (
        (directory / "log").open("w+b") as log,
        subprocess.Popen(command, cwd=ROOT_DIRECTORY, stdout=subprocess.PIPE) as server,
    ):
        assert server.stdout.readline() == b"mounted\n"
        try:
            with loop_device(directory / "array/lun", "--direct-io=on", "--sector-size=512") as device:
                yield Lun(Path(device), server, log.fileno(), content)
        finally:
            server.kill()
            unmount(str(directory / "array"), lazy=True)


if __name__ == "__main__":
    uvloop.run(serve(Path(sys.argv[1]), Path(sys.argv[1], "formatted.img").read_bytes()))
