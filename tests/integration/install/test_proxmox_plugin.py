"""The storage plugin for Proxmox VE on two mounts, below stand-ins for Proxmox's modules."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

import corral
from tests.integration.commands import command
from tests.integration.fuse_support import Server, mountpoint_in
from tests.integration.localdisk import loop_device
from tests.support import proxmox
from tests.support.forms import sized
from tests.support.models.permissions import DEFAULT, Rights, generous_acl, random_rights
from tests.support.real.stories import give_up

PLUGIN = Path(corral.__file__).parent / "deploy/CorralPlugin.pm"
CORRAL = Path(sys.executable).with_name("corral")
DISK = "100/vm-100-disk-0.raw"
DISKS = [DISK, "100/vm-100-disk-1.raw"]
LOCKED = "the guest is locked"
TASK = "task UPID:alpha:0000ABCD:0012F00D:69566A40:qmrollback:{guest}:root@pam:"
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
        self.pid_files = directory / f"node{node}"

    def attempt(self, method, *arguments, api=15, **settings):
        """Only a rollback may start corral."""
        program = CORRAL if method == "snapshot_rollback" else "/nonexistent"
        settings = json.dumps({"CORRAL": str(program), "PID_FILES": str(self.pid_files)} | settings)
        argv = ["perl", "-T", f"-I{proxmox.PERL}", proxmox.PERL / "call.pl", PLUGIN, settings, str(api), method]
        environment = os.environ | {"CORRAL_SOCKET": str(self.socket)}
        return subprocess.run(
            [*argv, json.dumps(arguments)], capture_output=True, text=True, env=environment, timeout=120
        )

    def call(self, method, *arguments, **settings):
        done = self.attempt(method, *arguments, **settings)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def on(self, method, *arguments):
        return self.call(method, self.scfg, "data", *arguments)

    def refusal(self, method, *arguments):
        done = self.attempt(method, self.scfg, "data", *arguments)
        assert done.returncode != 0
        return done.stderr

    def roll_back(self, disks, snapshot, stop=None, **settings):
        """Returns the error, or "". No error may come when the guest is locked."""
        done = self.attempt("snapshot_rollback", self.scfg, disks, snapshot, stop, **settings)
        assert (LOCKED in done.stderr) == (done.returncode == 0), done.stderr
        return done.stderr if done.returncode else ""

    def contents(self):
        return [set((self.images / disk).read_bytes()) for disk in DISKS]

    def files(self):
        return sorted(str(path.relative_to(self.images)) for path in self.images.rglob("*") if path.is_file())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pve") / "c"
    command("up", "--nodes=2", "--mount", "--size=128M", "--detect=3", f"--dir={directory}")
    yield Host(directory, 1), Host(directory, 2)
    give_up(directory)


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


@pytest.mark.parametrize("api", [11, 15])
def test_only_raw_is_offered_and_all_formats_are_accepted(hosts, api):
    one = hosts[0]
    assert one.call("storage_info", one.scfg, api=api) == {"formats": ["raw"], "total": 300, "error": ""}
    assert one.call("get_formats", one.scfg, "data")["valid"]["qcow2"]
    assert one.call("plugindata")["format"][0]["qcow2"]
    assert "qcow2" in one.call("storage_info", one.scfg | {"format": "qcow2"})["formats"]


@pytest.fixture
def silent(tmp_path):
    """A mount that answers no request."""
    for mountpoint in mountpoint_in(tmp_path):
        server = Server(mountpoint)
        server.process.send_signal(signal.SIGSTOP)
        yield server
        server.close()


def test_the_daemons_wait_for_no_silent_mount(cluster, silent):
    one, scfg = cluster[0], {"path": str(silent.mountpoint)}
    assert "does not answer; `corral health`" in one.call("storage_info", scfg, ANSWER_S=0.2)["error"]
    for method in ("activate_storage", "status"):
        assert "does not answer" in one.attempt(method, "data", scfg, {}, ANSWER_S=0.2).stderr
    silent.kill()
    assert "Transport endpoint is not connected" in one.call("storage_info", scfg)["error"]


@pytest.fixture
def changed(hosts):
    """Both DISKS have the content b, and a snapshot `before` with the content a."""
    one = hosts[0]
    for disk in DISKS:
        (one.images / disk).write_bytes(b"a" * SIZE)
        one.on("volume_snapshot", disk, "before")
        (one.images / disk).write_bytes(b"b" * SIZE)
    return hosts


OLD, NEW = [{ord("a")}] * 2, [{ord("b")}] * 2


def test_any_snapshot_is_rolled_back_on_any_host(changed):
    one, other = changed
    for disk in DISKS:
        other.on("volume_snapshot", disk, "after")
    for snapshot, contents in (("before", OLD), ("after", NEW)):
        assert other.roll_back(DISKS, snapshot) == ""
        assert one.contents() == contents
    assert "exists" in one.refusal("volume_snapshot", DISK, "after")
    assert "has no snapshot 'never'" in one.roll_back(DISKS, "never")
    for snapshot in ("before", "after", "after"):
        for disk in DISKS:
            one.on("volume_snapshot_delete", disk, snapshot)
    assert sorted(os.listdir(one.images / "100")) == [Path(disk).name for disk in DISKS]


def test_a_rollback_is_refused_for_all_disks_unless_the_opener_is_the_guest(changed):
    one, other = changed
    files = one.files()
    (one.pid_files / "100.swtpm.pid").write_text(str(os.getpid()))
    with (one.images / DISKS[1]).open("rb"):
        assert f"(pid {os.getpid()}) on node1; stop that first" in other.roll_back(DISKS, "before")
        assert "on node1" in other.roll_back(DISKS[1:], "before", PID_FILES=str(one.pid_files))
        assert "on node1" in one.roll_back(DISKS[1:], "before", title=TASK.format(guest=101))  # It shares the disk.
        assert (one.contents(), one.files()) == (NEW, files)
        assert one.roll_back(DISKS, "before", title=TASK.format(guest=100)) == ""
    (one.pid_files / "100.swtpm.pid").unlink()
    assert (other.contents(), one.files()) == (OLD, files)


def test_a_loop_device_counts_as_the_guest_while_its_container_runs(changed):
    one = changed[0]
    with loop_device(one.images / DISK) as device, socket.socket(socket.AF_UNIX) as monitor:
        assert f"is in use by {device} on node1" in one.roll_back([DISK], "before")
        monitor.bind("\0/var/lib/lxc/100/command")
        assert one.roll_back([DISK], "before") == ""


def test_a_rollback_goes_on_if_the_openers_are_not_known(changed):
    one = changed[0]
    done = one.attempt("snapshot_rollback", one.scfg, DISKS, "before", CORRAL="/bin/false")
    assert "it is not known whether" in done.stderr
    assert one.contents() == OLD


def test_a_snapshot_shares_its_blocks_or_fails(hosts, tmp_path):
    one = hosts[0]
    with (one.images / DISK).open("r+b") as image:
        image.write(b"a" * 4 * SIZE)
        os.fsync(image.fileno())
        image.truncate(5 << 30)
    free = shutil.disk_usage(one.images).free
    one.on("volume_snapshot", DISK, "shared")
    assert (one.images / f"{DISK}.snapshots/shared.raw").stat().st_size == 5 << 30
    assert shutil.disk_usage(one.images).free > free - SIZE
    (tmp_path / "images/100").mkdir(parents=True)
    (tmp_path / "images" / DISK).write_bytes(b"a" * SIZE)
    refused = one.attempt("volume_snapshot", {"path": str(tmp_path)}, "data", DISK, "copied", CORRAL=str(CORRAL))
    assert "is on no filesystem of corral" in refused.stderr
    assert os.listdir(tmp_path / "images/100") == [Path(DISK).name]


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
    assert (one.images / "101/vm-101-disk-1.raw").stat().st_mode & 0o777 == 0o600
    one.call("free_image", "data", one.scfg, "102/vm-102-disk-0.raw", 0, "raw")
    assert os.listdir(one.images) == ["101"]


def test_snapshots_clones_and_rollbacks_are_as_private_as_their_image(hosts):
    one, random = hosts[0], Random(1)
    for directory in (one.images, one.images / "100"):
        os.setxattr(directory, DEFAULT, generous_acl())
    for turn in range(sized(3, 30)):
        (old := random_rights(random)).put_on(one.images / DISK)
        one.on("volume_snapshot", DISK, name := f"s{turn}")
        clone = one.images / one.on("clone_image", DISK, 101 + turn, name)
        one.on("volume_snapshot_rollback", DISK, name)
        snapshot = one.images / f"{DISK}.snapshots/{name}.raw"
        assert all(Rights.of(each).access() <= old.access() for each in (snapshot, clone, one.images / DISK)), (
            "ACCESS-8"
        )
        assert not Rights.of(snapshot.parent).access() | Rights.of(clone.parent).access(), "ACCESS-8"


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
    assert one.roll_back([odd], "-v") == ""
    assert one.files() == [odd, f"{odd}.snapshots/-v.raw"]


def filling(directory):
    """Returns a command that leaves no room on the filesystem."""
    directory.mkdir()
    script = 'cd "$0"; dd if=/dev/zero of=big bs=1M conv=fsync; n=0; while true > $((n += 1)); do :; done'
    return ["sh", "-c", script, str(directory)]


def test_a_full_disk_leaves_the_images_and_no_half_snapshot(changed):
    one = changed[0]
    files = one.files()
    subprocess.run(filling(one.images / "filler"), capture_output=True, timeout=120)
    assert "No space left" in one.refusal("volume_snapshot", DISK, "more")
    assert "No space left" in one.roll_back(DISKS, "before")
    shutil.rmtree(one.images / "filler")
    assert (one.contents(), one.files()) == (NEW, files)


def test_a_disk_that_fills_while_the_guest_stops_does_not_end_a_rollback(changed):
    one = changed[0]
    assert one.roll_back(DISKS, "before", filling(one.images / "filler")) == ""
    assert one.contents() == OLD
