"""A freeze beside the mounts and the corralds of each release that has none."""

import subprocess
from pathlib import Path

import pytest

from corral.gfs.disk.format import BLOCK, SUPERBLOCK_AT
from tests.released.mixed import Cluster
from tests.released.version import BEFORE_0_2, PRESENT, V0_1, Release
from tests.support.forms import sized
from tests.support.real.stories import until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse]


@pytest.mark.parametrize("release", sized([V0_1], BEFORE_0_2), ids=str)
def test_a_released_mount_prevents_a_freeze_and_waits_during_one(release: Release, tmp_path: Path) -> None:
    """Both corralds are of the release, and so is the mount on node 2."""
    cluster = Cluster(release, tmp_path)
    image, new, old = cluster.home / "disk.img", tmp_path / "new", tmp_path / "old"
    mount_old = ("-m", "corral.cli.main", "--socket", cluster.socket(2), "gfs", "mount", image, old, "--foreground")
    mounting = None
    for place in (new, old):
        place.mkdir()
    try:
        cluster.corral("up", "--nodes", 2, "--detect", 5, version=cluster.old)
        cluster.old.corral("gfs", "mkfs", image, "--table=local:data", "--size=64M")
        PRESENT.corral("--socket", cluster.socket(1), "gfs", "mount", image, new)
        (new / "file").write_text("before")
        PRESENT.corral("gfs", "freeze", new, "--timeout=300")
        before = image.read_bytes()[SUPERBLOCK_AT * BLOCK :]
        mounting = cluster.old.start(*mount_old)
        status = ("--socket", cluster.socket(1), "cman", "status")
        until(lambda: "a version before 0.2.0 mounts on node 2" in PRESENT.corral(*status), "the delay")
        assert (new / "file").read_text() == "before"
        assert image.read_bytes()[SUPERBLOCK_AT * BLOCK :] == before, "GFS-35"
        PRESENT.corral("gfs", "thaw", new)
        until(old.is_mount, "the released mount")
        (old / "file").write_text("after")
        assert (new / "file").read_text() == "after"
        assert "has the filesystem mounted on node 2" in PRESENT.json("gfs", "freeze", new, accept=(1,))["error"]
    finally:
        cluster.corral("down")
        if mounting is not None:
            mounting.kill()
            mounting.communicate()
        for place in (new, old):  # the first release leaves mounts outside its directory in the table
            subprocess.run(["umount", "--internal-only", "--lazy", place], capture_output=True, check=False)
