"""The permissions of a copy, compared with a model of the check that Linux makes."""

import asyncio
import errno
import os
from random import Random

import pytest

from corral import Permissions
from corral.corrald.configfile import RealConfigFile
from corral.ipc.condition import FileCondition, FileState
from corral.node.membership.configfile import FilePlan
from corral.real.logfiles import LogFiles
from corral.snapshots import owners
from tests.support.models.permissions import DEFAULT, GROUPS, USERS, Rights, generous_acl, random_rights
from tests.support.plants import source
from tests.support.plants.beside import caught_by


def access(permissions):
    acl = permissions.acl if permissions.has_acl else b""
    return Rights(permissions.uid, permissions.gid, permissions.mode, acl).access()


def of_others(found, owner):
    return {each for each in found if each[0] != owner}


def test_no_copy_is_open_to_a_user_to_whom_its_source_is_closed():
    random = Random(1)
    for _ in range(250):
        old, other, gate = random_rights(random), random_rights(random), random_rights(random, is_directory=True)
        uid, gid, limit = random.choice((0, *USERS)), random.choice(GROUPS), random.choice((0o777, 0o755, 0o707))
        parsed, allowed = Permissions.parse(*old), old.access()
        copy = parsed.limited(limit).for_copy(uid, gid)
        assert of_others(access(copy) | access(copy.without_acl()), uid) <= allowed, "ACCESS-8"
        both = of_others(access(parsed.within(Permissions.parse(*other))), old.uid)
        assert both <= allowed & other.access(), "ACCESS-8"
        moved = of_others(access(parsed.behind([Permissions.parse(*gate)])), old.uid)
        assert moved <= {each for each in allowed if gate.allows(*each[:2], 1)}, "ACCESS-8"
        if old.mode & 0o070 or not old.acl:  # Otherwise Linux is more generous than acl(5).
            assert access(parsed.for_copy(old.uid, old.gid)) == allowed
            assert access(parsed.admitting(14, 5)) == allowed


@caught_by("ACCESS-8", test_no_copy_is_open_to_a_user_to_whom_its_source_is_closed)
def test_plant_a_group_gets_the_mask(monkeypatch):
    source.rewrite(
        monkeypatch, Permissions, "without_acl", "plain.within(self)", "plain._replace(groups={self.gid: self.granted})"
    )


@caught_by("ACCESS-8", test_no_copy_is_open_to_a_user_to_whom_its_source_is_closed)
def test_plant_another_group_gets_the_bits_of_the_former_one(monkeypatch):
    source.rewrite(monkeypatch, Permissions, "for_copy", ".within(self)", "")


@pytest.mark.parametrize(("mode", "needs_group"), [(0o600, False), (0o644, False), (0o640, True), (0o604, True)])
def test_a_copy_takes_the_group_of_its_source_only_if_that_matters(mode, needs_group):
    assert Permissions.parse(11, 21, mode).needs_group(0, 0) == needs_group


def test_the_users_who_share_a_file_by_its_acl_may_replace_it_in_turn():
    shared = Rights(11, 21, 0o770, generous_acl((11, 12), ()))
    assert access(Permissions.parse(*shared).for_copy(12, 21)) == shared.access()


async def compact_log(path):
    files = LogFiles(str(path))
    with files.opened(locked=True):
        files.replace(b"new")
    await files.close()
    os.unlink(f"{path}.lock")


async def replace_configuration(path):
    await (file := RealConfigFile(path)).update(lambda _: FilePlan(FileCondition(FileState.CURRENT, ""), "new", True))
    await file.close()


@pytest.mark.root
@pytest.mark.parametrize("make", [compact_log, replace_configuration])
def test_a_file_that_corral_replaces_stays_as_private(tmp_path, make):
    random = Random(1)
    os.setxattr(tmp_path, DEFAULT, generous_acl())
    (path := tmp_path / "file").write_text("old")
    for _ in range(10):
        (old := random_rights(random)).put_on(path)
        asyncio.run(make(path))
        assert all(Rights.of(each).access() <= old.access() for each in tmp_path.glob("file*")), "ACCESS-8"


def test_an_acl_that_cannot_be_read_does_not_count_as_missing(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "getxattr", fail)
    monkeypatch.setattr(os, "listxattr", lambda _: [owners.ACL])
    with (tmp_path / "file").open("w") as file:
        for read in (Permissions.of, owners.owner_of):
            with pytest.raises(OSError, match="Input/output"):
                read(file.fileno())
