"""Programs that check their data on a mount, and end with an error if a call fails. `bench.restarts` runs them.

On an installed node, this file runs alone until SIGTERM. It creates the file `ready` in WORK when they have begun:

    python checking.py WORK MOUNT [--guest] [--standby] [--postgres DIRECTORY] [--slowdown FACTOR]
"""

import argparse
import fcntl
import os
import resource
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

from corral.localcluster.demo.vm import guest, parts
from corral.localcluster.demo.vm.qemu import INITRAMFS, Qemu

END_SECONDS: Final = 600
IMAGE: Final = "guest.qcow2"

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


def probe(path: Path, longest: Any, slowdown: int = 1) -> Iterator[None]:
    with path.open("wb", 0) as file:
        while True:
            began = time.monotonic()
            os.pwrite(file.fileno(), b"probe", 0)
            with longest.get_lock():
                longest.value = max(longest.value, time.monotonic() - began)
            yield
            time.sleep(0.01 * slowdown)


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
def running_guest(work: Path, image: Path, slowdown: int = 1) -> Iterator[None]:
    """Runs the guest of `corral demo --vm`, and compares its flushed blocks with the image afterwards. Its other files
    are in the local directory `work`."""
    found = parts.find()
    (work / INITRAMFS).write_bytes(guest.initramfs(found))
    size = str(guest.BLOCKS * guest.BLOCK_SIZE)
    subprocess.run([parts.QEMU_IMG, "create", "-q", "-f", "qcow2", image, size], check=True)
    reports = guest.Reports(work / "guest.log")
    with closing(Qemu(work, 1, list, found.kernel, str(image), reports)) as qemu:
        qemu.connect()
        qemu.tell_guest(f"write {slowdown}")
        qemu.wait("the first block", reports.flushed)
        yield
        before = reports.flushed()
        qemu.wait("a block after the restarts", lambda: reports.flushed() > before)
        qemu.quit()
    raw = work / "guest.raw"
    subprocess.run([parts.QEMU_IMG, "convert", image, raw], check=True)
    with raw.open("rb") as disk:
        if any(disk.read(guest.BLOCK_SIZE) != guest.block(number) for number in range(reports.flushed())):
            raise SystemExit("the image lacks a block that the guest has flushed")
    print(f"  the guest: {reports.flushed()} flushed blocks are in the image", flush=True)


@contextmanager
def running_postgres(work: Path, data: Path, programs: Path, slowdown: int = 1) -> Iterator[None]:
    """Runs a server under pgbench, with its log in the local directory `work`. It runs as the user nobody, because it
    refuses root."""
    sockets = work / "postgres"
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
        pgbench = argv("pgbench", "-h", sockets, "-c", 4, "-R", 30 / slowdown, "-T", 5, "postgres")
        with repeated("pgbench", command, pgbench):
            yield
    finally:
        run("pg_ctl", "stop", "-D", data, "-t", END_SECONDS)
    run("pg_checksums", "--check", data)
    if errors := [line for line in log.read_text().splitlines() if any(map(line.count, ("ERROR", "FATAL", "PANIC")))]:
        raise SystemExit(f"PostgreSQL has logged: {errors[0]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("work", type=Path, help="a local directory that all users may enter")
    parser.add_argument("mount", type=Path)
    parser.add_argument("--guest", action="store_true", help="run the guest of the demo")
    parser.add_argument("--standby", action="store_true", help="try to lock the image of a guest on another node")
    parser.add_argument("--postgres", type=Path, help="the directory with the programs of PostgreSQL")
    parser.add_argument("--slowdown", type=int, default=1, help="multiply the pauses of the writers by this factor")
    arguments = parser.parse_args()
    work, mount, slowdown, longest = arguments.work, arguments.mount, arguments.slowdown, forks.Value("d")
    with ExitStack() as stack:
        if arguments.guest:
            stack.enter_context(running_guest(work, mount / IMAGE, slowdown))
        if arguments.standby:
            stack.enter_context(repeated("the standby", standby, mount / IMAGE))
        if arguments.postgres:
            stack.enter_context(running_postgres(work, mount / "postgres", arguments.postgres, slowdown))
        stack.enter_context(repeated("the probe", probe, mount / f"probe-{socket.gethostname()}", longest, slowdown))
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        (work / "ready").touch()
        signal.sigwait([signal.SIGTERM])
    print(f"  the longest write: {longest.value:.2f} s")


if __name__ == "__main__":
    main()
