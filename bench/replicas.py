"""The transfer of snapshots through ssh to XFS, beside `ssh cat`, rsync and restic (root).

python -m bench.replicas [--gib 20] [--extents 1000000] [--runs 3] [--rows first changes seed hourly memory]

first    An image is half holes and half random data. `ssh cat` copies a file with only that data, and syncs it.
changes  1 % of a full image is rewritten at random in blocks of 4 KiB. `rsync --inplace` gets the same snapshot through
         the same ssh. restic has a local repository on that XFS. These two run only once. A transfer without changes
         stands beside a bare `cp --reflink` of its point through ssh. The limited one runs beside a guest that reads.
seed     The first point is copied to the receiver with `cp -a`, and 5 % of the blocks change before the next transfer.
hourly   The same 1 % goes to two directories, one by this version and one by version 0.5.0 on both sides. The last
         slice of each receiver is dated an hour back, so it reads as much as under an hourly schedule.
memory   The peak of the sender and of a local receiver, for a difference of an image of 1 TiB.

Each time is that of the whole command. It needs four times the image's size as space, and an hour.
"""

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from bench.aged import WRITES
from bench.common import Results, Row
from bench.fusepeers import MIB, PAGE
from bench.guests import fio, fragmented, sparse, written_cluster
from bench.snapshots import READS
from tests.released.version import V0_5

from corral.localcluster.demo.ha.hosts import isolate_process
from corral.localcluster.demo.ha.site import HOST, Site
from corral.snapshots.manifest import decode, encode
from corral.snapshots.replicas.checks import CHECKED, Checked

FILL: Final = "--bs=1m --iodepth=4 --refill_buffers --end_fsync=1"


def timed(*words: object) -> tuple[float, str]:
    os.sync()
    began = time.perf_counter()
    output = subprocess.check_output([*map(str, words)], text=True)
    return time.perf_counter() - began, output


def snapshot(image: Path) -> Path:
    """Makes a snapshot, and returns the path of the image in it."""
    subprocess.check_output(["corral", "snapshot", "create", image.parent, "--keep=last=1"])
    listed = json.loads(subprocess.check_output(["corral", "snapshot", "list", "--quick", "--json", image.parent]))
    return Path(listed["snapshots"][-1]["files"][str(image)])


def send(image: Path, target: object, *options: str) -> tuple[float, dict[str, Any]]:
    seconds, output = timed("corral", "snapshot", "send", "--json", image.parent, target, *options)
    if (sent := json.loads(output))["remarks"]:
        raise SystemExit(sent["remarks"][0])
    return seconds, sent


def clear(site: Site) -> None:
    for each in site.directory.glob("*/"):
        shutil.rmtree(each)
    for option in ("--freeze", "--unfreeze"):  # This waits until XFS has freed the files.
        subprocess.run(["fsfreeze", option, site.directory], check=True)
    subprocess.run(["fstrim", site.directory], check=True)


def first(image: Path, site: Site, size: int, runs: int) -> list[Row]:
    row = Row("the first transfer of a sparse image, of its data", "MB/s", "ssh cat")
    fio([sparse(image, 2 * size)], f"{FILL} --rw=write:1m --io_size=50%", 3600, once=True)
    fio([dense := sparse(image.parent.with_name("dense"), size)], f"{FILL} --rw=write", 3600, once=True)
    snapshot(image)
    copy = f"cd {site.directory} && mkdir cat && cat > cat/data && sync cat/data"
    for _ in range(runs):
        beside = timed("sh", "-c", f'ssh {HOST} "$0" < "$1"', copy, dense)[0]
        row.add(size / 1e6 / send(image, site.target)[0], beside=size / 1e6 / beside)
        clear(site)
    dense.unlink()
    return [row]


