"""The surroundings of the tests with real libvirt daemons."""

import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from corral.localcluster.demo.ha.hosts import require_libvirt
from corral.localcluster.demo.vm import parts

MARKS = [pytest.mark.fuse, pytest.mark.slow, pytest.mark.root, pytest.mark.netns, pytest.mark.timeout(1200)]


@contextmanager
def home_of_hosts():
    """Yields a directory, or skips the test if this machine cannot run the hosts."""
    try:
        parts.find()
        require_libvirt()
    except ClusterError as error:
        pytest.skip(str(error))
    with tempfile.TemporaryDirectory(prefix="corral-ha-", dir="/var/tmp") as made:
        yield Path(made)


def play(program, *namespaces):
    """All processes end with the first one of their namespace."""
    contained = ["unshare", "--pid", "--kill-child", "--mount-proc", *namespaces]
    with home_of_hosts() as home:
        done = subprocess.run([*contained, sys.executable, "-m", program, home], capture_output=True, text=True)
        logs = "".join(
            f"\n{log.relative_to(home)}:\n{log.read_text(errors='replace')[-3000:]}"
            for log in sorted((*home.glob("host*.log"), *home.glob("*/host*.log")))
        )
    assert "all steps have passed" in done.stdout, done.stdout + done.stderr + logs
    print(done.stdout)
