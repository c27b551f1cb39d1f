"""Every release uses a filesystem that has got the label."""

import os
from pathlib import Path

import pytest

from corral.gfs.tools.label import LABEL
from tests.released.version import BEFORE_0_2, PRESENT, RELEASES, Release


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_a_release_checks_grows_and_replaces_a_filesystem_with_the_label(release: Release, tmp_path: Path) -> None:
    old, image = release.checkout(tmp_path / "sources"), tmp_path / "image"
    old.corral("gfs", "mkfs", "--table=a:b", "--size=32M", image)
    PRESENT.corral("gfs", "tune", "--label", image)
    if release not in BEFORE_0_2:
        os.truncate(image, 64 << 20)
        old.corral("gfs", "grow", image)
    assert old.json("gfs", "fsck", image)["findings"] == []
    assert image.read_bytes().startswith(LABEL)
    old.corral("gfs", "mkfs", "--table=a:c", "--yes", image)
    assert old.json("gfs", "fsck", image)["findings"] == []
