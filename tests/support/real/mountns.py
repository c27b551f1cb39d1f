"""A mount namespace for each process that runs tests.

A new mount namespace copies all mounts of the one in which it is made, and a filesystem stays in use until its last
copy is gone. In a shared namespace, each test that runs `unshare --mount` would therefore keep the mounts of the
parallel tests from ending.
"""

import ctypes
import os
import subprocess

CLONE_NEWNS = 0x20000
ENTERED = "CORRAL_TESTS_HAVE_NAMESPACE"


def enter_own() -> None:
    """Moves this thread and its later children to a new mount namespace without the corral mounts of the machine.

    A pytest that a test has started stays in the namespace of that test, whose mounts it may need. A process without
    the right to make a namespace stays too, because its tests cannot make one either.
    """
    if ENTERED in os.environ or ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        return
    os.environ[ENTERED] = "1"
    # The unmount would reach the originals if the copies were still their peers.
    if subprocess.run(["mount", "--make-rslave", "/"], capture_output=True, check=False).returncode == 0:
        drop = [
            "umount",
            "--all",
            "--lazy",
            "--internal-only",
            "--no-canonicalize",
            "--types=fuse.corral,fuseblk.corral",
        ]
        subprocess.run(drop, capture_output=True, check=False)
