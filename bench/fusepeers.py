"""File operations beside other FUSE filesystems, in one run.

    corral         three mounts of a local cluster, on an image
    passthrough    a FUSE server in C without cache or journal, for one node: an example of Debian's libfuse3-dev
    MooseFS        three mounts, one chunk server, of Debian's moosefs packages; with their defaults, an fsync does not
                   reach the disk, and an open file can show an old size

One client runs plain system calls, one after the other, so each figure is one over the time of a call. `CPU µs` is what
the servers spent for each operation, without the kernel's part of the client. The last rows need two nodes: node 2
works with what node 1 has just made, both take turns, or both work at the same time.

`untar`, `git clone` and `rm -rf` handle the sources of Python's standard library without its tests, some 700 files;
their CPU time is that of one file. Where the figure is in MB/s, it is that of a megabyte.
`dbench` replays the requests of a file server's client for a few seconds, if Debian's package is installed.

Each peer is skipped with the reason if it is not installed. Needs root and /dev/fuse.

    python -m bench.fusepeers [--runs 3] [--files 1000] [--only corral] [--json FILE]
"""

import argparse
import contextlib
import fcntl
import mmap
import os
import random
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from bench.common import HEADING, Missing, Results, Row, Spent, cluster, corralds, cpu_of, participants, until

EXAMPLE: Final = Path("/usr/share/doc/libfuse3-dev/examples/passthrough_ll.c")
MIB: Final = 1 << 20
MEGABYTES: Final = 128
PAGE: Final = 4096
SYNCED: Final = 100  # operations with a flush in each row
ADDRESS: Final = "192.0.2.1"  # of MooseFS, which refuses the loopback; it exists only in a namespace of its own
TITLES: Final = (
    "create", "stat", "ls -l, entries", "rename", "unlink", "4 KiB files",
    "4 KiB files + fsync", "fsync of an overwritten block", "random read, O_DIRECT",
    "sequential write", "sequential read, cold", "dbench", "untar",
    "git clone", "rm -rf",
    "stat of another node's files", "unlink of another node's files", "locked append in turn",
    "changed data handed over", "record lock in turn", "nodes create in one directory",
    "nodes overwrite parts of one file", "locked update in turn",
)  # fmt: skip
UNITS: Final = {
    "sequential write": "MB/s", "sequential read, cold": "MB/s", "dbench": "MB/s", "untar": "s", "git clone": "s",
    "rm -rf": "s",
}  # fmt: skip
DBENCH_S: Final = 4
UNWANTED: Final = {"site-packages", "test", "tests", "idlelib"}


class Peer(NamedTuple):
    mounts: list[Path]
    pids: list[int]
    coherent: bool = True  # a read of an open file returns what another node has just written


# --- the peers -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def corral(_: Path) -> Iterator[Peer]:
    with cluster(mount=True, size="4G") as layout:
        yield Peer([layout.node(node).mount for node in (1, 2, 3)], participants(layout, 1, 2) + corralds(layout, 1, 2))


@contextlib.contextmanager
def passthrough(directory: Path) -> Iterator[Peer]:
    if not EXAMPLE.exists() or shutil.which("pkg-config") is None or shutil.which("gcc") is None:
        raise Missing("install libfuse3-dev, pkg-config and gcc")
    server, source, mount = directory / "passthrough", directory / "source", directory / "mount"
    flags = subprocess.check_output(["pkg-config", "--cflags", "--libs", "fuse3"], text=True).split()
    subprocess.run(["gcc", "-O2", str(EXAMPLE), "-o", str(server), *flags], check=True, stderr=subprocess.DEVNULL)
    source.mkdir()
    mount.mkdir()
    options = f"source={source},cache=never"
    with subprocess.Popen([str(server), "-f", "-o", options, str(mount)]) as process:
        try:
            until(lambda: os.path.ismount(mount), "passthrough_ll")
            yield Peer([mount], [process.pid])
        finally:
            subprocess.run(["umount", "--lazy", str(mount)], check=False)
            process.terminate()


