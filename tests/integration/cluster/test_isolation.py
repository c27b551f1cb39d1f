"""Tests that run at the same time do not hold each other's mounts."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from corral.fuse import mounting
from tests.support.real import mountns

pytestmark = [pytest.mark.fuse, pytest.mark.root]

OTHER = """
from tests.support.real import mountns
mountns.enter_own()
print(open("/proc/self/mountinfo").read())
"""


def test_a_mount_of_a_test_is_in_no_other_process_of_pytest(tmp_path):
    assert os.readlink("/proc/self/ns/mnt") != os.readlink(f"/proc/{os.getppid()}/ns/mnt")
    environment = {name: value for name, value in os.environ.items() if name != mountns.ENTERED}
    os.close(mounting.open_and_mount(str(tmp_path), mounting.Options(source="test")))
    try:
        argv = [sys.executable, "-c", OTHER]
        theirs = subprocess.check_output(argv, env=environment, cwd=Path(__file__).parents[3], text=True)
        assert str(tmp_path) not in theirs
        assert str(tmp_path) in Path("/proc/self/mountinfo").read_text()
    finally:
        mounting.unmount(str(tmp_path), lazy=True)
