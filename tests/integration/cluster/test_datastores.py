"""`corral datastore` and `corral cluster` on a local cluster (HOST-6), and what the tools show of its images."""

import json
import mmap
import os
import re
import signal
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from corral.base.causes import HELD
from corral.deploy.disks.judgement import MARK_AT, mark
from tests.integration.commands import CORRAL, Local, command
from tests.integration.fuse_support import ROOT_DIRECTORY
from tests.integration.pages import run_script
from tests.integration.reused import clusters, local, up
from tests.support import manual
from tests.support.forms import sized
from tests.support.real.forked import FORKED
from tests.support.real.stories import until

__all__ = ["clusters", "local"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.fuse]

HOSTS = sized(2, 3)
NODES = range(1, HOSTS + 1)
on_any_hosts = up(f"--nodes={sized(1, 3)}", "--detect=2")
on_several_hosts = up(f"--nodes={HOSTS}", "--detect=2")

# This program has the command line of a QEMU, and reads its image as a guest does.
GUEST = """
import mmap, os, sys, time
image, block = os.open(sys.argv[-1], os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, 4096)
print(flush=True)
while os.preadv(image, [block], 0):
    time.sleep(0.01)
"""
KILLED = "import sys, tests.support.killing as killing; killing.run_once(open(sys.argv.pop(), 'a+'))"
OPENS = "import asyncio, corral, sys; asyncio.run(corral.open_filesystem(*sys.argv[1:]).__aenter__())"


def image(path: Path, size: int = 128 << 20) -> str:
    with path.open("ab") as file:
        file.truncate(size)
    return str(path)


def refusal(local: Local, *words: str) -> str:
    done = command(*words, local.dir, check=False)
    assert done.returncode != 0, done.stdout
    assert "Traceback" not in done.stderr
    return done.stderr


def listed(local: Local) -> dict[str, dict]:
    return {
        each["name"]: each
        for each in json.loads(command("datastore", "list", "--json", local.dir).stdout)["datastores"]
    }


def wait_listed(local: Local, name: str, hosts: int) -> dict[str, dict]:
    """The list leaves out a mount that takes more than half a second for its report."""
    return until(lambda: len((found := listed(local))[name]["hosts"]) == hosts and found, f"{name} on {hosts} hosts")


def wait_health(local: Local, text: str) -> str:
    return until(lambda: text in (shown := command("health", local.dir, check=False).stdout) and shown, repr(text))


def place(local: Local, node: int, name: str = "vms") -> Path:
    return local.directory / f"node{node}/mnt-{name}"


@up("--nodes=3", "--detect=2")
def test_a_datastore_is_added_grown_stopped_and_removed_while_hosts_come_and_go(local, tmp_path):
    lun = image(tmp_path / 'it\'s a \\ "LUN".img')
    command("node", "kill", "3", local.dir)
    local.wait(1, [1, 2])
    assert "node 3 is away" in command("datastore", "add", lun, "--name", "vms", local.dir).stderr
    (place(local, 1) / "greeting").write_text("hello")
    assert "make the filesystem" not in command("datastore", "add", lun, "--name", "vms", "--yes", local.dir).stderr
    command("node", "start", "3", local.dir)
    command("node", "add", local.dir)
    assert [(place(local, node) / "greeting").read_text() for node in (2, 3, 4)] == ["hello"] * 3

    assert "stays at" in command("datastore", "grow", "vms", local.dir).stdout
    image(Path(lun), 256 << 20)
    assert "has grown from 128 MiB to 256 MiB" in command("datastore", "grow", "vms", local.dir).stdout
    command("config", "set", "poll=false", local.dir)
    command("config", "rollback", "0", local.dir)
    wait_listed(local, "vms", 4)

    with (place(local, 2) / "greeting").open():
        assert re.search("node2: .* is in use by", refusal(local, "datastore", "remove", "vms", "--yes"))
        assert "is in use by" in refusal(local, "cluster", "stop", "--yes")
    assert "add --yes" in refusal(local, "cluster", "stop")
    assert "node4: stop corrald" in command("cluster", "stop", "--dry-run", local.dir).stdout
    (place(local, 4) / "last").write_text("unsynced")
    for _ in range(2):
        command("cluster", "stop", "--yes", local.dir)
    assert not any(os.path.ismount(place(local, node)) for node in (1, 2, 3, 4))
    command("cluster", "start", local.dir)
    assert (place(local, 1) / "last").read_text() == "unsynced"

    command("node", "kill", "4", local.dir)
    local.wait(1, [1, 2, 3])
    command("datastore", "remove", "vms", "--yes", local.dir)
    command("node", "start", "4", local.dir)
    assert not list(local.directory.glob("node*/mnt-*"))
    assert "there is no datastore 'vms'" in refusal(local, "datastore", "grow", "vms")
    command("gfs", "fsck", lun)
    command("datastore", "add", lun, "--name", "vms", local.dir)
    assert (place(local, 4) / "greeting").read_text() == "hello"