@contextlib.contextmanager
def moosefs(directory: Path) -> Iterator[Peer]:
    if any(shutil.which(name) is None for name in ("mfsmaster", "mfschunkserver", "mfsmount")):
        raise Missing("install moosefs-master, moosefs-chunkserver and moosefs-client")
    for name in ("master", "chunkserver", "chunks"):
        (directory / name).mkdir()
    (directory / "master/metadata.mfs").write_text("MFSM NEW")
    (directory / "exports").write_text("* / rw,alldirs,maproot=0:0\n")
    (directory / "topology").touch()
    (directory / "disks").write_text(f"{directory}/chunks\n")
    common = {"WORKING_USER": "root", "WORKING_GROUP": "root"}
    master = _config(
        directory / "master.cfg", common | {
            "DATA_PATH": f"{directory}/master", "EXPORTS_FILENAME": f"{directory}/exports",
            "TOPOLOGY_FILENAME": f"{directory}/topology",
        },
    )  # fmt: skip
    chunkserver = _config(
        directory / "chunkserver.cfg", common | {
            "DATA_PATH": f"{directory}/chunkserver", "HDD_CONF_FILENAME": f"{directory}/disks", "MASTER_HOST": ADDRESS,
        },
    )  # fmt: skip
    mounts = [directory / f"mount{node}" for node in (1, 2, 3)]
    network = directory.name
    inside = ["nsenter", f"--net=/run/netns/{network}"]
    servers = [[*inside, "mfsmaster", "-c", master], [*inside, "mfschunkserver", "-c", chunkserver]]
    subprocess.run(["ip", "netns", "add", network], check=True)
    try:
        for change in (
            ["link", "set", "lo", "up"],
            ["link", "add", "one", "type", "veth", "peer", "name", "two"],
            ["address", "add", f"{ADDRESS}/24", "dev", "one"],
            ["link", "set", "one", "up"],
            ["link", "set", "two", "up"],
        ):
            subprocess.run(["ip", "-n", network, *change], check=True)
        for command in servers:
            subprocess.run([*command, "start"], check=True, capture_output=True)
        for mount in mounts:
            mount.mkdir()
            subprocess.run([*inside, "mfsmount", str(mount), "-H", ADDRESS], check=True, capture_output=True)
        until(lambda: shutil.disk_usage(mounts[0]).free > 0, "the chunk server of MooseFS")
        yield Peer(mounts, _processes_of(str(directory)), coherent=False)
    finally:
        for mount in mounts:
            subprocess.run(["umount", "--lazy", str(mount)], check=False, capture_output=True)
        for command in reversed(servers):
            subprocess.run([*command, "stop"], check=False, capture_output=True)
        subprocess.run(["ip", "netns", "delete", network], check=False)


def _config(path: Path, settings: dict[str, object]) -> str:
    path.write_text("".join(f"{name} = {value}\n" for name, value in settings.items()))
    return str(path)


def _processes_of(directory: str) -> list[int]:
    """The processes with this directory in their command lines."""
    found = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            if entry.name.isdecimal() and directory.encode() in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
    return [pid for pid in found if pid != os.getpid()]


PEERS: Final = {"corral": corral, "passthrough": passthrough, "MooseFS": moosefs}


# --- the operations --------------------------------------------------------------------------------------------------


class Sources(NamedTuple):
    """The same files as an archive and as a repository."""

    archive: Path
    repository: Path
    files: int


def sources(directory: Path) -> Sources:
    library = Path(sysconfig.get_paths()["stdlib"])
    names = [file.relative_to(library) for file in sorted(library.rglob("*.py"))]
    names = [name for name in names if not UNWANTED & set(name.parts)]
    found = Sources(directory / "sources.tar", directory / "repository", len(names))
    with tarfile.open(found.archive, "w") as archive:
        for name in names:
            archive.add(library / name, Path("library") / name)
    found.repository.mkdir()
    _run("tar", "-xf", found.archive, "-C", found.repository)
    git = ("git", "-C", found.repository, "-c", "user.name=bench", "-c", "user.email=bench@localhost")
    for arguments in (("init", "--quiet"), ("add", "."), ("commit", "--quiet", "--message=sources")):
        _run(*git, *arguments)
    return found


def _run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


class Measured(NamedTuple):
    figure: float  # in the row's unit
    cpu_us: float


