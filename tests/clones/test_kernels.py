"""The story of story.py on two kernels. `make test-clones` sets CLONES, the number of clones on each host."""

import compileall
import os
import shlex
import shutil
import sys

import pytest

from corral.mount import images, repairs
from tests.clones import story
from tests.support.real import usermode

CLONES = int(os.environ.get("CLONES", "2"))
USER_MODE_HOSTS = 2 if "CLONES" in os.environ else 1  # The start of a node takes most of the time there.
SECONDS = 300 + 20 * CLONES
SCRIPT = f"""
mount -t proc none /proc
mount -t sysfs none /sys
mount -t tmpfs none /run
insmod /usr/lib/uml/modules/$(uname -r)/kernel/fs/fuse/fuse.ko
insmod /usr/lib/uml/modules/$(uname -r)/kernel/drivers/block/loop.ko
ip link set lo up
cd {shlex.quote(str(usermode.ROOT))}
TMPDIR=/run {shlex.quote(sys.executable)} -m tests.clones.story /dev/ubda /run/cluster {USER_MODE_HOSTS} {CLONES} ||
    tail /run/cluster/*/*.log
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(SECONDS + usermode.TRIAL_SECONDS),
    pytest.mark.skipif(shutil.which("qemu-io") is None, reason="needs Debian's qemu-utils"),
]


@pytest.fixture
def disk(tmp_path):
    image = tmp_path / "disk.img"
    images.mkfs(image, (256 + 20 * CLONES) << 20, cluster="local", name="home", journals=2, tell=print)
    yield image
    assert repairs.check(image, tell=print).findings == []
    image.unlink()


@pytest.mark.root
@pytest.mark.fuse
def test_clones_have_one_moment_on_this_kernel(disk, tmp_path):
    story.run(disk, tmp_path / "c", 2, CLONES)


@pytest.mark.skipif(shutil.which(usermode.KERNEL) is None, reason="needs Debian's user-mode-linux")
def test_clones_have_one_moment_in_user_mode(disk, tmp_path):
    compileall.compile_dir(usermode.ROOT / "src", quiet=2)  # Otherwise each process of the guest would compile it.
    print(printed := usermode.boot(tmp_path, SCRIPT, SECONDS, "mem=1280M", f"ubda={disk}"))
    if story.PASSED not in printed:
        usermode.require_guests(tmp_path)
    assert story.PASSED in printed
