"""Restarts the nodes of a local cluster in turn under running programs, and measures their pauses.

    python -m bench.restarts [--restarts 200] [--programs sqlite fio] [--guest] [--fsx FILE] [--postgres DIRECTORY]
    python -m bench.restarts --restarts 5 --node 1 --programs --known 100000 --open 10000

A probe on each node overwrites a file every 10 ms. The pause of a restart is the longest such write on its node. The
exit status is 0 only if no program has got an error, all their data is right, and fsck finds nothing.
"""

import argparse
import fcntl
import os
import resource
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

from bench.common import Results, Row, cluster, corral

from corral.localcluster.demo.vm import guest, parts
from corral.localcluster.demo.vm.qemu import INITRAMFS, Qemu
from corral.localcluster.layout import Layout

NODES: Final = (1, 2, 3)
ALLOWANCE_S: Final = 3.0  # A pause may be so much longer than `detect`.
END_SECONDS: Final = 600

forks: Final = get_context("fork")


@contextmanager
def repeated(name: str, work: Callable[..., Iterator[None]], *arguments: Any) -> Iterator[None]:
    """Runs the steps of `work` in a process. The block begins after the first one, and fails if a step does."""
    stop, begun, steps = forks.Event(), forks.Event(), forks.Value("q")

    def run() -> None:
        for _ in work(*arguments):
            steps.value += 1
            begun.set()
            if stop.is_set():
                return

    process = forks.Process(target=run)
    process.start()
    try:
        while not begun.wait(0.1) and process.is_alive():
            pass
        yield
    finally:
        stop.set()
        process.join(END_SECONDS)
        process.kill()
    if process.exitcode != 0:
        raise SystemExit(f"{name} has failed")
    print(f"  {name}: {steps.value} steps without an error", flush=True)


def probe(path: Path, longest: Any) -> Iterator[None]:
    with path.open("wb", 0) as file:
        while True:
            began = time.monotonic()
            os.pwrite(file.fileno(), b"probe", 0)
            with longest.get_lock():
                longest.value = max(longest.value, time.monotonic() - began)
            yield
            time.sleep(0.01)


def command(argv: list[str]) -> Iterator[None]:
    """Runs a program again and again. `{seed}` in its arguments is the number of the run."""
    for seed in range(1, sys.maxsize):
        done = subprocess.run([each.format(seed=seed) for each in argv], capture_output=True, text=True, cwd="/tmp")
        if done.returncode:
            raise SystemExit((done.stdout + done.stderr)[-3000:])
        yield


def transfers(path: Path, node: int) -> Iterator[None]:
    """Adds rows and counts them in one transaction. The count must be right, and no committed row may be missing."""
    with closing(sqlite3.connect(path, timeout=END_SECONDS, isolation_level=None)) as database:
        database.executescript("CREATE TABLE IF NOT EXISTS rows (node, total UNIQUE, filling)")
        for own in range(sys.maxsize):
            database.execute("BEGIN IMMEDIATE")
            total, mine = database.execute(
                "SELECT count(*), count(*) FILTER (WHERE node = ?) FROM rows", [node]
            ).fetchone()
            assert mine == own, f"node {node} has committed {own} rows, and finds {mine}"
            database.execute("INSERT INTO rows VALUES (?, ?, randomblob(100))", (node, total))
            database.execute("COMMIT")
            if own % 50 == 0:
                assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            yield
            time.sleep(0.1)


def fio(path: Path, engine: str) -> list[str]:
    depth = ["--direct=1", "--iodepth=16"] if engine == "libaio" else []
    return [
        "fio", "--name=verify", f"--filename={path}", f"--ioengine={engine}", *depth, "--rw=randwrite", "--size=8M",
        "--bsrange=4k-64k", "--rate_iops=100", "--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0",
        "--randseed={seed}",
    ]  # fmt: skip


