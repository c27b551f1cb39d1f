"""The rows `clones` of bench/vm.py: what clones and snapshots cost a guest. Each can be selected by its name.

The image of the cluster lies on XFS with reflinks, and so do the files of the peers.

    overlay       `qemu-img bench` writes 4 KiB into units of 64 KiB that it has not written before. Its image is a new
                  clone of a template of 1 GiB, beside a new qcow2 overlay on such a template. With a flush for each
                  write, both have the cache mode directsync. Only writes in flight together can share a flush, so
                  there is a row with one at a time too
    reflink       the first 1,000 random writes of fio into a copy that `cp` has made, 32 in flight, beside XFS
    thirty        30 guests on three nodes start together, each on a clone of one template of 128 MiB, beside 30 on
                  plain images. Each has 4 requests of 4 to 64 KiB in flight, and one in ten is a write
    deletion      first writes while 24 of --snapshots snapshots are deleted, as in bench/snapshots.py
    preparation   a snapshot of an image with --extents extents, beside a reflink on XFS, and the memory for it

`--rows clones --runs 1 --seconds 1 --extents 20000 --snapshots 24` is a short form.
"""

import argparse
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench import common, snapshots
from bench.aged import SIZE, copy, first_thousand, xfs
from bench.common import Row
from bench.fusepeers import MIB, PAGE
from bench.guests import NODES, fill, fio, first_writes, removed, written_cluster
from bench.lun import wait_until_idle

from corral.localcluster.layout import Layout

ROWS: Final = ("overlay", "reflink", "thirty", "deletion", "preparation")
START: Final = "--rw=randrw --rwmixread=90 --bssplit=4k/50:16k/25:64k/25 --blockalign=4k --iodepth=4"
CLONES: Final = 30
TEMPLATE: Final = 128 * MIB
OVERLAID: Final = (  # Each has its title, the number of writes, how many are in flight, and QEMU's cache mode.
    ("first writes, 32 in flight", 10_000, 32, "none"),
    ("first writes with a flush for each, 32 in flight", 4000, 32, "directsync"),
    ("first writes with a flush for each, one at a time", 1000, 1, "directsync"),
)


class Clones:
    """Each public method measures the rows of its name."""

    def __init__(self, layout: Layout, plain: Path, options: argparse.Namespace) -> None:
        self._plain = plain
        self._options = options
        self._mounts = [layout.node(node).mount for node in NODES]
        self._pids = [common.mount_process(layout, node) for node in NODES]
        self._templates = [directory / "template.raw" for directory in (self._mounts[0], plain)]

    def _settle(self) -> None:
        """Both filesystems free a file in the background, which would disturb the next run."""
        wait_until_idle(self._pids)
        subprocess.run(["sync", "-f", self._plain], check=True)

    def overlay(self) -> Iterator[Row]:
        create = ["qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b"]
        with removed([fill(path, SIZE) for path in self._templates]) as (ours, theirs):
            for title, count, depth, cache in OVERLAID:
                row = Row(title, "/s", "qcow2")
                for _ in range(self._options.runs):
                    self._settle()
                    with removed([copy(ours, ours.with_name("clone.raw"))]) as (clone,):
                        run = first_writes(clone, count, depth, cache, self._pids[:1])
                    self._settle()
                    with removed([theirs.with_name("overlay.qcow2")]) as (overlay,):
                        subprocess.run([*create, theirs, overlay], check=True)
                        row.add(run.rate, cpu_us=run.cpu_us, beside=first_writes(overlay, count, depth, cache).rate)
                yield row

    def reflink(self) -> Iterator[Row]:
        row = Row("the first writes into a clone", "/s", "XFS")
        with removed([fill(path, SIZE) for path in self._templates]):
            for _ in range(self._options.runs):
                rates = []
                for template in self._templates:
                    self._settle()
                    rates.append(first_thousand(template))
                row.add(rates[0], beside=rates[1])
        yield row

    def thirty(self) -> Iterator[Row]:
        def paths(name: str) -> list[Path]:
            return [self._mounts[number % len(NODES)] / f"{name}{number}.raw" for number in range(CLONES)]

        row, seconds = (
            Row(f"{CLONES} clones of one template start", "/s", f"{CLONES} plain images"),
            self._options.seconds,
        )
        with removed([fill(path, TEMPLATE) for path in (self._templates[0], *paths("plain"))]) as (template, *plain):
            for _ in range(self._options.runs):
                with removed([copy(path.with_name(template.name), path) for path in paths("clone")]) as clones:
                    rate = fio(clones, START, seconds).rate
                self._settle()
                row.add(rate, beside=fio(plain, START, seconds).rate)
        yield row

    def deletion(self) -> Iterator[Row]:
        with snapshots.aged_image(self._mounts[0], self._pids[:1], self._options.snapshots) as image:
            yield image.first_writes_while_deleting()

    def preparation(self) -> Iterator[Row]:
        yield snapshots.cloning(self._mounts[0], self._plain, self._options.extents, self._options.runs)[1]
        yield common.peak_memory(f"a snapshot of {self._options.extents:,} extents", self._pids[0])

    def wait_for_space(self) -> None:
        common.until(lambda: shutil.disk_usage(self._mounts[0]).used < SIZE, "the next row", 600)
        self._settle()


def measure(options: argparse.Namespace) -> Iterator[Row]:
    names = [name for name in ROWS if {name, "clones"} & {*options.rows}]
    if not names:
        return
    size = max(6 * SIZE, 4 * PAGE * options.extents * ("preparation" in names))
    with xfs(size + max(size // 2, 4 * SIZE)) as plain, written_cluster(size, plain) as layout:
        clones = Clones(layout, plain, options)
        for name in names:
            clones.wait_for_space()
            yield from getattr(clones, name)()
