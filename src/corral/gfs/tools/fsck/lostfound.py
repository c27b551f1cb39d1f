"""The directory lost+found, in which the inodes without a name get one. Only root can read it, because these files have
lost the protection of the directories above them."""

from typing import Final

from corral.gfs.disk import format as fmt
from corral.gfs.tools.fsck.build import Builder
from corral.gfs.tools.fsck.names import DIRECTORY, Name, directory_fields, name_at, offsets
from corral.gfs.tools.fsck.space import Space
from corral.gfs.tools.fsck.survey import Survey

NAME: Final = b"lost+found"


async def attach(survey: Survey, space: Space, builder: Builder, orphans: bytearray) -> int:
    """Builds lost+found with its present entries and these new ones. Returns the number of new ones."""
    home = await _directory(survey, space)
    names = await survey.names_of(home.number)
    del survey.directories[home.number]
    renamed = bytearray()
    count = 0
    for at in offsets(orphans):
        entry = name_at(orphans, at)
        while entry.name in names:
            entry = entry._replace(name=entry.name + b"+")
        if names:
            renamed += entry.pack()
        if entry.type == DIRECTORY:
            await survey.blocks.edit(entry.number, {"parent": home.number, "parent_formal": home.formal})
        message = f"inode {entry.number} has lost its name, or had been removed"
        survey.findings.add("orphan", entry.number, message, 0, b"/%s/%s" % (home.name, entry.name))
        count += 1
    row = renamed + b"".join(entry.pack() for entry in names.values()) if names else orphans
    await builder.directory(home.number, row)
    return count


async def _directory(survey: Survey, space: Space) -> Name:
    """Returns the entry of a directory in the root that belongs to root, and closes it to all others."""
    blocks, root = survey.blocks, survey.superblock.root
    names = await survey.names_of(root)
    name, attempt = NAME, 0
    while (entry := names.get(name)) is not None:
        head = await blocks.head(entry.number)
        if entry.type == DIRECTORY and not head["uid"]:
            await blocks.edit(entry.number, {"mode": head["mode"] & ~0o077})
            return entry
        attempt += 1
        name = b"%s.%d" % (NAME, attempt)
    entry = names[name] = Name(name, survey.new_formal(), await space.block(fmt.DINODE_STATE), DIRECTORY)
    fields = directory_fields(entry.formal, 0o700, root, (await blocks.head(root))["formal"])
    blocks.put(entry.number, blocks.new_dinode(entry.number, fields))
    return entry
