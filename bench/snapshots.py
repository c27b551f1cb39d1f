"""The cost of snapshots for a guest, beside XFS with reflinks (root).

python -m bench.snapshots [--extents 1000000] [--runs 3] [--guests 500] [--rows pause age list]

pause   A guest writes 4 KiB at random all the time, with 32 requests in flight. The pause is the time of the last
        step of a clone, for which a snapshot stops the guest. On XFS that is the whole reflink. For qcow2 it is
        `qemu-img snapshot` of an image on XFS with as many clusters, which stops a guest too.
age     An image of 1 GiB gets 100 snapshots, of which 24 are kept. Its guest rewrites 1,000 places between two.
        An overwrite copies no shared blocks. All 24 are deleted at once.
list    `corral snapshot list` on another node than the one that has written the manifests. Then that overview, the
        list of one guest and `corral health` take turns with the same commands of version 0.5.0.
"""

import argparse
import os
import statistics
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from bench import common
from bench.aged import SIZE, WRITES, xfs
from bench.common import Results, Row
from bench.fusepeers import PAGE
from bench.guests import fill, fio, first_writes, fragmented, removed, written_cluster
from bench.lun import is_idle, wait_until_idle
from msgspec.structs import replace
from tests.released.version import ROOT, V0_5, Version

import corral
from corral.guests.adapters import store
from corral.guests.pure.records import Guest
from corral.snapshots import directories, space
from corral.snapshots.definition import Definition
from corral.snapshots.manifest import encode
from corral.snapshots.subject import GUEST, Subject

READS: Final = "--rw=randread --bs=4k --iodepth=32"
BEFORE: Final = "the same before"
SNAPSHOTS: Final = 100
KEPT: Final = 24
GUESTS: Final = 500
EACH: Final = 30


@contextmanager
def guest(image: Path) -> Iterator[None]:
    """Overwrites the blocks of a fragmented image, so that it keeps its extents."""
    options = f"--name=guest --thread --direct=1 --ioengine=libaio --time_based --runtime=1h {WRITES} --blockalign=8k"
    with subprocess.Popen(["fio", *options.split(), "--norandommap", f"--filename={image}"], stdout=-3) as running:
        try:
            time.sleep(2)
            yield
            if running.poll() is not None:
                raise SystemExit("the guest has ended early")
        finally:
            running.terminate()


def cloning(mount: Path, plain: Path, extents: int, runs: int) -> tuple[Row, Row]:
    """Returns the rows of the pause and of the preparation. XFS does both in one step."""
    last = Row(f"the pause for a snapshot of {extents:,} extents", "ms", "XFS")
    whole = Row(f"the preparation of a snapshot of {extents:,} extents", "s", "XFS")
    with removed([each / "image.raw" for each in (mount, plain)]) as (ours, theirs):
        for image in (ours, theirs):
            fragmented(image, extents)
        for _ in range(runs):
            with guest(theirs), removed([theirs.with_name("clone.raw")]) as (target,):
                began = time.perf_counter()
                subprocess.run(["cp", "--reflink=always", theirs, target], check=True)
                beside = time.perf_counter() - began
            with guest(ours), corral.Clone(ours, ours.with_name("clone.raw")) as clone:
                began = time.perf_counter()
                while not clone.prepare():
                    pass
                whole.add((prepared := time.perf_counter()) - began, beside=beside)
                clone.finish()
                last.add(1000 * (time.perf_counter() - prepared), beside=1000 * beside)
    return last, whole


def pause(mount: Path, plain: Path, extents: int, runs: int) -> list[Row]:
    last, _ = cloning(mount, plain, extents, runs)
    internal = Row("that pause, beside an internal snapshot", "ms", "qcow2", runs=last.runs)
    with removed([plain / "image.qcow2"]) as (image,):
        create = ["qemu-img", "create", "-qfqcow2", "-opreallocation=metadata,extent_size_hint=0"]
        subprocess.run([*create, image, str(extents << 16)], check=True)
        for run in range(runs):
            began = time.perf_counter()
            subprocess.run(["qemu-img", "snapshot", "-c", f"s{run}", image], check=True)
            internal.beside.append(1000 * (time.perf_counter() - began))
    return [last, internal]


class AgedImage:
    """An image of 1 GiB and its snapshots. `pids` has the process of its mount."""

    def __init__(self, mount: Path, pids: list[int]) -> None:
        (mount / "aged").mkdir()
        self.path = fill(mount / "aged/image.raw", SIZE)
        self.subject = directories.subject_of(str(mount / "aged"), {"home": str(mount)})
        self._pids = pids

    def take(self, count: int) -> None:
        for _ in range(count):
            fio([self.path], f"{WRITES} --number_ios=1000", 60, once=True)
            directories.create(self.subject, "", {"last": KEPT}, "", "")
        self._renew()

    def _renew(self) -> None:
        with suppress(corral.ClusterError):
            self.subject.delete("stays")
        directories.create(self.subject, "stays", None, "", "")
        wait_until_idle(self._pids)  # The mount frees a deleted snapshot in the background.

    def while_deleting(self, measure: Callable[[], float]) -> float:
        with ThreadPoolExecutor(1) as pool:
            automatic = [each.id for each in self.subject.listing().snapshots if each.is_automatic]
            deleting, rate = pool.submit(self.subject.delete, *automatic), measure()
            if is_idle(self._pids):
                raise SystemExit("the deletion has ended before the measurement")
        deleting.result()
        return rate

    def first_writes_while_deleting(self) -> Row:
        def copying() -> float:
            return first_writes(self.path, 10_000).rate

        row, before = Row(f"first writes after a snapshot while {KEPT} snapshots are deleted", "/s", BEFORE), copying()
        self._renew()
        row.add(self.while_deleting(copying), beside=before)
        return row


