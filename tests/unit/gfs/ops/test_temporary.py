"""FUSE-47: a change of the owner takes the privileges of a file without a name, unless overlayfs is copying it up."""

import os

import pytest

from corral.api.gfs import O_WRONLY, ROOT, Changes
from corral.gfs.ops.handles import Handles
from tests.support.gfs.mounted import ME, Mounted
from tests.support.plants.beside import caught_by

CAPABILITY = b"security.capability"
NET_RAW = bytes.fromhex("00000002 00200000 00000000 00000000 00000000")


def privileges_after(m, ino, changes):
    m.run(m.fs.setattr(ino, Changes(mode=0o6755), None, ME))
    m.run(m.fs.setxattr(ino, CAPABILITY, NET_RAW, 0, ME))
    attributes, _ = m.run(m.fs.setattr(ino, changes, None, ME))
    return attributes.mode & 0o7777, CAPABILITY in m.run(m.fs.listxattr(ino))


def test_only_a_copy_of_overlayfs_keeps_its_privileges():
    m, chown = Mounted(), Changes(uid=5, kill_suidgid=True)
    copy, temporary = (m.run(m.fs.tmpfile(ROOT, 0o600, O_WRONLY | flag, ME))[0].ino for flag in (0, os.O_TMPFILE))
    m.run(m.fs.open(temporary, O_WRONLY, ME))  # A program can open it again in /proc.
    assert privileges_after(m, temporary, chown) == (0o755, False), "FUSE-47"
    assert privileges_after(m, copy, chown) == (0o6755, True)
    m.run(m.fs.link(copy, ROOT, b"copy", ME))
    assert privileges_after(m, copy, chown) == (0o755, False)


@caught_by("FUSE-47", test_only_a_copy_of_overlayfs_keeps_its_privileges)
def test_plant_each_file_without_a_name_is_a_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Handles, "is_copied_up", lambda _self, inode: not inode.nlink)
