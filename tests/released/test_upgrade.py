"""A rolling upgrade from f6fd770: one cluster with nodes of both versions, until the last old node is replaced."""

import hashlib
import os
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

import corral
from tests.released import stored
from tests.released.version import PRESENT, RELEASES, Version

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse]

PROGRAMS = RELEASES[0].folder / "programs"
NODES = (1, 2, 3)
OLD = 1  # the node that is upgraded last
ADDITIONS = 40
ADD = """
import sys
import corral
from corral.recipes import blocking
with corral.sync.connect() as cluster, blocking.Counter(cluster.lockspace("orders"), "count") as counter:
    for line in sys.stdin:
        print(*(counter.add(timeout=60) for _ in range(int(line))), flush=True)
"""


class Cluster:
    def __init__(self, home: Path, old: Version) -> None:
        self.home = home
        self.old = old
        self.versions = dict.fromkeys(NODES, old)

    def corral(self, *arguments: object, version: Version = PRESENT) -> str:
        return version.corral(*arguments, "--dir", self.home)

    def socket(self, node: int) -> Path:
        return self.home / f"node{node}" / "corrald.sock"

    def mount(self, node: int) -> Path:
        return self.home / f"node{node}" / "mnt"

    def start(self, node: int, version: Version) -> None:
        self.versions[node] = version
        self.corral("node", "start", node, "--mount", version=version)

    def upgrade(self, node: int) -> None:
        self.corral("node", "stop", node, version=self.versions[node])
        self.start(node, PRESENT)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    old = RELEASES[0].checkout(tmp_path_factory.mktemp("released"))
    cluster = Cluster(tmp_path_factory.mktemp("upgrade") / "cluster", old)
    try:
        cluster.corral("up", "--nodes", len(NODES), "--size", "64M", "--mount", version=old)
        for node in NODES:
            if node != OLD:
                cluster.upgrade(node)
        yield cluster
    finally:
        cluster.corral("down")


class Counters:
    """A program on each node, of that node's version, which adds to one counter."""

    def __init__(self, cluster: Cluster, nodes: Iterable[int]) -> None:
        self.programs = {
            node: cluster.versions[node].start("-c", ADD, CORRAL_SOCKET=cluster.socket(node)) for node in nodes
        }

    def add(self) -> list[int]:
        """The counts after each of ADDITIONS in each program, all at the same time."""
        for program in self.programs.values():
            assert program.stdin is not None
            program.stdin.write(f"{ADDITIONS}\n")
            program.stdin.flush()
        found = []
        for node, program in self.programs.items():
            assert program.stdout is not None
            counts = program.stdout.readline().split()
            if not counts:
                raise AssertionError(f"the program on node {node} ended: {program.communicate()[1][-3000:]}")
            found += map(int, counts)
        return sorted(found)

    def end(self) -> None:
        for program in self.programs.values():
            program.kill()
            program.communicate()


def tree(mount: Path) -> dict[str, tuple[int, ...] | str]:
    """Each path below `mount` with its attributes, and what it contains."""
    found: dict[str, tuple[int, ...] | str] = {}
    for directory, subdirectories, files in os.walk(mount):
        for name in (*subdirectories, *files):
            path = Path(directory, name)
            about = path.lstat()
            found[str(path.relative_to(mount))] = (about.st_ino, about.st_mode, about.st_nlink, about.st_mtime_ns)
            if path.is_symlink():
                found[f"{path.relative_to(mount)} ->"] = os.readlink(path)
            elif path.is_file() and about.st_size < stored.SPARSE_SIZE:
                found[f"{path.relative_to(mount)} data"] = hashlib.sha256(path.read_bytes()).hexdigest()
    return found


def write(path: Path, text: str) -> None:
    with path.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def test_both_versions_count_together(cluster: Cluster) -> None:
    """Each addition needs the lock, and the value from the program that had it before."""
    counters = Counters(cluster, NODES)
    try:
        assert counters.add() == [*range(1, len(NODES) * ADDITIONS + 1)]
    finally:
        counters.end()


def test_what_either_version_writes_the_other_reads(cluster: Cluster) -> None:
    stored.fill([cluster.mount(node) for node in NODES])
    first, *others = (tree(cluster.mount(node)) for node in NODES)
    assert "many" in first
    assert others == [first, first]


@pytest.mark.parametrize("program", ["locks.py", "recipes.py"])
def test_programs_run_on_a_corrald_of_the_other_version(cluster: Cluster, program: str) -> None:
    cluster.old.python(PROGRAMS / program, CORRAL_SOCKET=cluster.socket(2))
    PRESENT.python(PROGRAMS / program, CORRAL_SOCKET=cluster.socket(OLD))


def test_views_are_published_although_the_lowest_node_has_no_event_service(cluster: Cluster) -> None:
    with (
        corral.sync.connect(cluster.socket(2)) as connected,
        connected.channel("corral").subscribe("view", after=0) as views,
    ):
        event = views.receive(timeout=60)
    assert isinstance(event, corral.Event)
    assert b"quorate" in event.data


def test_each_version_recovers_files_of_the_other(cluster: Cluster) -> None:
    """First node 1, of the old version, has the only mount beside the node that is killed. Then that node is killed."""
    subprocess.run(["umount", cluster.mount(3)], check=True)
    write(cluster.mount(2) / "by-present", "synced")
    cluster.corral("node", "kill", 2)
    assert (cluster.mount(OLD) / "by-present").read_text() == "synced"
    for node in (2, 3):
        cluster.start(node, PRESENT)
    write(cluster.mount(OLD) / "by-old", "synced")
    cluster.corral("node", "kill", OLD)
    assert (cluster.mount(2) / "by-old").read_text() == "synced"
    cluster.start(OLD, cluster.old)


def test_the_old_node_is_replaced_and_the_cluster_goes_on(cluster: Cluster) -> None:
    """Last, because it ends the mixture."""
    counters = Counters(cluster, {*NODES} - {OLD})
    try:
        before = counters.add()
        cluster.upgrade(OLD)
        after = counters.add()
    finally:
        counters.end()
    assert before + after == [*range(1, len(before + after) + 1)]
    PRESENT.corral("gfs", "jadd", cluster.mount(OLD), "-j", 1)
    device = cluster.home / "disk.img"
    with corral.sync.open_filesystem(device, cluster.socket(OLD)) as files:
        stored.check(files)
    cluster.old.python(PROGRAMS / "files.py", device, CORRAL_SOCKET=cluster.socket(OLD))
    cluster.corral("down")
    assert PRESENT.json("gfs", "fsck", device)["findings"] == []