def standby(path: Path) -> Iterator[None]:
    """Tries to lock an image that a guest on another node uses."""
    with path.open("r+b") as image:
        while True:
            try:
                fcntl.lockf(image, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                yield
            else:
                raise SystemExit("another node has got the lock of the image")
            time.sleep(0.02)


def many_files(directory: Path, known: int, opened: int) -> Iterator[None]:
    """Makes the kernel know many files, and keeps some of them open and locked."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (opened + 100, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    paths = [directory / str(number // 1000) / str(number) for number in range(known)]
    kept = []
    for number, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        file = os.open(path, os.O_RDWR | os.O_CREAT if number < opened else os.O_RDONLY | os.O_CREAT)
        if number < opened:
            os.write(file, b"%d" % number)
            kept.append(file)
        else:
            os.close(file)
    while True:
        for number, file in enumerate(kept):
            assert os.pread(file, 20, 0) == b"%d" % number
            if number % 100 == 0:
                yield
                time.sleep(0.05)
        yield


@contextmanager
def running_guest(layout: Layout) -> Iterator[None]:
    """Runs the guest of `corral demo --vm` on node 1, and compares its flushed blocks with the image afterwards."""
    found, images = parts.find(), [layout.node(node).mount / "guest.qcow2" for node in NODES]
    (layout.root / INITRAMFS).write_bytes(guest.initramfs(found))
    size = str(guest.BLOCKS * guest.BLOCK_SIZE)
    subprocess.run([parts.QEMU_IMG, "create", "-q", "-f", "qcow2", images[0], size], check=True)
    reports = guest.Reports(layout.root / "guest.log")
    with closing(Qemu(layout.root, 1, list, found.kernel, str(images[0]), reports)) as qemu:
        qemu.connect()
        qemu.tell_guest("write")
        qemu.wait("the first block", reports.flushed)
        with repeated("a standby for the image on node 2", standby, images[1]):
            yield
        before = reports.flushed()
        qemu.wait("a block after the restarts", lambda: reports.flushed() > before)
        qemu.quit()
    raw = layout.root / "guest.raw"
    subprocess.run([parts.QEMU_IMG, "convert", images[2], raw], check=True)
    with raw.open("rb") as disk:
        if any(disk.read(guest.BLOCK_SIZE) != guest.block(number) for number in range(reports.flushed())):
            raise SystemExit("the image lacks a block that the guest has flushed")
    print(f"  the guest: {reports.flushed()} flushed blocks are in the image", flush=True)


@contextmanager
def running_postgres(layout: Layout, programs: Path) -> Iterator[None]:
    """Runs a server with its data on node 1 under pgbench. It runs as the user nobody, because it refuses root."""
    data, sockets = layout.node(1).mount / "postgres", layout.root / "postgres"
    for path in (layout.root, layout.node(1).root, layout.node(1).mount):
        path.chmod(0o755)
    for path in (data, sockets):
        path.mkdir(0o700)
        shutil.chown(path, "nobody")

    def argv(program: str, *arguments: object) -> list[str]:
        return ["setpriv", "--reuid=nobody", "--clear-groups", str(programs / program), *map(str, arguments)]

    def run(program: str, *arguments: object) -> None:
        subprocess.run(argv(program, *arguments), check=True, cwd="/", stdout=subprocess.DEVNULL)

    run("initdb", "--data-checksums", "--no-sync", "--auth=trust", data)
    log = sockets / "log"
    run("pg_ctl", "start", "-D", data, "-l", log, "-o", f"-k {sockets} -c listen_addresses= -c checkpoint_timeout=30")
    try:
        run("pgbench", "-h", sockets, "-i", "-q", "postgres")
        with repeated("pgbench", command, argv("pgbench", "-h", sockets, "-c", 4, "-R", 30, "-T", 5, "postgres")):
            yield
    finally:
        run("pg_ctl", "stop", "-D", data, "-t", END_SECONDS)
    run("pg_checksums", "--check", data)
    if errors := [line for line in log.read_text().splitlines() if any(map(line.count, ("ERROR", "FATAL", "PANIC")))]:
        raise SystemExit(f"PostgreSQL has logged: {errors[0]}")


def start_programs(stack: ExitStack, layout: Layout, arguments: argparse.Namespace) -> None:
    mounts = {node: layout.node(node).mount for node in NODES}
    if arguments.known:
        work = (many_files, mounts[1] / "many", arguments.known, arguments.open)
        stack.enter_context(repeated("many files", *work))
    if arguments.guest:
        stack.enter_context(running_guest(layout))
    if arguments.postgres:
        stack.enter_context(running_postgres(layout, arguments.postgres))
    for node, mount in mounts.items():
        if "sqlite" in arguments.programs:
            stack.enter_context(repeated(f"SQLite on node {node}", transfers, mount / "rows.db", node))
        if "fio" in arguments.programs:
            engine = ("libaio", "psync", "mmap")[node - 1]
            stack.enter_context(repeated(f"fio {engine} on node {node}", command, fio(mount / engine, engine)))
        if arguments.fsx:
            argv = ["nice", str(arguments.fsx), "-q", "-N", "300", "-S", "{seed}", "-P", str(layout.root)]
            stack.enter_context(repeated(f"fsx on node {node}", command, [*argv, str(mount / f"fsx{node}")]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--restarts", type=int, default=200)
    parser.add_argument("--node", type=int, choices=NODES, help="restart only this node")
    parser.add_argument("--detect", type=float, default=2.0)
    parser.add_argument("--programs", nargs="*", choices=("sqlite", "fio"), default=("sqlite", "fio"))
    parser.add_argument("--guest", action="store_true", help="run the guest of the demo on node 1")
    parser.add_argument("--fsx", type=Path, help="the program fsx of fstests")
    parser.add_argument("--postgres", type=Path, help="the directory with the programs of PostgreSQL")
    parser.add_argument("--known", type=int, default=0, help="files that the kernel of node 1 knows")
    parser.add_argument("--open", type=int, default=0, help="so many of them are open")
    parser.add_argument("--output", type=Path, help="write the results to this file")
    arguments = parser.parse_args()
    results = Results("restarts", detect=arguments.detect)
    own = Row("pause on the node that restarts", "s", mark=arguments.detect + ALLOWANCE_S)
    others, whole = Row("longest write on the other nodes", "s"), Row("corral node restart", "s")
    with cluster(mount=True, size="4G", detect=arguments.detect) as layout:
        with ExitStack() as stack:
            start_programs(stack, layout, arguments)
            longest = {node: forks.Value("d") for node in NODES}
            for node in NODES:
                path = layout.node(node).mount / f"probe{node}"
                stack.enter_context(repeated(f"the probe of node {node}", probe, path, longest[node]))
            for number in range(arguments.restarts):
                node, began = arguments.node or NODES[number % len(NODES)], time.monotonic()
                for each in longest.values():
                    each.value = 0.0
                corral("node", "restart", str(node), "--dir", str(layout.root))
                whole.add(time.monotonic() - began)
                time.sleep(0.5)  # The programs take their files back.
                own.add(longest[node].value)
                others.add(max(each.value for other, each in longest.items() if other != node))
        corral("down", "--dir", str(layout.root))
        print(f"  {corral('gfs', 'fsck', str(layout.disk)).strip().splitlines()[-1]}")
    results.add(own, others, whole)
    print(f"  the longest of {arguments.restarts} pauses: {max(own.runs):.2f} s")
    if arguments.output:
        results.write(arguments.output)


if __name__ == "__main__":
    main()