@pytest.mark.root
@on_several_hosts
def test_the_command_of_the_timer_returns_space_by_default(local, tmp_path):
    lun = image(tmp_path / "lun.img")
    assert "the nightly trim is on" in command("datastore", "add", lun, "--name", "vms", local.dir).stderr
    with (place(local, 1) / "guest.raw").open("wb", buffering=0) as file:
        file.write(b"x" * (17 << 20))
        os.fsync(file.fileno())
        full = os.stat(lun).st_blocks * 512
        file.truncate(1 << 20)
        os.fsync(file.fileno())
    command("gfs", "scrub", "--due", str(place(local, 2)))
    wait_health(local, "vms is on, and the last one has ended")
    assert os.stat(lun).st_blocks * 512 < full - (12 << 20)
    for state, words in (("off", "vms is off"), ("on", "vms was turned on")):
        command("datastore", "trim", "vms", state, local.dir)
        wait_health(local, words)
    assert "there is no datastore" in refusal(local, "datastore", "trim", "other", "on")
    assert [each.read_bytes() for each in place(local, 2).iterdir()] == [b"x" * (1 << 20)]
    command("datastore", "remove", "vms", "--yes", local.dir)
    command("gfs", "fsck", lun)


@on_any_hosts
def test_a_refused_overwrite_gives_no_right_to_a_later_one(local, tmp_path):
    lun, small = str(tmp_path / "lun.img"), image(tmp_path / "small.img", 1 << 20)
    command("gfs", "mkfs", lun, "--table", "local:old", "--size", "128M")
    (mounted := tmp_path / "old").mkdir()
    command("--socket", local.socket(1), "gfs", "mount", lun, str(mounted))
    try:
        assert "has not unmounted" in refusal(local, "datastore", "add", lun, "--name", "new", "--yes")
    finally:
        command("gfs", "umount", str(mounted))
    with open(lun, "r+b") as file:  # A command with --yes was interrupted after this step.
        os.pwrite(file.fileno(), mark("local:new", b""), MARK_AT * 4096)
    assert "come back under the name old" in refusal(local, "datastore", "add", lun, "--name", "new")
    assert "make the filesystem" in refusal(local, "datastore", "add", small, "--name", "new")
    assert not any(Path(small).read_bytes())


@on_any_hosts
def test_a_wrong_lun_or_name_changes_nothing(local, tmp_path):
    first, second = image(tmp_path / "first.img"), image(tmp_path / "second.img")
    command("datastore", "add", first, "--name", "vms", local.dir)
    with open(second, "r+b") as file:
        file.write(b"precious")
    before = Path(second).read_bytes()
    assert "holds unknown data. To lose all data on it: corral datastore add" in refusal(
        local, "datastore", "add", second, "--name", "other"
    )
    assert "another LUN has the name vms" in refusal(local, "datastore", "add", second, "--name", "vms", "--yes")
    assert "datastore vms" in refusal(local, "datastore", "add", first, "--name", "other", "--yes")
    assert "No such file" in refusal(local, "datastore", "add", str(tmp_path / "none"), "--name", "other")
    for name in ("a b", "$(id)", "-x", "a'", "\x1b[2J", "../up", "x" * 31):
        assert "a name has 1 to 30 letters" in refusal(local, "datastore", "add", second, f"--name={name}", "--yes")
    assert "no mount option" in refusal(local, "datastore", "add", second, "--name", "other", "-o", "fast", "--yes")
    assert "use `corral datastore`" in refusal(local, "config", "unset", "datastore.vms")
    assert Path(second).read_bytes() == before
    assert list(listed(local)) == ["vms"]


