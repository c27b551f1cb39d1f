"""A mount of version 0.1.0 joins while the mounts of this version have record locks in the lock manager."""

import fcntl
import os
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.released.mixed import mixed_cluster
from tests.released.version import PRESENT, V0_1
from tests.support.forms import sized

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse]

FEW, MANY = 200, 1000  # Both numbers of ranges need a mark, and only the first one fits into a table.


def lock(file: int, at: int, kind: int = fcntl.F_WRLCK) -> bool:
    """The lock belongs to the open file, so that one process can stand for several."""
    try:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, os.SEEK_SET, at, 1, 0))
    except BlockingIOError:
        return False
    return True


def test_a_released_mount_joins_beside_ranges_and_gets_no_locked_byte(tmp_path: Path) -> None:
    with mixed_cluster(V0_1, tmp_path) as cluster, ExitStack() as stack:

        def open_on(node: int, name: str, closing: ExitStack = stack) -> int:
            file = os.open(cluster.mount(node) / name, os.O_RDWR | os.O_CREAT)
            closing.callback(os.close, file)
            return file

        for node in (1, 2):
            cluster.local().mounts.mount(node)
        few, many = ([open_on(node, name) for node in (1, 2)] for name in ("few", "many"))
        assert all(lock(few[at % 2], 10 * at) for at in range(FEW))
        assert all(lock(many[at % 2], 10 * at) for at in range(MANY))

        cluster.start(3, cluster.old)
        with ExitStack() as opened:
            old_few, old_many = open_on(3, "few", opened), open_on(3, "many", opened)
            assert lock(old_few, 5), "GFS-82"
            assert not any(lock(old_few, 10 * at, fcntl.F_RDLCK) for at in range(FEW)), "GFS-16"
            assert not any(lock(old_many, 10 * at, fcntl.F_RDLCK) for at in range(MANY)), "GFS-16"
            for file in (*few, old_few) * sized(3, 10):
                assert lock(file, 7)
                assert not any(lock(other, 7) for other in (*few, old_few) if other != file), "GFS-16"
                assert lock(file, 7, fcntl.F_UNLCK)

        cluster.corral("node", "stop", 3, version=cluster.old)
        cluster.start(3, PRESENT)
        new_many = open_on(3, "many")
        assert [lock(new_many, at) for at in (10, 15, 10 * MANY)] == [False, True, True]
