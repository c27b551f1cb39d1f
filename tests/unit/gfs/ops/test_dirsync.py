"""With the mount option `dirsync`, and for an NFS server, a crash loses no confirmed change of a name or an
attribute."""

import os
import subprocess
import sys

import pytest

from corral.api.gfs import Changes
from corral.fuse.kernelusers import confirms_changes
from corral.gfs.volume import VolumeOptions
from tests.support.gfs.mounted import ME, Mounted
from tests.support.plants.beside import caught_by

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


def survives_a_crash(change, options):
    m = Mounted(options=options)
    m.touch("file")
    m.run(m.fs.setxattr(m.touch("other"), b"user.a", b"1", 0, ME))
    m.mkdir("directory")
    m.sync()
    CHANGES[change](m)
    confirmed = state(m)
    m.crash()
    return state(m) == confirmed


@pytest.mark.parametrize("dirsync", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_crash_after_a_change(change, dirsync):
    assert survives_a_crash(change, VolumeOptions(dirsync=dirsync, needs_dirsync=lambda _thread: False)) == dirsync


def test_a_crash_after_a_change_by_an_nfs_server():
    for change in CHANGES:
        assert survives_a_crash(change, VolumeOptions(needs_dirsync=lambda thread: thread == ME.pid)), "FUSE-46"


@caught_by("FUSE-46", test_a_crash_after_a_change_by_an_nfs_server)
def test_plant_only_the_option_commits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VolumeOptions, "commits_for", lambda self, _caller: self.dirsync)


def test_a_thread_of_a_daemon_is_recognized_by_its_main_thread():
    daemon = """import sys, threading
worker = threading.Thread(target=sys.stdin.read); worker.start()
print(open("/proc/self/comm", "w").write("ganesha.nfsd") and worker.native_id, flush=True)"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-S", "-c", daemon], **pipes) as server:
        assert confirms_changes(int(server.stdout.readline()))
    assert not confirms_changes(server.pid)
    assert not confirms_changes(os.getpid())
