"""The directory lost+found, in which the inodes without a name get one. Only root can read it, because these files have
lost the protection of the directories above them."""

from typing import Final

from corral.gfs.disk import format as fmt
from corral.gfs.tools.fsck.blocks import Blocks
from corral.gfs.tools.fsck.build import Builder
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.names import DIRECTORY, Name, directory_fields, name_at, offsets
from corral.gfs.tools.fsck.space import Space
from corral.gfs.tools.fsck.survey import Survey

NAME: Final = b"lost+found"
SET_ID: Final = 0o6000
_RESERVE: Final = 16  # These blocks stay free for the repair itself, and so does room for the names in lost+found.
_NAMES_PER_BLOCK: Final = 16  # This is a low estimate for lost+found.


def room(groups: Groups, orphans: bytearray) -> int:
    """Returns how many blocks the repair can give to files that may have been removed."""
    return groups.claimed().free - _RESERVE - len(list(offsets(orphans))) // _NAMES_PER_BLOCK


async def disarm(blocks: Blocks, number: int, *, only_unmarked: bool) -> None:
    """Removes the privileges of a file that may have been removed or forged."""
    block = await blocks.read(number, fmt.DINODE)
    head = fmt.DINODE_HEAD.read(block, fmt.HEADER_SIZE)
    if head["mode"] >> 12 != DIRECTORY and not (only_unmarked and fmt.fsid_of(block)):
        await blocks.edit(number, {"mode": head["mode"] & ~SET_ID, "flags": head["flags"] & ~fmt.CAPABLE})


async def take_names(survey: Survey, orphans: bytearray) -> None:
    """Removes all names of the files that may have foreign data (`survey.doubts`), and adds them to `orphans`."""
    nameless = {name_at(orphans, at).number for at in offsets(orphans)}
    for index in range(len(survey.claims.groups)):
        for number in survey.entered(index):
            for entry in await _in_doubt(survey, number):
                del (await survey.names_of(number))[entry.name]
                message = f"it may contain data of another file, so it moves to lost+found as #{entry.number}"
                survey.findings.add("doubtful", entry.number, message, number, entry.name)
                if entry.number not in nameless:
                    nameless.add(entry.number)
                    orphans.extend(entry._replace(name=b"#%d" % entry.number).pack())
                survey.links.pop(entry.number, None)
                await survey.blocks.edit(entry.number, {"nlink": 1})
                await disarm(survey.blocks, entry.number, only_unmarked=False)


async def _in_doubt(survey: Survey, number: int) -> list[Name]:
    """Returns the entries of a directory that name files in `survey.doubts`. Any other inode has none."""
    if number in survey.directories:
        return [entry for entry in survey.directories[number].values() if entry.number in survey.doubts]
    if (await survey.blocks.head(number))["mode"] >> 12 != DIRECTORY:
        return []
    row = (await survey.reader.parts(number)).names
    return [name_at(row, at) for at in offsets(row) if name_at(row, at).number in survey.doubts]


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
        code, message = "orphan", f"inode {entry.number} has lost its name, or had been removed"
        if entry.number in survey.doubts:
            code, message = "doubtful", f"check whose data it has: {survey.doubts[entry.number]}"
        survey.findings.add(code, entry.number, message, 0, b"/%s/%s" % (home.name, entry.name))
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
