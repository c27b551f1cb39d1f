"""These rows have corral on a LUN, beside a bare LUN or XFS. The peers take turns, in alternating order:

    deep-read, deep-write   eight guests with 32 requests of 4 KiB in flight each, on a LUN that needs 4 ms for a
                            request (tests/support/real/slowlun.py), beside the bare LUN
    deep-dsync              the same with writes with O_DSYNC, 4 in flight each
    bare-read, bare-write, bare-uring, bare-single, bare-sync
                            one guest on a loop device, beside a bare one; and the mount's CPU time for each request
    quiet-idle, quiet-clone, quiet-untar, quiet-copy, quiet-greedy
                            the waits of a guest that reads or writes 4 KiB every 2 ms while its filesystem has other
                            work, beside XFS. Both LUNs are in memory. A long wait also counts for the requests that
                            the guest would have sent meanwhile. The cloned image has 128 extents for each MiB. The
                            four greedy guests have 32 reads of 1 MiB in flight each
    copy-restore, copy-cp, copy-read
                            through the page cache, beside XFS: writes of 64 KiB into a new image, `cp` without a
                            clone, and reads of 1 MiB. No image is cached before, and the last fsync counts
    restart                 the first write into a hole after `corral node restart`, on 20 TiB that are 80 % full
    parts                   two nodes overwrite their halves of a file through the page cache, 4 KiB at a time, beside
                            version 0.5.0. Both versions are interpreted, and have the default mount options

`deep`, `bare`, `quiet` and `copy` select all rows that begin with that word. Their images have at most 512 MiB. In
these rows, a second filesystem with the mount options of --against takes its turns too.
"""

import argparse
import mmap
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import SkipTest

from bench import common
from bench.common import Missing, Row, Spent
from bench.fusepeers import MIB, PAGE, Peer, sources
from bench.guests import DETECT, fill, fio, fragmented, loop_device, repeated, sparse, xfs_on
from tests.released.version import ROOT, V0_5, Version
from tests.support.real.slowlun import slow_lun

from corral.base.time import MILLISECOND
from corral.fuse.mounttable import mounted_at
from corral.localcluster.layout import Layout
from corral.mount import servers
from corral.real import syscalls

MEMORY: Final = "/dev/shm"
GUESTS: Final = 8
SMALL: Final = 8 * MIB  # the image of one of these guests, and of the quiet one
INTERVAL: Final = 0.002  # seconds between two requests of the quiet guest
PART: Final = 500  # blocks
OWN, OTHER = "corral", "against"


class Case(NamedTuple):
    title: str
    work: str  # options of fio, or a shell command that runs in an empty directory beside the images


COPY: Final = "cp --reflink=never --sparse=never ../image new && sync new"
# `cp` would make a call for each extent. The program loads one module, because the import of corral would be measured.
CLONE: Final = f"""
import runpy
copy, done = runpy.run_path({syscalls.__file__!r})["copy_file_range"], 0
while count := copy(0, 1, 1 << 40, done, done):
    done += count
"""
GREEDY: Final = "--direct=1 --ioengine=libaio --bs=1M --iodepth=32 --numjobs=4 --time_based --runtime=${MS}ms"
CASES: Final = {
    "deep-read": Case("LUN of 4 ms, 8 guests with 32 reads", "--rw=randread --iodepth=32"),
    "deep-write": Case("LUN of 4 ms, 8 guests with 32 writes", "--rw=randwrite --iodepth=32"),
    "deep-dsync": Case("LUN of 4 ms, 8 guests with 4 O_DSYNC writes", "--rw=randwrite --iodepth=4 --sync=dsync"),
    "bare-read": Case("32 reads in flight", "--rw=randread --iodepth=32"),
    "bare-write": Case("32 writes in flight", "--rw=randwrite --iodepth=32"),
    "bare-uring": Case("32 reads by io_uring", "--rw=randread --iodepth=32 --ioengine=io_uring"),
    "bare-single": Case("one read at a time", "--rw=randread"),
    "bare-sync": Case("one write with fdatasync", "--rw=randwrite --fdatasync=1"),
    "quiet-idle": Case("a quiet guest alone", "sleep ${MS}e-3"),
    "quiet-clone": Case("a quiet guest beside a clone", '"$PYTHON" -Sc "$CLONE" < fragments > new; sync new'),
    "quiet-untar": Case(
        "a quiet guest beside an untar", 'for n in 1 2 3; do mkdir $n; tar -C $n -xf "$TAR"; done; sync -f .'
    ),
    "quiet-copy": Case("a quiet guest beside a copy", COPY),
    "quiet-greedy": Case("a quiet guest beside greedy ones", f"fio --name=greedy --filename=../image {GREEDY}"),
    "copy-restore": Case("restore of an image", 'dd if="$BACKUP" of=new bs=64k conv=fsync status=none'),
    "copy-cp": Case("cp of an image", COPY),
    "copy-read": Case("buffered read of an image", "dd if=../image of=/dev/null bs=1M status=none"),
}
GROUPS: Final = ("deep", "bare", "quiet", "copy", "restart", "parts")


