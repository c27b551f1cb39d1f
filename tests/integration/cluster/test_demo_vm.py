"""`corral demo --vm`: its whole story with a real guest, and its check and its errors without one."""

import contextlib
import hashlib
import json
import lzma
import os
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from corral.localcluster.demo import supervisor
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.vm import guest, parts
from corral.localcluster.demo.vm.qemu import Qemu
from tests.integration.interrupted import MARK, what_is_left

pytestmark = pytest.mark.fuse


def parts_or_skip():
    try:
        return parts.find()
    except ClusterError as error:
        pytest.skip(str(error))


@pytest.mark.slow
def test_a_guest_migrates_survives_two_kills_and_gives_its_space_back():
    parts_or_skip()
    mark = uuid.uuid4().hex
    with tempfile.TemporaryDirectory(prefix="corral-vm,", dir="/var/tmp") as home:  # a comma divides options of QEMU
        done = subprocess.run(
            [sys.executable, "-m", "corral.cli.main", "demo", "--vm", "--quick", "--json"],
            env=dict(os.environ, **{MARK: mark}, TMPDIR=home),
            capture_output=True,
            text=True,
            check=False,  # without a timeout, because the demo bounds each wait and then ends its processes
        )
        assert not what_is_left(mark, Path(home))
    assert done.returncode == 0, done.stderr
    rows = {row["what"]: row["result"] for row in json.loads(done.stdout)["results"]}
    assert int(rows["flushed and found on node 3"].split()[0]) >= 32
    assert {"migrated", "node 1 is a member again", "used in df", "backups meanwhile", "template"} <= set(rows)
    assert rows["space for its copy from the template"] == "0.0 MiB"
    assert rows["fsck"].startswith("clean")


def test_the_directory_of_the_demo_has_the_name_that_the_table_of_mounts_shows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", "link")
    (tmp_path / "link").symlink_to("real")
    with pytest.raises(ClusterError, match=r"/real \(No such file or directory\); set TMPDIR"):
        supervisor._make_directory()
    (tmp_path / "real").mkdir()
    assert supervisor._make_directory().parent == tmp_path.resolve() / "real"


def test_the_end_of_qemu_is_named_with_its_last_message(tmp_path):
    def on_node(_argv):
        return ["sh", "-c", "echo ready; echo no memory >&2; exit 7"]

    reports = guest.Reports(tmp_path / "reports")
    with contextlib.closing(Qemu(tmp_path, 2, on_node, Path("kernel"), "image", reports)) as qemu:
        for step in (qemu.connect, lambda: qemu.tell_guest("write")):
            with pytest.raises(Failed, match="QEMU on node 2 has ended with status 7: no memory"):
                step()


def reports_of(tmp_path, blocks, last=""):
    lines = [f"read {number} {hashlib.md5(content).hexdigest()}  -\n" for number, content in enumerate(blocks)]
    (tmp_path / "reports").write_text("".join(lines) + last)
    return guest.Reports(tmp_path / "reports")


@pytest.mark.parametrize(
    "second",
    [[], [bytes(guest.BLOCK_SIZE)], [guest.block(0)], [guest.block(1)[:-512] + bytes(512)]],
    ids=["unread", "lost", "misplaced", "torn"],
)
def test_a_wrong_block_fails_the_check_if_it_was_flushed(tmp_path, second):
    reports = reports_of(tmp_path, [guest.block(0), *second])
    reports.check(1)
    with pytest.raises(Failed, match=r"1 of the 2 blocks .* first 1"):
        reports.check(2)


def test_a_line_that_the_kill_has_cut_is_no_report(tmp_path):
    assert reports_of(tmp_path, [], "flushed 0\nflushed 1\nflushed 2").flushed() == 2


def test_missing_programs_are_named_with_their_packages(tmp_path, monkeypatch):
    monkeypatch.setattr(parts.platform, "machine", lambda: "x86_64")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ClusterError, match="apt install qemu-system-x86 qemu-utils busybox-static"):
        parts.find()
    for name in parts.PACKAGES:
        (tmp_path / name).symlink_to("/bin/sh")
    with pytest.raises(ClusterError, match=r"not a static program.*busybox-static"):
        parts.find()


def test_the_modules_of_an_unpacked_kernel_come_after_those_that_they_need(tmp_path, monkeypatch):
    parts_or_skip()
    monkeypatch.setattr(parts, "BOOT", tmp_path / "boot")
    with pytest.raises(ClusterError, match=r"no readable kernel.*linux-image-cloud-amd64"):
        parts.find()
    parts.BOOT.mkdir()
    for version in ("6.9.0", "6.12.0"):
        (parts.BOOT / f"vmlinuz-{version}").touch()
    with pytest.raises(ClusterError, match=r"are not in .*/lib/modules/6\.12\.0"):
        parts.find()
    drivers = tmp_path / "usr/lib/modules/6.12.0/kernel/drivers/virtio"
    drivers.mkdir(parents=True)
    (drivers.parents[2] / "modules.builtin").write_text("kernel/drivers/virtio/virtio_pci.ko\n")
    (drivers / "virtio_blk.ko.xz").write_bytes(lzma.compress(b"\0depends=virtio_ring\0"))
    with pytest.raises(ClusterError, match=r"neither virtio_ring\.ko"):
        parts.find()
    (drivers / "virtio_ring.ko").write_bytes(b"\0depends=\0")
    assert [path.name for path in parts.find().modules] == ["virtio_ring.ko", "virtio_blk.ko.xz"]
