"""A mount in the foreground has no starter, so it completes its start by itself."""

import signal
import subprocess
from pathlib import Path

import pytest

from corral.fuse import statx
from corral.fuse.mounting import unmount
from corral.mount import images
from tests.integration.commands import CORRAL
from tests.support.real.stories import until

pytestmark = pytest.mark.fuse


def test_the_kernel_learns_the_mode_of_the_root_without_a_call_of_a_user(tmp_path: Path) -> None:
    """With the mode 000 that the kernel assumes at first, an overtaken reply would give a user EACCES."""
    images.mkfs(image := tmp_path / "image", 32 << 20, cluster="local", name="a", journals=1, tell=print)
    (place := tmp_path / "mnt").mkdir(0o700)
    with subprocess.Popen([*CORRAL, "gfs", "mount", "--foreground", "-olockproto=lock_nolock", image, place]) as mount:
        try:
            until(lambda: statx.cached(bytes(place))[statx.MODE] == 0o40755, "the mode of the root")
        finally:
            mount.send_signal(signal.SIGTERM)
            status = mount.wait(60)
            unmount(str(place), lazy=True)
    assert status == 0
