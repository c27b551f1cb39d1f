"""Keeps what is sound of an inode whose blocks are damaged in part, for fsck.

A damaged extent node leaves a hole in its file. An empty leaf replaces a damaged leaf of a directory, or all leaves of
a damaged block of its hash table, and the files that they named become orphans. A damaged block of extended
attributes costs all attributes of its inode, and a damaged dinode costs the whole inode.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from typing import NamedTuple

from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import Directory, Leaf
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.extentnode import END
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.disk.inode import S_IFDIR, Inode
from corral.gfs.disk.meta import Meta, Read
from corral.gfs.disk.xattrs import FLAGS, LINK_REST, XattrChain, flags_for
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.mkfs import ROOT_MODE

Unused = Callable[[Container[int]], Awaitable[int | None]]


class Salvaged(NamedTuple):
    """An inode without its damaged blocks. `lost`: (block, message) for each of them. `changed`: the blocks to write.
    `replaced`: more blocks to write, which were free if the bitmaps are right."""

    inode: Inode
    lost: list[tuple[int, str]]
    changed: list[Meta]
    replaced: list[Meta]


async def salvage(inode: Inode, nodes: list[tuple[int, BlockDamaged]], read: Read, unused: Unused) -> Salvaged:
    """Returns the sound part of an inode. `nodes`: the blocks that `inode.load` has left out. `unused` returns a free
    block that is not in its argument. Raises BlockDamaged if nothing can be kept."""
    if nodes and inode.flags & fmt.SYSTEM:
        raise nodes[0][1]
    if inode.directory is not None:
        return await _directory(inode, inode.directory, nodes, read, unused)
    if inode.extents is None or not (nodes or inode.extents.wrong_entries):
        return Salvaged(inode, [], [], [])
    lost = [(error.number, f"{_part(inode, inode.extents, first)} is lost: {error}") for first, error in nodes]
    if inode.extents.wrong_entries:
        lost.append((inode.number, f"a wrong index entry of inode {inode.number} hides content, but none is lost"))
    return Salvaged(inode, lost, [*(node for node in inode.extents.nodes() if node.level), inode], [])


async def salvage_xattrs(salvaged: Salvaged, read: Read, end: int) -> None:
    """Loads the extended attributes of an inode, or removes them if a block of them is damaged. `end` is the size of
    the filesystem. Raises BlockDamaged for a symbolic link whose target is lost with them."""
    inode = salvaged.inode
    chain = XattrChain(inode.number, inode.glock)
    try:
        await chain.load(inode.xattr, read, end)
        values = chain.values(inode.flags)
        if inode.flags & FLAGS != flags_for(values):
            raise BlockDamaged(inode.number, "has the flag of an extended attribute that is missing")
        if inode.is_long_link and len(values.get(LINK_REST, b"")) != inode.size - fmt.PAYLOAD:
            raise BlockDamaged(inode.number, "lacks the end of its target")
        inode.xattrs = chain
    except BlockDamaged as error:
        if inode.is_long_link:
            raise
        message = f"the extended attributes of inode {inode.number} are lost"
        if inode.flags & fmt.ACCESS_ACL:  # The ACL may have denied what these bits allow.
            inode.mode &= ~0o077
            message += ", and with its ACL all permissions but those of the owner"
        inode.xattr, inode.flags = 0, inode.flags & ~FLAGS
        salvaged.lost.append((error.number, f"{message}: {error}"))
        salvaged.changed.append(inode)


def _part(inode: Inode, extents: ExtentTree, first: int) -> str:
    """The hole that begins at block `first` of the file."""
    end = min((logical for logical, *_ in extents.extents() if logical >= first), default=END) * BLOCK
    if first * BLOCK >= inode.size:
        return f"reserved space of inode {inode.number}"
    return f"the content of inode {inode.number} from byte {first * BLOCK} to {min(end, inode.size)}"


async def _directory(
    inode: Inode, directory: Directory, tables: list[tuple[int, BlockDamaged]], read: Read, unused: Unused
) -> Salvaged:
    """Salvages a directory. The blocks that replace damaged ones have other places, because a damaged block may belong
    to another file."""

    async def place(error: BlockDamaged) -> int:
        number = await unused({*directory.leaves, *(table.number for table in directory.tables)})
        if number is None or inode.flags & fmt.SYSTEM:
            raise error
        return number

    lost, replaced = await _replace_tables(directory, tables, read, place)
    changed: list[Meta] = [inode]
    parts = [table.pointers for table in directory.tables] or [directory.pointers]
    seen: set[int] = set()
    for number, share in sorted(Counter(pointer for pointers in parts for pointer in pointers).items()):
        before, following = None, number
        while following:
            if following in seen:
                raise BlockDamaged(following, f"is used twice by directory {inode.number}")
            try:
                leaf = await directory.leaf(following, read)
            except BlockDamaged as error:
                if share & share - 1:
                    raise
                lost.append((following, _names_lost(directory, error)))
                if before is not None:
                    before.next = 0
                    changed.append(before)
                    break
                leaf = Leaf(await place(error), directory.glock, inode.number, directory.depth + 1 - share.bit_length())
                directory.leaves[leaf.number] = leaf
                replaced.append(leaf)
                for pointers in parts:
                    pointers[:] = [leaf.number if pointer == number else pointer for pointer in pointers]
                changed += [table for table in directory.tables if leaf.number in table.pointers]
            seen.add(leaf.number)
            before, following = leaf, leaf.next
    if lost:
        directory.leaf_count, inode.size = len(seen), len(seen) * BLOCK
    return Salvaged(inode, lost, [meta for meta in changed if meta not in replaced] if lost else [], replaced)


def _names_lost(directory: Directory, error: BlockDamaged) -> str:
    return f"some names of directory {directory.number} are lost: {error}"


async def _replace_tables(
    directory: Directory, tables: list[tuple[int, BlockDamaged]], read: Read, place: Callable[..., Awaitable[int]]
) -> tuple[list[tuple[int, str]], list[Meta]]:
    """Replaces the damaged table blocks of a directory. `place` returns a free block, or raises its argument. Returns
    `lost` and `replaced` of `Salvaged`."""
    lost: list[tuple[int, str]] = []
    replaced: list[Meta] = []
    for index, error in tables:
        table = directory.tables[index]
        table.number = await place(error)
        table.pointers = await _shared_pointers(directory, index, read)
        replaced.append(table)
        none = f"a part of the hash table of directory {directory.number}, but no name, is lost: {error}"
        lost.append((error.number, none if table.pointers else _names_lost(directory, error)))
        if not table.pointers:
            leaf = Leaf(await place(error), directory.glock, directory.number, directory.depth - fmt.INLINE_DEPTH)
            directory.leaves[leaf.number] = leaf
            table.pointers = [leaf.number] * fmt.TABLE_POINTERS
            replaced.append(leaf)
    return lost, replaced


async def _shared_pointers(directory: Directory, index: int, read: Read) -> list[int]:
    """The pointers of a damaged table block, if a leaf that other table blocks name belongs also to the damaged
    block."""
    bits = directory.depth - fmt.INLINE_DEPTH
    for other, pointers in enumerate(table.pointers for table in directory.tables):
        if len(set(pointers)) == 1:
            leaf = await directory.leaf(pointers[0], read)
            if leaf.depth < bits and (other ^ index) >> bits - leaf.depth == 0:
                return list(pointers)
    return []


def empty_root(number: int, formal: int, block: bytearray, now_ns: int) -> Inode:
    """A root directory without names for the place `number`, where `block` is now. It keeps the owner, the permissions
    and the formal number that this block has. If the block is damaged, the formal number is `formal`."""
    root = Inode(number, Glock(INODE, number), formal)
    root.mode = ROOT_MODE
    with suppress(BlockDamaged):
        fmt.check(block, fmt.DINODE, number)
        formal, root.mode, root.uid, root.gid, *_ = fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        root.formal = formal or root.formal
    root.mode = S_IFDIR | root.mode & 0o7777
    root.nlink, root.blocks, root.size, root.flags = 2, 1, fmt.PAYLOAD, fmt.STUFFED
    root.atime_ns = root.mtime_ns = root.ctime_ns = root.btime_ns = now_ns
    root.parent, root.parent_formal = number, root.formal
    root.directory = Directory(root)
    return root
