"""fsck beside e2fsck and xfs_repair: what a repair saves, and what a check costs.

    damage   400 files in 20 directories on 8 GiB. The same damage is done to corral, ext4 and XFS. A row counts the
             files whose content is right after one repair, under any name.
    check    CPU time and peak memory of a check of empty files, 100 in each directory; medians of three. For corral
             also with all these directories destroyed, so that every file is an orphan.
    scan     A search of 4 GiB of data for lost inodes, as a part of the rate of dd with O_DIRECT. Medians of three.
    search   A half-full LUN of 20 TiB has lost a dinode and the header of a group: the blocks that the check searches.
    aged     CPU time of a check for each extent, with four thin images whose extents lie at random in 200 groups.

This program stores no results, so its targets stand here: `check` takes at most 10 times the CPU time of e2fsck, `scan`
reaches 0.7 of dd, `search` reads only the groups in doubt, and `aged` takes at most 10 µs.

    python -m bench.repair [--only NAME]... [--files 200000 2000000]

It needs root, e2fsprogs and xfsprogs. Run it with the compiled wheel: `python -m bench.wheel repair`.
"""

import argparse
import hashlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import BytesIO
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from tests.support.gfs.aged import fallocate
from tests.support.gfs.mounted import on_sparse_disk

from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK
from corral.gfs.disk.overlay import Overlay
from corral.gfs.disk.superblock import Superblock, parse
from corral.gfs.tools.fsck import check as fsck
from corral.gfs.tools.fsck.blocks import Blocks
from corral.gfs.tools.fsck.build import Builder
from corral.gfs.tools.fsck.findings import Findings
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.names import DIRECTORY, REGULAR, Name, directory_fields
from corral.gfs.tools.fsck.remains import groups_in
from corral.gfs.tools.fsck.space import Space
from corral.gfs.tools.fsck.survey import Survey
from corral.gfs.tools.fsck.system import System

CORRAL: Final = (sys.executable, "-m", "corral.cli.main", "gfs")
MIB: Final = 1 << 20
WIDTH: Final = 100  # names in a directory


class Cost(NamedTuple):
    wall: float
    cpu: float
    peak: int


def run(*argv: object) -> Cost:
    """Runs a program, whose exit status may report damage. Its peak memory is at least that of this process."""
    began = time.monotonic()
    quiet = subprocess.DEVNULL
    process = subprocess.Popen([str(word) for word in argv], stdin=quiet, stdout=quiet, stderr=quiet)
    _, process.returncode, usage = os.wait4(process.pid, 0)
    return Cost(time.monotonic() - began, usage.ru_utime + usage.ru_stime, usage.ru_maxrss << 10)


def usual(*argv: object) -> Cost:
    """Returns the run with the median CPU time of three."""
    return sorted((run(*argv) for _ in range(3)), key=lambda cost: cost.cpu)[1]


def make(kind: str, image: Path, size: int, *options: object) -> None:
    image.unlink(missing_ok=True)
    image.touch()
    os.truncate(image, size)
    command = (*CORRAL, "mkfs", "--table=bench:repair", "--yes") if kind == "corral" else (f"mkfs.{kind}", "-q")
    subprocess.run([*command, *map(str, options), image], check=True, capture_output=True)


def superblock_of(image: Path) -> Superblock:
    with image.open("rb") as file:
        return parse(os.pread(file.fileno(), BLOCK, fmt.SUPERBLOCK_AT * BLOCK), fmt.SUPERBLOCK_AT, 1 << 50)


def overwrite(image: Path, offset: int, content: bytes) -> None:
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), content, offset)


# --- damage ----------------------------------------------------------------------------------------------------------


@contextmanager
def mounted(kind: str, image: Path, where: Path) -> Iterator[None]:
    """A filesystem that cannot be mounted looks empty."""
    if kind == "corral":
        run(*CORRAL, "mount", "-o", "lockproto=lock_nolock", image, where)
    else:
        run("mount", "-t", kind, "-o", "loop", image, where)
    try:
        yield
    finally:
        run(*(*CORRAL, "umount") if kind == "corral" else ("umount",), where)


def digests(top: Path) -> set[bytes]:
    found = set()
    for directory, _, names in os.walk(top):
        for name in names:
            with suppress(OSError):
                if os.path.getsize(path := Path(directory, name)) <= MIB:
                    found.add(hashlib.sha256(path.read_bytes()).digest())
    return found


def stripes(image: Path) -> None:
    rng = Random(3)
    for _ in range(30):
        overwrite(image, rng.randrange(256 * MIB >> 16) << 16, rng.randbytes(1 << 16))


def both_ends(image: Path) -> None:
    overwrite(image, 0, bytes(MIB))
    overwrite(image, image.stat().st_size - MIB, bytes(MIB))


