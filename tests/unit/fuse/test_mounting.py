"""Errors are one sentence with cause and next step; mountinfo is parsed as the kernel writes it."""

import os
import shutil
from pathlib import Path

import pytest

from corral.fuse import mounting as m
from corral.fuse import mounttable
from corral.fuse.mounting import MountError, Options
from corral.fuse.mounttable import MountEntry


def test_mountinfo_with_spaces_and_optional_fields() -> None:
    line = r"36 35 0:53 / /mnt/a\040b\134 rw,nosuid shared:1 master:2 - fuse.corral corral\040home rw,user_id=0" + "\n"
    assert mounttable._mountinfo(line) == MountEntry(53, "/mnt/a b\\", "fuse.corral", "corral home")
    assert mounttable._mountinfo("nonsense") is None
    line = "36 35 0:53 / /mnt/\u00a0a\u3000b\rc rw - fuse.corral corral\u00a0home rw\n"
    assert mounttable._mountinfo(line) == MountEntry(53, "/mnt/\u00a0a\u3000b\rc", "fuse.corral", "corral\u00a0home")
    line = "36 35 8:53 / /data rw - ext4 /dev/sdd5 rw\n"  # another device with the same minor number
    assert mounttable._mountinfo(line) == MountEntry(8 << 20 | 53, "/data", "ext4", "/dev/sdd5")
    assert mounttable.mounted_at("/") is not None


@pytest.mark.parametrize(
    ("prepare", "sentence"),
    [
        (lambda path: None, r"does not exist; make it with: mkdir -p"),
        (lambda path: path.write_text(""), r"is not a directory; choose"),
        (lambda path: (path / "x").mkdir(parents=True), r"is not empty; move its files away or choose another"),
    ],
)
def test_unusable_mountpoints_are_refused(tmp_path: Path, prepare: object, sentence: str) -> None:
    path = tmp_path / "mnt"
    prepare(path)  # type: ignore[operator]
    with pytest.raises(MountError, match=sentence):
        m.check_mountpoint(str(path), Options())


def test_a_directory_with_entries_can_be_allowed(tmp_path: Path) -> None:
    (tmp_path / "x").touch()
    assert m.check_mountpoint(str(tmp_path), Options(nonempty=True)) == str(tmp_path)


def test_something_mounted_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounttable, "mounts", lambda: [MountEntry(9, str(tmp_path), "ext4", "/dev/sda1")])
    with pytest.raises(MountError, match=r"already a mountpoint \(ext4 from /dev/sda1\); unmount it with: umount"):
        m.check_mountpoint(str(tmp_path), Options())


def test_missing_device_and_program_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(shutil, "which", lambda _: None)
    with pytest.raises(MountError, match=r"needs fusermount3; install it with: sudo apt-get install -y fuse3"):
        m._mount_as_user("/mnt", Options())
    monkeypatch.setattr(m, "DEVICE", "/dev/no-such-fuse")
    with pytest.raises(MountError, match=r"there is no /dev/fuse; load the module with: sudo modprobe fuse"):
        m.open_and_mount("/mnt", Options())
