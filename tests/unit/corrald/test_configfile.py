"""corrald replaces its cluster.toml in one step, and only if no other writer came between."""

import asyncio
import errno
import fcntl
import os
from functools import partial

import pytest
from msgspec.structs import replace

from corral import Permissions
from corral.config.fence import Device, manual_fencing
from corral.config.schema import CmanTable, load
from corral.config.text import dumps, stamped
from corral.corrald import configfile
from corral.corrald.configfile import RealConfigFile
from corral.ipc.condition import FileCondition, FileState
from corral.node.membership.configfile import FilePlan, Known, plan_for
from tests.support.configurations import CONFIG
from tests.support.models.permissions import ACCESS, generous_acl

CURRENT = FileCondition(FileState.CURRENT, "")


def update(path, decide):
    async def run():
        file = RealConfigFile(path)
        try:
            return await file.update(decide)
        finally:
            await file.close()

    return asyncio.run(run())


@pytest.fixture
def path(tmp_path):
    (tmp_path / "cluster.toml").write_text("old")
    return tmp_path / "cluster.toml"


def test_the_new_file_and_the_copy_have_the_mode_and_owner_of_the_old_one(path):
    owner = (6001, 6002) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(path, *owner)
    path.chmod(0o640)
    update(path, lambda data: FilePlan(CURRENT, "new", keep=True))
    found = {each.name: (each.read_text(), each.stat()) for each in path.parent.iterdir()}
    assert {name: text for name, (text, _) in found.items()} == {"cluster.toml": "new", "cluster.toml.old": "old"}
    assert {(each.st_uid, each.st_gid, each.st_mode & 0o777) for _, each in found.values()} == {(*owner, 0o640)}


def test_the_new_file_keeps_the_acl_of_the_old_one(path):
    os.setxattr(path, ACCESS, generous_acl())
    update(path, lambda data: FilePlan(CURRENT, "new"))
    assert (path.read_text(), 11 in Permissions.of(path).users) == ("new", True), "ACCESS-8"


@pytest.mark.parametrize(("password", "mode"), [("", 0o644), ("planted", 0o640)])
def test_a_secret_does_not_reach_a_file_that_every_user_may_read(path, password, mode):
    old = replace(CONFIG, fence=manual_fencing(CONFIG.node_ids), cman=CmanTable())
    device = Device("pdu", "fence_apc", {"password": password} if password else {})
    new = stamped(replace(old, fence=replace(old.fence, devices=[*old.fence.devices, device])), 1)
    for comment in ("", "# ours\n"):
        path.write_text(comment + dumps(old))
        path.chmod(0o644)
        update(path, partial(plan_for, Known(new, old, None), str(path)))
        assert (load(path), path.stat().st_mode & 0o777) == (new, mode)


def test_a_link_stays_and_a_missing_file_becomes_private(path):
    link = path.with_name("link.toml")
    link.symlink_to(path)
    path.unlink()
    update(link, lambda data: FilePlan(CURRENT, repr(data)))
    assert (link.is_symlink(), path.read_text(), path.stat().st_mode & 0o777) == (True, "None", 0o600)


def test_an_edit_during_the_decision_is_judged_again(path):
    def decide(data):
        if data != b"old":
            return FilePlan(CURRENT)
        path.write_text("edited")
        return FilePlan(CURRENT, "new")

    assert update(path, decide).text is None
    assert [each.read_text() for each in path.parent.iterdir()] == ["edited"]


def test_a_locked_file_and_a_full_disk_leave_the_old_file_alone(path, monkeypatch):
    def full(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(configfile, "ATTEMPTS", 2)
    with path.open() as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        with pytest.raises(OSError, match="has locked it"):
            update(path, lambda data: FilePlan(CURRENT, "new"))
    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        update(path, lambda data: FilePlan(CURRENT, "new"))
    assert [each.read_text() for each in path.parent.iterdir()] == ["old"]
