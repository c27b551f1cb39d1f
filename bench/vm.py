"""What virtual machines ask of their images: fio with O_DIRECT and libaio, on each peer in turn.

    plain     a directory of the filesystem that has all backing files ($TMPDIR), usually ext4
    floor     bench/floor.c: one thread of C behind the same FUSE interface, without cluster or journal
    corral    three mounts of a local cluster; the guests run on node 1
    MooseFS   as in bench/fusepeers.py

Every backing file and every image is fully written before it is measured, except the thin image itself. A row that
writes ends with an fsync, which counts. `CPU µs` is what the servers spent for each request of fio.

These rows are measured on all peers:

    randread, randwrite   4 KiB, 32 in flight
    single                random reads of 4 KiB, one at a time
    sync                  random writes of 4 KiB, each followed by fdatasync
    read, write           sequential, 1 MiB, 4 in flight
    thin                  random writes of 64 KiB into a new sparse file, 8 in flight

These are measured on corral alone, and `base`, `beside` and `install` only once:

    eight     eight guests on one node, each as `randwrite` on an image of its own, beside one guest
    watched   `randwrite` while node 2 runs `ls -l`, `du` and `qemu-img info -U` every second, beside an unwatched guest
    scrubbed  `randwrite` while node 2, or node 1 itself, scrubs the image and 5,000 other files, beside no scrub
    base      lock requests while guests on all nodes read one image
    beside    the longest fsync of another file, and read of it by node 2, beside 64 writes of 1 MiB in flight
    extents   `randread` and `randwrite` on an image of 1 TiB with --extents extents, beside the ordinary image.
              The first run after a mount also reads the tree of extents
    install   eight guests on three nodes fill sparse images at once with writes of 64 KiB: how often a node asks for a
              lock that another one has, and the mean size of an extent in the worst image

`aged` has the rows of bench/aged.py: backups, sectors and qcow2, beside XFS. They need 10 GiB of space.
`clones` has the rows of bench/clones.py: first writes and snapshots, beside qcow2 and XFS. They need 23 GiB of space.
`lun` has the rows of bench/lun.py: a LUN with a latency, a quiet guest, and copies. They need 6 GiB of memory.

Each peer is skipped with the reason if it is not installed. Needs root, /dev/fuse, fio, and five times --mib of space.
`python -m bench.vm` measures the corral of that interpreter, and `make bench-vm` the compiled wheel.
"""

import argparse
import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench import aged, clones, common, lun, snapshots
from bench.common import HEADING, Missing, Results, Row, until
from bench.fusepeers import MIB, PAGE, Peer, moosefs
from bench.guests import NODES, Run, fill, fio, removed, repeated, servers_of, sparse, written_cluster
from tests.support.real import mountns

from corral.api.scrubs import ScrubOptions
from corral.fuse.ioctl import scrubbing
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.device import Device
from corral.gfs.locking.glock import EX, INODE, Glock
from corral.gfs.mount import mount as mount_alone
from corral.gfs.tools.fsck import check as fsck
from corral.localcluster.cluster import LocalCluster, ask
from corral.localcluster.layout import Layout
from corral.mount import images

GUESTS: Final = 8
SCRUBBED_FILES: Final = 5000
RANDOM_READ: Final = "--rw=randread --bs=4k --iodepth=32"
RANDOM_WRITE: Final = "--rw=randwrite --bs=4k --iodepth=32 --end_fsync=1"


class Load(NamedTuple):
    title: str
    options: str  # of fio
    unit: str = "/s"
    of: str = "floor"


LOADS: Final = {
    "randread": Load("random read 4 KiB, 32 in flight", RANDOM_READ),
    "randwrite": Load("random write 4 KiB, 32 in flight", RANDOM_WRITE),
    "single": Load("random read, one at a time", "--rw=randread --bs=4k --iodepth=1"),
    "sync": Load("write and fdatasync", "--rw=randwrite --bs=4k --iodepth=1 --fdatasync=1"),
    "read": Load("read 1 MiB", "--rw=read --bs=1M --iodepth=4", "MB/s"),
    "write": Load("write 1 MiB", "--rw=write --bs=1M --iodepth=4 --end_fsync=1", "MB/s"),
    "thin": Load(
        "random write 64 KiB into a thin image", "--rw=randwrite --bs=64k --iodepth=8 --end_fsync=1", of="plain"
    ),
}