def changes(image: Path, site: Site, size: int, runs: int) -> list[Row]:
    def rewritten() -> Path:
        fio([image], f"{WRITES} --refill_buffers --number_ios={size // PAGE // 100}", 3600, once=True)
        return snapshot(image)

    def unchanged(row: Row) -> None:
        snapshot(image)
        seconds, sent = send(image, site.target)
        clone = tempfile.mkdtemp(dir=site.directory)
        row.add(seconds, beside=timed("ssh", HOST, "cp", "-r", "--reflink=always", sent["point"], clone)[0])

    def restic(*words: object) -> float:
        return timed("restic", "--quiet", "--no-cache", "--repo", site.directory / "restic", *words)[0]

    name = f"a transfer after 1 % of {size >> 30} GiB has changed"
    by_rsync, by_restic = (Row(f"{name}, beside {peer}", "s", peer) for peer in ("rsync", "restic"))
    traffic = Row("its bytes, of the changed ones", "times")
    new, aged = (Row(f"a transfer without changes, after {it}", "s", "ssh cp") for it in ("the first", "changes"))
    guest = Row("random reads of a guest during a transfer at 1 MiB/s", "/s", "the same before")
    fio([sparse(image, size)], f"{FILL} --rw=write", 3600, once=True)
    snapshot(image)
    point = send(image, site.target)[1]["point"]
    for _ in range(runs):
        unchanged(new)
    subprocess.run(["cp", "-r", "--reflink=always", f"{point}/files", site.directory / "rsync"], check=True)
    for _ in range(runs):
        clone = rewritten()
        seconds, sent = send(image, site.target)
        traffic.add(sent["traffic"] / (size / 100))
        by_rsync.add(seconds)
        by_rsync.beside = by_rsync.beside or [timed("rsync", "--inplace", "--fsync", clone, f"{site.target}/rsync/")[0]]
        unchanged(aged)
    rewritten()
    before = fio([image], READS, seconds := min(10, size / 200 / MIB)).rate
    with ThreadPoolExecutor(1) as pool:
        command = ["corral", "snapshot", "send", image.parent, site.target, "--bandwidth=1M"]
        sending = pool.submit(subprocess.check_output, command)
        time.sleep(3)
        guest.add(fio([image], READS, seconds).rate, beside=before)
        sending.result()
    subprocess.check_output(["corral", "snapshot", "verify", image.parent, site.target])
    clear(site)
    os.environ["RESTIC_PASSWORD"] = "benchmark"
    restic("init")
    restic("backup", snapshot(image))
    by_restic.runs, by_restic.beside = by_rsync.runs, [restic("backup", rewritten())]
    clear(site)
    return [by_rsync, by_restic, traffic, new, aged, guest]


def seed(image: Path, site: Site, size: int) -> list[Row]:
    row, count = Row("bytes after a carried seed, of the changed ones", "times"), size // PAGE // 20
    fio([sparse(image, size)], f"{FILL} --rw=write", 3600, once=True)
    snapshot(image)
    with tempfile.TemporaryDirectory() as disk:
        send(image, disk)
        subprocess.run(["cp", "-a", f"{disk}/.", site.directory], check=True)
    fio([image], f"{WRITES} --refill_buffers --number_ios={count}", 3600, once=True)
    snapshot(image)
    row.add(send(image, site.target)[1]["traffic"] / (count * PAGE))
    clear(site)
    return [row]


def released_programs(place: Path) -> Path:
    """Returns a directory for PATH, whose `corral` is version 0.5.0, also at the other end of its `ssh`."""
    place.mkdir()
    corral = "env", f"PYTHONPATH={V0_5.version().sources}", sys.executable, "-m", "corral.cli.main"
    ssh = f'for last; do :; done; exec {shutil.which("ssh")} -T {HOST} "PATH={place}:\\$PATH; $last"'
    for name, text in (("corral", f'exec {shlex.join(corral)} "$@"'), ("ssh", ssh)):
        (place / name).write_text(f"#!/bin/sh\n{text}\n")
        (place / name).chmod(0o755)
    return place


