"""The storage plugin for Proxmox VE on two mounts, below stand-ins for Proxmox's modules."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import corral
from tests.integration.commands import command
from tests.support import proxmox

PLUGIN = Path(corral.__file__).parent / "deploy/CorralPlugin.pm"
CORRAL = Path(sys.executable).with_name("corral")
DISK = "100/vm-100-disk-0.raw"
SIZE = 4 << 20

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.fuse,
    pytest.mark.skipif(shutil.which("perl") is None, reason="needs Debian's perl"),
]


class Host:
    """The plugin on one node. `scfg` is the entry of its storage."""

    def __init__(self, directory: Path, node: int) -> None:
        self.socket = directory / f"node{node}/corrald.sock"
        self.scfg = {"path": str(directory / f"node{node}/mnt")}
        self.images = Path(self.scfg["path"], "images")

    def attempt(self, method, *arguments, api=15):
        argv = ["perl", "-T", f"-I{proxmox.PERL}", proxmox.PERL / "call.pl", PLUGIN, CORRAL, str(api), method]
        environment = os.environ | {"CORRAL_SOCKET": str(self.socket)}
        return subprocess.run([*argv, json.dumps(arguments)], capture_output=True, text=True, env=environment)

    def call(self, method, *arguments, api=15):
        done = self.attempt(method, *arguments, api=api)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def on(self, method, *arguments):
        return self.call(method, self.scfg, "data", *arguments)

    def refusal(self, method, *arguments):
        done = self.attempt(method, self.scfg, "data", *arguments)
        assert done.returncode != 0
        return done.stderr

    def files(self):
        return sorted(str(path.relative_to(self.images)) for path in self.images.rglob("*") if path.is_file())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pve") / "c"
    command("up", "--nodes=2", "--mount", "--size=128M", "--detect=3", f"--dir={directory}")
    yield Host(directory, 1), Host(directory, 2)
    command("down", f"--dir={directory}")


@pytest.fixture
def hosts(cluster):
    """The two hosts, whose storage has only the image DISK."""
    shutil.rmtree(cluster[0].images, ignore_errors=True)
    (cluster[0].images / "100").mkdir(parents=True)
    (cluster[0].images / DISK).write_bytes(b"a" * SIZE)
    return cluster


@pytest.mark.parametrize(("of_host", "declared"), [(11, 11), (13, 13), (15, 15), (16, 15)])
def test_it_declares_a_version_that_the_host_accepts(cluster, of_host, declared):
    assert cluster[0].call("api", api=of_host) == declared


def test_a_new_storage_is_shared_and_needs_its_mount(cluster):
    assert cluster[0].call("check_config", "data", {"path": "/srv/data"}, 1).keys() == {
        "path",
        "shared",
        "is_mountpoint",
    }
    assert cluster[0].call("check_config", "data", {"content": "iso"}, 0) == {"content": "iso"}


def test_a_snapshot_is_rolled_back_on_another_host_but_not_under_its_guest(hosts):
    one, other = hosts
    with (one.images / DISK).open("r+b", buffering=0) as guest:
        one.on("volume_snapshot", DISK, "before")
        guest.write(b"b" * SIZE)
        assert other.on("volume_rollback_is_possible", DISK, "before")
        assert "on node1; stop that first" in other.refusal("volume_snapshot_rollback", DISK, "before")
    other.on("volume_snapshot", DISK, "after")
    for snapshot, content in (("before", b"a"), ("after", b"b"), ("before", b"a")):
        other.on("volume_snapshot_rollback", DISK, snapshot)
        assert (one.images / DISK).read_bytes() == content * SIZE
    assert "exists" in one.refusal("volume_snapshot", DISK, "after")
    assert "has no snapshot 'never'" in one.refusal("volume_rollback_is_possible", DISK, "never")
    for snapshot in ("before", "after", "after"):
        one.on("volume_snapshot_delete", DISK, snapshot)
    assert os.listdir(one.images / "100") == [Path(DISK).name]


def test_linked_clones_depend_on_nothing_and_snapshots_follow_their_image(hosts):
    one, other = hosts
    base = "100/base-100-disk-0.raw"
    (one.images / DISK).rename(one.images / base)
    (one.images / base).chmod(0o444)
    assert one.call("volume_has_feature", one.scfg, "clone", "data", base, None, 0, {"valid_target_formats": ["raw"]})
    assert not one.call("volume_has_feature", one.scfg, "snapshot", "data", base)
    clone = other.on("clone_image", base, 101)
    other.call("free_image", "data", other.scfg, base, 1, "raw")
    one.on("volume_snapshot", clone, "first")
    assert one.on("clone_image", clone, 101, "first") == "101/vm-101-disk-1.raw"
    assert one.on("rename_volume", clone, 102) == "data:102/vm-102-disk-0.raw"
    assert one.files() == [
        "101/vm-101-disk-1.raw",
        "102/vm-102-disk-0.raw",
        "102/vm-102-disk-0.raw.snapshots/first.raw",
    ]
    assert all((one.images / name).read_bytes() == b"a" * SIZE for name in one.files())
    assert (one.images / "101/vm-101-disk-1.raw").stat().st_mode & 0o777 == 0o640
    one.call("free_image", "data", one.scfg, "102/vm-102-disk-0.raw", 0, "raw")
    assert os.listdir(one.images) == ["101"]


def test_other_formats_are_left_to_proxmox(hosts):
    for method in ("volume_snapshot", "volume_snapshot_rollback", "volume_snapshot_delete", "clone_image"):
        assert hosts[0].on(method, "100/vm-100-disk-1.qcow2", "1") == "by qemu-img"


def test_names_reach_no_shell_and_no_other_directory(hosts):
    one = hosts[0]
    for name in ("../other", "a b", "a\n", "$(touch x)", "'", ".", ""):
        assert "a snapshot has a name of" in one.refusal("volume_snapshot", DISK, name)
    odd = "100/vm-100-$(id)`id`;'\"\\*.raw"
    (one.images / DISK).rename(one.images / odd)
    one.on("volume_snapshot", odd, "-v")
    one.on("volume_snapshot_rollback", odd, "-v")
    assert one.files() == [odd, f"{odd}.snapshots/-v.raw"]


def test_a_full_disk_leaves_the_image_and_no_half_snapshot(hosts):
    one = hosts[0]
    one.on("volume_snapshot", DISK, "kept")
    filler = one.images / "filler"
    filler.mkdir()
    subprocess.run(["dd", "if=/dev/zero", f"of={filler}/big", "bs=1M", "conv=fsync"], capture_output=True)
    with pytest.raises(OSError, match="No space"):
        [(filler / str(number)).touch() for number in range(100_000)]
    assert "No space left" in one.refusal("volume_snapshot", DISK, "more")
    assert "No space left" in one.refusal("volume_snapshot_rollback", DISK, "kept")
    shutil.rmtree(filler)
    assert one.files() == [DISK, f"{DISK}.snapshots/kept.raw"]
    assert (one.images / DISK).read_bytes() == b"a" * SIZE