@on_several_hosts
def test_a_datastore_that_cannot_be_mounted_or_is_frozen_is_named(local, tmp_path):
    lun = image(tmp_path / "lun.img")
    command("datastore", "add", lun, "--name", "vms", local.dir)
    command("gfs", "freeze", str(place(local, 1)))
    wait_health(local, "FILESYSTEM_FROZEN")
    assert "repeat the command after the thaw" in refusal(local, "datastore", "grow", "vms")
    command("gfs", "thaw", str(place(local, 1)))
    command("gfs", "umount", str(place(local, 2)))
    health = wait_health(local, "MOUNT_MISSING")
    assert re.search(r"MOUNT_MISSING: the datastore vms .*node2/mnt-vms.*\n.*: corral datastore start vms", health)
    assert "is missing" not in health
    os.rename(lun, away := f"{lun}.away")
    wait_health(local, f"its device {lun} is missing")
    os.rename(away, lun)
    command("cluster", "start", local.dir)
    until(lambda: command("health", local.dir, check=False).returncode == 0, "a healthy cluster")


@on_several_hosts
def test_a_stopped_datastore_is_repaired_and_a_dead_one_keeps_no_other(local, tmp_path):
    luns = {name: image(tmp_path / f"{name}.img") for name in ("dead", "vms")}
    for name, lun in luns.items():
        command("datastore", "add", lun, "--name", name, local.dir)
    (place(local, 1) / "greeting").write_text("hello")
    with (place(local, 2) / "greeting").open():
        assert "is in use by" in refusal(local, "datastore", "stop", "vms")
    wait_listed(local, "vms", HOSTS)
    with open(luns["vms"], "r+b") as file:
        file.write(bytes(512) + b"LABELONE")
    until(lambda: "another program has written" in command("health", local.dir, check=False).stdout, "GFS-146")
    command("node", "standby", str(HOSTS), local.dir)
    command("datastore", "stop", "vms", local.dir)
    command("node", "resume", str(HOSTS), local.dir)
    shown = json.loads(command("top", "--once", "--json", local.dir).stdout)["datastores"]
    assert {each["name"]: each["stopped"] for each in shown} == {"dead": False, "vms": True}
    assert [os.path.ismount(place(local, HOSTS, name)) for name in luns] == [True, False]
    assert "corral datastore start vms" in refusal(local, "datastore", "add", luns["vms"], "--name", "vms")

    with open(luns["vms"], "r+b") as file:
        file.write(bytes(17 * 4096))
    assert "corral gfs fsck" in refusal(local, "datastore", "start", "vms")
    command("gfs", "fsck", "--repair", "--undo", str(tmp_path / "undo"), luns["vms"], check=False)
    program = [*FORKED, "-c", OPENS, luns["vms"], local.socket(1)]
    assert HELD in subprocess.run(program, capture_output=True, text=True, check=False).stderr, "GFS-148"
    assert f"is mounted on {HOSTS} of {HOSTS} hosts" in command("datastore", "start", "vms", local.dir).stdout

    command("cluster", "stop", "--yes", local.dir)
    os.unlink(luns["dead"])
    assert "dead" in refusal(local, "cluster", "start")
    assert [(place(local, node) / "greeting").read_text() for node in NODES] == ["hello"] * HOSTS
    command("datastore", "add", image(tmp_path / "new.img"), "--name", "new", local.dir)
    command("datastore", "remove", "dead", "--yes", local.dir)
    assert sorted(listed(local)) == ["new", "vms"]


@on_several_hosts
def test_each_command_is_killed_at_each_step_and_continued(local, tmp_path):
    def killed(*words: str) -> str:
        (steps := tmp_path / "steps").write_text("")
        argv = [*FORKED, "-c", KILLED, *words, local.dir, steps]
        options = {"cwd": ROOT_DIRECTORY, "capture_output": True, "text": True, "timeout": 120}
        while (done := subprocess.run(argv, **options)).returncode == -signal.SIGKILL:
            print(done.stderr)
        assert steps.read_text().count("killed after") >= 2, done.stderr
        return done.stdout or done.stderr

    def mounted() -> int:
        return sum(os.path.ismount(place(local, node)) for node in NODES)

    adding = ["datastore", "add", lun := image(tmp_path / "lun.img"), "--name", "vms"]
    for inside in ("write a mark", "make the filesystem"):
        with subprocess.Popen([*CORRAL, *adding, local.dir], stderr=subprocess.PIPE, text=True) as first:
            assert any(inside in line for line in first.stderr)
            first.kill()
    assert f"is mounted on {HOSTS} of {HOSTS} hosts" in killed(*adding)
    (place(local, 1) / "greeting").write_text("hello")
    image(Path(lun), 256 << 20)
    assert "stays at 256 MiB" in killed("datastore", "grow", "vms")
    assert ("is stopped" in killed("datastore", "stop", "vms"), mounted()) == (True, 0)
    assert f"is mounted on {HOSTS} of {HOSTS} hosts" in killed("datastore", "start", "vms")
    assert ("is stopped" in killed("cluster", "stop", "--yes"), mounted()) == (True, 0)
    assert (f"runs on {HOSTS} of {HOSTS}" in killed("cluster", "start"), mounted()) == (True, HOSTS)
    assert (place(local, HOSTS) / "greeting").read_text() == "hello"
    assert "there is no datastore 'vms'" in killed("datastore", "remove", "vms", "--yes")
    assert (listed(local), mounted()) == ({}, 0)
    command("gfs", "fsck", lun)