# --- the peers -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def floor(directory: Path, size: int) -> Iterator[Peer]:
    if not all(map(shutil.which, ("gcc", "pkg-config"))) or subprocess.call(["pkg-config", "--exists", "fuse3"]):
        raise Missing("install libfuse3-dev, pkg-config and gcc")
    server, mount = directory / "floor", directory / "mount"
    flags = subprocess.check_output(["pkg-config", "--cflags", "--libs", "fuse3"], text=True).split()
    subprocess.run(["gcc", "-O2", "-Wall", Path(__file__).with_name("floor.c"), "-o", server, *flags], check=True)
    mount.mkdir()
    with subprocess.Popen([server, fill(directory / "backing", size), mount]) as process:
        try:
            until(lambda: os.path.ismount(mount), "the floor")
            yield Peer([mount], [process.pid])
        finally:
            subprocess.run(["umount", "--lazy", mount], check=False)
            process.terminate()


# --- the rows of all peers -------------------------------------------------------------------------------------------


def compare(load: Load, peers: dict[str, Peer], options: argparse.Namespace) -> list[Row]:
    thin = load is LOADS["thin"]
    rows = {name: Row(f"{load.title}: {name}", load.unit) for name in peers if not (thin and name == "floor")}
    for _ in range(options.runs):
        for name, row in rows.items():  # in turn, so that all have the same minutes of the machine
            directory, pids = peers[name].mounts[0], peers[name].pids
            with removed([sparse(directory / "thin.img", options.mib * MIB)] if thin else []) as new:
                run = fio(new or [directory / "vm.img"], load.options, options.seconds, pids)
            row.add(run.rate if load.unit == "/s" else run.megabytes, cpu_us=run.cpu_us if pids else None)
    if "corral" in rows and load.of in rows:
        own = rows["corral"]
        own.beside, own.of = rows[load.of].runs, load.of
    return list(rows.values())


# --- the rows of corral alone ----------------------------------------------------------------------------------------


def single(name: str, unit: str, figure: float) -> Row:
    return Row(name, unit, runs=[figure])


