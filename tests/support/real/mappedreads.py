"""A program reads with O_DIRECT into a mapped file of the same mount, while another one makes the kernel write the
pages of that file back (FUSE-41).

    python -m tests.support.real.mappedreads DISK MOUNTPOINT OPTIONS:DEPTH,DEPTH...

If the mount hangs with a DEPTH above 1, even an abort of its connection can hang. So only a kernel in user mode may
run that.
"""

import ctypes
import mmap
import os
import subprocess
import sys
import time
from multiprocessing import get_context
from pathlib import Path

from corral.fuse.mounting import abort_connection
from corral.fuse.mounttable import mounted_at
from corral.real.disk.aio import Queue

SIZE, READ = 64 << 10, 8 << 10
CONTENT = bytes(range(256)) * (READ // 256)
ROUNDS = 3
STILL_S = 20
PASSED = "no mount has waited for itself"


def read(mount, depth, reads, rounds):
    """Every fourth read is of a hole, which the filesystem serves."""
    wake, memory = os.eventfd(0), mmap.mmap(os.open(mount / "memory", os.O_RDWR), SIZE)
    queue = Queue(memoryview(memory), depth, wake)
    queue.fd = os.open(mount / "image", os.O_RDONLY | os.O_DIRECT)
    free = list(range(depth))
    while rounds.value < ROUNDS or len(free) < depth:
        if rounds.value < ROUNDS:
            for number, index in enumerate(free, reads.value):
                offset = 0 if number % 4 else 4 * SIZE
                queue.prepare(index, False, READ * (not offset), READ, offset, 0)
            assert not queue.submit(free)
            free = []
        os.eventfd_read(wake)
        for index, result in queue.collect():
            assert result == READ
            free.append(index)
            reads.value += 1
    assert memory[READ : 2 * READ] == CONTENT


def drop_pages(mount, depth, reads, rounds):
    """An open with O_DIRECT drops the pages, and keeps each one locked until its WRITE is answered."""
    while rounds.value < ROUNDS:
        if reads.value > rounds.value * min(depth, 32):
            for _ in range(10):
                os.close(os.open(mount / "memory", os.O_RDONLY | os.O_DIRECT))
                time.sleep(0.001)
            rounds.value += 1
        time.sleep(0.001)


def run(mount, depth):
    with (mount / "image").open("wb") as image, (mount / "memory").open("wb") as memory:
        image.write(CONTENT)
        image.truncate(8 * SIZE)
        memory.write(bytes(SIZE))
    context = get_context("fork")
    reads, rounds = (ctypes.c_uint64.from_buffer(mmap.mmap(-1, 8)) for _ in range(2))
    programs = [context.Process(target=each, args=(mount, depth, reads, rounds)) for each in (read, drop_pages)]
    for each in programs:
        each.start()
    for each in programs:
        seen = None
        while each.is_alive() and seen != (seen := (reads.value, rounds.value)):
            each.join(STILL_S)
    if hangs := any(each.is_alive() for each in programs):
        print(f"FUSE-41 the mount hangs after {reads.value} reads at a depth of {depth}", flush=True)
        if depth == 1:
            abort_connection(mounted_at(str(mount)))
        for each in programs:
            each.kill()
    assert not hangs
    assert [each.exitcode for each in programs] == [0, 0]
    return reads.value


def main(disk, mount, *cases):
    mount.mkdir()
    for options, depths in (case.split(":") for case in cases):
        corral = [Path(sys.executable).with_name("corral"), "gfs"]
        subprocess.run([*corral, "mount", "-o", f"lockproto=lock_nolock,{options}", disk, mount], check=True)
        for depth in depths.split(","):
            print(f"{options}: {run(mount, int(depth))} reads at a depth of {depth}", flush=True)
        subprocess.run(["umount", mount], check=True)
    print(PASSED)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:])
