"""`corral health` on a local cluster with real mounts."""

import json
import shlex
import time
from pathlib import Path
from typing import Any

import pytest

from corral.localcluster.cluster import LocalCluster
from tests.integration.commands import Local, command

pytestmark = [pytest.mark.fuse, pytest.mark.slow]


def wait_checks(local: Local, status: int, *expected: tuple[str, int]) -> list[dict[str, Any]]:
    """Asks node 1 until exactly these checks fail. On a busy machine, others can fail for a moment."""
    end = time.monotonic() + 60
    while True:
        done = command("--socket", local.socket(1), "health", "--json", check=False)
        checks = json.loads(done.stdout)["checks"]
        if tuple((check["code"], check["node"]) for check in checks) == expected:
            assert done.returncode == status
            return checks
        assert time.monotonic() < end, done.stdout


def test_node_1_reports_the_killed_mount_of_node_2_and_its_next_step_repairs_it(tmp_path: Path) -> None:
    local = Local(tmp_path / "c")
    try:
        command("up", "--nodes=3", "--mount", "--size=128M", "--detect=3", local.dir)
        wait_checks(local, 0)
        local.kill_mount(2)
        (check,) = wait_checks(local, 2, ("MOUNT_DEAD", 2))
        assert check["fields"]["mount"]["mountpoint"] == str(local.layout.node(2).mount)
        command(*shlex.split(check["command"])[1:])
        wait_checks(local, 0)
    finally:
        LocalCluster(local.layout, local.layout.load(), lambda _: None).abandon()