class Guests:
    """Each public method measures the rows of its name."""

    def __init__(self, layout: Layout, options: argparse.Namespace) -> None:
        self._layout = layout
        self._options = options
        self._mounts = [layout.node(node).mount for node in NODES]
        self._image = self._mounts[0] / "vm.img"
        self._share = options.mib // GUESTS * MIB

    def _fio(self, paths: Sequence[Path], options: str, *, once: bool = False) -> Run:
        return fio(paths, options, self._options.seconds, servers_of(self._layout), once=once)

    def _lock_count(self, name: str) -> int:
        """Returns the sum of a counter of the locks of all mounts."""
        answers = [asyncio.run(ask(str(self._layout.node(node).socket), "figures")) for node in NODES]
        mounts = [each["figures"]["gfs:home"] for answer in answers for each in answer if "fuse" in each["figures"]]
        assert len(mounts) == len(NODES)
        return sum(figures["glock"][name] for figures in mounts)

    def eight(self) -> list[Row]:
        together = Row("eight guests, together", "/s", "one guest")
        least = Row("eight guests, the slowest", "/s", "an equal share")
        pid = common.mount_process(self._layout, 1)
        with removed([fill(self._mounts[0] / f"guest{n}.img", self._share) for n in range(GUESTS)]) as paths:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # the peak begins anew
            for _ in range(self._options.runs):
                one, run = self._fio([self._image], RANDOM_WRITE), self._fio(paths, RANDOM_WRITE)
                together.add(run.rate, cpu_us=run.cpu_us, beside=one.rate)
                least.add(min(run.rates), beside=run.rate / GUESTS)
            return [together, least, common.peak_memory("eight guests", pid)]

    def watched(self) -> list[Row]:
        there = self._mounts[1]
        commands: list[list[Any]] = [["ls", "-l", there], ["du", there], ["qemu-img", "info", "-U", there / "vm.img"]]
        if shutil.which("qemu-img") is None:
            print("  without qemu-img: install qemu-utils")
            commands.pop()

        def look() -> None:
            for command in commands:
                subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

        row = Row("a guest that another node watches", "/s", "unwatched")
        for _ in range(self._options.runs):
            alone = self._fio([self._image], RANDOM_WRITE)
            with repeated(look, 1.0):
                run = self._fio([self._image], RANDOM_WRITE)
            row.add(run.rate, cpu_us=run.cpu_us, beside=alone.rate)
        return [row]

    def scrubbed(self) -> list[Row]:
        rows = [Row(f"a guest while node {node} scrubs", "/s", "no scrub") for node in (2, 1)]
        many = self._mounts[0] / "many"
        many.mkdir()
        for number in range(SCRUBBED_FILES):
            (many / str(number)).touch()
        for _ in range(self._options.runs):
            for row, mount in zip(rows, self._mounts[1::-1], strict=True):
                alone = self._fio([self._image], RANDOM_WRITE)
                with scrubs_of(mount):
                    run = self._fio([self._image], RANDOM_WRITE)
                row.add(run.rate, cpu_us=run.cpu_us, beside=alone.rate)
        shutil.rmtree(many)
        return rows

    def base(self) -> list[Row]:
        paths = [mount / "vm.img" for mount in self._mounts]
        with contextlib.ExitStack() as stack:
            for path in paths:  # the locks that a guest takes at its start do not count
                stack.enter_context(path.open("rb", buffering=0)).read(PAGE)
            fio(paths, RANDOM_READ, 0.1)
            before = self._lock_count("requests")
            run = self._fio(paths, RANDOM_READ)
            requests = self._lock_count("requests") - before
        return [
            single("a base image on three nodes, reads", "/s", run.rate),
            single("a base image on three nodes, lock requests", "times", requests),
        ]

    def beside(self) -> list[Row]:
        here, there = (mount / "other" for mount in self._mounts[:2])
        syncs, reads = [], []

        def probe() -> None:
            begun = time.perf_counter()
            with here.open("ab", buffering=0) as file:
                file.write(bytes(PAGE))
                os.fsync(file)
            synced = time.perf_counter()
            there.read_bytes()
            syncs.append(synced - begun)
            reads.append(time.perf_counter() - synced)

        with removed([here]), repeated(probe, 0.1):
            self._fio([self._image], "--rw=randwrite --bs=1M --iodepth=64 --end_fsync=1")
        return [
            single("beside load, longest fsync of another file", "ms", max(syncs) * 1000),
            single("beside load, longest read by another node", "ms", max(reads) * 1000),
        ]

    def extents(self) -> list[Row]:
        """Unmounts and mounts again, because a million writes through a mount would take many minutes."""
        count, layout = self._options.extents, self._layout
        apart = (1 << 40) // count // PAGE * PAGE
        title, options = f"1 TiB in {count:,} extents", f" --blockalign={apart}"
        first = Row(f"{title}, first run after a mount", "/s", "an ordinary image")
        rows, free = [first], shutil.disk_usage(self._mounts[0]).free
        with removed([sparse(self._mounts[0] / "scattered.img", apart * count)]) as paths:
            number, mounts = paths[0].stat().st_ino, LocalCluster(layout, layout.load(), print).mounts
            for node in NODES:
                mounts.unmount(node)
            scatter(layout.disk, number, count, apart // PAGE)
            for node in NODES:
                mounts.mount(node)
            run, plain = self._fio(paths, RANDOM_READ + options), self._fio([self._image], RANDOM_READ)
            first.add(run.rate, cpu_us=run.cpu_us, beside=plain.rate)
            for what, load in (("read", RANDOM_READ), ("write", RANDOM_WRITE)):
                rows.append(Row(f"{title}, random {what}", "/s", "an ordinary image"))
                for _ in range(self._options.runs):
                    plain, run = self._fio([self._image], load), self._fio(paths, load + options)
                    rows[-1].add(run.rate, cpu_us=run.cpu_us, beside=plain.rate)
            peak = common.peak_memory(title, common.mount_process(layout, 1))
        # The image is freed in the background, which would disturb the next row.
        common.until(lambda: shutil.disk_usage(self._mounts[0]).free > free - 8 * MIB, "the next row", 600)
        return [*rows, peak]

    def install(self) -> list[Row]:
        """Unmounts, because only the disk shows the extents. So this is the last row."""
        paths = [sparse(self._mounts[n % len(NODES)] / f"new{n}.img", self._share) for n in range(GUESTS)]
        inodes = [path.stat().st_ino for path in paths]
        before = self._lock_count("blocking")
        run = self._fio(paths, "--rw=write --bs=64k --iodepth=8 --end_fsync=1", once=True)
        handed = self._lock_count("blocking") - before
        cluster = LocalCluster(self._layout, self._layout.load(), print)
        for node in NODES:
            cluster.mounts.unmount(node)
        return [
            single("eight installations, together", "MB/s", run.megabytes),
            single("eight installations, hand-overs", "times", handed),
            single("eight installations, mean extent", "MiB", min(mean_extents(self._layout.disk, inodes)) / MIB),
        ]


@contextlib.contextmanager
def scrubs_of(mount: Path) -> Iterator[None]:
    """Lets one scrub follow the other, at the default rate."""
    ended = threading.Event()

    def scrub() -> None:
        for progress in scrubbing.scrub(mount, ScrubOptions()):
            if progress.findings or progress.error or progress.state == "busy":
                raise SystemExit(f"the scrub has failed: {progress}")
            if ended.is_set():
                return

    with repeated(scrub, 0):
        try:
            yield
        finally:
            ended.set()


def scatter(image: Path, number: int, count: int, apart: int) -> None:
    """Gives a sparse file of an unmounted filesystem `count` written extents of one block, `apart` blocks from each
    other. Their content is the random data that the backing file has there."""

    async def write(world: Any, disk: Any, _claim: Any) -> None:
        filesystem = await mount_alone(world, disk, None, slot=0)
        await filesystem.start(None)
        filesystem.finish(None)
        await filesystem.go_live()
        volume, done = filesystem.volume, 0
        inode = await volume.hold_named(number, 0, EX)
        assert inode.extents is not None
        while done < count:
            await volume.throttle()
            spare = 2 * inode.extents.insert_cost
            space = await filesystem.allocation.space(1 + spare, inode.goal_data, inode)
            physical, taken = space.allocate(min(count - done, space.rgrp.available - spare, 100), inode.goal_data)
            for index in range(taken):
                inode.extents.insert(space, (done + index) * apart, physical + index, 1)
            inode.goal_data, done = physical + taken, done + taken
            volume.touch(inode)
            space.done()
        volume.drop(inode, EX)
        await filesystem.destroy()

    images.on_disk(image, write, print, writes=True)


def mean_extents(image: Path, inodes: list[int]) -> list[float]:
    """Returns the mean bytes of an extent for each of these files of an unmounted filesystem."""

    async def read(world: Any, disk: Any, _claim: Any) -> list[float]:
        report = await fsck.check(world, disk)
        if not report.clean:
            raise SystemExit(f"fsck found an error: {report.findings[0].message}")
        device, trees = Device(world, disk), []
        for number in inodes:
            inode = Inode(number, Glock(INODE, number))
            await inode.load(await device.read(number), device.read, device.blocks)
            trees.append(inode.extents)
        counts = [[count for _, _, count in tree.extents()] for tree in trees if tree is not None]
        return [sum(each) / len(each) * PAGE for each in counts]

    return images.on_disk(image, read, print, writes=False)


PEERS: Final = ("plain", "floor", "corral", "MooseFS")
OWN_ROWS: Final = ("eight", "watched", "scrubbed", "base", "beside", "extents", "install")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"{clones.__doc__}\n{lun.__doc__}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    rows = (*LOADS, *OWN_ROWS, "aged", "clones", "lun")
    choices = (*rows, *clones.ROWS, *lun.GROUPS, *lun.CASES)
    parser.add_argument("--rows", nargs="+", choices=choices, default=rows, metavar="ROW", help="default: all")
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=PEERS)
    parser.add_argument("--seconds", type=float, default=4, help="of each run (default: 4)")
    parser.add_argument("--runs", type=int, default=3, help="of each row (default: 3)")
    parser.add_argument("--mib", type=int, default=2048, help="the size of an image (default: 2048)")
    parser.add_argument("--extents", type=int, default=1_000_000, help="each needs 4 KiB more space (default: 1000000)")
    parser.add_argument("--snapshots", type=int, default=snapshots.SNAPSHOTS, help="before `deletion` (default: 100)")
    parser.add_argument("--mount-options", default="rw", metavar="OPTIONS", help="of corral in the rows `lun`")
    parser.add_argument("--against", default="", metavar="OPTIONS", help="further mount options to compare with there")
    parser.add_argument("--json", type=Path, help="default: vm.json and clones.json in bench/results, if complete")
    options = parser.parse_args()
    if options.mib < 64 or options.runs < 1 or options.seconds < 0.1 or not 1 <= options.extents <= 1 << 27:
        parser.error("the least values are --mib 64, --runs 1, --seconds 0.1 and --extents 1; --extents ends at 2^27")
    if options.snapshots < snapshots.KEPT:
        parser.error(f"--snapshots must be at least {snapshots.KEPT}, because so many are deleted")
    options.is_whole = options.rows is rows and options.peers is PEERS and options.mount_options == "rw"
    sizes = all(getattr(options, name) == parser.get_default(name) for name in ("extents", "snapshots"))
    options.has_all_clones = "clones" in options.rows and sizes
    return options


