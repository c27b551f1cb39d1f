"""Whether the work for each item stays the same when there are ten and a hundred times as many.

Each figure is the CPU time that corral's processes spend for one item, or the memory that one item takes. A row
compares it with the same figure at the smallest size of this run.

    directory   files in one directory: made on node 1, listed on node 2, looked up at random on node 3; nodes 1 and 2
                add more in turn; then node 1 removes the oldest ones by name, and the others by `rm -rf`
    locks       a lock and its unlock, while one program holds so many others; memory of a lock that is held
    waiters     programs' tasks that wait for the same lock: each is granted once
    clients     connections of programs to one node: each connects, locks once and leaves
    volume      `corral gfs mkfs` and `corral gfs fsck` of an image of so many GiB, for each GiB
    mounted     memory of the first mount of an image of so many GiB, for each GiB, when it has read all bitmaps
    offset      a write of 4 KiB so many GiB into a sparse file
    extents     a file of a terabyte with so many extents: a write with fdatasync; a seek to the next data; a write
                on node 1 and then a stat on node 2
    full        a new file of 4 KiB on a filesystem that is full to so many percent, on one node and on two in turn
    nodes       an idle cluster, for each node: ms of CPU time a second

    python -m bench.growth [--only NAME]... [--divide 1] [--json FILE]

`--divide 10` makes every size ten times smaller, for a quick look. The directory of a million files takes half an hour.
"""

import argparse
import asyncio
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import uvloop
from bench.common import HEADING, Results, Row, Spent, cluster, corralds, participants

import corral
from corral.localcluster.layout import Layout

ASKED: Final = 2_000  # operations that are measured among many others
TURNS: Final = 200  # the same, if each passes something from one node to another
AT_ONCE: Final = 500  # requests of one program that are under way
IDLE_SECONDS: Final = 20
SCAN_SECONDS: Final = 900
GIB: Final = 1 << 30
PAGE: Final = os.urandom(4096)

Figures = dict[str, float]


def servers(layout: Layout, nodes: int = 3) -> list[int]:
    numbers = range(1, nodes + 1)
    return corralds(layout, *numbers) + participants(layout, *numbers)


def memory_of(pids: list[int]) -> int:
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return pages * os.sysconf("SC_PAGE_SIZE")


def cost(layout: Layout, count: int, work: Callable[[], object]) -> float:
    """CPU µs of corral's processes for each of `count` items."""
    with Spent(servers(layout), own=False) as spent:
        work()
    return spent.cpu / count * 1e6


def make_in_turn(directories: list[Path], count: int, content: bytes) -> None:
    for number in range(count):
        (directories[number % len(directories)] / f"turn-{number}").write_bytes(content)


# --- what grows ------------------------------------------------------------------------------------------------------


