"""Each refusal of FUSE is explained by its own cause. The messages are those of fusermount3 3.14."""

import errno
import os
import shutil
from types import SimpleNamespace

import pytest

from corral.fuse import mounting, obstacles
from corral.fuse.mounting import MountError
from corral.fuse.mounttable import MountEntry
from corral.fuse.obstacles import Limits
from corral.localcluster.demo.reach import why_no_mounts
from corral.real.proc import procfs

NOT_PERMITTED = "mount failed: Operation not permitted"
DENIED = "mount failed: Permission denied"


@pytest.fixture
def machine(monkeypatch, tmp_path):
    """Returns a function that sets the user, the limits, the kernel and the mode of fusermount3."""

    def arrange(uid=1000, release="6.12.0", mode=0o4755, **limits):
        (program := tmp_path / "fusermount3").write_text("#!/bin/sh")
        program.chmod(mode)
        monkeypatch.setattr(shutil, "which", lambda _: str(program))
        monkeypatch.setattr(os, "geteuid", lambda: uid)
        monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=release))
        monkeypatch.setattr(obstacles, "own_limits", lambda: Limits(**limits))
        monkeypatch.setattr(obstacles, "mounts", lambda: [MountEntry(9, "/", "9p", "drvfs")])
        monkeypatch.setenv("HOME", "/srv/user")

    return arrange


@pytest.mark.parametrize(
    ("said", "facts", "words"),
    [
        ("failed to open /dev/fuse: Operation not permitted", {}, "a device rule of this container"),
        ("failed to open /dev/fuse: Permission denied", {}, "sudo chmod 666 /dev/fuse"),
        ("fuse device not found, try 'modprobe fuse' first", {}, "sudo modprobe fuse"),
        ("fuse device not found, try 'modprobe fuse' first", {"release": "4.4.0-19041-Microsoft"}, "change to WSL 2"),
        ("mounting over filesystem type 0x01021997 is forbidden", {}, "directory of 9p; choose a directory"),
        (NOT_PERMITTED, {"lacks_capability": True, "no_new_privs": True}, "--cap-add SYS_ADMIN"),
        (NOT_PERMITTED, {"no_new_privs": True}, "no_new_privs is set"),
        (NOT_PERMITTED, {"mode": 0o755}, "is not setuid root"),
        (NOT_PERMITTED, {}, "seccomp"),
        (DENIED, {"profile": "docker-default"}, "--security-opt apparmor=unconfined"),
        (DENIED, {}, "AppArmor may confine fusermount3 to your home directory"),
        ("user has no write access to mountpoint /srv/data", {}, "check that you own /srv/data"),
        ("could not determine username", {}, "add your user to /etc/passwd"),
    ],
)
def test_a_refusal_of_fusermount_names_its_cause(machine, said, facts, words):
    machine(**facts)
    assert words in obstacles.mount_refusal("/srv/data", f"fusermount3: {said}\n".encode())


def test_a_place_that_apparmor_allows_is_not_blamed(machine):
    machine()
    assert obstacles.mount_refusal("/srv/user/data", DENIED.encode()).endswith("look for a denial with: sudo dmesg")


@pytest.mark.parametrize(
    ("number", "facts", "words"),
    [
        (errno.EPERM, {"lacks_capability": True}, "--cap-add SYS_ADMIN"),
        (errno.EPERM, {"no_new_privs": True}, "seccomp"),
        (errno.EACCES, {"profile": "docker-default"}, "the AppArmor profile docker-default"),
        (errno.ENODEV, {}, "sudo modprobe fuse"),
        (errno.EBUSY, {}, "fuser -vm /srv/data"),
        (errno.EINVAL, {}, "dmesg"),
    ],
)
def test_a_refusal_of_the_kernel_names_its_cause(machine, number, facts, words):
    machine(uid=0, **facts)
    assert words in obstacles.kernel_refusal("/srv/data", number)


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ("failed to open /etc/mtab: No such file or directory", "sudo ln -s /proc/self/mounts /etc/mtab"),
        ("entry for /srv/data not found in /etc/mtab", "sudo umount /srv/data"),
    ],
)
def test_a_refused_unmount_names_a_next_step(said, words):
    assert words in obstacles.unmount_refusal("/srv/data", said.encode())


@pytest.mark.parametrize(("uid", "lacks"), [(0, True), (1000, False)])
def test_root_needs_the_capability_itself_and_a_user_only_in_the_bounding_set(monkeypatch, uid, lacks):
    status = {"CapEff": ["00000000a80425fb"], "CapBnd": ["00000000a82425fb"], "NoNewPrivs": ["1"]}
    monkeypatch.setattr(procfs, "status_of", lambda _: status)
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    assert obstacles.own_limits()[:2] == (lacks, True)


def test_the_demo_names_tmpdir_and_leaves_no_trial(machine, monkeypatch, tmp_path):
    def refuse(_path, _options):
        raise MountError(obstacles.mount_refusal("/var/tmp/demo", DENIED.encode()))

    machine()
    monkeypatch.setattr(mounting, "open_and_mount", refuse)
    (directory := tmp_path / "demo").mkdir()
    assert "set TMPDIR to a directory there" in why_no_mounts(directory)
    assert not any(directory.iterdir())


def test_no_trial_is_mounted_that_could_not_be_unmounted(machine, monkeypatch, tmp_path):
    machine(mode=0o755)
    said = "fusermount3: failed to open /etc/mtab: No such file or directory"
    (tmp_path / "fusermount3").write_text(f"#!/bin/sh\necho {said} >&2; exit 1")
    monkeypatch.setattr(mounting, "DEVICE", os.devnull)
    monkeypatch.setattr(mounting, "open_and_mount", lambda *_: pytest.fail("the mount would stay"))
    (directory := tmp_path / "place").mkdir()
    assert mounting.why_not_here(directory).endswith("sudo ln -s /proc/self/mounts /etc/mtab")
    assert not any(directory.iterdir())


def test_an_interrupted_trial_leaves_nothing(monkeypatch, tmp_path):
    """Its directory would prevent a new cluster, which needs an empty one."""
    table = []

    def interrupted(path, _options):
        table.append(MountEntry(9, path, "fuse.corral", "corral"))
        raise KeyboardInterrupt

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(mounting, "open_and_mount", interrupted)
    monkeypatch.setattr(mounting, "mounted_at", lambda _: next(iter(table), None))
    monkeypatch.setattr(mounting, "unmount", lambda _path, lazy: table.clear())
    with pytest.raises(KeyboardInterrupt):
        mounting.why_not_here(tmp_path)
    assert not table
    assert not any(tmp_path.iterdir())