@on_several_hosts
def test_the_page_of_the_manual_works(local, tmp_path):
    (script,) = re.findall(r"```sh\n(.*?)```", manual.page("datastores.md").read_text(), re.DOTALL)
    run_script(script.replace("--dir try", local.dir).replace("try/", f"{local.directory}/"), tmp_path)


@on_several_hosts
def test_of_two_operators_with_one_lun_at_most_one_succeeds(local, tmp_path):
    lun = image(tmp_path / "lun.img")
    adding = {
        name: subprocess.Popen([*CORRAL, "datastore", "add", lun, "--name", name, local.dir], stderr=subprocess.DEVNULL)
        for name in ("one", "two")
    }
    (winner,) = (name for name, process in adding.items() if process.wait(120) == 0)
    assert list(wait_listed(local, winner, HOSTS)) == [winner]


@on_several_hosts
@pytest.mark.root
def test_the_tools_show_the_space_and_the_latency_of_images(local, tmp_path):
    command("datastore", "add", image(tmp_path / "lun.img"), "--name", "vms", local.dir)
    home = place(local, 1)
    (home / "template.raw").write_bytes(os.urandom(8 << 20))
    (home / "thin.qcow2").write_bytes(struct.pack(">4s20xQ", b"QFI\xfb", 1 << 40).ljust(mmap.PAGESIZE * 2, b"\0"))
    (home / "notes.txt").write_bytes(bytes(1 << 20))
    (home / "private").mkdir(0o700)
    for name in ("web.raw", "private/mail.raw"):
        command("gfs", "clone", str(home / "template.raw"), str(home / name))
    subprocess.run(["sync", home], check=True)
    arguments = ["qemu-system", "-c", GUEST, "-name", "guest=web,,shop,debug-threads=on", place(local, 2) / "web.raw"]
    with subprocess.Popen(arguments, executable=os.path.realpath(sys.executable), stdout=subprocess.PIPE) as guest:
        try:
            guest.stdout.readline()
            found = wait_listed(local, "vms", HOSTS)["vms"]
            assert (found["images"], found["shared"], found["provisioned"]) == (4, 16 << 20, (24 << 20) + (1 << 40))

            def images():
                rows = json.loads(command("top", "--once", "--json", local.dir).stdout)["images"]
                return [each["guest"] for each in rows] == ["web,shop"] and rows[0]["latency"] and rows

            (row,) = until(images, "the name and the latency of the guest")
            assert (row["node"], row["name"], row["writes"]) == ("node2", "/web.raw", 0)
            assert row["reads"] > 0
            assert 0 < row["latency"] <= row["latency_p99"] < 10
            command("node", "restart", "1", local.dir)
            assert wait_listed(local, "vms", HOSTS)["vms"]["shared"] == 16 << 20
            command("--socket", local.socket(2), "metrics", "--textfile", str(tmp_path / "metrics"))
        finally:
            guest.kill()
    metrics = (tmp_path / "metrics").read_text()
    assert re.search(
        r'corral_image_latency_seconds_count{filesystem="vms",guest="web,shop",image="/web.raw"} [1-9]', metrics
    )
    assert 'corral_cluster_datastore_shared_bytes{filesystem="vms"} 1.6777216e+07' in metrics
    assert "corral_disk_latency_seconds_bucket" in metrics
    assert "mail.raw" not in metrics, "ACCESS-6"
    command("gfs", "quota", "on", str(home))
    command("gfs", "quota", "set", "--directory", str(home / "private"), "--size", "8500K")
    wait_health(local, "QUOTA_NEARLY_FULL")