def hourly(image: Path, site: Site, size: int, runs: int) -> list[Row]:
    row = Row(f"an hourly transfer after 1 % of {size >> 30} GiB has changed, with its slice", "s", "version 0.5.0")
    programs = released_programs(site.directory / "programs")
    paths = {"present": os.environ["PATH"], "released": f"{programs}:{os.environ['PATH']}"}
    fio([sparse(image, size)], f"{FILL} --rw=write", 3600, once=True)
    for run in range(-2, runs):  # The first transfer is whole, and the second one makes the record of the checks.
        snapshot(image)
        for path in site.directory.glob(f"*/*/{CHECKED}"):
            checked = decode(path.read_bytes(), Checked)
            checked.at = time.time() - 3600
            path.write_bytes(encode(checked))
        seconds = {}
        for name in sorted(paths, reverse=bool(run % 2)):
            (site.directory / name).mkdir(exist_ok=True)
            words = "corral", "snapshot", "send", image.parent, f"{site.target}/{name}"
            seconds[name] = timed("env", f"PATH={paths[name]}", *words)[0]
        if run >= 0:
            row.add(seconds["present"], beside=seconds["released"])
        fio([image], f"{WRITES} --refill_buffers --number_ios={size // PAGE // 100}", 3600, once=True)
    clear(site)
    return [row]


def memory(image: Path, site: Site, extents: int) -> list[Row]:
    row, peaks = Row(f"peak memory of sender or receiver, {extents:,} extents", "MB"), []
    fragmented(image, extents)
    os.truncate(image, 1 << 40)
    for _ in range(2):
        fio([image], f"{WRITES} --size={2 * PAGE * extents} --number_ios={extents // 100}", 3600, once=True)
        snapshot(image)
        child = os.spawnlp(os.P_NOWAIT, "corral", "corral", "snapshot", "send", image.parent, site.directory)
        _, status, usage = os.wait4(child, 0)
        if status:
            raise SystemExit("the transfer has failed")
        peaks.append(usage.ru_maxrss * 1024 / 1e6)
    row.add(max(peaks))
    return [row]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gib", type=int, default=20)
    parser.add_argument("--extents", type=int, default=1_000_000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument(
        "--rows", nargs="+", choices=(rows := ("first", "changes", "seed", "hourly", "memory")), default=rows
    )
    parser.add_argument("--json", type=Path, help="write the results to this file")
    arguments, results = parser.parse_args(), Results("replicas")
    if not all(map(shutil.which, ("fio", "sshd", "mkfs.xfs", *["rsync", "restic"] * ("changes" in arguments.rows)))):
        raise SystemExit("install fio, rsync, restic, openssh-server and xfsprogs")
    size, runs, extents = arguments.gib << 30, arguments.runs, arguments.extents
    parts = {
        "first": (size // 2, lambda *given: first(*given, size // 5 // MIB * MIB, runs)),
        "changes": (size * 3 // 2, lambda *given: changes(*given, size, runs)),
        "seed": (size // 2, lambda *given: seed(*given, size // 5 // MIB * MIB)),
        "hourly": (size * 3 // 2, lambda *given: hourly(*given, size, runs)),
        "memory": (3 * PAGE * extents, lambda *given: memory(*given, extents)),
    }
    isolate_process()
    with tempfile.TemporaryDirectory() as place, closing(Site(Path(place), 1 << 37, is_forced=False)) as site:
        for space, measure in map(parts.__getitem__, arguments.rows):
            with written_cluster(space + (1 << 30)) as layout:
                os.environ["CORRAL_SOCKET"] = str(layout.node(1).socket)
                (directory := layout.node(1).mount / "guest").mkdir()
                results.add(*measure(directory / "image.raw", site))
                del os.environ["CORRAL_SOCKET"]
    results.write(arguments.json)


if __name__ == "__main__":
    main()
