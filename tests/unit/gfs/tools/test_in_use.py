"""mkfs and a repair on a machine outside the cluster see that the filesystem is mounted."""

from corral.gfs.disk.format import BLOCK
from corral.gfs.space.commits import SIGN_INTERVAL
from corral.gfs.tools.inuse import WATCH, refuse_mounted
from corral.gfs.volume import VolumeOptions
from tests.support.gfs.mounted import Mounted


def refused(m: Mounted) -> tuple[str, bool]:
    """The error message, and whether the command had to watch."""
    watched: list[bool] = []
    try:
        m.run(refuse_mounted(m.world, m.disk, lambda: watched.append(True)))  # type: ignore[arg-type]
    except OSError as error:
        return str(error.strerror), bool(watched)
    return "", bool(watched)


def test_an_idle_mount_is_seen() -> None:
    m = Mounted()
    message, watched = refused(m)
    assert watched
    assert message == "a node of cluster 'c' has it mounted and writes to journal 0: unmount it on every node first"


def test_a_mount_is_seen_through_the_journal_of_its_slot() -> None:
    m = Mounted()
    m.run(m.fs.destroy())
    m.mount(slot=1)
    assert "writes to journal 1:" in refused(m)[0]


def test_a_mount_is_seen_though_the_master_directory_is_damaged() -> None:
    """The mount does not need it any more, and the operator is about to repair it."""
    m = Mounted()
    m.disk.content[m.volume.superblock.master * BLOCK + 500] ^= 1
    assert "journal 0" in refused(m)[0]


def test_an_unmounted_filesystem_needs_no_watching() -> None:
    m = Mounted()
    m.run(m.fs.destroy())
    assert refused(m) == ("", False)


def test_the_journal_of_a_failed_node_is_no_mount() -> None:
    m = Mounted()
    m.write("/a", b"1")
    m.sync()
    m.world.abandon()
    assert refused(m) == ("", True)


def test_a_read_only_mount_leaves_the_disk_as_it_is() -> None:
    m = Mounted()
    m.run(m.fs.destroy())
    before = bytes(m.disk.content)
    m.mount(options=VolumeOptions(read_only=True))
    m.run(m.world.sleep_until(m.world.now() + 3 * SIGN_INTERVAL))
    assert bytes(m.disk.content) == before


def test_a_disk_without_a_filesystem_is_not_in_use() -> None:
    m = Mounted()
    m.world.abandon()
    m.disk.content[:] = bytes(len(m.disk.content))
    assert refused(m) == ("", False)


def test_an_idle_mount_outlives_a_device_that_refuses_writes_for_a_while() -> None:
    m = Mounted()
    m.sync()
    m.disk.fail_writes = lambda _offset: True
    m.run(m.world.sleep_until(m.world.now() + 3 * WATCH))
    m.disk.fail_writes = None
    assert m.fs.withdrawn is None
    assert "journal 0" in refused(m)[0]
    m.touch("/b")
    m.unmount_clean()


def test_headers_of_an_idle_mount_do_not_fill_its_journal() -> None:
    m = Mounted(journal_blocks=64)
    m.run(m.world.sleep_until(m.world.now() + 100 * WATCH))
    assert m.volume.journal.used < 8
    m.touch("/b")
    m.unmount_clean()