@contextmanager
def aged_image(mount: Path, pids: list[int], snapshots: int) -> Iterator[AgedImage]:
    image = AgedImage(mount, pids)
    image.take(snapshots)
    yield image
    for manifest in image.subject.listing().snapshots:
        image.subject.delete(manifest.id)
    image.subject.unlock()
    image.path.unlink()


def age(mount: Path, pids: list[int], runs: int) -> list[Row]:
    def overwriting() -> float:
        return fio([image.path], WRITES, 3).rate

    reads = Row(f"random reads after {SNAPSHOTS} snapshots, with {KEPT} kept", "/s", "a new image")
    later = Row(f"overwrites while {KEPT} snapshots are deleted", "/s", BEFORE)
    control = Row("overwrites beside a process that only computes", "/s", BEFORE)
    with removed([fill(mount / "new.raw", SIZE)]) as new, aged_image(mount, pids, SNAPSHOTS) as image:
        for _ in range(runs):
            reads.add(fio([image.path], READS, 3).rate, beside=fio(new, READS, 3).rate)
        fio([image.path], "--rw=write --bs=1m", 600, once=True)
        for _ in range(runs):
            with subprocess.Popen(["timeout", "4", "sh", "-c", "while :; do :; done"]):
                rate = overwriting()
            control.add(rate, beside=overwriting())
        later.add(image.while_deleting(overwriting), beside=statistics.median(control.beside))
    return [reads, later, control]


def write_guests(mount: Path, guests: int) -> None:
    """Writes the records, the manifests and the usage files, because the lists read no other file."""
    (mount / "one").mkdir()
    (mount / "one/image.raw").write_bytes(bytes(PAGE))
    directories.create(model := directories.subject_of(str(mount / "one"), {"home": str(mount)}), "", None, "", "")
    model.unlock()
    (manifest,), share = model.listing().snapshots, space.Share("", {"home": SIZE}, time.time())
    ids = tuple(f"20270101T0000{it:02}Z-00000000" for it in range(EACH))
    shares = {each: replace(share, successor=after) for each, after in zip(ids, (*ids[1:], ""), strict=True)}
    (records := mount / ".guests").mkdir(0o700)
    for number in range(guests):
        known = Definition(str(uuid.uuid4()), f"g{number}", f"<domain>{'<!-- a device -->' * 300}</domain>", 0, {})
        (records / known.uuid).write_bytes(store.encode(Guest(known, 1)))
        (place := Subject(GUEST + known.uuid, model.mounts).place("home")).mkdir()
        for each in ids:
            (place / f"{each}@home").mkdir()
            content = replace(manifest, id=each, subject=known.name, items=(), definition=known)
            (place / f"{each}.manifest").write_bytes(encode(content))
        (place / space.USAGE).write_bytes(encode(space.Usage(known.name, "home", manifest.time, ids, None, shares)))
    os.sync()


def listing(mount: Path, socket: Path, guests: int, runs: int, scratch: Path) -> list[Row]:
    def seconds(version: Version, words: str) -> float:
        began = time.perf_counter()
        version.corral("--socket", socket, *words.split(), accept=(0, 1) if words == "health" else (0,))
        return time.perf_counter() - began

    write_guests(mount, guests)
    own, released = Version("this version", ROOT / "src"), V0_5.checkout(scratch / "released")
    size = f"{guests} guests with {EACH} snapshots"
    rows = [Row(f"`list` of {size}, {when}", "s", runs=[seconds(own, "snapshot list")]) for when in ("first", "again")]
    common.corral("--socket", str(socket), "snapshot", "list", str(socket.parent / "mnt/one"))  # Health gets the sum.
    for title, words in (
        ("overview", "snapshot list"),
        ("quick list", "snapshot list --quick g0"),
        ("health check", "health"),
    ):
        rows.append(row := Row(f"the {title} with {size}", "s", "0.5.0"))
        for version in (own, released):  # Each reads other files, whose locks this node then has.
            seconds(version, words)
        for _ in range(3 * runs):
            row.add(seconds(own, words), beside=seconds(released, words))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--extents", type=int, default=1_000_000)
    parser.add_argument("--guests", type=int, default=GUESTS)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--rows", nargs="+", choices=("pause", "age", "list"), default=("pause", "age", "list"))
    parser.add_argument("--json", type=Path, help="write the results to this file")
    arguments, results = parser.parse_args(), Results("snapshots")
    size = max(6 * SIZE, 4 * PAGE * arguments.extents)
    with xfs(2 * size) as plain, written_cluster(size, plain) as layout:
        mount = layout.node(1).mount
        if "pause" in arguments.rows:
            results.add(*pause(mount, plain, arguments.extents, arguments.runs))
        if "age" in arguments.rows:
            results.add(*age(mount, [common.mount_process(layout, 1)], arguments.runs))
        if "list" in arguments.rows:
            results.add(*listing(mount, layout.node(2).socket, arguments.guests, arguments.runs, plain))
    results.write(arguments.json)


if __name__ == "__main__":
    main()