DAMAGE: Final[dict[str, Callable[[Path], object]]] = {
    "mkswap": lambda image: run("mkswap", image),
    "zeros over the first MiB": lambda image: overwrite(image, 0, bytes(MIB)),
    "zeros over the first and the last MiB": both_ends,
    "zeros over the first 100 MiB": lambda image: overwrite(image, 0, bytes(100 * MIB)),
    "zeros over the first 128 MiB": lambda image: overwrite(image, 0, bytes(128 * MIB)),
    "noise in 30 stripes of 64 KiB within 256 MiB": stripes,
    "mkfs.ext4 without discard": lambda image: run("mkfs.ext4", "-F", "-E", "nodiscard", image),
    "mkfs.xfs without discard": lambda image: run("mkfs.xfs", "-f", "-K", image),
}


def repair(kind: str, image: Path) -> None:
    if kind == "corral":
        run(*CORRAL, "fsck", "--repair", "--table=bench:repair", "--undo", undo := image.with_name("undo"), image)
        undo.unlink(missing_ok=True)
    elif kind == "xfs":
        run("xfs_repair", "-L", "-f", image)
    else:
        run("e2fsck", "-f", "-y", image)


def damage(directory: Path) -> None:
    where, sound, image = directory / "mnt", directory / "sound", directory / "image"
    where.mkdir()
    table: dict[str, list[int]] = {title: [] for title in DAMAGE}
    for kind in ("corral", "ext4", "xfs"):
        make(kind, sound, 8 << 30)
        rng = Random(1)
        with mounted(kind, sound, where):
            for index in range(400):
                (where / f"guest{index % 20}").mkdir(exist_ok=True)
                (where / f"guest{index % 20}/disk{index}").write_bytes(rng.randbytes(rng.choice([500, 50_000, MIB])))
            right = digests(where)
        for title, harm in DAMAGE.items():
            subprocess.run(["cp", "--sparse=always", sound, image], check=True)
            harm(image)
            repair(kind, image)
            with mounted(kind, image, where):
                table[title].append(len(right & digests(where)))
    print("| right files of 400 after | corral | ext4 | XFS |\n|---|---|---|---|")
    for title, counts in table.items():
        print(f"| {title} | {' | '.join(map(str, counts))} |", flush=True)


# --- check -----------------------------------------------------------------------------------------------------------


def populate(image: Path, files: int) -> list[int]:
    """Writes the dinodes of a tree to a new filesystem, and lets a repair derive the bitmaps. A mount would need a
    quarter of an hour for two million files. Returns the directories."""
    superblock = superblock_of(image)
    places = (at for _, first, count in groups_in(superblock)[3:] for at in range(first + 1, first + count))
    empty = dict.fromkeys(fmt.DINODE_HEAD.names(), 0) | {"nlink": 1, "blocks": 1, "flags": fmt.STUFFED}
    empty |= {"btime_ns": superblock.created_ns, "mode": 0o100644}
    directories: list[int] = []

    def write(number: int, fields: dict[str, int], payload: bytes = b"") -> None:
        block = bytearray(fmt.PAYLOAD_AT) + payload.ljust(fmt.PAYLOAD, b"\0")
        fmt.DINODE_HEAD.pack_into(block, fmt.HEADER_SIZE, *(empty | fields).values())
        os.pwrite(file.fileno(), fmt.seal(block, fmt.DINODE, number, 1, superblock.fsid), number * BLOCK)

    def tree(number: int, parent: int, count: int) -> None:
        each = 1
        while each * WIDTH < count:
            each *= WIDTH
        names = []
        for first in range(0, count, each):
            child = next(places)
            names.append(Name(b"f%d" % len(names), child, child, REGULAR if each == 1 else DIRECTORY))
            if each == 1:
                write(child, {"formal": child})
            else:
                directories.append(child)
                tree(child, number, min(each, count - first))
        row = b"".join(name.pack() for name in names)
        counts = {"items": len(row), "entries": len(names), "nlink": 2 + len(names) * (each > 1)}
        write(number, directory_fields(number, 0o755, parent, parent) | counts, row)

    with image.open("r+b") as file:
        tree(superblock.root, superblock.root, files)
    repair("corral", image)
    subprocess.run([*CORRAL, "fsck", image], check=True, capture_output=True)
    return directories


