"""A deep queue of direct reads into a mapped file (FUSE-41). It runs only in user mode, because a failure could leave
threads in this machine's kernel for good."""

import compileall
import shlex
import shutil
import sys

import pytest

from corral.mount import images
from tests.support.forms import sized
from tests.support.real import mappedreads, usermode

SECONDS = 300
CASES = sized("directthreads:400", "directthreads:1,32,2000 nodirectthreads:1,32,2000")
SCRIPT = f"""
mount -t proc none /proc
mount -t sysfs none /sys
mount -t tmpfs none /run
insmod /usr/lib/uml/modules/$(uname -r)/kernel/fs/fuse/fuse.ko
insmod /usr/lib/uml/modules/$(uname -r)/kernel/drivers/block/loop.ko
cd {shlex.quote(str(usermode.ROOT))}
TMPDIR=/run {shlex.quote(sys.executable)} -m tests.support.real.mappedreads /dev/ubda /run/mnt {CASES}
"""


@pytest.mark.slow
@pytest.mark.timeout(SECONDS + usermode.TRIAL_SECONDS)
@pytest.mark.skipif(shutil.which(usermode.KERNEL) is None, reason="needs Debian's user-mode-linux")
def test_no_depth_of_reads_into_a_mapped_file_hangs_a_mount(tmp_path):
    compileall.compile_dir(usermode.ROOT / "src", quiet=2)  # Otherwise each process of the guest would compile it.
    images.mkfs(disk := tmp_path / "disk.img", 64 << 20, cluster="local", name="home", journals=1, tell=print)
    print(printed := usermode.boot(tmp_path, SCRIPT, SECONDS, "mem=768M", f"ubda={disk}"))
    if mappedreads.PASSED not in printed:
        usermode.require_guests(tmp_path)
    assert mappedreads.PASSED in printed