class Work:
    """All rows of one peer, once. `figures`: by row."""

    def __init__(self, peer: Peer, files: int, run: int, found: Sources) -> None:
        self.figures: dict[str, Measured] = {}
        self._pids = peer.pids
        self._files = files
        self._random = random.Random(run)
        directories = [mount / f"run{run}" for mount in peer.mounts]
        directories[0].mkdir()
        self._one_node(directories[0])
        self._programs(directories[0], found)
        if len(directories) > 1:
            self._two_nodes(directories[0], directories[1])
            self._at_once(directories[:2])
            if peer.coherent:
                self._hand_over(directories[0], directories[1])
        shutil.rmtree(directories[0])

    def _measure(self, name: str, count: int, call: Callable[[int], object], *, each: int = 1, unit: float = 1) -> None:
        """`each`: operations in one call. `unit`: what one operation counts."""
        cpu, begun = cpu_of(self._pids), time.perf_counter()
        for number in range(count):
            call(number)
        wall, cpu = time.perf_counter() - begun, cpu_of(self._pids) - cpu
        self.figures[name] = Measured(count * each * unit / wall, cpu / (count * each) * 1e6)

    def _one_node(self, at: Path) -> None:
        files, page = self._files, os.urandom(PAGE)
        made, moved = [f"{at}/f{n}" for n in range(files)], [f"{at}/g{n}" for n in range(files)]

        def create(name: str, content: bytes = b"", *, sync: bool = False) -> None:
            file = os.open(name, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
            if content:
                os.write(file, content)
            if sync:
                os.fsync(file)
            os.close(file)

        self._measure("create", files, lambda n: create(made[n]))
        self._measure("stat", files, lambda n: os.stat(made[n]))
        self._measure("ls -l, entries", 1, lambda _: [each.stat() for each in os.scandir(at)], each=files)
        self._measure("rename", files, lambda n: os.rename(made[n], moved[n]))
        self._measure("unlink", files, lambda n: os.unlink(moved[n]))
        self._measure("4 KiB files", files, lambda n: create(made[n], page))
        self._measure("4 KiB files + fsync", SYNCED, lambda n: create(moved[n], page, sync=True))
        self._content(at / "content", page)

    def _programs(self, at: Path, found: Sources) -> None:
        def seconds(name: str, *command: str | Path) -> None:
            with Spent(self._pids, own=False) as spent:
                _run(*command)
            self.figures[name] = Measured(spent.wall, spent.cpu / found.files * 1e6)

        seconds("untar", "tar", "-xf", found.archive, "-C", at)
        seconds("git clone", "git", "clone", "--quiet", "--no-hardlinks", found.repository, at / "clone")
        seconds("rm -rf", "rm", "-rf", at / "library")
        if shutil.which("dbench"):
            with Spent(self._pids, own=False) as spent:
                said = _run("dbench", "-D", at, "-t", str(DBENCH_S), "1")
            throughput = re.search(r"^Throughput ([\d.]+) MB/sec", said, re.MULTILINE)
            assert throughput is not None, said
            rate = float(throughput[1])
            self.figures["dbench"] = Measured(rate, spent.cpu / (rate * DBENCH_S) * 1e6)

    def _content(self, path: Path, page: bytes) -> None:
        file = os.open(path, os.O_CREAT | os.O_RDWR)
        piece = os.urandom(MIB)
        self._measure("sequential write", MEGABYTES, lambda _: os.write(file, piece), unit=MIB / 1e6)
        os.fsync(file)

        def overwrite(number: int) -> None:
            os.pwrite(file, page, number * PAGE)
            os.fsync(file)

        self._measure("fsync of an overwritten block", SYNCED, overwrite)
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(file)
        file = os.open(path, os.O_RDWR | os.O_DIRECT)
        buffer = mmap.mmap(-1, PAGE)
        places = [self._random.randrange(MEGABYTES * MIB // PAGE) * PAGE for _ in range(self._files)]
        self._measure("random read, O_DIRECT", self._files, lambda n: os.preadv(file, [buffer], places[n]))
        os.close(file)

    def _two_nodes(self, one: Path, two: Path) -> None:
        files = min(self._files, 500)
        file = os.open(two / "content", os.O_RDONLY)
        self._measure("sequential read, cold", MEGABYTES, lambda _: os.read(file, MIB), unit=MIB / 1e6)
        os.close(file)
        (one / "theirs").mkdir()
        for number in range(files):
            (one / f"theirs/{number}").touch()
        self._measure("stat of another node's files", files, lambda n: os.stat(f"{two}/theirs/{n}"))
        self._measure("unlink of another node's files", files, lambda n: os.unlink(f"{two}/theirs/{n}"))
        (one / "turns").write_bytes(bytes(4 * PAGE))
        appends = [os.open(at / "turns", os.O_RDWR | os.O_APPEND) for at in (one, two)]

        def locked_append(number: int) -> None:
            fcntl.lockf(appends[number % 2], fcntl.LOCK_EX)
            os.write(appends[number % 2], b"a line of a log\n")
            fcntl.lockf(appends[number % 2], fcntl.LOCK_UN)

        def lock(number: int) -> None:
            fcntl.lockf(appends[number % 2], fcntl.LOCK_EX)
            fcntl.lockf(appends[number % 2], fcntl.LOCK_UN)

        self._measure("locked append in turn", 2 * SYNCED, locked_append)
        self._measure("record lock in turn", files, lock)
        for each in appends:
            os.close(each)

    def _at_once(self, nodes: list[Path]) -> None:
        files, page = min(self._files, 500), os.urandom(PAGE)
        (nodes[0] / "common").mkdir()
        (nodes[0] / "parts").write_bytes(bytes(len(nodes) * files * PAGE))
        parts = [os.open(at / "parts", os.O_RDWR) for at in nodes]

        def create(node: int) -> None:
            for number in range(files):
                os.close(os.open(f"{nodes[node]}/common/{node}.{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY))

        def overwrite(node: int) -> None:
            for number in range(4 * files):
                os.pwrite(parts[node], page, (node * files + number % files) * PAGE)

        def locked_update(number: int) -> None:
            file = parts[number % 2]
            fcntl.lockf(file, fcntl.LOCK_EX, 8)
            os.pwrite(file, os.pread(file, 8, 0)[::-1], 0)
            fcntl.lockf(file, fcntl.LOCK_UN, 8)

        with ThreadPoolExecutor(len(nodes)) as threads:
            for name, work, each in (
                ("nodes create in one directory", create, files),
                ("nodes overwrite parts of one file", overwrite, 4 * files),
            ):
                self._measure(
                    name, 1, lambda _, work=work: list(threads.map(work, range(len(nodes)))), each=len(nodes) * each
                )
        self._measure("locked update in turn", 2 * SYNCED, locked_update)
        for file in parts:
            os.close(file)

    def _hand_over(self, one: Path, two: Path) -> None:
        handed = [os.open(at / "turns", os.O_RDWR) for at in (one, two)]

        def hand_over(number: int) -> None:
            content = number.to_bytes(8, "little")
            os.pwrite(handed[number % 2], content, 0)
            if os.pread(handed[1 - number % 2], 8, 0) != content:
                raise SystemExit(f"a node does not see what another has written to {one}/turns")

        self._measure("changed data handed over", 2 * SYNCED, hand_over)
        for each in handed:
            os.close(each)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--files", type=int, default=1000)
    parser.add_argument("--only", choices=PEERS)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if options.files < SYNCED:
        parser.error(f"--files must be {SYNCED} or more")
    if os.geteuid():
        sys.exit("this needs root, to mount")
    found: dict[str, list[dict[str, Measured]]] = {}
    with contextlib.ExitStack() as stack:
        peers = {}
        for name, start in PEERS.items():
            if options.only in (None, name):
                directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corral-bench-")))
                try:
                    peers[name] = stack.enter_context(start(directory))
                except Missing as reason:
                    print(f"without {name}: {reason}")
        found_sources = sources(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corral-bench-"))))
        for run in range(options.runs):
            for name, peer in peers.items():  # in turn, so that all have the same minutes of the machine
                found.setdefault(name, []).append(Work(peer, options.files, run, found_sources).figures)
    results = Results("fusepeers", files=options.files)
    print(HEADING)
    for title in TITLES:
        for name, runs in found.items():
            if title in runs[0]:
                row = Row(f"{title}: {name}", UNITS.get(title, "/s"))
                for figures in runs:
                    row.add(figures[title].figure, cpu_us=figures[title].cpu_us)
                results.add(row)
    results.write(options.json)


if __name__ == "__main__":
    main()
