"""The rows `aged` of bench/vm.py: an image as it is in daily use, beside XFS with reflinks.

The image of the cluster lies on the same XFS, which is on a loop device. The guest writes 4 KiB at random into 1 GiB,
with 32 requests in flight, unless a row is described here:

    original        the source of a copy that `cp` has made, after that copy got 1,000 writes and was removed
    backup          `dd` reads the image through the page cache, again and again
    qcow2           `qemu-img bench` writes 4 KiB into each second cluster of a new image, 16 in flight
    pause           the longest write of a guest while its image of 100,000 extents is cloned, and then cloned again
"""

import contextlib
import mmap
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from bench.common import Missing, Row
from bench.fusepeers import MIB, PAGE
from bench.guests import fill, fio, fragmented, loop_device, removed, repeated, written_cluster, xfs_on

from corral.real.syscalls import copy_file_range

SIZE: Final = 1024 * MIB
WRITES: Final = "--rw=randwrite --bs=4k --iodepth=32"
EXTENTS: Final = 100_000
CLUSTERS: Final = 4000
RATES: Final = (
    "a plain image",
    "its original, after the clone is removed",
    "aligned to 512 bytes only",
    "also open without O_DIRECT",
    "a backup reads it on this node",
    "a qcow2 image that grows",
)


def _run(*command: object) -> str:
    return subprocess.run([str(word) for word in command], check=True, capture_output=True, text=True).stdout


@contextlib.contextmanager
def xfs(size: int) -> Iterator[Path]:
    if not all(map(shutil.which, ("mkfs.xfs", "losetup", "qemu-img"))):
        raise Missing("install xfsprogs and qemu-utils")
    with (
        tempfile.TemporaryDirectory(prefix="corral-bench-") as directory,
        loop_device(fill(Path(directory, "image"), size)) as device,
        xfs_on(device) as mount,
    ):
        yield mount


def copy(source: Path, target: Path) -> Path:
    _run("cp", source, target)
    return target


def first_thousand(template: Path) -> float:
    """Returns the rate of the first 1,000 writes into a copy, which it then removes."""
    with removed([copy(template, template.with_name("clone.raw"))]) as clone:
        return fio(clone, f"{WRITES} --number_ios=1000", 60, once=True).rate


@contextlib.contextmanager
def backup(image: Path) -> Iterator[None]:
    with repeated(lambda: _run("dd", f"if={image}", "of=/dev/null", "bs=1M"), 0):
        time.sleep(0.5)
        yield


def rates(directory: Path, seconds: float) -> Iterator[float]:
    """Yields the rate of each row of RATES."""
    with removed([fill(directory / name, SIZE) for name in ("image.raw", "base.raw")]) as (image, base):
        yield fio([image], WRITES, seconds).rate
        first_thousand(base)
        time.sleep(2)  # Both filesystems free a file in the background.
        yield fio([base], WRITES, seconds).rate
        yield fio([image], f"{WRITES} --blockalign=512", seconds).rate
        with image.open("rb"):
            yield fio([image], WRITES, seconds).rate
        with backup(image):
            yield fio([image], WRITES, seconds).rate
    with removed([directory / "new.qcow2"]) as (new,):
        _run("qemu-img", "create", "-q", "-f", "qcow2", new, "4G")
        begun = time.perf_counter()
        _run("qemu-img", "bench", *f"-w -t none -i native -d 16 -c {CLUSTERS} -s 4k -S 132k".split(), new)
        yield CLUSTERS / (time.perf_counter() - begun)


def longest_write(image: Path, during: Callable[[], object]) -> float:
    """Returns the milliseconds of the longest write of a guest that writes one block every millisecond."""
    block, times, file = mmap.mmap(-1, PAGE), [0.0], os.open(image, os.O_RDWR | os.O_DIRECT)

    def write() -> None:
        begun = time.perf_counter()
        os.pwrite(file, block, 2 * PAGE * (len(times) % 100))
        times.append(time.perf_counter() - begun)

    with contextlib.closing(os.fdopen(file)), repeated(write, 0.001):
        time.sleep(0.1)
        during()
        time.sleep(0.1)
    return max(times) * 1000


def pauses(directory: Path) -> list[float]:
    def clone(target: Path) -> None:
        with image.open("rb") as source, target.open("wb") as file:
            done = 0
            while count := copy_file_range(source.fileno(), file.fileno(), 1 << 40, done, done):
                done += count
            os.fsync(file)

    with removed([directory / name for name in ("scattered.raw", "first.raw", "second.raw")]) as (image, *clones):
        fragmented(image, EXTENTS)
        return [longest_write(image, lambda: clone(target)) for target in clones]  # noqa: B023


def measure(seconds: float, runs: int) -> list[Row]:
    rows = [Row(title, "/s", "XFS") for title in RATES]
    first = Row(f"the pause for a clone of {EXTENTS:,} extents", "ms", "XFS")
    second = Row("the pause for a second clone", "ms", "the first")
    with xfs(9 * SIZE + SIZE // 2) as plain, written_cluster(6 * SIZE, plain) as layout:
        mount = layout.node(1).mount
        for _ in range(runs):
            ours, theirs = list(rates(mount, seconds)), list(rates(plain, seconds))
            for row, figure, beside in zip(rows, ours, theirs, strict=True):
                row.add(figure, beside=beside)
        for _ in range(runs):
            ours, theirs = pauses(mount), pauses(plain)
            first.add(ours[0], beside=theirs[0])
            second.add(ours[1], beside=ours[0])
        return [*rows, first, second]
