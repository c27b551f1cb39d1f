"""The processes that have a file open are found in /proc."""

import os

from corral.fuse.mounttable import mounts
from corral.mount.openers import openers


def test_only_the_open_file_of_that_filesystem_has_an_opener():
    device = [mounted.device for mounted in mounts() if mounted.path == "/proc"][-1]
    with open("/proc/version") as file:
        inode = os.fstat(file.fileno()).st_ino
        assert os.getpid() in openers(device, [inode], limit_s=60)[inode]
        assert openers(device + 1, [inode], limit_s=60) == {inode: []}
        assert openers(device, [inode], limit_s=-1) == {}, "a search that was cut short knows nothing"
    assert os.getpid() not in openers(device, [inode], limit_s=60)[inode]
