"""A mount shows its site, and binds the ids of replicas to it."""

from errno import EOPNOTSUPP
from uuid import UUID

import pytest

from corral.api.gfs import ROOT
from corral.mount.site import ATTRIBUTE, Site
from corral.snapshots.replicas import binding
from tests.support.gfs.mounted import Mounted, fails

OURS, FORMER, FOREIGN = (UUID(int=number) for number in (1, 2, 3))


def bind(mounted):
    """Returns the files that it has invalidated in the kernel."""

    async def invalidate(ino):
        invalidated.append(ino)

    invalidated = []
    mounted.run(Site(mounted.fs, OURS.bytes).bind([str(FORMER)], invalidate))
    return invalidated


def references(mounted):
    known = {number: inode.view.lookups for number, inode in mounted.volume.inodes.by_number.items()}
    return {number: count for number, count in known.items() if count}, len(mounted.fs.handles.by_number)


def test_a_mount_binds_only_the_ids_of_its_own_site_and_those_without_one(caplog):
    mounted = Mounted()
    uuid = mounted.volume.superblock.uuid
    ours, adopted, copied = (
        binding.site(uuid, OURS.bytes),
        binding.site(uuid, FOREIGN.bytes),
        binding.site(bytes(16), FORMER.bytes),
    )
    changes = [
        (b"", ours),
        (binding.site(uuid, FORMER.bytes), ours),
        (ours, ours),
        (adopted, adopted),
        (copied, copied),
    ]
    files = {f".snapshots/cluster-{index:032}": each for index, each in enumerate(changes)}
    files[".snapshots/sent-1"] = b"", b""
    mounted.mkdir(".snapshots")
    for path, (content, _) in files.items():
        mounted.write(path, content) if content else mounted.touch(path)
    mounted.remount()
    before = references(mounted)
    invalidated = bind(mounted)
    assert references(mounted) == before
    assert sorted(invalidated) == sorted(map(mounted.ino, [*files][:2]))
    mounted.crash()
    assert [*map(mounted.read, files)] == [content for _, content in files.values()], "REPL-10"
    assert not caplog.records
    mounted.unmount_clean()


@pytest.mark.parametrize("kind", ["nothing", "touch", "mkdir"])
def test_a_mount_without_ids_changes_nothing(kind, caplog):
    mounted = Mounted()
    if kind != "nothing":
        getattr(mounted, kind)(".snapshots")
    mounted.remount()
    before = bytes(mounted.disk.content)
    assert (bind(mounted), caplog.records) == ([], [])
    mounted.sync()
    assert mounted.disk.content == before


def test_the_site_is_shown_beside_the_stored_attributes():
    mounted = Mounted()
    with fails(EOPNOTSUPP):  # A sender gets this error from a mount of version 0.5.0.
        mounted.run(mounted.fs.getxattr(ROOT, ATTRIBUTE))
    Site(mounted.fs, OURS.bytes).show()
    assert mounted.run(mounted.fs.getxattr(ROOT, ATTRIBUTE)) == binding.site(mounted.volume.superblock.uuid, OURS.bytes)
    assert mounted.run(mounted.fs.getxattr(ROOT, b"user.other")) is None
