"""`corral demo --bad-cable` names each missing requirement before it starts anything."""

import os

import pytest

from corral.base.errors import ClusterError
from corral.localcluster import network
from corral.localcluster.demo import cable


def test_the_lack_of_root_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ClusterError, match="needs root; use sudo"):
        cable.require_machine(tmp_path)


@pytest.mark.parametrize(
    ("programs", "words"),
    [
        (["ip", "nsenter", "unshare"], "needs nft; install the package nftables"),
        (network.PROGRAMS, "needs network namespaces .* `unshare --net` failed: not permitted"),
    ],
)
def test_a_missing_or_refusing_program_is_named(tmp_path, monkeypatch, programs, words):
    for name in programs:
        (tmp_path / name).write_text("#!/bin/sh\necho not permitted >&2; exit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(ClusterError, match=words):
        cable.require_machine(tmp_path)


def test_the_lack_of_fuse_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(cable, "why_not_here", lambda: "")
    monkeypatch.setattr(cable, "why_no_mounts", lambda _: "/dev/fuse is missing")
    with pytest.raises(ClusterError, match="FUSE does not work here: /dev/fuse is missing"):
        cable.require_machine(tmp_path)
