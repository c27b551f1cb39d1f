"""Immutable and append-only files (GFS-60), and access times."""

import errno
import os

import pytest

from corral.api.gfs import (
    FLAG_APPEND,
    FLAG_IMMUTABLE,
    FLAG_NOATIME,
    FLAG_NODUMP,
    O_APPEND,
    O_DIRECT,
    RENAME_EXCHANGE,
    ROOT,
    Caller,
    Changes,
)
from corral.gfs.disk import format as fmt
from corral.gfs.ops.accesstimes import DAY
from corral.gfs.volume import VolumeOptions
from tests.support.gfs.mounted import ME, O_RDONLY, O_RDWR, Mounted, fails
from tests.support.plants.beside import caught_by

SUPERUSER = Caller(0, 0, 1)


def chattr(m, path, flags, caller=SUPERUSER):
    m.run(m.fs.set_flags(m.ino(path), flags, caller))


def test_a_protected_file_refuses_changes_also_through_files_that_were_open():
    for flag in (FLAG_IMMUTABLE, FLAG_APPEND):
        m = Mounted()
        m.touch("file")
        m.touch("other")
        ino, direct = m.open("file", O_RDWR | O_DIRECT)
        m.put(direct, 0, b"a" * 8192)
        m.put(direct, 0, b"a" * 8192)
        chattr(m, "file", flag)
        assert not m.volume.grants.by_file, "GFS-60"
        for change in destructive(m, ino, direct):
            with fails(errno.EPERM):
                change()
        for change in adding(m, ino, direct):
            if flag == FLAG_APPEND:
                change()
            else:
                with fails(errno.EPERM):
                    change()
        m.remount()
        assert m.read("file") == b"a" * 8192 + b"b" * (flag == FLAG_APPEND), "GFS-60"
        assert m.run(m.fs.get_flags(m.ino("file"))) == flag
        chattr(m, "file", 0)
        m.rm("file")
        m.unmount_clean()


def destructive(m, ino, handle):
    return [
        lambda: m.put(handle, 0, bytes(4096)),
        lambda: m.put(handle, 8192, b"b"),
        lambda: m.run(m.fs.write(ino, handle, 0, b"b", append=False, from_cache=True, kill_suidgid=False)),
        lambda: m.run(m.fs.fallocate(ino, handle, 0, 4096, 3)),
        lambda: m.run(m.fs.fallocate(ino, handle, 0, 16384, 16)),
        lambda: m.open("file"),
        lambda: m.open("file", O_RDWR | O_APPEND | os.O_TRUNC),
        lambda: m.truncate("file", 0),
        lambda: m.run(m.fs.setattr(ino, Changes(mode=0o777), None, ME)),
        lambda: m.run(m.fs.setattr(ino, Changes(mtime_ns=1), None, ME)),
        lambda: m.run(m.fs.setxattr(ino, b"user.a", b"", 0, ME)),
        lambda: m.rm("file"),
        lambda: m.link("file", "second"),
        lambda: m.mv("file", "moved"),
        lambda: m.mv("other", "file"),
        lambda: m.mv("other", "file", RENAME_EXCHANGE),
    ]


def adding(m, ino, handle):
    return [
        lambda: m.put(handle, 0, b"b", append=True),
        lambda: m.open("file", O_RDWR | O_APPEND),
        lambda: m.run(m.fs.fallocate(ino, handle, 0, 1 << 16, 1)),
        lambda: m.run(m.fs.setattr(ino, Changes(atime_now=True, mtime_now=True), None, ME)),
    ]


@caught_by("GFS-60", test_a_protected_file_refuses_changes_also_through_files_that_were_open)
def test_plant_a_direct_write_ignores_the_protection(monkeypatch):
    monkeypatch.setattr("corral.gfs.ops.direct.PROTECTED", 0)


@pytest.mark.parametrize("flag", [FLAG_IMMUTABLE, FLAG_APPEND])
def test_a_protected_directory_keeps_its_names(flag):
    m = Mounted()
    m.mkdir("kept")
    for name in ("kept/file", "one", "two"):
        m.touch(name)
    chattr(m, "kept", flag)
    for change in (lambda: m.rm("kept/file"), lambda: m.mv("kept/file", "out"), lambda: m.mv("one", "kept/file")):
        with fails(errno.EPERM):
            change()
    for change in (lambda: m.touch("kept/new"), lambda: m.link("one", "kept/one"), lambda: m.mv("two", "kept/two")):
        if flag == FLAG_APPEND:
            change()
        else:
            with fails(errno.EPERM):
                change()
    m.write("kept/file", b"only the names are protected")
    m.unmount_clean()


def test_only_root_changes_the_protection_and_only_that_switches_a_feature_on():
    m = Mounted()
    m.touch("file")
    chattr(m, "file", FLAG_NODUMP, ME)
    for flags, caller in ((FLAG_IMMUTABLE, ME), (0, Caller(5, 5, 1))):
        with fails(errno.EPERM):
            chattr(m, "file", flags, caller)
    with fails(errno.EOPNOTSUPP):
        chattr(m, "file", 0x4)
    assert not m.volume.superblock.incompatible & fmt.PROTECTED_FILES
    chattr(m, "file", FLAG_APPEND)
    assert m.volume.superblock.incompatible & fmt.PROTECTED_FILES
    with fails(errno.EPERM):
        chattr(m, "file", 0, ME)


def test_a_repair_makes_lost_and_found_in_an_immutable_root():
    m = Mounted()
    directory = m.mkdir("directory")
    m.touch("directory/file")
    chattr(m, "", FLAG_IMMUTABLE)
    m.unmount_clean()
    m.ruin(directory)
    assert m.check(repair=True).repaired
    m.mount()
    assert (len(m.ls("lost+found")), m.run(m.fs.get_flags(ROOT))) == (1, FLAG_IMMUTABLE)


def test_relatime_sets_the_access_time_after_a_change_and_once_a_day():
    m = Mounted(options=VolumeOptions(relatime=True))
    m.write("file", b"a")

    def is_updated(after_ns=1000, flags=O_RDONLY):
        before = m.stat("file").atime_ns
        later = m.world.wall_ns() + after_ns
        m.world.wall_ns = lambda: later
        m.close(m.open("file", flags)[1])
        return m.stat("file").atime_ns != before

    m.truncate("file", 0)
    assert [is_updated(flags=os.O_NOATIME), is_updated(flags=os.O_WRONLY)] == [False, False]
    assert [is_updated(), is_updated(), is_updated(DAY)] == [True, False, True]
    m.run(m.fs.setattr(m.ino("file"), Changes(mtime_ns=1 << 62), None, ME))
    assert [is_updated(), is_updated()] == [True, False]
    chattr(m, "file", FLAG_NOATIME)
    assert not is_updated(DAY)
    chattr(m, "file", 0)
    m.remount()
    assert not is_updated(DAY)
