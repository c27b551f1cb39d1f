"""A member refuses a change that its state directory cannot store."""

import os
from types import SimpleNamespace

import pytest

from corral.base.troubles import lines_of
from corral.config.names import NodeNames
from corral.corrald.freespace import NEEDED, lack_of_room
from corral.deploy.changing import ChangeRefused
from corral.ipc.changes import Objection

BLOCKS = NEEDED // 4096


@pytest.mark.parametrize(
    ("uid", "fields", "refusal"),
    [
        (1000, {}, ""),
        (1000, {"f_bavail": BLOCKS - 1}, "has 1020 KiB free, and a change needs 1024"),
        (0, {"f_bavail": 0}, ""),
        (0, {"f_bavail": 0, "f_bfree": 0}, "has 0 KiB free"),
        (0, {"f_favail": 0}, "no free inode"),
        (0, {"f_blocks": 0, "f_bfree": 0, "f_files": 0, "f_favail": 0}, ""),
    ],
)
def test_a_change_needs_blocks_and_an_inode(tmp_path, monkeypatch, uid, fields, refusal):
    disk = {"f_frsize": 4096, "f_blocks": 9999, "f_bfree": BLOCKS, "f_bavail": BLOCKS, "f_files": 9, "f_favail": 1}
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(**disk | fields))
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    sentence = lack_of_room(tmp_path)
    assert (refusal in sentence, bool(sentence)) == (True, bool(refusal))


def test_a_missing_directory_refuses_the_change(tmp_path):
    assert "cannot be read (No such file or directory)" in lack_of_room(tmp_path / "gone")


def test_a_reason_of_several_members_is_shown_once():
    objections = [Objection(1, "no room"), Objection(2, "no agent"), Objection(3, "no room")]
    refused = ChangeRefused(objections, NodeNames([(1, "alpha")]))
    assert list(lines_of(refused))[1:] == ["  nodes 1 (alpha), 3: no room", "  node 2: no agent"]
