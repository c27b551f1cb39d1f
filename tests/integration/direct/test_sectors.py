"""A mount on a disk with sectors of 4 KiB, which refuses the sectors of 512 bytes that a guest may use."""

import os
import random
from pathlib import Path

import pytest

from corral.mount import images, repairs
from corral.real import syscalls
from tests.integration.machines import loop_device
from tests.support.real.directio import PAGE, opened, read_direct, write_direct
from tests.support.real.stories import cluster_on

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

SIZE = 64 * PAGE


def test_a_guest_and_its_clone_keep_sectors_and_blocks_on_a_disk_with_large_sectors(tmp_path):
    def exercise(fd):
        for _ in range(100):
            unit = rng.choice((512, PAGE))
            offset, size = rng.randrange(0, SIZE - 4 * PAGE, unit), unit * rng.randrange(1, 5)
            assert read_direct(fd, offset, size) == model[offset : offset + size]
            model[offset : offset + size] = data = rng.randbytes(size)
            assert write_direct(fd, offset, data) == size
        os.fdatasync(fd)

    rng, model = random.Random(1), bytearray(SIZE)
    with loop_device(tmp_path / "disk.img", sector=PAGE) as name:
        images.mkfs(disk := Path(name), None, cluster="local", name="home", journals=1, tell=print)
        with cluster_on(disk, tmp_path / "c", nodes=1, detect=20) as cluster:
            mount = cluster.mounts.place(1)
            with opened(mount / "image", os.O_DIRECT) as fd, opened(mount / "clone") as clone:
                os.ftruncate(fd, SIZE)
                exercise(fd)
                assert syscalls.copy_file_range(fd, clone, SIZE, 0, 0) == SIZE
                cloned = bytes(model)
                exercise(fd)
            cluster.mounts.unmount(1)
            cluster.mounts.mount(1)
            assert [(mount / each).read_bytes() for each in ("image", "clone")] == [model, cloned]
            cluster.mounts.unmount(1)
        assert repairs.check(disk, tell=print).findings == []
