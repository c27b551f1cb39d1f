"""The last repair of fsck: inodes that have lost their names get new ones. A mount does this, so it is journaled."""

from errno import ENOENT
from typing import Final, NamedTuple

from corral.api.gfs import FLAG_IMMUTABLE, ROOT, Caller
from corral.base.world import Disk, World
from corral.gfs.disk.format import name_hash
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.locking.glock import EX
from corral.gfs.mount import mount

NAME: Final = b"lost+found"
SUPERUSER: Final = Caller(0, 0, 0)


class Orphan(NamedTuple):
    """An inode that no directory below the root names. `links`: its names in other orphans."""

    number: int
    links: int
    subdirectories: int


async def reattach(world: World, disk: Disk, orphans: list[Orphan]) -> None:
    """Gives each orphan the name `/lost+found/#NUMBER`. The bitmaps must be right and the journals clean."""
    filesystem = await mount(world, disk, None, slot=0, repair=True)
    await filesystem.start(None)
    # The gate stays closed, so that nothing else happens here. Without a lock manager it does not stop this mount.
    filesystem.recovery.give_up_work()
    await filesystem.go_live()
    number = await _directory(filesystem)
    for orphan in orphans:
        await _attach(filesystem, number, orphan)
    await filesystem.destroy()


async def _directory(filesystem: GfsFilesystem) -> int:
    try:
        return (await filesystem.lookup(ROOT, NAME, SUPERUSER)).ino
    except OSError as error:
        if error.errno != ENOENT:
            raise
    flags = await filesystem.get_flags(ROOT)
    if flags & FLAG_IMMUTABLE:
        await filesystem.set_flags(ROOT, flags & ~FLAG_IMMUTABLE, SUPERUSER)
    made = await filesystem.mkdir(ROOT, NAME, 0o700, SUPERUSER)
    if flags & FLAG_IMMUTABLE:
        await filesystem.set_flags(ROOT, flags, SUPERUSER)
    return made.ino


async def _attach(filesystem: GfsFilesystem, into: int, orphan: Orphan) -> None:
    volume, names = filesystem.volume, filesystem.names
    name = b"#%d" % orphan.number
    hashed = name_hash(name)
    parent, directory = await names.hold_directory(into, EX)
    try:
        await names.prepare(directory, hashed)
        inode = await volume.hold_named(orphan.number, 0, EX)
        space = await filesystem.allocation.space(await names.growth(directory, name, hashed), parent.number, parent)
        directory.add(space, name, hashed, inode.formal, inode.number, inode.mode >> 12)
        if inode.is_directory:
            inode.parent, inode.parent_formal = parent.number, parent.formal
            inode.nlink = 2 + orphan.subdirectories
            parent.nlink += 1
        else:
            inode.nlink = 1 + orphan.links
        volume.touch(inode)
        names.directory_changed(parent, directory)
        space.done()
        volume.drop(inode, EX)
    finally:
        volume.drop(parent, EX)