def e2fsck(directory: Path, files: int) -> Cost:
    image, where = directory / "image", directory / "tree"
    where.mkdir(exist_ok=True)
    make("ext4", image, (1 << 30) + files * BLOCK, "-N", files + files // 10)
    with mounted("ext4", image, where):
        for first in range(0, files, WIDTH):
            (above := where / f"f{first // WIDTH**3}/f{first // WIDTH**2 % WIDTH}/f{first // WIDTH % WIDTH}").mkdir(
                parents=True
            )
            for index in range(WIDTH):
                os.mknod(f"{above}/f{index}")
    return usual("e2fsck", "-f", "-n", image)


def check(directory: Path, sizes: list[int]) -> None:
    print("| files | corral | e2fsck | CPU time of corral / e2fsck | corral, all orphans |\n|---|---|---|---|---|")
    for files in sizes:
        other, image = e2fsck(directory, files), directory / "image"
        make("corral", image, (1 << 30) + files * BLOCK * 11 // 10)
        directories = populate(image, files)
        sound = usual(*CORRAL, "fsck", image)
        for number in directories:
            overwrite(image, number * BLOCK, fmt.ZERO_BLOCK)
        cells = [f"{cost.cpu:.1f} s, {cost.peak >> 20} MiB" for cost in (sound, run(*CORRAL, "fsck", image))]
        print(f"| {files:,} | {cells[0]} | {other.cpu:.1f} s | {sound.cpu / other.cpu:.1f} | {cells[1]} |", flush=True)


# --- scan ------------------------------------------------------------------------------------------------------------


def scan(directory: Path) -> None:
    image, piece = directory / "image", os.urandom(16 * MIB)
    make("corral", image, 4 << 30)
    groups = groups_in(superblock_of(image))
    for _, first, count in groups[3:]:
        for at in range(first + 1, first + count, len(piece) // BLOCK):
            overwrite(image, at * BLOCK, piece[: (first + count - at) * BLOCK])
    os.sync()
    quick = statistics.median(run(*CORRAL, "fsck", image).wall for _ in range(3))
    for number in (*(group[0] for group in groups), superblock_of(image).root):  # So no bitmap is trusted.
        overwrite(image, number * BLOCK, fmt.ZERO_BLOCK)
    pairs = [
        (run("dd", f"if={image}", "of=/dev/null", "bs=4M", "iflag=direct").wall, run(*CORRAL, "fsck", image).wall)
        for _ in range(3)
    ]
    dd, corral = statistics.median(pair[0] for pair in pairs), statistics.median(pair[1] for pair in pairs) - quick
    print(f"scan: {4096 / corral:.0f} MiB/s, dd {4096 / dd:.0f} MiB/s, {dd / corral:.2f} of its rate")


# --- large LUNs, as sparse disks in memory ---------------------------------------------------------------------------


def search(_directory: Path) -> None:
    m, totals = on_sparse_disk((20 << 40) // BLOCK), {}
    for name, size in (("others", 10 << 40), ("image", 64 * MIB)):
        m.touch(name)
        fallocate(m, name, 0, size // BLOCK)
    lost = m.volume.kernel.number_of(m.ino("image")), m.volume.rgrps.entry(len(m.volume.rgrps) - 2)[0]
    m.run(m.fs.destroy())
    for number in lost:
        m.run(m.disk.discard(number * BLOCK, BLOCK))
    began = time.process_time()
    m.run(fsck.check(m.world, m.disk, progress=lambda stage, _, total: totals.update({stage: total})))
    in_groups = totals.get("groups with nameless files", 0) * m.volume.superblock.rgrp_blocks
    searched = (totals["unclaimed blocks"] + in_groups) * BLOCK / (1 << 30)
    print(f"search: at most {searched:.2f} GiB of 10 TiB free; the check needs {time.process_time() - began:.0f} s")


def aged(_directory: Path, images: int = 4, extents: int = 150_000) -> None:
    """Writes the trees with the builder of fsck, and lets a repair derive the bitmaps."""
    m = on_sparse_disk((2 << 40) // BLOCK)
    numbers = [m.volume.kernel.number_of(m.touch(f"image{index}")) for index in range(images)]
    m.run(m.fs.destroy())
    superblock, overlay = m.volume.superblock, Overlay(m.disk)
    groups = groups_in(superblock)
    survey = Survey(
        Blocks(m.world, overlay, superblock, {}, set()), superblock, groups, Findings(BytesIO()), fsck.silent
    )
    recorded = Groups(survey)
    m.run(recorded.load())
    builder = Builder(survey, Space(survey, recorded, System(survey)))
    places = Random(1).sample(range(200 * (groups[0][2] // 16)), images * extents)
    for index, number in enumerate(numbers):
        items = [
            (256 * at, groups[9 + place % 200][1] + place // 200 * 16, 16)
            for at, place in enumerate(places[index::images])
        ]
        m.run(builder.file(number, items))
        m.run(survey.blocks.edit(number, {"size": extents * MIB}))
    for number in overlay.numbers():
        m.run(m.disk.write(number * BLOCK, [overlay.get(number) or b""]))
    for header, _, _ in groups[9:209]:  # Otherwise these bitmaps would contradict the images.
        m.run(m.disk.discard(header * BLOCK, BLOCK))
    m.disk.is_empty = lambda _first, _end: True
    m.check(repair=True)
    began = time.process_time()
    assert m.check().clean
    print(f"aged: {(time.process_time() - began) * 1e6 / len(places):.1f} µs for each of {len(places):,} extents")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=("damage", "check", "scan", "search", "aged"))
    parser.add_argument("--files", type=int, nargs="+", default=[200_000, 2_000_000])
    options = parser.parse_args()
    parts = {"damage": damage, "check": lambda directory: check(directory, options.files), "scan": scan}
    parts |= {"search": search, "aged": aged}
    for name in options.only or parts:
        with tempfile.TemporaryDirectory(prefix="corral-bench-", dir="/var/tmp") as directory:
            parts[name](Path(directory))


if __name__ == "__main__":
    main()
