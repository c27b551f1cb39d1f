"""After a crash, the ledger may count lookups that the kernel never got."""

import os
import subprocess
from pathlib import Path

import pytest

from corral.api.gfs import INO_MASK
from corral.fuse.restart.ledger import Ledger
from tests.support.real.directio import opened
from tests.support.real.stories import Mounted

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def mounted(tmp_path):
    found = Mounted(tmp_path / "c", nodes=2, detect=5, options="autoremount")
    try:
        found.restore()
        yield found
    finally:
        found.end()


def test_a_reply_that_a_killed_mount_has_only_counted_blocks_no_other_node(mounted):
    """The kernel never forgets that lookup, although it drops the file (FUSE-13). The lock makes it cache the file."""
    here, there = (mounted.mount(node) / "counted" for node in (1, 2))
    subprocess.run(["sh", "-c", 'touch "$0" && sync "$0"', here], check=True)
    with opened(here, os.O_PATH):
        number, files = here.stat().st_ino, Path(f"/proc/{mounted.mount_process(1).pid}/fd")
        mounted.cluster.pause(1, "mount")
        with opened(next(it for it in files.iterdir() if "corral-ledger" in os.readlink(it)), 0) as descriptor:
            (ledger := Ledger(descriptor)).load()
            node, _, lookups = max(row for row in ledger.nodes.rows() if row[0] & INO_MASK == number & INO_MASK)
            ledger.nodes.set_second(node, lookups + 1)
        mounted.cluster.kill(1, "mount")
        mounted.restore()
    for mode in (0o600, 0o640):
        subprocess.run(["flock", here, "cat", here], check=True)
        changing = subprocess.Popen(["chmod", f"{mode:o}", there])
        assert changing.wait(60) == 0
        assert here.stat().st_mode & 0o777 == mode
