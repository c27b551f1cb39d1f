"""The commands of a local cluster with a lock manager from a package."""

import os
import subprocess
import sys

import pytest

from corral.config.providers import LOCK_MANAGERS
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout
from tests.support.packages import install

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

PACKAGE = """
from corral.api.lockproto import Gives

class Mine:
    gives = Gives(4096, keeps_locks=True, ranges=True, queries=True, tokens=True)
    def __init__(self, settings): pass
    async def open(self, mounting): pass

class Failing(Mine):
    async def open(self, mounting): raise KeyError("no server")
"""
NEEDS_A_KEY = """
import msgspec
Mine.Settings = msgspec.defstruct("Settings", [("server", str)])
"""


@pytest.fixture
def layout(tmp_path, monkeypatch):
    (tmp_path / "my_locks.py").write_text(PACKAGE)
    install(monkeypatch, tmp_path, LOCK_MANAGERS, lock_mine="my_locks:Mine", lock_failing="my_locks:Failing")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    layout = Layout(tmp_path / "c")
    yield layout
    if layout.config.exists():
        LocalCluster(layout, layout.load(), lambda _: None).abandon()


def corral(layout, *words, status=0):
    argv = [sys.executable, "-m", "corral.cli.main", *words, f"--dir={layout.root}"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == status, done.stderr
    return " ".join((done.stdout + done.stderr).split())


def up(layout, *words, status=0):
    return corral(layout, "up", "--nodes=2", "--detect=3", "--mount", "--size=256M", *words, status=status)


def test_up_keeps_only_a_choice_that_works(layout):
    assert "allows one mount, and the cluster has 2 nodes" in up(layout, "--lockproto=lock_nolock", status=1)
    assert "KeyError: 'no server'" in up(layout, "--lockproto=lock_failing", status=1)
    up(layout)
    assert "is mounted with the lock manager lock_dlm" in up(layout, "--lockproto=lock_mine", status=1)
    assert "lock_mine" not in corral(layout, "status")


def test_a_restart_is_refused_while_the_lock_manager_of_a_mount_cannot_start(layout, tmp_path):
    up(layout, "--lockproto=lock_mine")
    assert corral(layout, "status").count("mounted (lock_mine)") == 2
    with (layout.node(1).mount / "file").open("wb", buffering=0) as file:
        for change, sentence in (
            ("import a_missing_library", "the lock manager lock_mine cannot be loaded"),
            (NEEDS_A_KEY, "refuses its settings: lockproto.lock_mine.server"),
        ):
            (tmp_path / "my_locks.py").write_text(PACKAGE + change)
            assert sentence in corral(layout, "node", "restart", "1", status=1)
            file.write(b"kept ")
        (tmp_path / "my_locks.py").write_text(PACKAGE)
        assert "has stayed mounted" in corral(layout, "node", "restart", "1")
        file.write(b"restarted")
    assert (layout.node(2).mount / "file").read_bytes() == b"kept kept restarted"
