"""GFS-85: the kernel checks a call with a descriptor against the owner that it has cached."""

import struct

import pytest

from corral.api.gfs import ROOT, Caller, Changes
from corral.gfs.ops import protection
from tests.support.engines.gfs.nodes import ME
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import Pair

USER = Caller(7, 7, 70)
ACL = b"system.posix_acl_access"
FOR_ALL = struct.pack("<I" + "HHI" * 3, 2, 1, 7, 0, 4, 7, 0, 32, 7, 0)


def given_away(changes):
    """Returns a file of USER that the first node knows, and that the second one has changed."""
    pair = Pair()
    ino = pair.file(b"x")
    pair.run(pair.one.setattr(ino, Changes(uid=7, gid=7), None, ME))
    pair.run(pair.two.setattr(pair.run(pair.two.lookup(ROOT, b"file", ME)).ino, changes, None, ME))
    return pair, ino


def test_a_former_owner_is_refused():
    pair, ino = given_away(Changes(uid=0, gid=0))
    for _ in range(2):
        owners_only = (Changes(mode=0o4755), Changes(uid=7), Changes(gid=7), Changes(mtime_ns=1))
        calls = [lambda changes=changes: pair.one.setattr(ino, changes, None, USER) for changes in owners_only]
        calls += [lambda: pair.one.setxattr(ino, ACL, FOR_ALL, 0, USER), lambda: pair.one.removexattr(ino, ACL, USER)]
        for call in calls:
            try:
                pair.run(call())
            except PermissionError:
                continue
            raise AssertionError("GFS-85")
        pair.run(pair.one.lookup(ROOT, b"file", USER))  # The kernel may apply this reply late.
    assert pair.run(pair.one.setattr(ino, Changes(mode=0o600), None, ME))[0].mode & 0o7777 == 0o600


def test_an_owner_cannot_set_the_setgid_bit_for_a_new_group():
    pair, ino = given_away(Changes(gid=0))
    assert pair.run(pair.one.setattr(ino, Changes(mode=0o2755), None, USER))[0].mode & 0o7777 == 0o755


def test_capabilities_count_again_when_the_kernel_has_forgotten_the_file():
    pair, ino = given_away(Changes(uid=8))
    pair.one.forget(ino, 1)
    pair.run(pair.one.lookup(ROOT, b"file", USER))
    assert pair.run(pair.one.setattr(ino, Changes(mode=0o600), None, USER))[0].mode & 0o7777 == 0o600


@caught_by("GFS-85", test_a_former_owner_is_refused)
def test_plant_the_kernel_knows_the_owner(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(protection, "owner_in_doubt", lambda _inode, _uid: False)
