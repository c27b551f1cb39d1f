"""Hosts clone a qcow2 image while QEMU writes ordered records into it (GFS-154).

    python -m tests.clones.story DISK DIRECTORY HOSTS CLONES

The file has 10 GiB, mostly as holes. The records go in turn to its start, to a place behind 9 GiB, and to a new cluster
at its end. Each is flushed before the next one begins, so a state of the disk has the first records and no others.
"""

import fcntl
import mmap
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from corral.fuse.ioctl import cloning
from corral.real import syscalls
from tests.support.real.stories import cluster_on, until

GIB, CLUSTER, RECORD = 1 << 30, 1 << 16, 512
AREAS = ((0, RECORD), (9 * GIB, RECORD), (10 * GIB, CLUSTER))  # Each has its start and the distance of its records.
IMAGE = "guest.qcow2"
LEAKS = 3  # `qemu-img check` has found only unused clusters, as after any loss of power.
PASSED = "each clone is a state of the disk"


def place(number):
    start, distance = AREAS[number % len(AREAS)]
    return start + number // len(AREAS) * distance


def pattern(number):
    return number % 255 + 1


class Guest:
    def __init__(self, image):
        self.image = image
        self.flushed = 0
        self.ending = threading.Event()

    def run(self):
        command = ["qemu-io", "--format=qcow2", "--cache=directsync", "--aio=native", self.image]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as qemu:
            while not self.ending.is_set():
                print("write -P", pattern(self.flushed), place(self.flushed), RECORD, file=qemu.stdin, flush=True)
                assert "wrote" in (answer := qemu.stdout.readline()), answer
                qemu.stdout.readline()
                self.flushed += 1
            qemu.communicate()

    def goes_on(self):
        goal = self.flushed + len(AREAS)
        until(lambda: self.flushed >= goal, "the guest to write")


def records_in(image, count):
    """Returns the first records, by the two levels of tables of qcow2."""

    @cache
    def page(number):
        return os.pread(fd, 4096, number * 4096)

    def read(offset, length):
        return page(offset // 4096)[offset % 4096 :][:length]

    def entry(table, index):
        value = int.from_bytes(read(table + 8 * index, 8)) if table else 0
        return 0 if value & 1 else value % (1 << 56)

    def record(offset):
        upper, lower = divmod(offset // CLUSTER, CLUSTER // 8)
        cluster = entry(entry(int.from_bytes(read(40, 8)), upper), lower)
        return read(cluster + offset % CLUSTER, RECORD) if cluster else bytes(RECORD)

    fd = os.open(image, os.O_RDONLY | os.O_DIRECT)
    try:
        return [record(place(number)) for number in range(count)]
    finally:
        os.close(fd)


def check(clone, least, most):
    done = subprocess.run(["qemu-img", "check", "-T", "none", clone], capture_output=True, text=True, check=False)
    assert done.returncode in (0, LEAKS), f"GFS-154 {clone.name}: {done.stderr[:500]}"
    found = records_in(clone, most + 10 * len(AREAS))
    count = next((number for number, each in enumerate(found) if each != bytes([pattern(number)]) * RECORD), -1)
    assert least <= count <= most, f"GFS-154 {clone.name} has {count} records, and the disk had {least} to {most}"
    assert set(found[count:]) == {bytes(RECORD)}, f"GFS-154 {clone.name} lacks record {count}, and has a later one"


def check_the_kernel(mount):
    """The copy of one byte writes back a far page of the source, and the kernel learns the size of the target."""
    far = 5 * GIB
    with (mount / "mapped").open("w+b") as source, (mount / "marked").open("w+b") as target:
        source.truncate(far + 4)
        with mmap.mmap(source.fileno(), 4, offset=far) as page:
            page[:] = b"page"
            fcntl.ioctl(target, cloning.MARK)
            syscalls.copy_file_range(source.fileno(), target.fileno(), 1, 0, 0)
        with (mount / "end").open("wb") as end:
            assert syscalls.copy_file_range(target.fileno(), end.fileno(), 100, far, 0) == 4
    assert (mount / "end").read_bytes() == b"page"
    for content in (b"", b"1", b"small" * 2000):
        (mount / "end").write_bytes(content)
        assert cloning.clone(mount / "end", copy := mount / f"small{len(content)}") == len(content)
        assert copy.read_bytes() == content


def run(disk, directory, hosts, count):
    def clone_on(node):
        mount, made = cluster.mounts.place(node), []
        for number in range(count):
            guest.goes_on()
            target, least = mount / f"clone-{node}-{number}", guest.flushed
            assert cloning.clone(mount / IMAGE, target) > 10 * GIB
            made.append((target, least, guest.flushed + 1))
        return made

    with cluster_on(disk, directory, nodes=hosts, detect=20) as cluster, ThreadPoolExecutor() as pool:
        guest = Guest(cluster.mounts.place(1) / IMAGE)
        create = ["qemu-img", "create", "-q", "-f", "qcow2", "-o", "preallocation=metadata", guest.image, "10G"]
        for command in (create, ["qemu-img", "resize", "-q", guest.image, "20G"]):
            subprocess.run(command, check=True)
        running = pool.submit(guest.run)
        try:
            clones = [each for made in pool.map(clone_on, cluster.config.node_ids) for each in made]
        finally:
            guest.ending.set()
            running.result()
        for each in clones:
            check(*each)
        check_the_kernel(cluster.mounts.place(1))
        for node in cluster.config.node_ids:
            cluster.mounts.unmount(node)
    print(f"Linux {os.uname().release}: {len(clones)} clones during {guest.flushed} records; {PASSED}")


if __name__ == "__main__":
    run(Path(sys.argv[1]), Path(sys.argv[2]), *map(int, sys.argv[3:]))
