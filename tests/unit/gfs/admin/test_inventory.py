"""The figures of the disk images of a filesystem."""

from tests.support.gfs.clones import clone_whole
from tests.support.gfs.mounted import Mounted

SIZE = 1 << 20


def test_the_snapshots_of_proxmox_count_only_as_shared_space():
    m = Mounted()
    m.write("disk.raw", b"a" * SIZE)
    m.mkdir("disk.raw.snapshots")
    for name in ("monday", "tuesday"):
        clone_whole(m, "disk.raw", f"disk.raw.snapshots/{name}.raw")
    found, public = m.run(m.fs.inventories.take())
    assert (found.images, found.provisioned, found.shared) == (1, SIZE, 2 * SIZE)
    assert {image.path for image in found.largest} == public == {"/disk.raw"}

    m.rm("disk.raw")
    m.write("disk.raw", b"b" * SIZE)  # Now only the snapshots lead to their family.
    found, _ = m.run(m.fs.inventories.take())
    assert (found.images, found.provisioned, found.shared) == (1, SIZE, SIZE)


def test_an_image_in_another_directory_of_snapshots_counts():
    m = Mounted()
    m.mkdir("old.snapshots")
    m.write("old.snapshots/disk.raw", b"a" * SIZE)
    found, _ = m.run(m.fs.inventories.take())
    assert (found.images, found.provisioned) == (1, SIZE)


def test_the_snapshots_of_guests_are_left_out_only_at_the_root():
    m = Mounted()
    for directory in (".snapshots", ".snapshots/web", "home", "home/.snapshots"):
        m.mkdir(directory)
    m.write("home/.snapshots/disk.raw", b"a" * SIZE)
    clone_whole(m, "home/.snapshots/disk.raw", ".snapshots/web/disk.raw")
    found, _ = m.run(m.fs.inventories.take())
    assert (found.images, found.provisioned, found.shared) == (1, SIZE, SIZE)
    assert [image.path for image in found.largest] == ["/home/.snapshots/disk.raw"]