def measure(results: Results, options: argparse.Namespace) -> None:
    size = options.mib * MIB
    with contextlib.ExitStack() as stack:
        peers: dict[str, Peer] = {}
        for name in (name for name in PEERS if name in options.peers):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corral-bench-")))
            try:
                if name == "corral":
                    scattered = options.extents * PAGE * 9 // 8 if "extents" in options.rows else 0
                    layout = stack.enter_context(written_cluster(size + max(size, scattered) * 5 // 4 + 1024 * MIB))
                    peers[name] = Peer([layout.node(1).mount], servers_of(layout))
                elif name == "plain":
                    peers[name] = Peer([directory], [])
                else:
                    peers[name] = stack.enter_context(floor(directory, size) if name == "floor" else moosefs(directory))
            except Missing as reason:
                print(f"without {name}: {reason}")
            else:
                fill(peers[name].mounts[0] / "vm.img", size)
        for name, load in LOADS.items():
            if name in options.rows:
                results.add(*compare(load, peers, options))
        for name in OWN_ROWS:
            if name in options.rows and "corral" in peers:
                results.add(*getattr(Guests(layout, options), name)())


def main() -> None:
    options = parse_options()
    if os.geteuid() or shutil.which("fio") is None:
        sys.exit("this needs root, to mount, and the package fio")
    mountns.enter_own()
    results = Results("vm", mib=options.mib, seconds=options.seconds, runs=options.runs)
    cloned = results if options.json else Results("clones", seconds=options.seconds, runs=options.runs)
    print(HEADING)
    if set(options.rows) & {*LOADS, *OWN_ROWS}:
        measure(results, options)
    try:
        if "aged" in options.rows:
            results.add(*aged.measure(options.seconds, options.runs))
        for row in clones.measure(options):
            cloned.add(row)
        if options.has_all_clones and not options.json:
            cloned.write()
    except Missing as reason:
        print(f"without the rows beside XFS: {reason}")
    for row in lun.measure(options):
        results.add(row)
    if options.json or options.is_whole:
        results.write(options.json)


if __name__ == "__main__":
    main()
