"""With the mount option `dirsync`, a crash loses no confirmed change of a name or an attribute."""

import pytest

from corral.api.gfs import Changes
from corral.gfs.volume import VolumeOptions
from tests.support.gfs.mounted import ME, Mounted

CHANGES = {
    "create": lambda m: m.touch("new"),
    "mkdir": lambda m: m.mkdir("new"),
    "symlink": lambda m: m.symlink("file", "new"),
    "link": lambda m: m.link("file", "new"),
    "unlink": lambda m: m.rm("other"),
    "rmdir": lambda m: m.rmdir("directory"),
    "rename": lambda m: m.mv("other", "new"),
    "chmod": lambda m: m.run(m.fs.setattr(m.ino("file"), Changes(mode=0o600), None, ME)),
    "truncate": lambda m: m.truncate("file", 7),
    "setxattr": lambda m: m.run(m.fs.setxattr(m.ino("file"), b"user.a", b"1", 0, ME)),
}


def state(m):
    found = m.stat("file")
    return sorted(m.ls("")), found.mode, found.size, m.run(m.fs.listxattr(m.ino("file")))


@pytest.mark.parametrize("dirsync", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_crash_after_a_change(change, dirsync):
    m = Mounted(options=VolumeOptions(dirsync=dirsync))
    m.touch("file")
    m.run(m.fs.setxattr(m.touch("other"), b"user.a", b"1", 0, ME))
    m.mkdir("directory")
    m.sync()
    CHANGES[change](m)
    confirmed = state(m)
    m.crash()
    assert (state(m) == confirmed) == dirsync
