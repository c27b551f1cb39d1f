"""A new identity keeps every synced file, wherever a power failure interrupts it."""

import pytest

from corral.base.errors import OutOfRange
from corral.gfs.disk.format import BLOCK
from corral.gfs.tools import tune
from tests.support.gfs.mounted import Mounted


def crashed() -> Mounted:
    """A journal that was added needs a replay."""
    m = Mounted(blocks=4096, journal_blocks=64)
    m.run(m.fs.add_journals(1))
    m.run(m.fs.destroy())
    m.mount(slot=2)
    m.write("/a", b"1" * 5000)
    m.sync()
    m.world.abandon()
    return m


def test_a_copy_with_open_journals_gets_a_new_uuid_and_name() -> None:
    m = crashed()
    old = m.volume.superblock
    new, replayed = m.run(tune.new_identity(m.world, m.disk, None, None))
    assert replayed == [2]
    assert new.uuid != old.uuid
    assert new.table == f"c:n-{new.uuid[:3].hex()}"
    assert m.check().findings == []
    m.mount(slot=2)
    assert m.volume.superblock == new
    assert m.read("/a") == b"1" * 5000


def test_an_impossible_name_changes_nothing() -> None:
    m = crashed()
    before = bytes(m.disk.content)
    with pytest.raises(OutOfRange):
        m.run(tune.new_identity(m.world, m.disk, "no colon", None))
    assert m.disk.content == before


@pytest.mark.slow
def test_after_a_power_failure_it_has_one_identity_and_all_files() -> None:
    m = crashed()
    state = bytearray(m.disk.content)
    log = m.disk.log = []
    m.run(tune.new_identity(m.world, m.disk, "d:m", None))
    m.disk.log = None
    tables = set()
    for kind, offset, data in log:
        if kind == "write":
            for length in (BLOCK // 8, len(data)):  # torn, and whole
                state[offset : offset + length] = data[:length]
                m.disk.content[:] = state
                m.mount()
                tables.add(m.volume.superblock.table)
                assert m.read("/a") == b"1" * 5000
                m.unmount_clean()
    assert tables == {"c:n", "d:m"}
