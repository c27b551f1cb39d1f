"""What the benchmarks of virtual machines share: fio as a guest, images, XFS, and a cluster on a file without holes."""

import contextlib
import json
import mmap
import os
import re
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from bench import common
from bench.common import Missing, cpu_of
from bench.fusepeers import MIB, PAGE

from corral.localcluster.layout import Layout

NODES: Final = (1, 2, 3)
DETECT: Final = 2.0  # the default of a real cluster


class Run(NamedTuple):
    rates: list[float]  # requests a second, of each guest
    megabytes: float  # a second, of all guests
    cpu_us: float

    @property
    def rate(self) -> float:
        return sum(self.rates)


def fio(paths: Sequence[Path], options: str, seconds: float, pids: Sequence[int] = (), *, once: bool = False) -> Run:
    """Runs one guest on each of these images. `once`: a guest ends early when it has passed through its image."""
    command = ["fio", "--output-format=json", "--thread", "--direct=1", "--ioengine=libaio", "--fallocate=none"]
    command += ["--randrepeat=0", "--norandommap", "--invalidate=0", f"--runtime={seconds * 1000:.0f}ms"]
    command += options.split() + ([] if once else ["--time_based"])
    for number, path in enumerate(paths):
        command += [f"--name=guest{number}", f"--filename={path}"]
    before = cpu_of(pids)
    done = subprocess.run(command, capture_output=True, text=True, timeout=seconds + 300, check=False)
    cpu = cpu_of(pids) - before
    if done.returncode:
        raise SystemExit(f"{' '.join(command)} failed: {done.stderr.strip() or done.stdout[:500]}")
    rates, megabytes, requests = [], 0.0, 0
    for job in json.loads(done.stdout[done.stdout.index("{") :])["jobs"]:
        read, write = job["read"], job["write"]
        wall = max(job["job_runtime"], read["runtime"], write["runtime"], 1) / 1000
        rates.append((read["total_ios"] + write["total_ios"]) / wall)
        megabytes += (read["io_bytes"] + write["io_bytes"]) / wall / 1e6
        requests += read["total_ios"] + write["total_ios"]
    return Run(rates, megabytes, cpu / max(requests, 1) * 1e6)


def first_writes(image: Path, count: int, depth: int = 32, cache: str = "none", pids: Sequence[int] = ()) -> Run:
    """Lets QEMU write 4 KiB into the middle of so many units of 64 KiB, which are scattered over an image of 1 GiB. It
    writes no unit twice, because its step is an odd number of units."""
    command = ["qemu-img", "bench", "-w", "-f", image.suffix[1:], "-t", cache, "-i", "native", "-d", str(depth)]
    command += ["-c", str(count), "-s", "4k", "-o", "28k", "-S", str(6257 << 16), str(image)]
    with common.Spent(pids, own=False) as spent:
        output = subprocess.check_output(command, text=True, timeout=600)
    rate = count / float(re.findall(r"completed in ([\d.]+) seconds", output)[0])
    return Run([rate], rate * PAGE / 1e6, spent.cpu / count * 1e6)


def fill(path: Path, size: int, *, direct: bool = True) -> Path:
    """Writes every block of a file. `direct`: past the page cache."""
    piece = mmap.mmap(-1, MIB)
    piece.write(os.urandom(MIB))
    file = os.open(path, os.O_CREAT | os.O_WRONLY | (os.O_DIRECT if direct else 0), 0o600)
    try:
        for offset in range(0, size, MIB):
            if os.pwrite(file, piece, offset) != MIB:
                raise SystemExit(f"{path} has no room for {size // MIB} MiB")
        os.fsync(file)
    finally:
        os.close(file)
    return path


def sparse(path: Path, size: int) -> Path:
    with path.open("wb") as file:
        file.truncate(size)
    return path


def fragmented(path: Path, extents: int) -> None:
    """Makes an image in which every second block is a hole."""
    sparse(path, 2 * PAGE * extents)
    fio([path], "--rw=write:4k --bs=4k --iodepth=32 --end_fsync=1 --io_size=50%", 600, once=True)


@contextlib.contextmanager
def loop_device(image: Path, *, direct: bool = True) -> Iterator[Path]:
    command = ["losetup", f"--direct-io={'on' if direct else 'off'}", "--show", "--find", image]
    device = subprocess.check_output(command, text=True).strip()
    try:
        yield Path(device)
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


@contextlib.contextmanager
def xfs_on(device: Path) -> Iterator[Path]:
    if shutil.which("mkfs.xfs") is None:
        raise Missing("install xfsprogs")
    subprocess.run(["mkfs.xfs", "-q", "-K", "-m", "reflink=1", device], check=True)
    with tempfile.TemporaryDirectory(prefix="corral-bench-") as mount:
        subprocess.run(["mount", device, mount], check=True)
        try:
            yield Path(mount)
        finally:
            subprocess.run(["umount", mount], check=True)


@contextlib.contextmanager
def removed(paths: list[Path]) -> Iterator[list[Path]]:
    yield paths
    for path in paths:
        path.unlink()


@contextlib.contextmanager
def written_cluster(size: int, within: Path | None = None) -> Iterator[Layout]:
    """Three mounts on a backing file without holes, so that the filesystem below it allocates nothing."""
    with common.cluster(detect=DETECT, within=within) as layout:
        size = size // MIB * MIB
        fill(layout.disk, size)
        common.corral("gfs", "mkfs", str(layout.disk), f"--table={layout.load().name}:home", "--journals=3", "--yes")
        if layout.disk.stat().st_blocks * 512 < size:
            raise SystemExit(f"mkfs has left holes in {layout.disk}, so corral would not be measured as its peers are")
        common.corral("up", "--mount", "--dir", str(layout.root))
        yield layout


def servers_of(layout: Layout) -> list[int]:
    return common.participants(layout, 1) + common.corralds(layout, 1)


@contextlib.contextmanager
def repeated(call: Callable[[], object], seconds: float) -> Iterator[None]:
    """Calls a function in a thread, at once and then at this interval."""
    ended = threading.Event()

    def repeat() -> None:
        due = time.monotonic()
        while not ended.wait(max(0, due - time.monotonic())):
            call()
            due += seconds

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
        running.result()