def in_turns[T](peers: dict[str, Peer], runs: int, measure: Callable[[Peer], T]) -> dict[str, list[T]]:
    found: dict[str, list[T]] = {name: [] for name in peers}
    for run in range(runs):
        for name in reversed(peers) if run % 2 else peers:
            found[name].append(measure(peers[name]))
    return found


@contextmanager
def scratch(mount: Path) -> Iterator[Path]:
    """Yields an empty directory beside an image that is not cached."""
    image = mount / "image"
    fill(image, image.stat().st_size)  # Direct writes also empty the cache of the mount's process.
    with image.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    free = shutil.disk_usage(mount).free
    with tempfile.TemporaryDirectory(dir=mount) as directory:
        yield Path(directory)
    # Both filesystems free files in the background, which would disturb the next run.
    common.until(lambda: shutil.disk_usage(mount).free > free - 8 * MIB, "the next run", 600)
    subprocess.run(["sync", "-f", mount], check=True)


def is_idle(pids: list[int]) -> bool:
    with Spent(pids, own=False) as spent:
        time.sleep(0.5)
    return spent.cpu < 0.025


def wait_until_idle(pids: list[int]) -> None:
    common.until(lambda: is_idle(pids), "the next run", 600)


def waits_of(image: Path, during: Callable[[], object]) -> tuple[float, float, float]:
    """Returns the median, the 99th percentile and the longest of the waits of a quiet guest, in milliseconds."""
    block, waits = mmap.mmap(-1, PAGE), []

    def request() -> None:
        call, offset = random.choice((os.preadv, os.pwritev)), random.randrange(0, SMALL, PAGE)
        begun = time.perf_counter()
        call(file.fileno(), [block], offset)
        took = time.perf_counter() - begun
        waits.extend((took - missed * INTERVAL) * 1000 for missed in range(1 + int(took / INTERVAL)))
        time.sleep(INTERVAL - took % INTERVAL)

    with os.fdopen(os.open(image, os.O_RDWR | os.O_DIRECT)) as file:
        os.pwrite(file.fileno(), block, 0)  # The locks that a guest takes at its start do not count.
        with repeated(request, 0):
            during()
    waits.sort()
    return statistics.median(waits), waits[len(waits) * 99 // 100], waits[-1]


def overwrite_parts(peer: Peer, seconds: float) -> tuple[float, float]:
    """Returns the writes a second of all nodes, and the microseconds of CPU time for each."""
    page = os.urandom(PAGE)

    def overwrite(node: int) -> int:
        count, end = 0, time.monotonic() + seconds
        with (peer.mounts[node] / "parts").open("r+b", buffering=0) as file:
            while not count or time.monotonic() < end:
                os.pwrite(file.fileno(), page, (node * PART + count % PART) * PAGE)
                count += 1
        return count

    (peer.mounts[0] / "parts").write_bytes(page * PART * len(peer.mounts))
    with ThreadPoolExecutor() as threads, Spent(peer.pids, own=False) as spent:
        writes = sum(threads.map(overwrite, range(len(peer.mounts))))
    return writes / spent.wall, spent.cpu / writes * 1e6


class Rig:
    """Each public method measures the group of rows of its name. `stack` removes what it has set up."""

    def __init__(self, stack: ExitStack, options: argparse.Namespace, cases: list[Case]) -> None:
        self._stack, self._options, self._cases = stack, options, cases
        self._size = min(options.mib, 512) * MIB
        self._environment = os.environ | {
            "PYTHON": sys.executable,
            "CLONE": CLONE,
            "MS": f"{options.seconds * 1000:.0f}",
        }

    def _directory(self, within: str | None = None) -> Path:
        return Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="corral-bench-", dir=within)))

    def _lun(self, within: str | None = None) -> Path:
        image = self._directory(within) / "lun"
        fill(image, 3 * self._size + 512 * MIB, direct=within is None)
        return self._stack.enter_context(loop_device(image, direct=within is None))

    def _cluster(self) -> Layout:
        return self._stack.enter_context(common.cluster(nodes=2, detect=DETECT))

    def _mount(self, layout: Layout, name: str, lun: Path, options: str) -> Peer:
        mount, socket = str(self._directory()), str(layout.node(1).socket)
        common.corral("gfs", "mkfs", str(lun), f"--table={layout.load().name}:{name}", "--journals=2", "--yes")
        common.corral("gfs", "mount", "--socket", socket, "-o", options, str(lun), mount)
        self._stack.callback(common.corral, "gfs", "umount", mount)
        return Peer([Path(mount)], [servers.server_of(mounted_at(mount)).pid])

    def _corrals(self, new_lun: Callable[[], Path]) -> dict[str, Peer]:
        layout, common_options, against = self._cluster(), self._options.mount_options, self._options.against
        chosen = {OWN: common_options} | ({OTHER: f"{common_options},{against}"} if against else {})
        return {name: self._mount(layout, name, new_lun(), options) for name, options in chosen.items()}

    def _beside_xfs(self, within: str | None = None) -> dict[str, Peer]:
        xfs = self._stack.enter_context(xfs_on(self._lun(within)))
        peers = {"XFS": Peer([xfs], [])} | self._corrals(partial(self._lun, within))
        for peer in peers.values():
            fill(peer.mounts[0] / "image", self._size)
        return peers

    def _rows(self, title: str, unit: str, found: dict[str, list[Any]]) -> Iterator[Row]:
        """`found` has for each run the figure, and perhaps its CPU time. Its first peer is the comparison."""
        of, against = next(iter(found)), self._options.against
        rows = {OWN: Row(title, unit, of)}
        if OTHER in found:
            rows[OTHER] = Row(f"{title} ({against})", unit, of)
        for name, row in rows.items():
            for (figure, cpu_us), (beside, _) in zip(found[name], found[of], strict=True):
                row.add(figure, cpu_us=cpu_us, beside=beside)
            yield row

    def _guests(self, peers: dict[str, Peer], case: Case, count: int, size: int) -> dict[str, list[Any]]:
        def measure(peer: Peer) -> tuple[float, float]:
            images = [peer.mounts[0] / str(guest) for guest in range(count)] if peer.pids else peer.mounts * count
            run = fio(images, f"--bs=4k --size={size} {case.work}", self._options.seconds, peer.pids)
            return run.rate, run.cpu_us

        return in_turns(peers, self._options.runs, measure)

    def _shell(self, case: Case, directory: Path) -> None:
        command = ["sh", "-ec", case.work]
        subprocess.run(
            command, cwd=directory, env=self._environment, stdout=subprocess.DEVNULL, check=True, timeout=600
        )

    def deep(self) -> Iterator[Row]:
        def new_lun() -> Path:
            path = self._directory() / "lun"
            self._stack.enter_context(slow_lun(path, 512 * MIB, 4 * MILLISECOND))
            return path

        bare, peers = Peer([fill(new_lun(), SMALL)], []), self._corrals(new_lun)
        for peer in peers.values():
            for guest in range(GUESTS):
                fill(peer.mounts[0] / str(guest), SMALL)
        for case in self._cases:
            found = self._guests({"bare LUN": bare} | peers, case, GUESTS, SMALL)
            yield from self._rows(case.title, "/s", found)

    def bare(self) -> Iterator[Row]:
        bare, peers = Peer([self._lun()], []), self._corrals(self._lun)
        for peer in peers.values():
            fill(peer.mounts[0] / "0", self._size)
        for case in self._cases:
            found = self._guests({"bare LUN": bare} | peers, case, 1, self._size)
            yield from self._rows(case.title, "/s", found)
            own, other = ([cpu_us for _, cpu_us in found.get(name, [])] for name in (OWN, OTHER))
            yield Row(f"{case.title}, CPU time", "µs", self._options.against, runs=own, beside=other)

    def quiet(self) -> Iterator[Row]:
        def measure(case: Case, peer: Peer) -> tuple[float, ...]:
            with scratch(peer.mounts[0]) as directory:
                if case is CASES["quiet-clone"]:  # The first clone of an image has the most work.
                    fragmented(directory / "fragments", self._size // PAGE // 2)
                wait_until_idle([pid for each in peers.values() for pid in each.pids])
                return waits_of(peer.mounts[0] / "quiet", partial(self._shell, case, directory))

        peers = self._beside_xfs(MEMORY)
        self._environment["TAR"] = str(sources(self._directory(MEMORY)).archive)
        for peer in peers.values():
            fill(peer.mounts[0] / "quiet", SMALL)
        for case in self._cases:
            found = in_turns(peers, self._options.runs, partial(measure, case))
            for index, what in enumerate(("median", "p99", "worst")):
                figures = {name: [(run[index], None) for run in runs] for name, runs in found.items()}
                yield from self._rows(f"{case.title}, {what}", "ms", figures)

    def copy(self) -> Iterator[Row]:
        def measure(case: Case, peer: Peer) -> tuple[float, float]:
            """The CPU time is that of a MiB."""
            with scratch(peer.mounts[0]) as directory, Spent(peer.pids, own=False) as spent:
                self._shell(case, directory)
            return self._size / spent.wall / 1e6, spent.cpu / (self._size / MIB) * 1e6

        peers = self._beside_xfs()
        self._environment["BACKUP"] = str(fill(self._directory(MEMORY) / "backup", self._size, direct=False))
        for case in self._cases:
            found = in_turns(peers, self._options.runs, partial(measure, case))
            yield from self._rows(case.title, "MB/s", found)

    def restart(self) -> Iterator[Row]:
        row, layout = Row("first write after a restart, 20 TiB at 80 %", "s"), self._cluster()
        lun = self._stack.enter_context(loop_device(sparse(self._directory(MEMORY) / "lun", 20 << 40), direct=False))
        (mount,) = self._mount(layout, OWN, lun, self._options.mount_options).mounts
        images = [sparse(mount / f"thin{run}", 100 << 30) for run in range(self._options.runs)]
        for number in range(64):
            subprocess.run(["fallocate", "--length=256G", mount / str(number)], check=True)
        for image in images:
            common.corral("node", "restart", "1", "--dir", str(layout.root))
            with Spent() as spent:
                fill(image, MIB)
            row.add(spent.wall)
        yield row

    def parts(self) -> Iterator[Row]:
        peers = {}
        for name, version in (("0.5.0", V0_5.checkout(self._directory())), (OWN, Version(OWN, ROOT / "src"))):
            layout = Layout(self._directory())
            self._stack.callback(version.corral, "down", "--dir", layout.root)
            version.corral("up", "--nodes=2", "--mount", f"--detect={DETECT}", "--dir", layout.root)
            peers[name] = Peer([layout.node(node).mount for node in (1, 2)], common.participants(layout, 1, 2))
        found = in_turns(peers, self._options.runs, partial(overwrite_parts, seconds=self._options.seconds))
        yield from self._rows("two nodes overwrite parts of one file", "/s", found)


def measure(options: argparse.Namespace) -> Iterator[Row]:
    chosen = set(GROUPS if "lun" in options.rows else options.rows)
    for group in GROUPS:
        names = [name for name in CASES if name.startswith(group) and {name, group} & chosen]
        if names or group in chosen:
            try:
                with ExitStack() as stack:
                    yield from getattr(Rig(stack, options, [CASES[name] for name in names]), group)()
            except (Missing, SkipTest) as reason:
                print(f"without the rows `{group}`: {reason}")