def directory(files: int) -> Figures:
    def make() -> None:
        for number in range(files):
            os.close(os.open(here / str(number), os.O_CREAT | os.O_EXCL | os.O_WRONLY))

    def remove() -> None:
        for number in range(len(names) // 2):
            os.unlink(here / str(number))

    with cluster(mount=True, size="16G") as layout:
        here, second, third = (layout.node(node).mount / "d" for node in (1, 2, 3))
        here.mkdir()
        names = [third / str(number) for number in random.Random(1).sample(range(files), min(files, ASKED))]
        return {
            "create": cost(layout, files, make),
            "ls -l": cost(
                layout, files, lambda: subprocess.run(["ls", "-l", str(second)], stdout=subprocess.DEVNULL, check=True)
            ),
            "stat at random": cost(layout, len(names), lambda: [name.stat() for name in names]),
            "create in turn": cost(layout, TURNS, lambda: make_in_turn([here, second], TURNS, b"")),
            "unlink, unlisted": cost(layout, len(names) // 2, remove),
            "rm -rf": cost(
                layout, files + TURNS - len(names) // 2, lambda: subprocess.run(["rm", "-rf", here], check=True)
            ),
        }


def locks(held: int) -> Figures:
    async def body(layout: Layout) -> Figures:
        async with corral.connect(str(layout.node(1).socket)) as connected:
            space = await connected.lockspace("growth")
            pids = servers(layout)
            before = memory_of(pids)
            for first in range(0, held, AT_ONCE):
                numbers = range(first, min(first + AT_ONCE, held))
                await asyncio.gather(*(space.lock(f"held-{number}", corral.EX) for number in numbers))
            memory = (memory_of(pids) - before) / held
            with Spent(pids, own=False) as spent:
                for number in range(ASKED):
                    async with space.lock(f"asked-{number}", corral.EX):
                        pass
            return {"lock+unlock": spent.cpu / ASKED * 1e6, "memory of a lock": memory}

    with cluster() as layout:
        return uvloop.run(body(layout))


def waiters(count: int) -> Figures:
    async def body(layout: Layout) -> Figures:
        async def wait() -> None:
            async with space.lock("wanted", corral.EX):
                pass

        async with corral.connect(str(layout.node(1).socket)) as connected:
            space = await connected.lockspace("growth")
            with Spent(servers(layout), own=False) as spent:
                async with space.lock("wanted", corral.EX):
                    waiting = [asyncio.ensure_future(wait()) for _ in range(count)]
                    await asyncio.sleep(0.5)
                await asyncio.gather(*waiting)
            return {"grant": spent.cpu / count * 1e6}

    with cluster() as layout:
        return uvloop.run(body(layout))


def clients(count: int) -> Figures:
    async def body(layout: Layout) -> Figures:
        leave = asyncio.Event()
        there = 0

        async def client(number: int) -> None:
            nonlocal there
            async with corral.connect(str(layout.node(1).socket)) as connected:
                space = await connected.lockspace("growth")
                async with space.lock(f"client-{number}", corral.EX):
                    there += 1
                    if there == count:
                        leave.set()
                    await leave.wait()

        with Spent(servers(layout), own=False) as spent:
            await asyncio.gather(*(client(number) for number in range(count)))
        return {"connect, lock, leave": spent.cpu / count * 1e6}

    with cluster() as layout:
        return uvloop.run(body(layout))


def volume(gib: int) -> Figures:
    def run(*arguments: str) -> tuple[float, float]:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        # The child of a new process, so that the largest memory is that of this command alone.
        measured = (
            "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True, capture_output=True); "
            "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
        )
        command = [sys.executable, "-c", measured, sys.executable, "-m", "corral.cli.main", "gfs", *arguments]
        largest = int(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        spent = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        return spent / gib * 1e6, largest * 1024 / gib

    with tempfile.TemporaryDirectory(prefix="corral-bench-") as place:
        image = str(Path(place) / "image")
        made = run("mkfs", "--table", "local:growth", "--size", f"{gib}G", image)
        checked = run("fsck", image)
    return {"mkfs": made[0], "memory of mkfs": made[1], "fsck": checked[0], "memory of fsck": checked[1]}


def mounted(gib: int) -> Figures:
    with cluster(nodes=1, mount=True, size=f"{gib}G") as layout:
        pids = participants(layout, 1)
        for _ in range(SCAN_SECONDS):
            with Spent(pids, own=False) as spent:
                time.sleep(1)
            if spent.cpu < spent.wall / 10:
                return {"memory": memory_of(pids) / gib}
        raise SystemExit(f"the mount of {gib} GiB has not read its bitmaps within {SCAN_SECONDS} s")


def extents(count: int) -> Figures:
    def write() -> None:
        for place in places:
            os.pwrite(file, PAGE, place)
            os.fdatasync(file)

    def watch() -> None:
        for place in places[:TURNS]:
            os.pwrite(file, PAGE, place)
            there.stat()

    apart = 1024 * GIB // count // len(PAGE) * len(PAGE)
    places = [number * apart for number in random.Random(1).choices(range(count - 1), k=ASKED)]
    with cluster(mount=True, size="4G") as layout:
        here, there = (layout.node(node).mount / "image" for node in (1, 2))
        file = os.open(here, os.O_CREAT | os.O_WRONLY)
        try:
            for number in range(count):
                os.pwrite(file, PAGE, number * apart)
            os.fsync(file)
            return {
                "write, fdatasync": cost(layout, ASKED, write),
                "seek": cost(layout, ASKED, lambda: [os.lseek(file, at + len(PAGE), os.SEEK_DATA) for at in places]),
                "write, stat elsewhere": cost(layout, TURNS, watch),
            }
        finally:
            os.close(file)


def offset(gib: int) -> Figures:
    with cluster(mount=True) as layout:
        file = os.open(layout.node(1).mount / "sparse", os.O_CREAT | os.O_WRONLY)

        def write() -> None:
            for number in range(ASKED):
                os.pwrite(file, PAGE, gib * GIB + 2 * number * len(PAGE))
            os.fsync(file)

        try:
            return {"write": cost(layout, ASKED, write)}
        finally:
            os.close(file)


def full(percent: int) -> Figures:
    with cluster(mount=True, size="4G") as layout:
        mount = layout.node(1).mount
        room = os.statvfs(mount)
        with (mount / "ballast").open("wb") as ballast:
            os.posix_fallocate(ballast.fileno(), 0, room.f_bavail * room.f_frsize * percent // 100)

        def make() -> None:
            for number in range(ASKED):
                (mount / str(number)).write_bytes(PAGE)

        own = [layout.node(node).mount / f"of-{node}" for node in (1, 2)]
        for each in own:
            each.mkdir()
        return {
            "create": cost(layout, ASKED, make),
            "create on two nodes": cost(layout, ASKED // 2, lambda: make_in_turn(own, ASKED // 2, PAGE)),
        }


def nodes(count: int) -> Figures:
    with cluster(nodes=count) as layout:
        time.sleep(5)  # what follows a start is over
        with Spent(servers(layout, count), own=False) as spent:
            time.sleep(IDLE_SECONDS)
        return {"idle": spent.cpu / spent.wall / count * 1e3}


# --- all of them -----------------------------------------------------------------------------------------------------


class Scale(NamedTuple):
    measure: Callable[[int], Figures]
    sizes: tuple[int, ...]
    divisible: bool = True


SCALES: Final = {
    "directory": Scale(directory, (1_000, 10_000, 100_000, 1_000_000)),
    "locks": Scale(locks, (5_000, 50_000, 500_000)),
    "waiters": Scale(waiters, (100, 1_000, 10_000)),
    "clients": Scale(clients, (4, 40, 400)),  # corrald serves 512
    "volume": Scale(volume, (100, 1_000, 10_000)),
    "mounted": Scale(mounted, (100, 1_000, 10_000)),
    "offset": Scale(offset, (10, 100, 1_000)),
    "extents": Scale(extents, (1_000, 10_000, 100_000)),
    "full": Scale(full, (1, 30, 90, 99), divisible=False),
    "nodes": Scale(nodes, (2, 8, 32), divisible=False),
}


def unit_of(figure: str) -> str:
    return "bytes" if figure.startswith("memory") else "ms/s" if figure == "idle" else "µs"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=SCALES, action="append")
    parser.add_argument("--divide", type=int, default=1)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    results = Results("growth")
    print(HEADING)
    for name in options.only or SCALES:
        scale = SCALES[name]
        sizes = [size // options.divide if scale.divisible else size for size in scale.sizes]
        first = scale.measure(sizes[0])
        for size in sizes[1:]:
            for figure, value in scale.measure(size).items():
                unit = unit_of(figure)
                row = Row(f"{name}, {size:,}: {figure}", unit, of=f"at {sizes[0]:,}")
                row.add(value, beside=first[figure])
                results.add(row)
        results.write(options.json)  # A later failure must not lose an hour of figures.


if __name__ == "__main__":
    main()
