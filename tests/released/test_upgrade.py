"""A rolling upgrade from each release that cannot keep a mount: a cluster with nodes of both versions, until the last
old one is replaced. test_upgrade_in_place.py has the later releases."""

import fcntl
import hashlib
import os
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

import corral
from corral.base.errors import ClusterError
from corral.fuse.ioctl import growing
from corral.real.proc.procfs import descriptors_of
from tests.released import stored
from tests.released.mixed import NODES, Cluster, cluster_of
from tests.released.version import BEFORE_0_2, FIRST, PRESENT, Release
from tests.support.forms import sized
from tests.support.real.stories import until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse]

OLD = 1  # the node that is upgraded last
ADDITIONS = sized(15, 40)
ADD = """
import sys
import corral
from corral.recipes import blocking
with corral.sync.connect() as cluster, blocking.Counter(cluster.lockspace("orders"), "count") as counter:
    for line in sys.stdin:
        print(*(counter.add(timeout=60) for _ in range(int(line))), flush=True)
"""
REFUSED = """
import asyncio, sys
import corral
async def main():
    try:
        async with corral.open_filesystem(sys.argv[1]):
            pass
    except Exception as error:  # the first release raises no ClusterError here
        print(error)
asyncio.run(main())
"""


@pytest.fixture(scope="module", params=sized([FIRST], BEFORE_0_2), ids=str)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster_of(request.param, tmp_path_factory.mktemp("upgrade")) as cluster:
        for node in NODES:
            if node != OLD:
                cluster.upgrade(node)
        yield cluster


def programs(release: Release, *, with_device: bool) -> list[Path]:
    found = [path for path in release.programs() if ("DEVICE" in path.read_text()) == with_device]
    assert found
    return found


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


def test_status_knows_the_nodes_of_this_version_and_disturbs_no_other(cluster: Cluster) -> None:
    def status(node: int) -> dict[str, Any]:
        document: dict[str, Any] = PRESENT.json("status", CORRAL_SOCKET=cluster.socket(node))
        return document

    def causes(node: int) -> list[str | None]:
        return [each["not_known"] and each["not_known"]["code"] for each in status(node)["nodes"]]

    before = status(OLD)
    assert {"path": str(cluster.mount(OLD)), "device": str(cluster.home / "disk.img"), "served": True} in before[
        "mounts"
    ]
    assert before["health"]["status"] == "warning"
    assert causes(OLD) == [None, "older-version", "older-version"]
    until(lambda: causes(2) == ["older-version", None, None], "the answers of the new nodes")
    assert status(OLD)["epoch"] == before["epoch"]


def test_explain_names_the_old_node_of_a_holder_and_claims_no_more(cluster: Cluster) -> None:
    def document() -> Any:
        found = PRESENT.json("explain", cluster.mount(2) / "job", accept=(0, 1), CORRAL_SOCKET=cluster.socket(2))
        return found["steps"] and found

    with (cluster.mount(OLD) / "job").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        waiter = subprocess.Popen(["flock", cluster.mount(2) / "job", "true"])
        # Its open can wait too, with another explanation.
        until(lambda: any(path.endswith("/job") for _, path in descriptors_of(waiter.pid)), "flock to open the file")
        found = until(document, "the wait to be explained")
        PRESENT.json("explain", accept=(0, 1), CORRAL_SOCKET=cluster.socket(OLD))
    assert waiter.wait() == 0
    (cluster.mount(2) / "job").unlink()
    (step,) = found["steps"]
    assert (step["pid"], step["path"], step["cause"]["code"]) == (waiter.pid, "/job", "not-known")
    assert step["cause"]["node"] == OLD
    assert len(found["not_known"]) == 1


def test_what_either_version_writes_the_other_reads(cluster: Cluster) -> None:
    stored.fill([cluster.mount(node) for node in NODES])
    first, *others = (tree(cluster.mount(node)) for node in NODES)
    assert "many" in first
    assert others == [first, first]


def test_programs_run_on_a_corrald_of_the_other_version(cluster: Cluster) -> None:
    for program in programs(cluster.release, with_device=False):
        cluster.old.python(program, CORRAL_SOCKET=cluster.socket(2))
        PRESENT.python(program, CORRAL_SOCKET=cluster.socket(OLD))


def test_views_are_published_although_the_lowest_node_is_old(cluster: Cluster) -> None:
    """A node of f6fd770 has no event service."""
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


def test_a_grow_names_the_old_node(cluster: Cluster) -> None:
    device = cluster.home / "disk.img"
    before = os.statvfs(cluster.mount(2)).f_blocks
    size = device.stat().st_size
    os.truncate(device, size + (32 << 20))
    try:
        with pytest.raises(ClusterError, match=f"does not support grow, has the filesystem mounted on node {OLD}"):
            growing.grow(cluster.mount(2), None, dry_run=False)
        with pytest.raises(ClusterError, match="an older corral has mounted it"):
            growing.grow(cluster.mount(OLD), None, dry_run=False)
    finally:
        os.truncate(device, size)
    assert os.statvfs(cluster.mount(2)).f_blocks == before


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
    for program in programs(cluster.release, with_device=True):
        cluster.old.python(program, device, CORRAL_SOCKET=cluster.socket(OLD))
    os.truncate(device, device.stat().st_size + (32 << 20))
    blocks = os.statvfs(cluster.mount(2)).f_blocks
    added = PRESENT.json("gfs", "grow", cluster.mount(OLD))["added_bytes"]
    assert os.statvfs(cluster.mount(2)).f_blocks == blocks + added // 4096 > blocks
    assert "use a newer corral" in cluster.old.python("-c", REFUSED, device, CORRAL_SOCKET=cluster.socket(OLD))
    cluster.corral("down")
    assert PRESENT.json("gfs", "fsck", device)["findings"] == []
