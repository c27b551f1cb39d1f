"""Every release uses a filesystem that has got the label and the identity record."""

import os
from pathlib import Path

import pytest

from corral.gfs.disk.label import LABEL
from corral.mount import images
from tests.released.version import BEFORE_0_2, PRESENT, RELEASES, V0_1, V0_5, Release
from tests.support.forms import sized

CLUSTER = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27"


@pytest.mark.slow
@pytest.mark.parametrize("release", sized([V0_1, V0_5], RELEASES), ids=str)
def test_a_release_checks_grows_and_replaces_a_filesystem_with_the_label(release: Release, tmp_path: Path) -> None:
    old, image = release.version(), tmp_path / "image"
    old.corral("gfs", "mkfs", "--table=a:b", "--size=32M", image)
    PRESENT.corral("gfs", "tune", "--label", image)
    images.set_cluster(image, CLUSTER)
    old.corral("gfs", "fsck", "--repair", image)
    if release not in BEFORE_0_2:
        old.corral("gfs", "tune", "--owner-is-off", image)
        os.truncate(image, 64 << 20)
        old.corral("gfs", "grow", image)
    assert old.json("gfs", "fsck", image)["findings"] == []
    assert image.read_bytes().startswith(LABEL)
    assert PRESENT.json("gfs", "fsck", image)["cluster"] == CLUSTER
    old.corral("gfs", "mkfs", "--table=a:c", "--yes", image)
    assert old.json("gfs", "fsck", image)["findings"] == []
